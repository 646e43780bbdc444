// Shows and edits one key. Every write names the revision that the user has seen, so it never
// overwrites somebody else's change unnoticed.

import { decode, encodeKey, get, hex, keyText, request } from "./api.js";
import { getFromAll } from "./clusters.js";
import { button, confirm, confirmDanger, DANGER, duration, el, inform, shorten, show, size, table }
  from "./dom.js";
import { isSharded, live, storeVersion } from "./live.js";
import { caller, mayRead, mayWrite } from "./rights.js";

const [SHOWN_BYTES_MAX, HISTORY_PAGE] = [256 << 10, 10];

const [head, view, foot] = [el("div"), el("pre", { tabindex: 0 }), el("div")];
const text = el("textarea", { "aria-label": "Value", spellcheck: "false", oninput: onEdit });
const upload = el("input", { type: "file", hidden: true, onchange: uploadFile });
export const element = el("section.card.editor", head, text, view, foot, upload);

/**
 * The open key: the fields that `read` returns, its `history`, and a `message`. In a conflict,
 * `stored` is the newer version, and `upload` the file that was refused.
 */
let current = null;
let [format, checkedRevision, isWritable] = ["Text", 0, false];

function pathOf(key) {
  if (key === "." || key === "..") throw new Error("A browser cannot send this key in a URL.");
  return `kv/${encodeKey(key)}`;
}

/** Fetches a value. Without a leader it uses a stale read, because no other read would work. */
const fetchValue = (key, rev) => request("GET",
  `${pathOf(key)}?${live.status.leader ? "" : "stale&"}${rev ? `rev=${rev}` : ""}`);

/**
 * Reads a version of a key. The result has no `bytes` if the value is too large to show, and no
 * `text` if it cannot be edited as text.
 */
async function read(key, rev) {
  const response = await fetchValue(key, rev);
  const header = name => Number(response.headers.get(name)?.replace(/\D/g, ""));
  const length = header("Content-Length");
  const bytes = SHOWN_BYTES_MAX < length ? void response.body.cancel()
    : new Uint8Array(await response.arrayBuffer());
  // A text area would silently change carriage returns.
  const text = bytes && !bytes.includes(13) ? decode(bytes) : null;
  const [lease, ttl] = [response.headers.get("KV-Lease"), header("KV-TTL-Ms")];
  const [revision, version] = [header("ETag"), header("KV-Version")];
  return { key, rev, revision, version, lease, ttl, length, bytes, text };
}

export const isEdited = () => !!current?.upload || (current?.text != null && text.value !== current.text);

function onEdit() {
  current.message = current.upload = null;
  draw();
}

function askToDiscard(discard) {
  if (!isEdited()) discard();
  else confirmDanger("Discard changes", `Your changes to ${keyText(current.key)} are not saved.`, discard);
}

/** Calls `onOpen`, unless the user chooses to keep the changes to another key. */
export function open(key, onOpen) {
  if (key === current?.key && current.revision != null) return onOpen();
  askToDiscard(() => {
    onOpen();
    // Without a revision, the box is locked.
    [current, text.value] = [{ key, history: [], text: "" }, ""];
    act(load);
  });
}

/** Reads a key again, with as much of its history as is shown. */
async function readAgain({ key, history }) {
  const fresh = { history: [], ...await read(key).catch(problem => {
    if (problem.type !== "urn:kv:no-key") throw problem;
    return { key, revision: 0, bytes: new Uint8Array(), text: "" };
  }) };
  try {
    while (fresh.history.length < history.length) await readHistory(fresh);
  } catch { /* The history ends here. */ }
  return fresh;
}

const load = async (old, message) => replace(old, await readAgain(old), message);

function replace(old, fresh, message) {
  if (old !== current) return;
  [current, text.value, checkedRevision] = [{ ...fresh, message }, fresh.text ?? "", 0];
  if (fresh.text == null && fresh.bytes) format = "Hex";
  else if (format === "Hex" && !message) format = "Text";
}

/** The cause may also be an expiry, an undo, or a save of this page that was answered too late. */
const changeText = ({ revision }) =>
  (revision ? `The key has changed in the store, at revision ${revision}.` : "The key no longer exists.");

