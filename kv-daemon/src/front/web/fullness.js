// How much of each quota is used, in each cluster of the store.

import { encodeKey } from "./api.js";
import { getFromAll } from "./clusters.js";
import { card, el, show, size } from "./dom.js";
import { caller, followCaller, mayReadAll } from "./rights.js";

const [REFRESH_MS, WARN_PERCENT] = [3000, 80];

export const element = el("div.fullness");
let nextRead = 0;

export async function update() {
  if (Date.now() < nextRead) return;
  nextRead = Infinity;
  await followCaller();
  // The usage of any prefix that the caller may read comes with the quotas.
  const prefix = caller.readable.map(it => `${it.start}\0`).find(mayReadAll);
  show(element, prefix && card("How full the store is",
    await getFromAll(() => `usage?stale&limit=1&prefix=${encodeKey(prefix)}`)
      .then(pages => pages.map(draw), problem => el("p.dim", problem.message))));
  nextRead = Date.now() + REFRESH_MS;
}

const draw = ({ cluster, quotas }) => el("div.columns", quotas.map(({ flag, used, limit }) => {
  const percent = Math.floor(100 * used / (limit || 1));
  return el(percent < WARN_PERCENT ? "label" : "label.warn", cluster && `Cluster ${cluster}: `,
    el("b", `${percent} %`), ` of ${flag} (${size(used)} of ${size(limit)})`,
    el("progress", { max: limit, value: used }));
}));
