// The Keys panel: the keys as a tree. Only the visible rows are drawn, and reloaded when the store
// changes. So the cost does not grow with the number of keys or writes.

import { bytesOf, decode, keyOfText, keyText, parseUrl, urlOf } from "./api.js";
import * as changes from "./changes.js";
import * as deletion from "./deletion.js";
import { button, confirm, el, field, show } from "./dom.js";
import * as editor from "./editor.js";
import * as folders from "./folders.js";
import * as leases from "./leases.js";
import { isSharded, live, storeVersion } from "./live.js";
import { caller, endsAfter, followCaller, mayReadAll, mayWriteSome, rangeText } from "./rights.js";
import * as space from "./space.js";

const [ROW_HEIGHT, PAGE_ITEMS, REFRESH_MS, HIGHLIGHT_MS] = [28, 2000, 900, 3000];

const prefix = el("input.grow", { type: "search", placeholder: "Search by prefix",
  "aria-label": "Prefix", oninput: search });
const separator = el("input", { value: "/", maxlength: 1, style: "width: 2.2rem",
  oninput: search });
const [content, note, newKey] = [el("div"), el("p.dim"), button("New key", create, { hidden: true })];
const tree = el("div.tree", { role: "tree", tabindex: 0, "aria-label": "Keys",
  onkeydown: move, onscroll: () => { readRevision = null; draw(); } }, content);
const details = [deletion, folders, editor, changes, space, leases];
export const element = el("div.columns",
  el("section.card",
    el("div.bar", prefix, el("label.dim", "split at ", separator), newKey),
    note, tree),
  el("div.detail", details.map(part => part.element)));

/**
 * A folder has the `items` read so far. An item has a `revision`, or it is a subfolder. A `range` that
 * the caller may read is shown as a subfolder too, and limits the folders in it.
 */
const folderOf = (prefix, range) => ({ prefix, range, items: [], isComplete: false });
const subfolderOf = ({ key, range, parent }) =>
  (range ? folderOf(parent.prefix, range) : folderOf(key, parent.range));
let root = folderOf("");
/** The lines of the tree. A row without an `item` stands for the items not read yet. */
let rows = [];
let [selected, problem, readRevision, readAt] = [null, null, null, 0];
/** Why the keys of the other clusters are missing, if they are. */
let clusterProblem = null;
/** The address whose key or folder is shown, and that item while the tree has not reached it. */
let [shownHash, sought] = ["#keys", null];
/** The ranges that the caller was allowed to read when the tree was begun. */
let shownRanges = JSON.stringify(caller.readable);

export async function update() {
  await followCaller();
  newKey.hidden = !mayWriteSome("");
  if (shownRanges !== JSON.stringify(caller.readable)) {
    [shownRanges, rows] = [JSON.stringify(caller.readable), []];
    search();
  }
  if (location.hash !== shownHash) followUrl();
  const revision = storeVersion();
  if (readRevision !== revision && readAt + REFRESH_MS < Date.now()) {
    [readRevision, readAt] = [revision, Date.now()];
    refresh();
  }
  for (const part of details) part.update();
  draw();
}

/** Shows a key or a folder beside the tree, and gives the page its address. */
function select(kind, key, item = selected) {
  const showIt = () => {
    selected = item;
    shownHash = urlOf(kind, key);
    if (location.hash !== shownHash) history.pushState(null, "", shownHash);
    folders.open(kind === "folder" && key);
    editor.element.hidden = kind === "folder";
    changes.follow(kind, key);
    if (kind === "folder") space.follow(key, keyOfText(separator.value));
  };
  if (kind === "folder") showIt();
  else editor.open(key, showIt);
}

function followUrl() {
  const [kind, key] = parseUrl(location.hash);
  if (!kind) return void (shownHash = location.hash);
  history.replaceState(null, "", shownHash = urlOf(kind, key));
  sought = { kind, key };
  select(kind, key);
  if (!key.startsWith(root.prefix)) {
    prefix.value = "";
    search();
  }
  layOut();
}