/** Notices a change in the store. The new value is shown, unless that would replace an edit. */
export async function update() {
  if (!current || isWritable !== mayWrite(current.key)) return draw();
  if (checkedRevision === storeVersion() || current.isBusy || current.revision == null) return;
  checkedRevision = storeVersion();
  const [checked, key] = [current, encodeKey(current.key)];
  const known = (checked.stored ?? checked).revision;
  const page = await get(`kv?keys&stale&start=${key}&end=${key}%00`).catch(() => null);
  // A missing key counts as deleted, unless this node is known to lag behind.
  const revision = page?.items[0]?.revision ?? 0;
  const isNewer = known < revision || (!revision && page && 0 < known && (isSharded() || known <= page.revision));
  const fresh = isNewer && await readAgain(checked).catch(() => void (checkedRevision = 0));
  if (!fresh || fresh.revision === known || checked.isBusy) return;
  if (isEdited() && (checked.upload || fresh.text !== text.value)) checked.stored = fresh;
  else replace(checked, fresh, ["warn", changeText(fresh)]);
  draw();
}

/** Runs an action on the open key, and shows the error if it fails. */
async function act(action) {
  const record = current;
  Object.assign(record, { isBusy: true, message: null });
  draw();
  await action(record).catch(problem => { record.message = ["bad", problem.message]; });
  record.isBusy = false;
  draw();
}

/** Replaces the version `seen` with a text or a file. Without either, deletes the key. */
function write(body, seen = current) {
  if (seen.key !== current.key) throw new Error("Another key is open now. Nothing was written.");
  const { key, revision, lease, ttl } = seen;
  // A key that has expired meanwhile gets the expiry that it had.
  const expiry = body == null ? "" : revision ? "&keep_ttl"
    : lease ? `&lease=${lease}` : ttl ? `&ttl=${ttl}ms` : "";
  const send = () => request(body == null ? "DELETE" : "PUT", `${pathOf(key)}?cas=${revision}${expiry}`, { body });
  return act(record => send().then(() => load(record, ["good", body == null ? "Deleted." : "Saved."]), async problem => {
    if (problem.type === "urn:kv:no-lease") {
      return confirm("Save without the lease", `Lease ${lease} has ended. Without it, the key is permanent.`,
        () => write(body, { key, revision }));
    }
    if (problem.status !== 412) throw problem;
    record.stored = await readAgain(record);
    record.upload = body?.name && { file: body, length: body.size,
      bytes: body.size <= SHOWN_BYTES_MAX && new Uint8Array(await body.arrayBuffer()) };
    throw new Error("Nothing was written.");
  }));
}

/** Asks before writing. The write uses the key and revision shown when the dialog opened. */
function confirmWrite(title, what, body, seen = current) {
  const ask = seen.revision || isEdited() ? confirmDanger : confirm;
  ask(title, `${keyText(seen.key)} ${what}.${isEdited() ? " Your changes are discarded." : ""}`,
    () => write(body, seen));
}

/** The value of `current` when the file chooser opened. `current` may change while it is open. */
let uploadFor = null;

function uploadFile() {
  const [file] = upload.files;
  const what = `will be set to the contents of ${file.name} (${size(file.size)})`;
  confirmWrite("Upload", what, file, uploadFor ?? current);
  uploadFor = null;
  upload.value = "";
}

