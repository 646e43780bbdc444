// Asks each cluster of the store a question that is about one cluster, through the node of the page.

import { get } from "./api.js";
import { isSharded, live } from "./live.js";

let [names, namesEpoch] = [[], null];

export const inCluster = name => (name ? `&cluster=${encodeURIComponent(name)}` : "");

async function clusterNames() {
  const epoch = live.status.carp_epoch;
  if (isSharded() && namesEpoch !== epoch) {
    names = (await get("carp/stats?top=0")).members.map(member => member.id);
    namesEpoch = epoch;
  }
  return isSharded() ? names : [null];
}

/** Calls `ask` with the name of each cluster, which is null without a map. */
export const askAll = async ask => Promise.all((await clusterNames()).map(ask));
export const getFromAll = pathFor => askAll(name => get(pathFor(name) + inCluster(name)));

export const failureIn = (name, problem) => `${name ? `Cluster ${name}: ` : ""}${problem.message}`;

/** Like `getFromAll`, but goes on without the clusters that fail. Returns the answers, and what has failed. */
export async function getFromEach(pathFor) {
  const failures = [];
  const fail = name => problem => void failures.push(failureIn(name, problem));
  const answers = await askAll(cluster => get(pathFor(cluster) + inCluster(cluster))
    .then(it => Object.assign(it, { cluster }), fail(cluster))).catch(fail());
  return [answers?.filter(Boolean) ?? [], failures.sort()];
}
