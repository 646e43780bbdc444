// Draws nodes and their logs. The simulator's page includes this file, so it imports nothing.

/** Makes an element: `el("a.dim", { href }, "text")`. Strings become text, never HTML. */
export function el(name, ...parts) {
  const [tag, ...classes] = name.split(".");
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(" ").trim();
  const attributes = parts[0]?.constructor === Object ? parts.shift() : {};
  const isGiven = part => part != null && part !== false;
  for (const [key, value] of Object.entries(attributes)) {
    if (key === "style" || key.startsWith("on")) element[key] = value;
    else if (isGiven(value)) element.setAttribute(key, value);
  }
  element.append(...parts.flat(3).filter(isGiven));
  return element;
}

export const drawRole = role => el(`span.role.${role}`, role);

/**
 * One row for each node, with the newest `columns` entries. A node has `name`, `role`, `term`,
 * `termAt(index)`, optionally `isMarked`, and the log indexes `last`, `synced`, `committed` and
 * `applied` if they are known. `footer` is an optional extra row: it has a `title`, and
 * `at(index)` returns the content of each cell.
 */
export function drawLogs(nodes, columns, footer) {
  const newest = Math.max(0, ...nodes.map(endOf));
  const first = Math.max(1, newest - columns + 1);
  const indexes = Array.from({ length: columns }, (_, column) => first + column);
  const row = node => el(`div.log.${node.role}.${node.isMarked ? "marked" : ""}`,
    el("div.who", el("b", node.name), drawRole(node.role),
      0 < node.term && el("small", `term ${node.term}`),
      node.synced != null && endOf(node) < first && el("small", `${newest - endOf(node)} behind`)),
    indexes.map(index => (newest < index ? el("div") : drawEntry(node, index))),
    el("small.cursors", cursorsText(node)));
  return el("div.logs", { style: `--columns: ${columns}` }, nodes.map(row),
    footer && el("div.log.footer", el("small.who", footer.title),
      indexes.map(index => el("div", index <= newest && footer.at(index)))));
}

export function drawLegend() {
  const stages = {
    missing: "not there", received: "in memory", synced: "synced to disk",
    committed: "committed: on a majority", applied: "applied",
    "applied.old": "as last seen",
  };
  return el("div.legend",
    Object.entries(stages).map(([stage, text]) => el("span", el(`i.entry.${stage}`), text)));
}

const endOf = node => Math.max(node.last ?? 0, node.synced ?? 0, node.committed ?? 0);

function drawEntry(node, index) {
  if (node.synced == null) return el("div.entry.missing", "?");
  const stage = ["applied", "committed", "synced"].find(cursor => index <= node[cursor])
    ?? (index <= node.last ? "received" : "missing");
  const title = `entry ${index} on ${node.name}: ${stage}`;
  if (stage === "missing") return el("div.entry.missing", { title });
  const term = node.termAt(index);
  return el(`div.entry.${stage}`, { title },
    index < 10000 ? index : `\u2026${String(index).slice(-3)}`,
    term != null && el("small", `term ${term}`));
}

const cursorsText = ({ synced, committed, applied }) => (synced == null ? "its log is not known"
  : `synced ${synced}, committed ${committed}, applied ${applied}`);