/** Opens the next folder on the way to the sought item, or selects the item. */
function reveal(folder) {
  const { kind, key } = sought;
  const item = folder.items.find(it => (it.revision ? kind === "key" && it.key === key
    : it.range ? it.key <= key && endsAfter(it.range, key) : key.startsWith(it.key)));
  if (!item) {
    if (folder.isComplete || key < folder.items.at(-1)?.key) sought = null;
    else if (!folder.isReading && !problem) readMore(folder);
    return null;
  }
  if (!item.revision) item.folder ??= subfolderOf(item);
  if (item.folder && (kind === "key" || item.range || item.key !== key)) return reveal(item.folder);
  [selected, sought] = [item, null];
  return item;
}

const readMore = folder => read(folder, folder.items.at(-1)?.key ?? "", PAGE_ITEMS);

function search() {
  root = folderOf(keyOfText(prefix.value));
  [tree.scrollTop, problem] = [0, null];
  read(root, "", PAGE_ITEMS);
}

function create() {
  const [kind, key] = parseUrl(shownHash);
  const folder = kind === "folder" ? key : key.slice(0, key.lastIndexOf(separator.value || "/") + 1);
  const value = (folder.startsWith(root.prefix) && decode(bytesOf(folder))) || prefix.value;
  const name = field("Key", "key", { value });
  confirm("New key", "The key is created when you save its value.", ({ key }) => select("key", keyOfText(key)), name);
  name.control.selectionStart = value.length;
}

/** Reads the visible part of each folder again. */
function refresh() {
  const starts = new Map(root.items.length ? [] : [[root, ""]]);
  const [first, end] = visibleRange();
  for (const { folder, item } of rows.slice(first, end)) {
    if (item && !starts.has(folder)) starts.set(folder, item === folder.items[0] ? "" : item.key);
    // A prefix that the caller may read is shown also while it is empty.
    if (item?.folder?.isComplete && !item.folder.items.length) starts.set(item.folder, "");
  }
  for (const [folder, start] of starts) read(folder, start, end - first, true);
}

/** Reads up to `limit` items of a folder from the key `start` on, and merges them into it. */
async function read(folder, start, limit, isRefresh) {
  if (folder.isReading) return void (readRevision = null);
  folder.isReading = true;
  const [ofRoot, itemCount] = [root, folder.items.length];
  let [failure, before] = [null, []];
  try {
    const page = await folders.list(folder, keyOfText(separator.value), start, limit);
    merge(folder, start, page, isRefresh && folder.wasRead);
    clusterProblem = page.problem;
    if (page.items[0]?.key !== start) before = folder.items.filter(item => item.key < start);
  } catch (refusal) {
    failure = refusal;
  }
  folder.isReading = false;
  if (ofRoot !== root) return;
  // The key at `start` is gone, so those before it may be too. And other rows come into view.
  if (before.length) return read(folder, before.at(-PAGE_ITEMS)?.key ?? "", PAGE_ITEMS, isRefresh);
  if (folder.items.length < itemCount) readRevision = null;
  problem = failure;
  layOut();
}

function merge(folder, start, page, highlights) {
  const old = new Map(folder.items.map(item => [item.key, item]));
  const end = folder.isComplete ? null : folder.items.at(-1)?.key;
  const fresh = page.items.map(listed => {
    const { key, range } = listed;
    const item = old.get(key) ?? { key, range, parent: folder };
    const hasChanged = old.has(key) ? item.revision !== listed.revision : !end || key < end;
    if (highlights && hasChanged) item.changedAt = Date.now();
    return Object.assign(item, { revision: listed.revision });
  });
  const after = page.hasMore ? folder.items.filter(item => fresh.at(-1).key < item.key) : [];
  folder.items = [...folder.items.filter(item => item.key < start), ...fresh, ...after];
  if (!after.length) folder.isComplete = !page.hasMore;
  folder.wasRead = true;
}

