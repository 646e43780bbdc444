// The recent revisions of the open key or folder, or of all keys. Each can be taken back.

import { encodeKey, keyOfItem, keyText, request, urlOf } from "./api.js";
import { failureIn, getFromEach, inCluster } from "./clusters.js";
import { button, confirm, confirmDanger, count, el, inform, shorten, show, size, table, warnings }
  from "./dom.js";
import { storeVersion } from "./live.js";
import { mayReadAll, mayWrite, mayWriteSome } from "./rights.js";

const [PAGE_REVISIONS, REFRESH_MS, NAMED_KEYS_MAX, ACTIONS_MAX] = [10, 2000, 200, 100];
const REASONS = { "changed-since": "changed since", "lease-ended": "its lease has ended",
  denied: "not yours to write" };
const DETAILS = { has_moved: "it has moved, and its changes since are not known", had_ttl: "it had a time to live",
  expires: "it expires, and may be a held lock", has_foreign_lease: "its lease now holds only keys of others" };
const whyLeft = it => DETAILS[Object.keys(DETAILS).find(flag => it[flag])] ?? REASONS[it.action];
const when = seconds => new Date(1000 * seconds).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" });

const content = el("div");
export const element = el("details.card.changes", { ontoggle: update },
  el("summary", el("h2", "Recent changes")), content);

/** `query` selects the keys. `before` has the revision at which each cluster's page ends, once paged. */
let scope = { query: "", name: "all keys" };

/** The deletes of this page, each as its pairs of a cluster and a revision. */
const actions = [];

export function rememberAction(steps) {
  actions.unshift(steps);
  actions.splice(ACTIONS_MAX);
}

const actionOf = (cluster, revision) => actions.find(steps =>
  steps.some(it => it[0] === (cluster ?? null) && it[1] === `${revision}`)) ?? [[cluster, revision]];

/** Follows a `key`, a `folder`, or without either all keys that the caller may read. */
export function follow(kind, key) {
  const isKey = kind === "key";
  scope = isKey || (kind && mayReadAll(key))
    ? { query: `&${isKey ? "key" : "prefix"}=${encodeKey(key)}`, name: keyText(key) }
    : { query: "", name: "all keys" };
  update();
}

export async function update() {
  const shown = scope;
  if (!element.open) return;
  draw();
  if (shown.version === storeVersion() || Date.now() < shown.nextRead) return;
  Object.assign(shown, { version: storeVersion(), nextRead: Infinity });
  const before = name => (shown.before ? `&before=${shown.before.get(name) ?? 0}` : "");
  [shown.pages, shown.failures] = await getFromEach(name => `history?limit=${PAGE_REVISIONS}${shown.query}${before(name)}`);
  if (shown.failures.length) shown.version = null;
  shown.nextRead = Date.now() + REFRESH_MS;
  draw();
}

function turnTo(before) {
  scope = { query: scope.query, name: scope.name, before };
  update();
}

const describe = (item, isOne) => ["created", "replaced", "deleted"].filter(verb => item[verb])
  .map(verb => (isOne ? verb : `${verb} ${count(item[verb], "key")}`)).join(", ");

function draw() {
  const { name, query, pages, failures = [], before } = scope;
  const rows = (pages ?? []).flatMap(({ cluster, items }) => items.map(item => {
    const key = keyOfItem(item);
    const isOne = item.created + item.replaced + item.deleted === 1;
    return [cluster ? `${cluster}=${item.revision}` : item.revision,
      [`${describe(item, isOne)} `, isOne ? el("a", { href: urlOf("key", key) }, keyText(key)) : key && `in ${keyText(key)}\u2026`,
        item.bytes != null && el("div.dim", shorten(item.value) ?? size(item.bytes)),
        item.made_at != null && el("div.dim", el("small", `about ${when(item.made_at)}`))],
      (isOne ? mayWrite : mayWriteSome)(key)
        && button("Undo", () => confirmUndo(actionOf(cluster, item.revision), query))];
  }));
  const older = new Map(pages?.filter(it => it.next).map(it => [it.cluster ?? null, it.next]));
  show(content,
    el("div.bar", el("span.grow.dim", `Of ${name}.`), query && button("All keys", () => follow()),
      before && button("Newest", () => turnTo()), 0 < older.size && button("Older", () => turnTo(older))),
    warnings(failures), rows.length ? table(["revision", "change", ""], rows)
      : el("p.dim", !pages ? "Loading\u2026" : older.size || failures.length ? "None so far." : "The history has none."),
    pages?.some(it => it.moved_at)
      && el("p.dim", "Keys have moved. What a cluster that has left the store did to them is not known."));
}

