// Asks each cluster of the store a question that is about one cluster, through the node of the page.

import { get } from "./api.js";
import { isSharded, live } from "./live.js";

let [names, namesEpoch] = [[], null];

export const inCluster = name => (name ? `&cluster=${encodeURIComponent(name)}` : "");

/** The answer of each cluster to the path that `pathFor` makes of its name, which is null without a map. */
export async function getFromAll(pathFor) {
  const epoch = live.status.carp_epoch;
  if (isSharded() && namesEpoch !== epoch) {
    names = (await get("carp/stats?top=0")).members.map(member => member.id);
    namesEpoch = epoch;
  }
  return Promise.all((isSharded() ? names : [null]).map(name => get(pathFor(name) + inCluster(name))));
}
