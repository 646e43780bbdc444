// What the panels share: updating the page in place, dialogs, tables, and numbers as text.

import { el } from "./drawing.js";
export { el };

/** Makes `parts` the content of `parent`. Elements are reused, so that they keep the focus. */
export function show(parent, ...parts) {
  const focused = parent.contains(document.activeElement) && focusPath();
  patchChildren(parent, el("div", parts));
  if (focused) refocus(focused);
}

const focusPath = (it = document.activeElement) => (it ? [it, ...focusPath(it.parentElement)] : []);

/** Focuses the element that had the focus, or else what is left around it. */
function refocus(path) {
  const it = path.find(it => it.checkVisibility() && !it.disabled);
  if (it.tabIndex < 0) it.tabIndex = -1;
  it.focus({ preventScroll: true });
}

function patchChildren(parent, wanted) {
  const children = [...wanted.childNodes];
  while (children.length < parent.childNodes.length) parent.lastChild.remove();
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.nodeName !== child.nodeName) old.replaceWith(child);
    else if (old instanceof Element) patch(old, child);
    else if (old.data !== child.data) old.data = child.data;
  });
}

function patch(old, wanted) {
  for (const name of new Set([...old.getAttributeNames(), ...wanted.getAttributeNames()])) {
    const value = wanted.getAttribute(name);
    if (value === old.getAttribute(name) || name === "tabindex") continue;
    if (value === null) old.removeAttribute(name);
    else if (name === "style") old.style = value;
    else old.setAttribute(name, value);
  }
  old.onclick = wanted.onclick;
  patchChildren(old, wanted);
}

export const button = (text, onclick, more) =>
  el("button", { type: "button", onclick, ...more }, text);

/** The attributes of a button that destroys something. */
export const DANGER = { class: "danger" };

export const card = (title, ...parts) => el("section.card", el("h2", title), parts);

export const field = (label, name, more) =>
  el("label", label, el("input", { name, required: true, autocomplete: "off", ...more }));

export const warnings = texts => texts.map(text => el("p.warn", text));

export const table = (headings, rows) => el("table",
  el("tr", headings.map(heading => el("th", heading))),
  rows.map(cells => el("tr", cells.map(cell => el("td", cell)))));

/**
 * Opens a confirmation dialog. If the user confirms, calls `act` with the values of the fields.
 * If `act` fails, the dialog stays open and shows the error.
 */
export function confirm(title, text, act, ...fields) {
  const [refusal, submit] = [el("p.bad", { role: "alert" }), el("button.primary", title)];
  async function onsubmit(event) {
    event.preventDefault();
    const focused = focusPath();
    submit.disabled = true;
    try {
      await act(Object.fromEntries(new FormData(event.target)));
      dialog.close();
    } catch (problem) {
      refusal.textContent = problem.message;
    }
    submit.disabled = false;
    if (dialog.open) refocus(focused);
  }
  const dialog = openDialog(title,
    el("form", { onsubmit }, el("h2", title), el("p", text), fields, refusal,
      el("div.bar", button("Cancel", () => dialog.close()), submit)));
  return dialog;
}

export const confirmDanger = (...parts) =>
  confirm(...parts).querySelector(".primary").classList.add(DANGER.class);

/** The focus is not on the button, so that a second Enter does not dismiss the text unread. */
export function inform(title, ...parts) {
  const dialog = openDialog(title, el("h2", title), parts,
    el("div.bar", button("Close", () => dialog.close())));
  (dialog.querySelector("textarea") ?? dialog).focus();
}

/** Where the focus was before the first of the open dialogs. */
let opener;

function openDialog(title, ...parts) {
  if (!document.querySelector("dialog")) opener = focusPath();
  const onclose = () => { dialog.remove(); refocus(opener); };
  const dialog = el("dialog", { "aria-label": title, onclose }, parts);
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

export const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));
export const shorten = text => text?.replace(/^(.{60}).+/su, "$1\u2026");
export const sum = numbers => numbers.reduce((a, b) => a + b, 0);
export const names = items => new Intl.ListFormat("en").format(items.map(item => item.id));
export const clock = time => new Date(time).toLocaleTimeString("en-GB");
export const number = value => (value < 100 ? +value.toPrecision(2) : Math.round(value))
  .toLocaleString("en");
export const count = (value, one, many = `${one}s`) =>
  `${number(value)} ${value === 1 ? one : many}`;

export function duration(ms) {
  const units = [[36e5, "h"], [6e4, "min"], [1e3, "s"]];
  const [size, unit] = units.find(([size]) => size <= ms) ?? [1, "ms"];
  return `${number(ms / size)} ${unit}`;
}

export function size(bytes) {
  const power = Math.min(3, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${number(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB"][power]}`;
}
