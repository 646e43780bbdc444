// The leases of all clusters, with their keys and the time that they have left. Each lease takes a
// request to its leader, so they are read only while the card is open, and a page at a time.

import { encodeKey, get, keyOfItem, keyText, urlOf } from "./api.js";
import { button, count, duration, el, number, show, table } from "./dom.js";
import { isSharded, live } from "./live.js";
import { followCaller, mayReadAll } from "./rights.js";

const [PAGE_LEASES, SHOWN_KEYS_MAX, REFRESH_MS, ROUTE_PROBES_MAX] = [20, 5, 3000, 200];

const content = el("div");
export const element = el("details.card.leases", { ontoggle: update },
  el("summary", el("h2", "Leases")), content);

/** `leases` is the shown page of `all`. `routes` has a key of each cluster, for `routesEpoch`. */
let [all, leases, first, problem, nextRead] = [null, [], 0, null, 0];
let [routes, routesEpoch] = [new Map(), null];

export async function update() {
  if (!element.open) return;
  await followCaller();
  if (!mayReadAll("")) {
    return show(content, el("p.dim", "Only a client that may read all keys can list the leases, and "
      + "you may not. Open a key to see its lease."));
  }
  draw();
  if (Date.now() < nextRead) return;
  nextRead = Infinity;
  const shownFirst = first;
  problem = await read().then(() => null, refusal => refusal);
  nextRead = shownFirst === first ? Date.now() + REFRESH_MS : 0;
  draw();
}

/** A request reaches the leases of a cluster by naming any key that the cluster owns. */
async function findRoutes() {
  if (!isSharded()) return new Map([["", ""]]);
  const epoch = live.status.carp_epoch;
  if (routesEpoch === epoch) return routes;
  const owners = (await get("carp/stats?top=0")).members.filter(member => member.slots);
  routes = new Map();
  for (let key = 0; key < ROUTE_PROBES_MAX && routes.size < owners.length; key++) {
    routes.set((await get(`carp/route?key=${key}`)).owner, `key=${encodeKey(`${key}`)}`);
  }
  routesEpoch = epoch;
  return routes;
}

async function read() {
  const lists = [...await findRoutes()].map(async ([cluster, route]) => {
    const page = await get(`leases?${route}`);
    return page.leases.map(id => ({ id, cluster, route, isCut: !!page.next }));
  });
  all = (await Promise.all(lists)).flat();
  if (all.length <= first) first = 0;
  const details = all.slice(first, first + PAGE_LEASES).map(async lease => {
    const info = await get(`leases/${lease.id}?${lease.route}`).catch(refusal => {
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

function drawLease({ id, cluster, endsAt, ttl_ms, keys, key_count }) {
  const shown = keys.slice(0, SHOWN_KEYS_MAX).map(keyOfItem);
  const link = key => el("div", el("a", { href: urlOf("key", key) }, el("code", keyText(key))));
  return [
    [el("code", `${id}`), el("div.dim", cluster)],
    [duration(Math.max(0, endsAt - Date.now())), el("div.dim", `of ${duration(ttl_ms)}`)],
    [shown.map(link), shown.length < key_count && `and ${number(key_count - shown.length)} more`,
      !key_count && el("span.dim", "none")],
  ];
}

function draw() {
  const total = all && `${all.some(lease => lease.isCut) ? "More than " : ""}`
    + `${count(all.length, "lease")}.`;
  show(content, el(problem ? "p.bad" : "p.dim", problem?.message ?? total ?? "Loading\u2026"),
    0 < leases.length && table(["id", "time left", "keys"], leases.map(drawLease)),
    PAGE_LEASES < all?.length && el("div.bar",
      button("Previous", () => turnTo(first - PAGE_LEASES), { disabled: !first }),
      button("Next", () => turnTo(first + PAGE_LEASES),
        { disabled: all.length <= first + PAGE_LEASES })));
}
