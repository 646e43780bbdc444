// The warnings below the verdict: the problems of this node, and of one node of each other cluster.

import { credentials, get, getOwnPart, keyOfItem, keyText } from "./api.js";
import { askAll, inCluster } from "./clusters.js";
import { size, sleep } from "./dom.js";
import { isSharded, live } from "./live.js";
import { caller, followCaller, mayWriteSome } from "./rights.js";

const [POLL_MS, PREFIXES_MAX, KEY_OVERHEAD_BYTES] = [3000, 10, 200];

export const WARN_PERCENT = 80;
export const percentOf = ({ used, limit }) => 100 * used / (limit || 1);
/** As in `kv doctor`, these need no attention: a follower may be far away on purpose. */
export const isFinding = ({ code }) => !["slow-follower", "restore-flag"].includes(code);

const textOf = ({ message, advice }) => `${message}; ${advice}`;

export const healthNotes = () => [...live.health?.problems.map(textOf) ?? [], live.health?.damage,
  ...live.clusterNotes ?? [], !live.problem && !caller.status && caller.problem
    && `Your rights are not known, so you can change nothing. ${caller.problem.message}`].filter(Boolean);

/** Polls `/health`, which also answers while the node waits for a repair. */
export async function followHealth(changed) {
  for (; ; await sleep(POLL_MS)) {
    if (document.hidden) continue;
    const before = healthNotes().join();
    live.health = await fetch("health", { cache: "no-store", headers: credentials() }).then(it => it.json())
      .then(async it => ({ ...it, problems: await ownProblems(it, () => getOwnPart("quotas")) })).catch(() => null);
    if (healthNotes().join() !== before) changed();
  }
}

/** A full prefix needs the attention only of those who write to it. */
async function ownProblems({ problems = [], leader }, getQuotas) {
  const full = problems.find(it => it.code === "prefix-quota");
  if (!full) return problems;
  await followCaller();
  const quotas = leader && await getQuotas().catch(() => null);
  if (!quotas) return problems.filter(it => it.code !== full.code || caller.isAdmin);
  const own = quotas.filter(it => WARN_PERCENT <= percentOf(it) && mayWriteSome(keyOfItem(it)))
    .sort((a, b) => percentOf(b) - percentOf(a)).slice(0, PREFIXES_MAX);
  return [...problems.filter(it => it.code !== full.code), ...own.map(it => ({ ...full,
    message: `a prefix uses ${Math.floor(percentOf(it))} % of its quota: "${keyText(keyOfItem(it))}", with `
      + `${size(it.used)} of ${size(it.limit)}`
      + (it.limit - it.used <= KEY_OVERHEAD_BYTES ? ". No new key fits, so writes are being refused" : "") }))];
}

/** Keeps `live.clusterNotes` up to date. */
export async function followClusters(changed) {
  for (; ; await sleep(live.clusterNotes ? POLL_MS : 200)) {
    if (document.hidden || live.problem || !live.status || !isSharded()) continue;
    const notes = await askAll(notesOn).catch(it => [it.message]);
    const before = live.clusterNotes?.join();
    live.clusterNotes = notes.flat();
    if (live.clusterNotes.join() !== before) changed();
  }
}

function notesOn(name) {
  const ask = path => get(`${path}?timeout=3s${inCluster(name)}`);
  return ask("cluster/status").then(async ({ cluster, leader, members }) => {
    if (cluster === live.status.cluster) return [];
    if (!leader) return [`Cluster ${name} has no leader, so its keys are not served.`];
    // A node that fails a check lists its problems with the status 503.
    const problems = await ownProblems(await ask("health").catch(it => it), () => ask("quotas"));
    // The status has the members that are down, and this node knows of a stuck move itself.
    const isNews = it => isFinding(it) && !["member-down", "move-stuck"].includes(it.code);
    return [...members.filter(it => it.problem).map(it => `Cluster ${name} has a problem with ${it.id}: ${it.problem}`),
      ...problems.filter(isNews).map(it => `Cluster ${name}: ${textOf(it)}`)];
  }, problem => [`The keys of cluster ${name} are not served. ${problem.message}`]);
}
