// The leases of all clusters, with their keys and the time that they have left. Each lease takes a
// request to its leader, so they are read only while the card is open, and a page at a time.

import { get, keyOfItem, keyText, nameText, urlOf } from "./api.js";
import { getFromEach, inCluster } from "./clusters.js";
import { button, count, duration, el, number, show, table, warnings } from "./dom.js";
import { followCaller, mayReadAll } from "./rights.js";

const [PAGE_LEASES, SHOWN_KEYS_MAX, REFRESH_MS] = [20, 5, 3000];

const content = el("div");
export const element = el("details.card.leases", { ontoggle: update },
  el("summary", el("h2", "Leases")), content);

/** `leases` is the shown page of `all`. */
let [all, leases, first, problem, failures, nextRead] = [null, [], 0, null, [], 0];

export async function update() {
  if (!element.open) return;
  await followCaller();
  if (!mayReadAll("")) {
    return show(content, el("p.dim", "This list needs the right to read all keys. Open a key to see its lease."));
  }
  draw();
  if (Date.now() < nextRead) return;
  nextRead = Infinity;
  const shownFirst = first;
  problem = await read().then(() => null, refusal => refusal);
  nextRead = shownFirst === first ? Date.now() + REFRESH_MS : 0;
  draw();
}

async function read() {
  const [pages, failed] = await getFromEach(() => "leases?");
  failures = failed;
  if (!pages.length) return void ([all, leases] = [null, []]);
  all = pages.flatMap(({ leases, cluster, next }) => leases.map(id => ({ id, cluster, isCut: !!next })));
  if (all.length <= first) first = 0;
  const details = all.slice(first, first + PAGE_LEASES).map(async lease => {
    const info = await get(`leases/${lease.id}?${inCluster(lease.cluster)}`).catch(refusal => {
      if (refusal.type !== "urn:kv:no-lease") throw refusal;
    });
    return info && { ...lease, ...info, endsAt: Date.now() + info.left_ms };
  });
  leases = (await Promise.all(details)).filter(Boolean);
}

function turnTo(position) {
  first = position;
  if (nextRead !== Infinity) nextRead = 0;
  update();
}

function drawLease({ id, cluster, user, endsAt, ttl_ms, keys, key_count }) {
  const shown = keys.slice(0, SHOWN_KEYS_MAX).map(keyOfItem);
  const link = key => el("div", el("a", { href: urlOf("key", key) }, el("code", keyText(key))));
  return [
    [el("code", `${id}`), el("div.dim", cluster),
      user != null && el("div", "user ", el("b", nameText(user)))],
    [duration(Math.max(0, endsAt - Date.now())), el("div.dim", `of ${duration(ttl_ms)}`)],
    [shown.map(link), shown.length < key_count && `and ${number(key_count - shown.length)} more`,
      !key_count && el("span.dim", "none")],
  ];
}

function draw() {
  const total = all && `${all.some(lease => lease.isCut) ? "More than " : ""}`
    + `${count(all.length, "lease")}.`;
  show(content, warnings(failures),
    el(problem ? "p.bad" : "p.dim", problem?.message ?? total ?? (!failures.length && "Loading\u2026")),
    0 < leases.length && table(["id", "time left", "keys"], leases.map(drawLease)),
    PAGE_LEASES < all?.length && el("div.bar",
      button("Previous", () => turnTo(first - PAGE_LEASES), { disabled: !first }),
      button("Next", () => turnTo(first + PAGE_LEASES),
        { disabled: all.length <= first + PAGE_LEASES })));
}
