// Sends requests to the node that served the page, with the token of the user.
//
// Keys are arbitrary bytes. The page holds a key as a string with one character for each byte, so
// that keys compare as they do in the store.

/** With `X-Requested-With`, the browser does not open its own dialog for a password. */
export const credentials = () => ({ "X-Requested-With": "fetch",
  ...sessionStorage.token && { Authorization: `Bearer ${sessionStorage.token}` } });

let tokenChange = null;

/** Uses another token as soon as it is known. A read that is refused meanwhile is sent again. */
export function changeToken(promise) {
  tokenChange = promise.then(token => { sessionStorage.token = token; }, () => {});
}

/** Sends a request. If it is refused, throws an error with the fields of the error response. */
export async function request(method, path, options = {}) {
  const headers = { ...credentials(), ...options.headers };
  const outcomeWarning = method === "GET" ? "" : " The change may have been made.";
  const response = await fetch(path, { ...options, method, headers, cache: "no-store" })
    .catch(() => { throw new Error(`The node does not answer.${outcomeWarning}`); });
  if (response.ok) return response;
  if (response.status === 401 && method === "GET") {
    await tokenChange;
    if (headers.Authorization !== credentials().Authorization) return request(method, path, options);
  }
  const problem = await response.json().catch(() => ({}));
  const { title = `status ${response.status}`, detail = "", outcome } = problem;
  const message = `${title[0].toUpperCase()}${title.slice(1)}. ${detail}`
    + (outcome === "unknown" ? outcomeWarning : "");
  throw Object.assign(new Error(message), problem);
}

/** An integer that JavaScript would round, such as the id of a lease from etcd, becomes a string. */
const exact = (_, value, parsed) =>
  (Number.isInteger(value) && !Number.isSafeInteger(value) ? parsed?.source ?? value : value);

export const get = async (path, headers) =>
  JSON.parse(await (await request("GET", path, { headers })).text(), exact);
/** Like `get`, for what the cluster of this node has. */
export const getOwnPart = path => get(path, { "KV-Own-Part": "1" });
export const send = (method, path, body) => request(method, path, { body: JSON.stringify(body) });

/** Yields the name and data of each server-sent event. Unlike `EventSource`, it sends the token. */
export async function* events(path, signal) {
  const { body } = await request("GET", path, { signal });
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ;) {
    const { done, value } = await reader.read().catch(() => ({ done: true }));
    if (signal.aborted) throw new Error("The node has sent nothing for several seconds.");
    if (done) return;
    const blocks = (rest + value).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const [, name, data] = /^event:(\w+)\ndata:(.*)/s.exec(block);
      yield [name, JSON.parse(data)];
    }
  }
}

export const hex = byte => byte.toString(16).padStart(2, "0");
export const keyOfText = text => String.fromCharCode(...new TextEncoder().encode(text));
export const bytesOf = key => Uint8Array.from(key, byte => byte.charCodeAt(0));
export const keyOfItem = item => (item.key_b64 ? atob(item.key_b64) : keyOfText(item.key));
export const encodeKey = key => key.replace(/[^\w.-]/g, byte => `%${hex(byte.charCodeAt(0))}`);

/** The address of a `key` or a `folder` in this page, and back. */
export const urlOf = (kind, key) => `#keys?${kind}=${encodeKey(key).replaceAll("%2f", "/")}`;
export function parseUrl(hash) {
  const [, kind, text = ""] = /^#keys\?(key|folder)=(.+)/.exec(hash) ?? [];
  const byteOf = (_, digits) => String.fromCharCode(parseInt(digits, 16));
  return [kind, keyOfText(text).replace(/%([\da-f]{2})/gi, byteOf)];
}

/** The bytes as text, or null if they are not UTF-8. */
export function decode(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** Formats a key. Invisible characters are escaped, so that they cannot disguise a key. */
export function keyText(key) {
  const escaped = bytes => bytes.replace(/[^ -~]/g, byte => `\\x${hex(byte.charCodeAt(0))}`);
  const text = decode(bytesOf(key));
  return text?.replace(/\p{C}/gu, hidden => escaped(keyOfText(hidden))) ?? escaped(key);
}

export const nameText = name => keyText(keyOfText(name));