/** Takes back pairs of a cluster and a revision, and adds up the reports. It goes on after a failure. */
export async function undo(revisions, query) {
  const total = { restored: 0, removed: 0, unchanged: 0, hidden: 0, may_lack_ttl: 0, exceeds_history: 0,
    items: [], first_changed: [], refusal: [], expiring: [], failures: [] };
  for (const [cluster, revision] of revisions) {
    const report = await request("POST", `undo?rev=${revision}${query}${inCluster(cluster)}`)
      .then(it => it.json()).catch(problem => ({ failures: failureIn(cluster, problem) }));
    for (const [field, sum] of Object.entries(total)) {
      total[field] = sum.concat?.(report[field] ?? []) ?? sum + (report[field] ?? 0);
    }
  }
  return total;
}

/** Shows what an undo would do, and then does it. */
export async function confirmUndo(revisions, query = "") {
  const tell = (title, ...parts) => {
    inform(title, ...parts);
    element.dispatchEvent(new CustomEvent("undone", { detail: title === "Undone" && !query && revisions }));
  };
  const plan = await undo(revisions, `${query}&dry_run`);
  if (!plan.restored && !plan.removed) return tell(plan.failures.length ? "Cannot undo" : "Nothing to undo", remarks(plan));
  const keys = it => `${count(it.restored, "key")}${it.removed ? `, and removes ${count(it.removed, "key")}` : ""}`;
  const named = revisions.map(pair => pair.filter(Boolean).join("=")).join(",");
  const ask = plan.removed ? confirmDanger : confirm;
  ask("Undo", `This takes back revision ${named}. It restores ${keys(plan)}.`, async () => {
    const done = await undo(revisions, query);
    if (done.failures.length === revisions.length) throw new Error(done.failures.join(" "));
    tell(done.failures.length ? "Undone in part" : "Undone",
      el("p.good", `Restored ${keys(done).replace("removes", "removed")}.`), remarks(done),
      0 < done.failures.length && el("p", "For the rest, undo it again."), whatRemains(revisions));
  }, remarks(plan), whatRemains(revisions));
}

/** No cluster knows which revisions of the others belong to the same action. */
function whatRemains(revisions) {
  const [[cluster]] = revisions;
  const others = (scope.pages ?? []).filter(it => it.cluster !== cluster && it.items.length);
  return !actions.includes(revisions) && !scope.query.startsWith("&key") && 0 < others.length && el("p.warn",
    `This is only about the keys of cluster ${cluster}. What the same action has done in other clusters remains, `,
    "until you undo that too. Their newest changes: ",
    others.map(({ cluster, items: [item] }) => `${cluster}=${item.revision} ${describe(item, false)}`).join("; "), ".");
}

function remarks({ items, unchanged, hidden, may_lack_ttl, first_changed, restored, removed, refusal, expiring,
  failures }) {
  const warn = (action, text) => {
    const keys = expiring.filter(it => it.action === action).map(it => keyText(keyOfItem(it)));
    return 0 < keys.length && el("p.warn", `${text} ${count(keys.length, "expiring key")}: `,
      keys.slice(0, NAMED_KEYS_MAX).join(", "));
  };
  const left = items.filter(it => it.action in REASONS);
  return el("div", failures.map(why => el("p.bad", why)),
    first_changed.map(it => el("div", `${it.action} `, el("code", keyText(keyOfItem(it))))),
    first_changed.length < restored + removed && el("div", "\u2026"),
    0 < unchanged && el("p", `Already as before: ${count(unchanged, "key")}.`),
    0 < may_lack_ttl && el("p.warn", "A key that had a time to live of its own comes back permanent."),
    warn("restore", "This ends the time to live of"),
    warn("remove", "This may end a held lock, since it removes"),
    refusal.map(why => el("p.warn", `The other keys would be refused: ${why}`)),
    0 < hidden && el("p.warn", "Keys that you may not read are left alone."),
    0 < left.length && el("p.warn", `Left alone: ${count(left.length, "key")}.`,
      NAMED_KEYS_MAX < left.length && ` These are the first ${NAMED_KEYS_MAX}; kv undo names all.`),
    el("div.left", left.slice(0, NAMED_KEYS_MAX).map(it =>
      el("div", el("code", keyText(keyOfItem(it))), `: ${whyLeft(it)}`))));
}
