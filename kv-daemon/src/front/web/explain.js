// Says in plain words how the cluster is doing, and explains Raft using the cluster's live data.

import { clock, count, el, names } from "./dom.js";
import { isFinding } from "./health.js";
import { committed, isSharded, live, majority } from "./live.js";

/** The one-line summary of the cluster's health at the top of every panel. */
export function verdict() {
  const line = (mood, title, ...text) => el(`p.verdict.${mood}`, el("b", title), el("span", text));
  if (live.problem) {
    const others = live.status?.members.filter(member => member.id !== live.status.id) ?? [];
    return line("bad", "No current data.", live.problem.message, 0 < others.length && " Try",
      others.map(({ id, url }) => [" ", el("a", { href: `${url}/ui` }, id)]),
      live.status && el("div", `The panels are old: ${live.status.id} last answered at ${clock(live.statusAt)}.`));
  }
  const { leader } = live.status;
  const { voters, up, down, quorum, spare } = majority();
  const answer = `${up.length} of ${count(voters.length, "voting node")} `
    + `${up.length === 1 ? "answers" : "answer"}, and a write needs ${quorum}.`;
  if (spare < 0) return line("bad", "Writes wait.", `Only ${answer}`);
  if (!leader) {
    return line("warn", "Electing a leader.", `Writes wait until ${quorum} nodes vote for one.`);
  }
  const unknown = voters.filter(voter => voter.reachable == null);
  if (unknown.length) {
    return line("warn", "Working.", `${leader} leads. This node cannot tell at the moment how `,
      `${names(unknown)} ${unknown.length === 1 ? "is" : "are"} doing.`);
  }
  const reserve = spare ? `Writes go on if ${count(spare, "more fails", "more fail")}.`
    : "If one more fails, writes wait.";
  const text = voters.length === 1 ? `${leader} is the only voting node, so it must not fail.`
    : `${leader} leads. ${answer} ${reserve}`;
  if (down.length) return line("warn", `Working without ${names(down)}.`, text);
  const hasProblem = live.health?.problems.some(isFinding) || live.clusterNotes?.length;
  if (hasProblem) return line("warn", "Needs attention: see below.", text);
  return !live.health || (isSharded() && !live.clusterNotes) ? line("warn", "Asking for problems.", text)
    : line("good", "Healthy.", text);
}

/** Why nothing can be written, while there is no majority. */
export function whyWritesWait() {
  const { voters, up, down, quorum, spare } = majority();
  if (0 <= spare) return null;
  const [here, gone] = [names(up), names(down)];
  const vote = ({ id, reachable }) => (reachable === false
    ? el("div.bad", el("b", `\u2717 ${id}`), el("small", "does not answer"))
    : el("div.good", el("b", `\u2713 ${id}`), el("small", "can store a copy")));
  const part = (title, ...text) => el("p", el("b", title), " ", text);
  return el("section.card.why", el("h2", "Why does a write wait?"),
    el("p", `Each of the ${voters.length} nodes keeps a copy of the data. A write is confirmed `,
      "only when ", el("b", `more than half of them, ${quorum} of ${voters.length},`),
      " have stored it. This is called a majority."),
    el("div.votes", voters.map(vote),
      el("b.bad", `= ${count(up.length, "copy", "copies")}, but ${quorum} are needed`)),
    el("div.columns", { style: "--width: 18rem" },
      part(`Why not go on with ${here} alone?`, "From here, a dead node and a cut cable look the ",
        `same: ${gone} might still be running. If both sides confirmed writes, their data would `,
        "contradict each other. Only one side can have a majority, so only one may write."),
      part("Is anything lost?", `No: each confirmed write is on at least ${quorum} disks, and is `,
        "safe while one of them exists. A waiting write has no such promise. After a few seconds ",
        "its client gets an error, which says whether the write may still take effect later."),
      part("What ends the wait?", `Start ${quorum - up.length} of the missing nodes again, or `,
        "repair the network. The nodes then resume by themselves. Until then no node can be ",
        "added, removed or made the leader, and only reads that accept old data work. If the ",
        "missing disks are gone for good, the command ", el("code", "kv recover"),
        " saves what is left.")));
}

/** The steps of a write, for the "What am I looking at?" section. */
export function raftInSteps() {
  const { id, leader, term, applied_index, last_log_index } = live.status;
  const { voters, quorum } = majority();
  const candidates = voters.filter(voter => voter.role === "candidate");
  const uncommitted = last_log_index - committed();
  const step = (title, ...text) => el("li", el("b", title), " ", text);
  return el("ol",
    step("Every node keeps the same log:", "a numbered list of all writes. Each box above is one ",
      `entry on one node. The newest on ${id} is number ${last_log_index}.`),
    step("One node leads.", "It puts each write into its log and sends it to the others. ",
      leader ? `${leader} was elected for term ${term}. ` : "Now there is no leader. ",
      0 < candidates.length && `${names(candidates)} is a candidate: it asks for votes. `,
      `A leader needs ${quorum} of ${count(voters.length, "vote")}, and steps down when it no `,
      "longer reaches that many nodes. A term is a numbered period with at most one leader."),
    step("Synced", "means that a node has the entry on its own disk. That is only one copy."),
    step("Committed", `means that ${quorum} of ${count(voters.length, "node")} have synced it. `,
      `Every later leader will have it. Entries up to ${committed()} are committed`,
      0 < uncommitted
        ? `, and ${count(uncommitted, "entry is", "entries are")} still waiting.` : "."),
    step("Applied", "means that the node has changed its keys. Only then is the write ",
      `confirmed to the client. ${id} has applied entries up to ${applied_index}.`));
}