function layOut() {
  const rowsOf = (folder, depth) => [
    ...folder.items.flatMap(item =>
      [{ folder, item, depth }, ...(item.folder ? rowsOf(item.folder, depth + 1) : [])]),
    ...(folder.isComplete || problem ? [] : [{ folder, depth }]),
  ];
  const revealed = sought && reveal(root);
  rows = rowsOf(root, 0);
  content.style.height = `${rows.length * ROW_HEIGHT}px`;
  if (revealed) tree.scrollTop = (rows.findIndex(row => row.item === revealed) - 3) * ROW_HEIGHT;
  draw();
}

function visibleRange() {
  const first = Math.max(0, Math.floor(tree.scrollTop / ROW_HEIGHT) - 5);
  return [first, first + Math.ceil(tree.clientHeight / ROW_HEIGHT) + 10];
}

function draw() {
  const [first, end] = visibleRange();
  const visible = rows.slice(first, end);
  show(content, visible.map((row, position) => drawRow(row, first + position)));
  const where = isSharded() ? "of all clusters" : `stored on ${live.status.id}`;
  const [which, none] = mayReadAll(root.prefix) ? ["", "No keys here."]
    : [" that you may read", "You may read no keys here."];
  note.className = problem || clusterProblem ? "warn" : "dim";
  note.textContent = problem?.message
    ?? (clusterProblem ? `Only the keys of this cluster are shown. ${clusterProblem.message}`
      : root.isComplete && !rows.length ? none : `The keys ${where}${which}.`);
  for (const { folder, item } of visible) {
    if (!item && !folder.isReading) readMore(folder);
  }
}

function drawRow({ folder, item, depth }, position) {
  const style = `top: ${position * ROW_HEIGHT}px; padding-left: ${depth * 1.2 + 0.5}rem`;
  if (!item) return el("div.row.dim", { style }, "Loading\u2026");
  const isFolder = !item.revision;
  // A prefix that the caller may read can end in the middle of a name.
  const isBelow = depth && folder.prefix.endsWith(keyOfText(separator.value));
  const name = item.range ? rangeText(item.range)
    : keyText(item.key.slice(isBelow ? folder.prefix.length : 0) || item.key);
  return el(Date.now() < item.changedAt + HIGHLIGHT_MS ? "div.row.changed" : "div.row", {
    style, role: "treeitem", id: item === selected && "selected-key", "aria-level": depth + 1,
    "aria-selected": `${item === selected}`, "aria-expanded": isFolder && `${!!item.folder}`,
    onclick: () => activate(item),
  }, el("span.grow", isFolder ? (item.folder ? "\u25be " : "\u25b8 ") : "  ", name),
  !isFolder && el("small.dim", item.revision < 0 ? "does not exist" : `rev ${item.revision}`));
}

/** Opens a key in the editor, or opens or closes a folder. */
function activate(item) {
  // The first click on an open folder only shows it.
  if (!item.revision && (!item.folder || item === selected)) {
    item.folder = item.folder ? null : subfolderOf(item);
  }
  sought = null;
  if (item.range) selected = item;
  else select(item.revision ? "key" : "folder", item.key, item);
  layOut();
}

function move(event) {
  const position = rows.findIndex(row => row.item === selected);
  const steps = { ArrowDown: 1, ArrowUp: -1, PageDown: 15, PageUp: -15, Home: -1e9, End: 1e9 };
  const toggle = selected?.folder ? "ArrowLeft" : selected?.revision ? null : "ArrowRight";
  if (event.key in steps) {
    const next = Math.max(0, Math.min(rows.length - 1, position + steps[event.key]));
    selected = rows[next]?.item ?? rows[next - 1]?.item ?? null;
    const top = next * ROW_HEIGHT;
    tree.scrollTop = Math.min(top, Math.max(tree.scrollTop, top + ROW_HEIGHT - tree.clientHeight));
    tree.setAttribute("aria-activedescendant", "selected-key");
    draw();
  } else if (0 <= position && ["Enter", toggle].includes(event.key)) activate(selected);
  else return;
  event.preventDefault();
}
