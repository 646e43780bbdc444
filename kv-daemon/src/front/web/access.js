// The Access panel: shows what the caller may do, and lets `root` change users, roles and tokens.

import { changeToken, encodeKey, get, keyOfText, nameText, send } from "./api.js";
import { button, card, confirm, confirmDanger, DANGER, el, field, inform, show, table } from "./dom.js";
import { caller, followCaller, rangeOfKeys, rangeText, readCaller } from "./rights.js";

export const element = el("div.access");

/** The lists are read again only when the rights have another version than `readVersion`. */
let [users, roles, readVersion, problem, drawn] = [[], [], null, null, null];

export async function update() {
  await followCaller();
  const { status } = caller;
  if (status === drawn && !caller.problem) return;
  drawn = status;
  if (status?.root && status.version !== readVersion) {
    const lists = await Promise.all([get("auth/users"), get("auth/roles")]).catch(error => error);
    if (status !== drawn) return;
    problem = lists instanceof Error ? lists : null;
    if (!problem) [[users, roles], readVersion] = [lists, status.version];
  }
  show(element, el("p.bad", (caller.problem ?? (status.root ? problem : null))?.message),
    status && drawCaller(status), status?.root && [
      card("Users", table(["name", "roles", "password", "tokens", ""], users.map(drawUser)),
        el("div.bar", button("Add a user", addUser))),
      card("Roles", table(["name", "grants", ""], roleNames().map(drawRole)),
        el("div.bar", button("Add a role", addRole)))]);
}

const pathOf = (kind, name) => `${kind}/${encodeKey(keyOfText(name))}`;
const keysText = keys => rangeText(rangeOfKeys(keys));
const grantText = ({ keys, read, write }) =>
  `${[read && "read", write && "write"].filter(Boolean).join(" and ")} ${keysText(keys)}`;
const roleNames = () => [...new Set(["root", ...roles.map(role => role.name)])];
const action = (text, subject, act, more) =>
  button(text, act, { "aria-label": `${text}: ${subject}`, ...more });
const checkbox = (label, name, checked) =>
  field([label, " "], name, { type: "checkbox", required: false, checked });

function drawCaller({ enabled, name, from_file, root, roles, read, write }) {
  const who = name == null ? "You need no token."
    : from_file ? `You have the token ${nameText(name)} of --auth-file.`
      : `You are the user ${nameText(name)}. Roles: ${roles.map(nameText).join(", ") || "none"}.`;
  const lines = list => (list.length ? list.map(keys => el("div", keysText(keys))) : "no keys");
  return card(`Rights are ${enabled ? "on" : "off"}`,
    el("p", who, root && " You may do everything.",
      root && !enabled && " The users and roles below have no effect until rights are on."),
    root ? button(...enabled ? ["Turn off", disable, DANGER] : ["Turn on", enable])
      : table(["you may read", "you may write"], [[lines(read), lines(write)]]));
}

function drawUser(user) {
  const name = nameText(user.name);
  const drawToken = ({ id, ends_at }) => el("div.bar", el("span", el("code", id), " ",
    el("span.dim", ends_at == null ? "no end" : `${ends_at * 1000 < Date.now() ? "ended" : "ends"} `
      + new Date(ends_at * 1000).toLocaleString("sv"))),
  action("Revoke", id, () => confirmDelete("Revoke the token",
    `The token ${id} of ${name} stops working, also if this page uses it.`, `tokens/${id}`), DANGER));
  return [el("b", name), user.roles.map(nameText).join(", ") || el("span.dim", "no roles"),
    user.has_password ? "has a password" : el("span.dim", "no password"), user.tokens.map(drawToken),
    el("div.bar", action("Roles", name, () => setRoles(user)),
      action("Password", name, () => setPassword(user)),
      action("New token", name, () => addToken(user)),
      action("Delete", name, () => confirmDelete("Delete the user",
        `${name} and all its tokens will be deleted.`, pathOf("users", user.name)), DANGER))];
}

function drawRole(role) {
  const name = nameText(role);
  if (role === "root") return [el("b", name), "may do everything", ""];
  const drawGrant = grant => el("div.bar", el("span", grantText(grant)),
    action("Revoke", `${name}, ${grantText(grant)}`, () => revokeGrant(role, grant), DANGER));
  return [el("b", name), roles.find(it => it.name === role).grants.map(drawGrant),
    el("div.bar", action("Grant", name, () => addGrant(role)),
      action("Delete", name, () => confirmDelete("Delete the role",
        `${name} will be deleted, and taken from all users.`, pathOf("roles", role)), DANGER))];
}

const post = async (method, path, body) => (await send(method, `auth/${path}`, body)).json();
const change = async (method, path, body) => report(await post(method, path, body));
const confirmDelete = (title, text, path) => confirmDanger(title, text, () => change("DELETE", path));

