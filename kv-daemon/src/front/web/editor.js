// Shows and edits one key. Every write names the revision that the user has seen, so it never
// overwrites somebody else's change unnoticed.

import { decode, encodeKey, get, hex, keyText, request } from "./api.js";
import { getFromAll } from "./clusters.js";
import { button, confirm, confirmDanger, DANGER, duration, el, show, size, table } from "./dom.js";
import { isSharded, live, storeVersion } from "./live.js";
import { mayRead, mayWrite } from "./rights.js";

const [SHOWN_BYTES_MAX, HISTORY_PAGE] = [256 << 10, 10];

const [head, view, foot] = [el("div"), el("pre", { tabindex: 0 }), el("div")];
const text = el("textarea", { "aria-label": "Value", spellcheck: "false", oninput: draw });
const upload = el("input", { type: "file", hidden: true, onchange: uploadFile });
export const element = el("section.card.editor", head, text, view, foot, upload);

/**
 * The open key: `key`, the fields that `read` returns, its `history`, a `message`, and `newer`:
 * the revision at which somebody else has changed it since it was read.
 */
let current = null;
let [format, checkedRevision, wantedKey, isWritable] = ["Text", 0, null, false];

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
  return { revision, version, lease, ttl, length, bytes, text };
}

const isEdited = () => current?.text != null && text.value !== current.text;

/** Calls `onOpen`, unless the user chooses to keep the changes to another key. */
export function open(key, onOpen) {
  const discard = () => { onOpen(); load(key); };
  if (!isEdited()) discard();
  else if (key === current.key) onOpen();
  else confirmDanger("Discard changes", `Your changes to ${keyText(current.key)} are not saved.`, discard);
}

async function load(key, message) {
  wantedKey = key;
  const typed = text.value;
  const record = await read(key).catch(problem => (problem.type === "urn:kv:no-key"
    ? { revision: 0, bytes: new Uint8Array(), text: "" }
    : { message: ["bad", problem.message] }));
  if (wantedKey !== key) return;
  // What the user has typed in the meantime is not thrown away.
  if (typed !== text.value) return void (wantedKey = current.key);
  checkedRevision = 0;
  current = { key, history: [], message, ...record };
  text.value = record.text ?? "";
  if (record.text == null && record.bytes) format = "Hex";
  else if (format === "Hex" && !message) format = "Text";
  draw();
}

/** Notices a change by somebody else. Unless the user has begun to edit, the new value is shown. */
export async function update() {
  if (!current || isWritable !== mayWrite(current.key)) return draw();
  if (checkedRevision === storeVersion() || current.isBusy || current.revision == null) return;
  checkedRevision = storeVersion();
  const [checked, key] = [current, encodeKey(current.key)];
  const page = await get(`kv?keys&stale&start=${key}&end=${key}%00`)
    .catch(() => null);
  if (checked !== current || current.isBusy || wantedKey !== current.key) return;
  // A missing key counts as deleted, unless this node is known to lag behind.
  const revision = page?.items[0]?.revision ?? 0;
  const isNewer = current.revision < revision
    || (!revision && page && 0 < current.revision
      && (isSharded() || current.revision <= page.revision));
  if (!isNewer) return;
  if (!isEdited()) return load(current.key, ["warn", "Somebody has just changed this key."]);
  current.newer = revision;
  draw();
}

/** Runs an action on the open key, and shows the error if it fails. */
async function act(action) {
  const record = current;
  Object.assign(record, { isBusy: true, message: null });
  draw();
  await action(record).catch(problem => {
    if (problem.status === 412) record.newer = problem.current_revision ?? 0;
    record.message = ["bad", problem.status === 412 ? "Nothing was written." : problem.message];
  });
  record.isBusy = false;
  draw();
}

