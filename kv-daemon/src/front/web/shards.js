// The Shards panel: the clusters that share the keys, their slots, and slots that move.

import { encodeKey, get, keyOfText, send } from "./api.js";
import { button, card, confirm, count, duration, el, field, number, show, size, sum, table }
  from "./dom.js";
import { live } from "./live.js";
import { caller } from "./rights.js";

const [POLL_MS, STILL_MS, SAMPLES_MAX, MAP_PIXELS] = [1000, 5000, 20, 512];
/** The Okabe-Ito palette, whose colors color-blind people can tell apart. */
const COLORS = ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00", "#f0e442"];
const colorOf = member => COLORS[member] ?? `hsl(${member * 137.5 % 360} 50% 45%)`;

const [clusters, moving, answer] = [el("div"), el("div"), el("p", { role: "status" })];
const canvas = el("canvas", { width: MAP_PIXELS, height: MAP_PIXELS, role: "img",
  "aria-label": "The slots, colored by their cluster" });
const grouped = el("input", { type: "checkbox", checked: true, onchange: drawSlots });
const key = el("input.grow", { required: true, placeholder: "Key", "aria-label": "Key" });
const finder = card("The owner of a key",
  el("form.bar", { onsubmit: findOwner }, key, el("button", "Find")), answer);
const slots = card("Slots", canvas, el("p", el("label", grouped, " Group by cluster")),
  el("p.dim", "Each square is a slot: a group of keys. A striped slot is going to move."));
export const element = el("div.columns", el("div", clusters, moving, finder), slots);

/** The shard map, the recent answers of `GET /carp/moves`, and the slot of the user's key. */
let [map, samples, foundSlot, problem, nextPoll] = [null, [], null, null, 0];

export async function update() {
  draw();
  if (!live.status.carp_epoch || Date.now() < nextPoll) return;
  nextPoll = Infinity;
  try {
    if (map?.epoch !== live.status.carp_epoch) {
      map = await get("carp");
      drawSlots();
    }
    // `GET /carp/moves` queries every cluster, so it is sent only while slots have to move.
    if (map.slot_targets) {
      // The time of a standstill does not count towards the speed.
      const earlier = samples.filter(it => !standstill(it));
      const now = { ...await get("carp/moves"), at: Date.now() };
      samples = [...standstill(now) ? [] : earlier, now].slice(-SAMPLES_MAX);
    } else samples = [];
    problem = null;
  } catch (refusal) {
    problem = refusal;
  }
  nextPoll = Date.now() + POLL_MS;
  draw();
}

function draw() {
  slots.hidden = finder.hidden = !map;
  const row = ({ id, weight, state, slots, urls }, position) => [
    [el("span", { style: `color: ${colorOf(position)}` }, "\u25a0 "), el("b", id)],
    weight, state, number(slots), el("code", urls?.[0])];
  show(clusters, card("Clusters", map
    ? table(["cluster", "weight", "state", "slots", "first node"], map.members.map(row))
    : el("p", "There is no shard map, so this cluster owns all keys."),
  el("p.bad", problem?.message),
  el("div.bar", caller.isAdmin && button("Add a cluster", add),
    map && el("span.dim", `epoch ${map.epoch}`))));
  show(moving, map && card("Moves", samples.length ? drawMoves() : "No slots are moving."));
}

/** Why no slots move, if that is known. A cluster that neither gives nor gets slots is no obstacle. */
const standstill = ({ paused, clusters, moves }) => (paused ? "paused" : clusters.some(({ id, error, problem }) =>
  (error ?? problem) && moves.some(it => [it.from, it.to].includes(id))) && "stuck");

