// The table of `kv top`. It takes a request to every node, so it is read only while it is open.

import { get, nameText } from "./api.js";
import { el, number, show, size, table } from "./dom.js";
import { caller } from "./rights.js";

const REFRESH_MS = 3000;

const content = el("div");
export const element = el("details.card.top", { ontoggle: update },
  el("summary", el("h2", "Heaviest clients of the last minute")), content);
let nextRead = 0;

export async function update() {
  if (!element.open || Date.now() < nextRead) return;
  if (caller.status?.root === false) return show(content, el("p.dim", "Only an administrator sees this."));
  nextRead = Infinity;
  show(content, await get("top").then(draw, problem => el("p.dim", problem.message)));
  nextRead = Date.now() + REFRESH_MS;
}

const row = (name, load) => [nameText(name), number(load.requests), size(load.bytes_in),
  size(load.bytes_out), number(load.streams), number(load.refusals)];

function draw({ clients, others, missing }) {
  const rows = clients.map(it => row(`${it.kind} ${it.name}`, it.load));
  if (Object.values(others).some(Boolean)) rows.push(row("others", others));
  return el("div", missing.map(why => el("p.bad", `The table is incomplete: ${why}.`)),
    table(["client", "requests", "in", "out", "streams", "refusals"], rows));
}
