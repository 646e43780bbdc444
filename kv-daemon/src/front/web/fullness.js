// How much of each quota is used: those of the caller's prefixes, and those of each cluster.

import { encodeKey, keyOfItem, keyText } from "./api.js";
import { getFromEach } from "./clusters.js";
import { card, el, number, show, size, warnings } from "./dom.js";
import { percentOf, WARN_PERCENT } from "./health.js";
import { live } from "./live.js";
import { caller, followCaller, mayReadAll } from "./rights.js";

const [REFRESH_MS, PREFIXES_MAX] = [3000, 12];

const [prefixes, store] = [el("div.quotas"), el("div")];
export const element = el("div.fullness", prefixes, store);

/** Each card has its own pace, because only that of the prefixes waits for a leader. */
const cards = [readPrefixes, readStore].map(read => ({ read, nextRead: 0 }));

export function update() {
  cards.filter(it => it.nextRead <= Date.now()).forEach(async it => {
    it.nextRead = Infinity;
    await followCaller();
    await it.read();
    it.nextRead = Date.now() + REFRESH_MS;
  });
}

async function readPrefixes() {
  if (!live.status.leader) return;
  const [pages, failures] = await getFromEach(() => "quotas?");
  const all = pages.flat().sort((a, b) => percentOf(b) - percentOf(a));
  const name = it => keyText(keyOfItem(it)) + (it.enforced ? "" : ", not enforced");
  const isShown = 0 < all.length || (0 < failures.length && prefixes.firstChild);
  show(prefixes, isShown && card(caller.isAdmin ? "Quotas of prefixes" : "Your quotas",
    el("div.columns", all.slice(0, PREFIXES_MAX).map(it => drawBar(name(it), it))), warnings(failures),
    PREFIXES_MAX < all.length && el("p.dim", `These are the fullest of ${number(all.length)}; kv quota list shows all.`)));
}

async function readStore() {
  // The usage of any prefix that the caller may read comes with the quotas.
  const prefix = caller.status && caller.readable.map(it => `${it.start}\0`).find(mayReadAll);
  const draw = ({ cluster, quotas }) => el("div.columns", quotas.map(it => drawBar(it.flag, { ...it, cluster })));
  if (!prefix) return show(store);
  const [pages, failures] = await getFromEach(() => `usage?stale&limit=1&prefix=${encodeKey(prefix)}`);
  show(store, card("How full the store is", pages.map(draw), warnings(failures)));
}

function drawBar(name, { cluster, used, limit }) {
  const percent = Math.floor(percentOf({ used, limit }));
  return el(percent < WARN_PERCENT ? "label" : "label.warn", cluster && `Cluster ${cluster}: `,
    el("b", `${percent} %`), ` of ${name} `, el("span", `(${size(used)} of ${size(limit)})`),
    el("progress", { max: limit, value: used }));
}
