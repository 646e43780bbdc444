// Lists and counts the keys of a folder, in all clusters, and shows the folder that is open.

import { encodeKey, get, getOwnPart, keyOfItem, keyText } from "./api.js";
import { element as changes } from "./changes.js";
import { getFromAll } from "./clusters.js";
import { deleteFolder } from "./deletion.js";
import { button, confirmDanger, count, DANGER, el, show, size, sum } from "./dom.js";
import { isSharded, live } from "./live.js";
import { caller, endsAfter, followCaller, isKey, isPrefix, mayReadAll, mayWriteAll, partsBelow } from "./rights.js";

const [RANGE_KEYS, RANGE_ROUNDS_MAX, COUNT_MS, PAGE_PARTS] = [500, 20, 5000, 100];

export const element = el("section.card.folder", { hidden: true });

/** The open folder: its `prefix`, its `keyCount` and `bytes`, when those were read, and a `problem`. */
let current = null;

changes.addEventListener("undone", () => open(current?.prefix));

const itemOf = listed => ({ key: keyOfItem(listed), revision: listed.revision });

/**
 * Reads about `limit` keys and subfolders from `start` on. A subfolder has no `revision`. If another
 * cluster does not answer, the page has the keys of this one, and a `problem`.
 */
export async function list({ prefix, range }, separator, start, limit) {
  await followCaller();
  const isWhole = mayReadAll(prefix);
  async function listWith(read) {
    if (!isWhole && !range) return listReadable(prefix, start, read);
    if (!isWhole) return listAndFold(prefix, range, separator, start, limit, read);
    const page = await read(`kv?keys&stale&limit=${limit}&prefix=${encodeKey(prefix)}`
      + `&start=${encodeKey(start)}${separator && `&separator=${encodeKey(separator)}`}`);
    return { items: page.items.map(itemOf), hasMore: !!page.next };
  }
  if (!isSharded()) return listWith(get);
  return listWith(get).catch(async problem => ({ ...await listWith(getOwnPart), problem }));
}

/**
 * An item for each part of a folder that the caller may read. A prefix is a subfolder, and so is a
 * `range`. A key that does not exist has the revision -1.
 */
async function listReadable(prefix, start, read) {
  const parts = partsBelow(prefix, caller.readable).filter(part => start <= part.start);
  const items = parts.slice(0, PAGE_PARTS).map(async part => {
    const key = part.start;
    if (!isKey(part)) return { key, range: isPrefix(part) ? null : part };
    const page = await read(`kv?keys&stale&start=${encodeKey(key)}&end=${encodeKey(part.end)}`);
    return { key, revision: page.items[0]?.revision ?? -1 };
  });
  return { items: await Promise.all(items), hasMore: PAGE_PARTS < parts.length };
}

/**
 * The server makes folders only below the prefix that all keys of a range share. So this function skips
 * over them itself.
 */
async function listAndFold(prefix, range, separator, start, limit, read) {
  const items = [];
  if (start < range.start) start = range.start;
  for (let round = 0; round < RANGE_ROUNDS_MAX && items.length < limit; round++) {
    if (!endsAfter(range, start)) return { items, hasMore: false };
    const page = await read(`kv?keys&stale&limit=${RANGE_KEYS}&prefix=${encodeKey(prefix)}`
      + `&start=${encodeKey(start)}&end=${encodeKey(range.end)}`);
    for (const item of page.items.map(itemOf)) {
      const end = separator ? item.key.indexOf(separator, prefix.length) + 1 : 0;
      const key = item.key.slice(0, end);
      if (!end) items.push(item);
      else if (items.at(-1)?.key !== key) items.push({ key });
    }
    if (!page.next) return { items, hasMore: false };
    const { key, revision } = items.at(-1);
    start = revision ? `${key}\0`
      : key.slice(0, -1) + String.fromCharCode(separator.charCodeAt(0) + 1);
  }
  return { items, hasMore: true };
}

/** Shows a folder, or none. */
export function open(prefix) {
  current = prefix ? { prefix, countedAt: 0 } : null;
  element.hidden = !current;
  update();
}

export async function update() {
  const folder = current;
  if (!folder || Date.now() < folder.countedAt + COUNT_MS) return;
  draw();
  if (!mayReadAll(folder.prefix)) return;
  await recount(folder);
}

async function recount(folder) {
  folder.countedAt = Infinity;
  const stale = live.status.leader ? "" : "&stale";
  const pages = await getFromAll(() => `usage?limit=1&prefix=${encodeKey(folder.prefix)}${stale}`)
    .catch(problem => void (folder.problem = problem));
  const [keyCount, bytes] = pages ? ["keys", "bytes"].map(field => sum(pages.map(it => it[field]))) : [];
  Object.assign(folder, { keyCount, bytes, countedAt: Date.now() }, pages && { problem: null });
  draw();
}

async function confirmDelete(folder) {
  await recount(folder);
  if (folder.problem) return;
  const text = `All keys that begin with ${keyText(folder.prefix)} will be deleted, also those in `
    + `its subfolders. That is ${count(folder.keyCount, "key")} now. Keys that expire, and a delete `
    + "larger than the history, cannot be undone.";
  confirmDanger("Delete the folder", text, () => deleteFolder(folder.prefix).finally(() => open(current?.prefix)));
}

function draw() {
  const folder = current;
  if (!folder) return;
  const { prefix, keyCount, bytes, problem } = folder;
  if (!mayReadAll(prefix)) {
    return show(element, el("h2", keyText(prefix)),
      el("p", "You may not read all of this folder, so it cannot be counted or deleted here."));
  }
  show(element, el("h2", keyText(prefix)),
    el("p", keyCount == null ? !problem && "Counting\u2026" : `This folder has ${count(keyCount, "key")}, with ${size(bytes)}.`),
    mayWriteAll(prefix) && el("div.bar",
      button("Delete folder", () => confirmDelete(folder), { disabled: !keyCount, ...DANGER })),
    el("p.bad", { role: "status" }, problem?.message));
}