function drawMoves() {
  const [first, now] = [samples[0], samples.at(-1)];
  const { slots_planned: planned, slots_left: left, limit_bytes_per_s: limit, paused } = now;
  const imported = sample => sum(sample.clusters.map(cluster => cluster.imported_bytes ?? 0));
  const [ms, moved] = [now.at - first.at, first.slots_left - left];
  const rate = Math.max(0, imported(now) - imported(first)) / (ms || 1) * 1000;
  const stillSince = samples.find(it => it.slots_left === left && imported(it) === imported(now)).at;
  const pace = problem ? "when last seen" : standstill(now)
    || (STILL_MS < now.at - stillSince ? "but nothing is moving now"
      : `${size(rate)}/s${0 < moved ? `, about ${duration(left * ms / moved)} left` : ""}`);
  const action = (name, text) => button(name, () =>
    confirm(`${name} moves`, text, () => send("POST", `carp/moves/${name.toLowerCase()}`)));
  return [
    el("progress", { max: planned, value: planned - left, "aria-label": "Slots moved" }),
    el("p", `${number(planned - left)} of ${count(planned, "slot")} moved, ${pace}.`),
    table(["from", "to", "slots left"], now.moves.map(it => [it.from, it.to, number(it.slots)])),
    now.clusters.map(({ id, error, problem, import: batch }) => (error ?? problem
      ? el("p.bad", `${id}: ${error ?? problem}`)
      : el("p.dim", batch && `${id} imports ${count(batch.slots, "slot")} from ${batch.from}.`))),
    caller.isAdmin && el("div.bar",
      paused ? action("Resume", "The remaining slots begin to move again.")
        : action("Pause", "No further slots move until you resume. All keys are still served."),
      action("Cancel", "The slots that have not moved yet stay where they are."),
      button(`Limit: ${limit ? `${size(limit)}/s` : "none"}`, setLimit)),
  ];
}

function drawSlots() {
  const decode = text => Array.from(atob(text).matchAll(/../gs),
    ([pair]) => pair.charCodeAt(0) + 256 * pair.charCodeAt(1));
  const owners = decode(map.slot_owners);
  const targets = map.slot_targets ? decode(map.slot_targets) : owners;
  const order = [...owners.keys()];
  const destination = slot => (targets[slot] === owners[slot] ? -1 : targets[slot]);
  const byCluster = (a, b) => owners[a] - owners[b] || destination(a) - destination(b);
  if (grouped.checked) order.sort(byCluster);
  const columns = 2 ** Math.ceil(map.slot_bits / 2);
  const side = MAP_PIXELS / columns;
  const corner = position => [position % columns, Math.floor(position / columns)];
  const pen = canvas.getContext("2d");
  pen.clearRect(0, 0, MAP_PIXELS, MAP_PIXELS);
  order.forEach((slot, position) => {
    const [x, y] = corner(position).map(cell => cell * side);
    pen.fillStyle = colorOf(owners[slot]);
    pen.fillRect(x, y, side - 0.5, side - 0.5);
    pen.fillStyle = colorOf(targets[slot]);
    if (0 <= destination(slot)) pen.fillRect(x, y, side / 2, side);
  });
  if (foundSlot == null) return;
  const [x, y] = corner(order.indexOf(foundSlot)).map(cell => cell * side);
  for (const [color, width] of [["#fff", 6], ["#000", 2]]) {
    Object.assign(pen, { strokeStyle: color, lineWidth: width });
    pen.strokeRect(x - 4, y - 4, side + 8, side + 8);
  }
}

async function findOwner(event) {
  event.preventDefault();
  try {
    const { slot, owner } = await get(`carp/route?key=${encodeKey(keyOfText(key.value))}`);
    show(answer, `The key is in slot ${slot}, which cluster `, el("b", owner), " owns.");
    foundSlot = slot;
    drawSlots();
  } catch (refusal) {
    show(answer, el("span.bad", refusal.message));
  }
}

function add() {
  confirm("Add the cluster", "It must be running, and gets slots in proportion to its weight. "
    + "Their keys move to it while clients keep working. With several clusters, transactions, "
    + "leases and the prefixes of etcd's clients need keys with the same {tag}.",
  ({ id, urls, weight }) => send("POST", "carp/members",
    { id, urls: urls.trim().split(/[\s,]+/), weight: Number(weight) }),
  field("Name", "id"), field("URLs of its nodes", "urls"),
  field("Weight", "weight", { type: "number", min: 1, value: 1 }));
}

function setLimit() {
  confirm("Set the limit", "Keys are copied at most this fast. 0 means no limit.",
    ({ limit }) => send("PUT", "carp/limit", { bytes_per_s: Math.round(limit * 2 ** 20) }),
    field("MiB per second", "limit", { type: "number", min: 0, step: "any" }));
}
