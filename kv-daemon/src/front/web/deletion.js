// Deletes a folder, and says what became of it. It offers an undo for as long as one can work.

import { encodeKey, get, keyText, request } from "./api.js";
import { confirmUndo, element as changes, rememberAction, undo } from "./changes.js";
import { inCluster } from "./clusters.js";
import { button, count, el, names, show, warnings } from "./dom.js";

const CHECK_MS = 2000;

export const element = el("div.deletion", { role: "status" });

/** The last delete: its `prefix`, its `steps` as pairs of a cluster and a revision, and the `plan` of an undo. */
let last = null;

function set(deletion) {
  last = deletion && { ...deletion, plan: null, nextCheck: 0 };
  draw();
  update();
}

changes.addEventListener("undone", ({ detail }) => set(detail === last?.steps ? null : last));

export async function deleteFolder(prefix) {
  // An error has a position if some clusters have deleted their keys.
  const { deleted, revision, position = `${revision}`, message } = await request("DELETE", `kv?prefix=${encodeKey(prefix)}`)
    .then(it => it.json(), problem => (problem.position ? problem : Promise.reject(problem)));
  if (deleted === 0) throw new Error("The folder has no keys any more.");
  const steps = position.split(",").map(it => (it.includes("=") ? it.split("=") : [null, it]));
  rememberAction(steps);
  set({ prefix, steps, deleted, failure: message });
}

/** A plan lists all keys, so it is made again only after a failure, or when the history of the folder changes. */
export async function update() {
  const shown = last;
  if (!shown || Date.now() < shown.nextCheck) return;
  shown.nextCheck = Infinity;
  const pages = await Promise.all(shown.steps.map(([cluster]) =>
    get(`history?limit=1&prefix=${encodeKey(shown.prefix)}${inCluster(cluster)}`).catch(() => null)));
  const kept = shown.steps.filter(([, revision], at) => !(revision < pages[at]?.oldest_revision));
  const state = `${kept} ${pages.map(it => it?.items[0]?.revision)}`;
  if (!shown.plan || state !== shown.state || (shown.plan.failures.length && pages.every(Boolean))) {
    Object.assign(shown, { plan: await undo(kept, "&dry_run"), state, kept });
  }
  shown.nextCheck = Date.now() + CHECK_MS;
  const { restored, unchanged, failures } = shown.plan;
  if (shown === last && unchanged && !restored && !failures.length) last = null;
  draw();
}

function draw() {
  if (!last) return show(element);
  const { prefix, steps, deleted, failure, plan, kept } = last;
  const canUndo = plan && (0 < plan.restored || 0 < plan.failures.length) && plan.exceeds_history < kept.length;
  const part = steps.length === 1 ? "It" : "A part";
  show(element, el("section.card",
    failure ? el("p.bad", `Deleted the keys of ${keyText(prefix)} in cluster `,
      `${names(steps.map(([id]) => ({ id })))}, and then failed. ${failure}`)
      : el("p.good", `Deleted ${count(deleted, "key")} of ${keyText(prefix)}.`),
    plan && [el("p", canUndo ? 0 < plan.restored && `An undo restores ${count(plan.restored, "key")}.` : "It cannot be undone."),
      warnings([kept.length < steps.length && `${part} has left the history.`,
        plan.exceeds_history && `${part} is larger than the history.`,
        plan.restored < plan.items.length
          && `An undo leaves out ${count(plan.items.length - plan.restored, "key")} with an expiry or a later change.`,
        ...plan.failures].filter(Boolean))],
    el("div.bar", canUndo && button("Undo the delete", () => confirmUndo(steps)), button("Dismiss", () => set(null)))));
}
