// Starts the page: chooses the panel, asks for the token, and redraws when the cluster changes.
// A panel is a module with an `element`, and a function `update` that is called while it is shown.

import * as access from "./access.js";
import { get, nameText } from "./api.js";
import * as cluster from "./cluster.js";
import { confirm, el, field, show } from "./dom.js";
import { isEdited } from "./editor.js";
import { verdict } from "./explain.js";
import { followClusters, followHealth, healthNotes } from "./health.js";
import * as keys from "./keys.js";
import { follow, live } from "./live.js";
import * as log from "./log.js";
import * as rates from "./rates.js";
import { caller, followCaller } from "./rights.js";
import * as shards from "./shards.js";

const panels = { "#cluster": cluster, "#log": log, "#keys": keys, "#rates": rates,
  "#shards": shards, "#access": access };
const find = id => document.getElementById(id);

function update() {
  const { status, problem } = live;
  const [hash] = location.hash.split("?");
  const chosen = hash in panels ? hash : "#cluster";
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.hash === chosen ? "page" : null;
  }
  if (problem?.status === 401) {
    const text = sessionStorage.token ? "The token was refused." : "This cluster needs a token.";
    show(find("verdict"), el("p.verdict.bad", el("b", text), isEdited() && "Sign in again to get back to your changes."));
    find("panel").replaceChildren();
    drawCaller();
    return askForToken(text);
  }
  const notes = healthNotes().map(note => el("p.verdict.warn", el("span", note)));
  if (status || problem) show(find("verdict"), verdict(), notes);
  if (!status) return;
  document.title = `${status.id} - raft-kv`;
  find("node").textContent = `as ${problem ? "last " : ""}seen by ${status.id}`;
  find("panel").className = problem ? "old" : "";
  // The first answer decides which buttons there are.
  const known = caller.status;
  followCaller().then(() => (known === caller.status ? drawCaller() : update()));
  const panel = panels[chosen];
  if (!panel.element.isConnected) find("panel").replaceChildren(panel.element);
  panel.update();
}

function drawCaller() {
  const name = caller.status?.name;
  show(find("caller"), live.problem?.status === 401 ? "not signed in"
    : name != null ? ["signed in as ", el("b", nameText(name))] : caller.status && "no sign-in needed");
}

/** Whether a reload would lose an edit, the fields of a dialog, or a token that is shown once. */
const hasUnsaved = () => isEdited() || !!document.querySelector("dialog :is(input:not([name=token]), .secret)");

function askForToken(why = "") {
  if (document.querySelector("dialog [name=token]")) return;
  const text = `${why} Enter a token from "kv user token" or "kv token new", or leave this empty `
    + "to sign out. It is kept until this tab is closed.";
  const name = caller.status?.name;
  confirm("Use token", text, async ({ token }) => {
    sessionStorage.token = token.trim();
    // Reloading discards everything that was read with the previous token. Only its user may keep that.
    const mayStay = sessionStorage.token && hasUnsaved() && await get("auth").then(it => it.name === (name ?? it.name));
    if (!mayStay) location.reload();
    live.problem = null;
  }, field("Token", "token", { type: "password", required: false, pattern: "[ -~]*" }));
}

find("token").onclick = () => askForToken();
onhashchange = update;
onbeforeunload = event => { if (hasUnsaved()) event.preventDefault(); };
follow(update);
followHealth(update);
followClusters(update);
rates.collect();
