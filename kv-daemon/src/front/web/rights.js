// What the user of the page may do, from `GET /auth`, and the ranges of keys that rights name.
// The page only avoids asking for what would be refused. The server decides.

import { get, keyOfText, keyText } from "./api.js";

const REFRESH_MS = 3000;

const ALL = [{ start: "", end: "" }];

/** The last answer, and why there is no newer one. Without one, the page offers only to read. */
export const caller = { status: null, problem: null, readable: ALL, writable: [], isAdmin: false };
let [firstRead, nextRead] = [null, 0];

export async function readCaller() {
  nextRead = Infinity;
  try {
    const status = await get("auth");
    Object.assign(caller, { status, problem: null, isAdmin: status.root,
      readable: status.read.map(rangeOfKeys), writable: status.write.map(rangeOfKeys) });
  } catch (problem) {
    caller.problem = problem;
  }
  nextRead = Date.now() + REFRESH_MS;
}

/** Keeps `caller` up to date, but waits only for the first answer. */
export function followCaller() {
  const read = nextRead <= Date.now() ? readCaller() : null;
  return firstRead ??= read;
}

/** A range has the keys from `start` to before `end`. An empty `end` is no end. */
const rangeOfPrefix = start => ({ start,
  end: start.replace(/\xff+$/, "").replace(/.$/s, it => String.fromCharCode(it.charCodeAt(0) + 1)) });

export function rangeOfKeys({ key, prefix, start, end = "", base64 }) {
  const bytes = base64 ? text => atob(text) : keyOfText;
  if (prefix != null) return rangeOfPrefix(bytes(prefix));
  return key ? { start: bytes(key), end: `${bytes(key)}\0` } : { start: bytes(start), end: bytes(end) };
}

export const endsAfter = ({ end }, key) => !end || key < end;
export const isKey = ({ start, end }) => end === `${start}\0`;
export const isPrefix = ({ start, end }) => end === rangeOfPrefix(start).end;

/** The parts of the ranges below a prefix, in order. */
export function partsBelow(prefix, ranges) {
  const all = rangeOfPrefix(prefix);
  return ranges.filter(it => endsAfter(it, prefix) && endsAfter(all, it.start))
    .map(it => ({ start: it.start < prefix ? prefix : it.start,
      end: it.end && endsAfter(all, it.end) ? it.end : all.end }));
}

const covers = (prefix, ranges) => partsBelow(prefix, ranges).some(it => it.start === prefix && isPrefix(it));
export const mayReadAll = prefix => covers(prefix, caller.readable);
export const mayWriteAll = prefix => covers(prefix, caller.writable);
export const mayWriteSome = prefix => 0 < partsBelow(prefix, caller.writable).length;

const has = (key, ranges) => ranges.some(it => it.start <= key && endsAfter(it, key));
export const mayRead = key => has(key, caller.readable);
export const mayWrite = key => has(key, caller.writable);

export function rangeText(range) {
  const [start, end] = [range.start, range.end].map(key => `"${keyText(key)}"`);
  if (isKey(range)) return `the key ${start}`;
  if (isPrefix(range)) return range.start ? `the prefix ${start}` : "all keys";
  return `the keys from ${start} ${range.end ? `to before ${end}` : "on"}`;
}