/** Shows what a change has to tell. A new token is only in this dialog, and goes with it. */
function report({ token, unreached }, note) {
  readCaller().then(update);
  if (!token && !note && !unreached.length) return;
  inform(token ? "The new token" : "The rights have changed",
    token && [el("p", "Save it now. It cannot be shown again."), el("textarea.secret",
      { readonly: true, "aria-label": "Token", onfocus: event => event.target.select() }, token)],
    note && el("p", note), 0 < unreached.length && el("p.warn", "These clusters were not reached, "
      + `and go by the old rights until they reach another one: ${unreached.join(", ")}.`));
}

function enable() {
  const text = "Every client then needs a token, a password or a certificate. You get a token for "
    + "the user root.";
  // A token of the file stays valid, and also works after rights are turned off again.
  const keepsToken = caller.status.from_file;
  confirm("Turn rights on", text, async () => {
    const answer = post("POST", "enable");
    if (!keepsToken) changeToken(answer.then(it => it.token));
    report(await answer, !keepsToken && "This tab uses it from now on.");
  });
}

function disable() {
  const text = "Everybody who reaches a node without --auth-file may then do everything. Users, "
    + "roles and tokens are kept.";
  confirmDanger("Turn rights off", text, async () => {
    const answer = post("POST", "disable");
    if (!caller.status.from_file) changeToken(answer.then(() => ""));
    report(await answer);
  });
}

/** A checkbox for each role, and a function that finds the chosen ones in the form's values. */
function roleChoice(held) {
  const all = roleNames();
  return [all.map((role, index) => checkbox(nameText(role), `role${index}`, held.includes(role))),
    values => all.filter((_, index) => values[`role${index}`])];
}

function addUser() {
  const [boxes, chosen] = roleChoice([]);
  confirm("Add the user", "Choose its name and roles. Then give it a token or a password.",
    values => change("POST", "users", { name: values.name, roles: chosen(values) }),
    field("Name", "name"), boxes);
}

function setRoles({ name, roles: held }) {
  const [boxes, chosen] = roleChoice(held);
  confirm("Set the roles", `${nameText(name)} may do what any of its roles may.`, values => {
    const grant = chosen(values).filter(role => !held.includes(role));
    const revoke = held.filter(role => !chosen(values).includes(role));
    return grant.length + revoke.length && change("PATCH", pathOf("users", name), { grant, revoke });
  }, boxes);
}

function setPassword({ name }) {
  const text = `It is for logins by etcd's API. The logins of ${nameText(name)} end. Leave it empty `
    + "to remove the password.";
  confirm("Set the password", text, values => change("PATCH", pathOf("users", name), values),
    field("Password", "password", { type: "password", required: false, autocomplete: "new-password" }));
}

function addToken({ name }) {
  confirm("Make the token", `Without a lifetime, it works for ${nameText(name)} until it is revoked.`,
    ({ ttl }) => change("POST", "tokens", { user: name, ttl: ttl.trim() || null }),
    field("Lifetime", "ttl", { required: false, placeholder: "such as 12h or 90d" }));
}

function addRole() {
  confirm("Add the role", "It allows nothing until it gets a grant.",
    values => change("POST", "roles", values), field("Name", "name"));
}

/** Where `kv lock` keeps the locks whose names begin with a prefix. `kv token new` has the same rule. */
const lockPrefixes = prefix => (/^(locks\/|\{[^}]*$)/.test(prefix) ? []
  : [...prefix.includes("{") ? [] : [`locks/{${prefix}`], `locks/${prefix}`]
    .filter(locks => !locks.startsWith(prefix)));

function addGrant(role) {
  const text = `${nameText(role)} may then read these keys. Writing a prefix includes the locks of `
    + "kv lock whose names begin with it.";
  const consent = Object.assign(checkbox("Yes, I mean that", "isMeant"), { hidden: true });
  const oninput = () => { [consent.hidden, consent.control.checked] = [true, false]; };
  confirm("Grant", text, async ({ keys, isOneKey, mayWrite, isMeant }) => {
    if (!isOneKey && !isMeant && (!keys || keys.endsWith("*"))) {
      consent.hidden = false;
      throw new Error(keys ? "A * is no wildcard: this prefix is only for keys that have the * too."
        : "The empty prefix is for all keys.");
    }
    const locks = mayWrite && !isOneKey ? lockPrefixes(keys).map(prefix => ({ prefix })) : [];
    const grant = [isOneKey ? { key: keys } : { prefix: keys }, ...locks]
      .map(keys => ({ keys, read: true, write: !!mayWrite }));
    report(await post("PATCH", pathOf("roles", role), { grant }), 0 < locks.length
      && `For kv lock, the role may also read and write ${locks.map(keysText).join(" and ")}.`);
  }, field("Prefix or key", "keys", { required: false, oninput }),
  checkbox("Only this one key", "isOneKey"), checkbox("Also write", "mayWrite"), consent);
}

function revokeGrant(role, grant) {
  const text = `${nameText(role)} loses the grant to ${grantText(grant)}. Its other grants stay, `
    + "also those for locks.";
  confirmDanger("Revoke the grant", text,
    () => change("PATCH", pathOf("roles", role), { revoke: [grant] }));
}
