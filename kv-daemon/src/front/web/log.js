// The Log panel: the end of each node's log, a test write, and the elections.

import { keyOfItem, keyText, request } from "./api.js";
import { button, card, clock, duration, el, shorten, show, size, sleep, table } from "./dom.js";
import { drawLegend, drawLogs } from "./drawing.js";
import { raftInSteps, whyWritesWait } from "./explain.js";
import { committed, live, majority, roleOf } from "./live.js";
import { mayWrite } from "./rights.js";

const [TEST_KEY, WAIT_MAX_S] = ["ui/test", 60];
const KINDS = {
  "new-leader": "a new leader begins its term", members: "the members", lease: "a lease",
  sharding: "the shard map or its slots", hidden: "(your token may not see it)",
  large: "a large write",
};

const [top, entries, steps, elections] = [el("div"), el("div"), el("div"), el("div.timeline")];
export const element = el("div", top,
  el("div.columns",
    el("details.card", { open: true }, el("summary", el("h2", "What am I looking at?")), steps),
    card("Newest entries", entries)),
  card("Elections", elections));

/** The user's test write: `{ began }` while it runs, `{ mood, text }` once it has ended. */
let attempt = null;

export function update() {
  const { id, leader, members, last_log_index } = live.status;
  const nodes = members.map(member => {
    const known = live.lastKnown.get(member.node_id);
    return {
      name: member.id, role: roleOf(member), term: member.term,
      termAt: index => (termAt(index) <= known.term ? termAt(index) : null),
      // The leader has every entry that it has sent to this node.
      last: member.id === id || (member.id === leader && endsInCurrentTerm())
        ? last_log_index : null,
      synced: known?.match_index, committed: known?.commit_index, applied: known?.applied_index,
    };
  });
  const columns = innerWidth < 1000 ? 6 : 12;
  show(top, el("div", whyWritesWait()), card("The log on each node",
    drawLogs(nodes, columns, { title: "copies on disk", at: drawCopies }), drawLegend(),
    mayWrite(TEST_KEY) && el("div.bar",
      button("Try a write", tryWrite, { disabled: attempt != null && !attempt.text }), drawAttempt())));
  show(steps, raftInSteps());
  show(entries, table(["entry", "term", "what", "state"], live.entries.slice(-10).reverse().map(
    entry => [entry.index, entry.term, describe(entry),
      entry.index <= committed() ? "committed" : el("b.warn", "waits")])));
  show(elections, drawElections());
}

/** Whether this node's log ends with an entry of the current term. */
const endsInCurrentTerm = () => live.entries.at(-1)?.term === live.status.term;

/** The term of an entry. The status may already count entries that the page has not received. */
function termAt(index) {
  const isNewer = endsInCurrentTerm() && live.entries.at(-1).index < index;
  return isNewer ? live.status.term : live.entries.find(entry => entry.index === index)?.term;
}

function drawCopies(index) {
  const { voters, quorum, spare } = majority();
  if (index <= committed()) return el("span.good", "enough");
  // A node that was last seen in an earlier term may have another entry at this index.
  const holders = voters.map(voter => live.lastKnown.get(voter.node_id))
    .filter(known => index <= known?.match_index && termAt(index) <= known.term);
  return el(spare < 0 ? "b.bad" : "span", `has ${holders.length},`, el("br"), `needs ${quorum}`);
}

function describe(entry) {
  const key = (entry.key ?? entry.key_b64) && shorten(keyText(keyOfItem(entry)));
  return [KINDS[entry.kind] ?? entry.kind, key && [" ", el("code", key)],
    entry.bytes && el("span.dim", ` ${size(entry.bytes)}`)].flat();
}

/** Writes like a client program would: retries only if the write was definitely not applied. */
async function tryWrite() {
  const began = Date.now();
  attempt = { began };
  update();
  while (!attempt.text) {
    try {
      await request("PUT", `kv/${TEST_KEY}?timeout=${WAIT_MAX_S}s`, { body: clock(began) });
      const text = `The test write was confirmed after ${duration(Date.now() - began)}.`;
      attempt = { mood: "good", text };
    } catch (problem) {
      const mayRetry = problem.status === 503 && problem.outcome === "not_applied";
      if (mayRetry && Date.now() < began + WAIT_MAX_S * 1000) await sleep(200);
      else attempt = { mood: "bad", text: `The test write was not confirmed. ${problem.message}` };
    }
  }
  update();
}

function drawAttempt() {
  if (!attempt) return el("span.dim", `Writes the time to the key ${TEST_KEY}.`);
  if (attempt.text) return el(`b.${attempt.mood}`, attempt.text);
  const { up, quorum, spare } = majority();
  const isInLog = live.entries.some(({ index, key }) => committed() < index && key === TEST_KEY);
  const why = spare < 0 ? `: ${quorum} nodes must store it, and only ${up.length} can` : "";
  return el("b.bad", `The test write has been waiting for ${duration(Date.now() - attempt.began)}`,
    `${why}.`, !live.status.leader && !isInLog && " There is no leader to put it into the log.");
}

/** A bar for each period with or without a leader. Longer ones are wider, but not to scale. */
function drawElections() {
  const periods = live.roles.filter(({ leader, term }, position) => {
    const before = live.roles[position - 1];
    return !before || before.leader !== leader || (leader && before.term !== term);
  }).slice(-8);
  return periods.map(({ leader, term, at }, position) => {
    const lasted = Math.max(0, (periods[position + 1]?.at ?? Date.now()) - at);
    return el(leader ? "div.good" : "div.warn", { style: `flex-grow: ${Math.sqrt(lasted)}` },
      el("b", leader ? `term ${term}: ${leader}` : "no leader"),
      el("span", `${clock(at)}, ${duration(lasted)}`));
  });
}
