// The Cluster panel: shows and changes the members. The server decides what is refused, so the
// refusals are the same as on the command line.

import { send } from "./api.js";
import { button, confirm, confirmDanger, count, DANGER, duration, el, field, show } from "./dom.js";
import { drawRole } from "./drawing.js";
import { whyWritesWait } from "./explain.js";
import * as fullness from "./fullness.js";
import { live, majority, roleOf } from "./live.js";
import { caller } from "./rights.js";

const [why, content] = [el("div"), el("div")];
export const element = el("div", why, fullness.element, content);

export function update() {
  const { members, changing, cluster, version, revision, level } = live.status;
  const maxLevel = Math.max(...members.map((member) => member.max_level ?? 0));
  fullness.update();
  show(why, whyWritesWait());
  show(content,
    el("div.columns", { style: "--width: 17rem" }, members.map(drawMember)),
    el("div.bar", caller.isAdmin && button("Add a node", add, { disabled: majority().spare < 0 }),
      changing && el("b.warn", "The voters are changing."),
      level < maxLevel && el("b.warn", `Level ${maxLevel} waits for kv upgrade finish.`),
      el("span.dim", `cluster ${cluster} at revision ${revision}, version ${version}`
        + (level == null ? "" : `, level ${level}`))));
}

function drawMember(member) {
  const { id, voter, becomes, rtt_ms } = member;
  const known = live.lastKnown.get(member.node_id);
  const newest = Math.max(live.status.last_log_index, known?.match_index ?? 0);
  const lag = member.lag ?? (known && (member.role === "leader" ? 0 : newest - known.match_index));
  const isSilent = member.reachable === false;
  const silence = member.last_contact_ms ?? (isSilent && known ? Date.now() - known.at : null);
  const contact = silence == null ? (member.reachable ? "now" : "not known")
    : `${duration(silence)} ago${rtt_ms ? `, round trip ${duration(rtt_ms)}` : ""}`;
  // The scale is logarithmic: the bar is full at 100,000 entries.
  const width = Math.min(100, 20 * Math.log10(1 + (lag ?? 0)));
  const priorities = live.status.leader_priorities ?? {};
  const facts = {
    address: member.address,
    version: member.version ? `${member.version}, up to level ${member.max_level}` : "not known",
    term: member.term ?? "not known",
    "may vote": voter ? "yes" : becomes ? `not yet, becomes ${becomes}` : "no, a read replica",
    ...(Object.values(priorities).some(Boolean) && { priority: priorities[id] ?? "not known" }),
    contact,
    lag: [lag == null ? "not known" : count(lag, "entry", "entries"),
      el("div.lag", el("div", { style: `width: ${width}%` }))],
  };
  // Without a majority, the members cannot be changed.
  const action = (text, act, more) => button(text, () => act(member),
    { "aria-label": `${text}: ${id}`, disabled: majority().spare < 0, ...more });
  return el(`section.card.member.${roleOf(member)}`, el("h2", id, " ", drawRole(roleOf(member))),
    el("dl", Object.entries(facts).map(([name, fact]) => [el("dt", name), el("dd", fact)])),
    el("p.bad", member.problem ?? member.waiting),
    caller.isAdmin && el("div.bar", action("Remove", remove, DANGER),
      voter && member.role !== "leader" && action("Make leader", transferLeadership),
      !voter && !becomes && action("Promote", promote)));
}

/**
 * Describes the quorum after the number of voters changes by `change`, and the number of reachable
 * voters by `answering`.
 */
function describeQuorumAfter(change, answering) {
  const { voters, up } = majority();
  if (voters.length === 1 && change === 1) {
    return "Two voters tolerate no failure, so it becomes a voter only once a third node joins.";
  }
  const quorum = Math.floor((voters.length + change) / 2) + 1;
  const spare = up.length + answering - quorum;
  if (spare < 0) return "Too few voters would be reachable, so this will probably be refused.";
  return `A write then needs ${quorum} of ${count(voters.length + change, "voter")}, and `
    + `${spare || "none"} of those that answer may fail.`;
}

function add() {
  const text = ["First start the node with ", el("code", "kv-daemon --id NAME --port PORT --form-after 10m"),
    ", an empty data directory, and the other flags of the members, but no --peers. It gets a copy ",
    `of all data, and votes when it has caught up. ${describeQuorumAfter(1, 1)} A read replica never votes.`];
  confirm("Add the node", text,
    ({ address, replica }) => send("POST", "cluster/nodes",
      { address: address.replace(/https?:\/\/([^/]*).*/i, "$1"), voter: !replica }),
    field("Address", "address", { placeholder: "localhost:8004" }),
    field("As a read replica ", "replica", { type: "checkbox", required: false }));
}

function remove({ id, node_id, voter, role, reachable }) {
  const text = `${id} gets no more writes and stops serving clients. `
    + (role === "leader" ? "Another node becomes the leader. " : "")
    + (voter ? describeQuorumAfter(-1, reachable === false ? 0 : -1)
      : "The majority stays the same.");
  confirmDanger(`Remove ${id}`, text, async () => {
    const { status } = await send("DELETE", `cluster/nodes/${node_id}?existing`);
    if (status === 202) throw new Error(`The removal of ${id} has begun, but is not complete yet.`);
  });
}

function promote({ id, node_id, reachable }) {
  const text = `${id} votes when it has caught up. `
    + describeQuorumAfter(1, reachable === false ? 0 : 1);
  confirm(`Promote ${id}`, text, () => send("POST", `cluster/nodes/${node_id}/promote`));
}

function transferLeadership({ id, node_id }) {
  const text = `The leader brings ${id} up to date and lets it win an election. Writes pause `
    + "for a moment, and none is lost.";
  confirm(`Hand over to ${id}`, text, () => send("POST", "cluster/leader", { id: node_id }));
}