const write = (method, body, { key, revision, lease, ttl } = current) => act(async () => {
  // A key that has expired meanwhile gets the expiry that it had.
  const expiry = method !== "PUT" ? "" : revision ? "&keep_ttl"
    : lease ? `&lease=${lease}` : ttl ? `&ttl=${ttl}ms` : "";
  await request(method, `${pathOf(key)}?cas=${revision}${expiry}`, { body });
  if (wantedKey === key) await load(key, ["good", method === "PUT" ? "Saved." : "Deleted."]);
});

/** Asks before writing. The write uses the key and revision shown when the dialog opened. */
function confirmWrite(title, what, method, body, seen = current) {
  const ask = seen.revision ? confirmDanger : confirm;
  ask(title, `${keyText(seen.key)} ${what}.`, () => write(method, body, seen));
}

/** The value of `current` when the file chooser opened. `current` may change while it is open. */
let uploadFor = null;

function uploadFile() {
  const [file] = upload.files;
  const what = `will be set to the contents of ${file.name} (${size(file.size)})`;
  confirmWrite("Upload", what, "PUT", file, uploadFor ?? current);
  uploadFor = null;
  upload.value = "";
}

async function download({ key }) {
  const href = URL.createObjectURL(await (await fetchValue(key)).blob());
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

function formatted() {
  if (!current.bytes) return current.length ? "The value is too large to show. Download it." : "";
  if (format === "Hex") {
    const bytes = isEdited() ? new TextEncoder().encode(text.value) : current.bytes;
    return Array.from({ length: Math.ceil(bytes.length / 8) }, (_, line) => {
      const part = [...bytes.subarray(line * 8, line * 8 + 8)];
      const letters = String.fromCharCode(...part).replace(/[^ -~]/g, ".");
      return `${hex(line * 8).padStart(5, "0")}  ${part.map(hex).join(" ").padEnd(24)} ${letters}`;
    }).join("\n");
  }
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
  const { key, revision, version, length, newer, message, history, isBusy } = current;
  if (!view.hidden) view.textContent = formatted();
  isWritable = mayWrite(key);
  text.readOnly = isBusy || !isWritable;
  const action = (label, isOffered, run, more) =>
    button(label, run, { disabled: !isOffered || !!isBusy, ...more });
  const choice = name =>
    button(name, () => { format = name; draw(); }, { "aria-pressed": `${format === name}` });
  const restore = old => { [text.value, format] = [old.text, "Text"]; draw(); };
  show(head, el("h2", keyText(key)), el("div.bar", ["Text", "JSON", "Hex"].map(choice),
    el("span.dim", revision ? `revision ${revision}, version ${version}, size ${size(length)}`
      : revision === 0 && "does not exist"), !isWritable && el("span.dim", "You may not write this key."),
    0 < current.ttl && el("span.warn", current.lease ? `ends with lease ${current.lease}`
      : `has a time to live of ${duration(current.ttl)}`)));
  show(foot,
    mayRead(key) && el("div.bar",
      isWritable && [action("Save", isEdited() || revision === 0, () => write("PUT", text.value)),
        action("Upload", 0 <= revision, () => { uploadFor = current; upload.click(); })],
      action("Download", revision, () => act(download)),
      action("History", 0 <= revision, () => act(readHistory)),
      isWritable && action("Delete", revision,
        () => confirmWrite("Delete the key", "will be deleted", "DELETE"), DANGER)),
    el("div", { role: "status" }, message && el(`p.${message[0]}`, message[1]),
      newer != null && el("div.bar.warn",
        `Somebody else has ${newer ? `written revision ${newer}` : "deleted the key"} meanwhile.`,
        button("Load theirs", () => load(key), isEdited() && DANGER),
        isWritable && isEdited() && button("Overwrite it",
          () => write("PUT", text.value, { ...current, revision: newer }), DANGER))),
    0 < history.length && table(["revision", "version", "value", ""], history.map(old => [
      old.revision, old.version, el("code", old.text?.slice(0, 60) ?? size(old.length)),
      isWritable && action("Edit", old.text != null && current.text != null, () => restore(old))])));
}