async function download({ key, rev }) {
  const href = URL.createObjectURL(await (await fetchValue(key, rev)).blob());
  el("a", { href, download: keyText(key).split("/").at(-1) || "value" }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

/** Reads a page of older versions, also from before a delete. */
async function readHistory(record) {
  const { version, revision } = oldest(record);
  if (!(1 < version)) {
    const before = version ? `&before=${revision}` : "";
    const pages = await getFromAll(() => `history?limit=1&key=${encodeKey(record.key)}${before}`);
    const deletedAt = Math.max(...pages.flatMap(page => page.items.map(it => it.revision)));
    if (deletedAt < 0) throw new Error("The history has no earlier value of this key.");
    record.history.push(await read(record.key, deletedAt - 1));
  }
  for (let left = HISTORY_PAGE; left && 1 < oldest(record).version; left--) {
    record.history.push(await read(record.key, oldest(record).revision - 1));
  }
}

const oldest = record => record.history.at(-1) ?? record;

const hexDump = bytes => Array.from({ length: Math.ceil(bytes.length / 8) }, (_, line) => {
  const part = [...bytes.subarray(line * 8, line * 8 + 8)];
  const letters = String.fromCharCode(...part).replace(/[^ -~]/g, ".");
  return `${hex(line * 8).padStart(5, "0")}  ${part.map(hex).join(" ").padEnd(24)} ${letters}`;
}).join("\n");

const drawValue = ({ bytes, length }) => el("pre.value", { tabindex: 0 },
  bytes ? decode(bytes) ?? hexDump(bytes) : `${size(length)}, too large to show`);

function formatted() {
  if (!current.bytes) return current.length ? "The value is too large to show. Download it." : "";
  if (format === "Hex") return hexDump(current.text == null ? current.bytes : new TextEncoder().encode(text.value));
  const source = current.text == null ? decode(current.bytes) : text.value;
  if (source == null || format === "Text") return source ?? "The value is not text.";
  // Numbers are shown as they are written, because JavaScript would round large ones.
  const exact = (_, value, parsed) =>
    (typeof value === "number" && parsed ? JSON.rawJSON(parsed.source) : value);
  try {
    return JSON.stringify(JSON.parse(source, exact), null, 2);
  } catch (error) {
    return `The value is not JSON: ${error.message}`;
  }
}

function draw() {
  text.hidden = current?.text == null || format !== "Text";
  view.hidden = !current || !text.hidden;
  if (!current) return show(head, el("p.dim", "Choose a key to see and edit its value."));
  const { key, revision, version, length, stored, message, history, isBusy } = current;
  if (!view.hidden) view.textContent = formatted();
  isWritable = mayWrite(key);
  text.readOnly = isBusy || !isWritable || revision == null;
  const action = (label, isOffered, run, more) =>
    button(label, run, { disabled: !isOffered || !!isBusy, ...more });
  const choice = name =>
    button(name, () => { format = name; draw(); }, { "aria-pressed": `${format === name}` });
  const restore = old => askToDiscard(() => { [text.value, format] = [old.text, "Text"]; onEdit(); });
  const showOld = old => inform(`Revision ${old.revision}`, drawValue(old),
    el("p", button("Download", () => act(() => download(old)))));
  const file = current.upload?.file;
  const save = seen => write(file ?? text.value, seen);
  show(head, el("h2", keyText(key)), el("div.bar", ["Text", "JSON", "Hex"].map(choice),
    el("span.dim", revision ? `revision ${revision}, version ${version}, size ${size(length)}`
      : revision === 0 ? "does not exist" : isBusy && "Loading\u2026"),
    caller.status && !isWritable && el("span.dim", "You may not write this key."),
    0 < current.ttl && el("span.warn", current.lease ? `ends with lease ${current.lease}`
      : `has a time to live of ${duration(current.ttl)}`)));
  show(foot,
    mayRead(key) && el("div.bar",
      isWritable && [action("Save", isEdited() || revision === 0, () => save()),
        action("Upload", 0 <= revision, () => { uploadFor = current; upload.click(); })],
      action("Download", revision, () => act(download)),
      action("History", 0 <= revision, () => act(readHistory)),
      isWritable && action("Delete", revision,
        () => confirmWrite("Delete the key", "will be deleted"), DANGER)),
    el("div", { role: "status" }, message && el(`p.${message[0]}`, message[1]),
      stored && el("div.conflict", el("p.warn", changeText(stored)), 0 < stored.revision && drawValue(stored),
        file ? [el("p.warn", `Yours is the file ${file.name}:`), drawValue(current.upload)]
          : isEdited() && el("p.warn", "Yours is in the box above."),
        el("div.bar", action(isEdited() ? "Discard mine" : "Load it", true, () => act(load), isEdited() && DANGER),
          isWritable && isEdited() && action(stored.revision ? "Overwrite it" : "Create it again", true,
            () => save({ ...current, revision: stored.revision }), DANGER)))),
    0 < history.length && table(["revision", "version", "value", ""], history.map(old => [
      old.revision, old.version, el("code", shorten(old.text) ?? size(old.length)),
      el("div.bar", button("Show", () => showOld(old)),
        isWritable && action("Edit", old.text != null && current.text != null, () => restore(old)))])));
}
