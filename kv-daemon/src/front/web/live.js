// What the page knows about the cluster. `follow` keeps it up to date from `GET /events`.

import { events } from "./api.js";
import { sleep } from "./dom.js";

const [ENTRIES_MAX, ROLES_MAX, SILENCE_MAX_MS, POLL_CLUSTERS_MS] = [16, 64, 5000, 2000];

export const live = {
  status: null,
  /** Why the status is out of date, if it is. */
  problem: null,
  /** The body of `/health`. */
  health: null,
  /** What is wrong with the other clusters of the store; null until they were asked. */
  clusterNotes: null,
  /** The newest entries of this node's log, without gaps. */
  entries: [],
  roles: [],
  /** Maps each node id to the latest status of that member that included its log indexes. */
  lastKnown: new Map(),
};

const handlers = {
  role(change) {
    live.roles = [...live.roles, { ...change, at: Date.now() - change.ago_ms }].slice(-ROLES_MAX);
  },
  entries(added) {
    if (added.length === 0) return void (live.entries = []);
    const before = live.entries.findIndex(entry => entry.index === added[0].index - 1);
    live.entries = [...live.entries.slice(0, before + 1), ...added].slice(-ENTRIES_MAX);
  },
  status(status) {
    const known = member => (member.match_index == null
      ? live.lastKnown.get(member.node_id) : { ...member, at: Date.now() });
    live.lastKnown = new Map(status.members.map(member => [member.node_id, known(member)]));
    Object.assign(live, { status, statusAt: Date.now(), problem: null });
  },
};

/** Calls `changed` after each change. Reconnects, except while the token is refused. */
export async function follow(changed) {
  for (;;) {
    // A browser opens only six connections to a node, so a hidden tab stays disconnected.
    while (document.hidden || live.problem?.status === 401) await sleep(200);
    const stop = new AbortController();
    const stopIfSilent = () => setTimeout(() => stop.abort(), SILENCE_MAX_MS);
    let [timer, roles] = [stopIfSilent(), []];
    try {
      for await (const [name, data] of events("events", stop.signal)) {
        clearTimeout(timer);
        timer = stopIfSilent();
        // A new stream repeats all role changes, so drop the old ones.
        if (roles) [live.roles, roles] = [roles, null];
        handlers[name]?.(data);
        if (name === "status") changed();
        if (document.hidden) break;
      }
    } catch (problem) {
      live.problem = problem;
      changed();
    }
    stop.abort();
    await sleep(live.problem ? 1000 : 100);
  }
}

/** The voters, split into `up` and `down`, the quorum, and `spare`: how many more may fail. */
export function majority() {
  const { members, quorum, failure_tolerance } = live.status;
  const voters = members.filter(member => member.voter);
  const up = voters.filter(member => member.reachable !== false);
  const down = voters.filter(member => member.reachable === false);
  return { voters, up, down, quorum, spare: failure_tolerance ?? up.length - quorum };
}

export const isSharded = () => !!live.status.carp_epoch;

/** Changes when keys may have changed. The page gets no news of other clusters, so it polls them. */
export const storeVersion = () =>
  `${live.status.revision} ${isSharded() && Math.floor(Date.now() / POLL_CLUSTERS_MS)}`;

/** The commit index of the cluster. The leader may know more than this node. */
export const committed = () =>
  Math.max(live.status.commit_index, ...live.status.members.map(member => member.commit_index));

export const roleOf = member => (member.reachable === false ? "unreachable" : member.role);
