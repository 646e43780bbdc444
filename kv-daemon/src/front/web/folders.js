// Lists, counts and deletes the keys of a folder, in all clusters, and shows the folder that is open.

import { encodeKey, get, keyOfItem, keyText, request } from "./api.js";
import { button, confirm, count, el, show } from "./dom.js";
import { isSharded, live } from "./live.js";

const [SCATTER_KEYS, SCATTER_ROUNDS_MAX, COUNT_MS] = [500, 20, 5000];

export const element = el("section.card.folder", { hidden: true });

/** The open folder: its `prefix`, its `keyCount`, when that was read, and a `message`. */
let current = null;

const rangeOf = prefix => `prefix=${encodeKey(prefix)}${isSharded() ? "&scatter" : ""}`;
const itemOf = listed => ({ key: keyOfItem(listed), revision: listed.revision });

/**
 * Reads about `limit` keys and subfolders from `start` on. A subfolder has no `revision`. If another
 * cluster does not answer, the page has the keys of this one, and a `problem`.
 */
export async function list(prefix, separator, start, limit) {
  const listHere = async problem => {
    const page = await get(`kv?keys&stale&limit=${limit}&prefix=${encodeKey(prefix)}`
      + `&start=${encodeKey(start)}${separator && `&separator=${encodeKey(separator)}`}`);
    return { items: page.items.map(itemOf), hasMore: !!page.next, problem };
  };
  return isSharded() ? listEverywhere(prefix, separator, start, limit).catch(listHere) : listHere();
}

/** The server makes folders only of one cluster's keys, so this one skips over them itself. */
async function listEverywhere(prefix, separator, start, limit) {
  const items = [];
  for (let round = 0; round < SCATTER_ROUNDS_MAX && items.length < limit; round++) {
    const page = await get(
      `kv?keys&stale&limit=${SCATTER_KEYS}&${rangeOf(prefix)}&start=${encodeKey(start)}`);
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
  await recount(folder).catch(problem => { folder.message = ["bad", problem.message]; });
  draw();
}

async function recount(folder) {
  folder.countedAt = Infinity;
  const page = get(`kv?count&${live.status.leader ? "" : "stale&"}${rangeOf(folder.prefix)}`);
  folder.keyCount = (await page.finally(() => { folder.countedAt = Date.now(); })).count;
  if (folder.message?.[0] === "bad") folder.message = null;
}

async function confirmDelete(folder) {
  await recount(folder).catch(problem => { folder.message = ["bad", problem.message]; });
  draw();
  if (folder.message?.[0] === "bad") return;
  const text = `All keys that begin with ${keyText(folder.prefix)} will be deleted, also those in `
    + `its subfolders. That is ${count(folder.keyCount, "key")} now, and cannot be undone.`;
  confirm("Delete the folder", text, async () => {
    const { deleted } = await (await request("DELETE", `kv?${rangeOf(folder.prefix)}`)).json();
    Object.assign(folder, { countedAt: 0, message: ["good", `Deleted ${count(deleted, "key")}.`] });
    update();
  });
}

function draw() {
  const folder = current;
  if (!folder) return;
  const { prefix, keyCount, message } = folder;
  show(element, el("h2", keyText(prefix)),
    el("p", keyCount == null ? "Counting\u2026" : `This folder has ${count(keyCount, "key")}.`),
    el("div.bar", button("Delete folder", () => confirmDelete(folder), { disabled: !keyCount })),
    el("div", { role: "status" }, message && el(`p.${message[0]}`, message[1])));
}
