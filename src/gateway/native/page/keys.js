// Shows keys by folder or the locks among them, and one key with its value. It uses the HTTP API like any client, so
// it has its user's rights.
//
// Keys and values only ever become text nodes, or images whose format can't have a script. A key may be any bytes, so
// it is kept percent-encoded, as in the address: #locks&prefix=P&key=K.

const PAGE_KEYS = 200;
// Locks have no index, so the page searches for them. One search reads at least this many keys, unless there are fewer.
const SEARCHED_KEYS = 100_000;
// The most bytes that are shown of a value that is no text.
const HEX_BYTES = 4096;
const WATCH_AGAIN_MS = 2000;
const STRUCTURE = /^x-thrifty-[0-9a-f]+\/(hash|set|zset)$/;
// The value of a lock, as the clients store it.
const LOCK = /^[0-9a-f]{32}(?: (.*))?$/s;
const ESCAPES = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };
// A string, an empty list or object, a mark, or space.
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[{]\s*[\]}]|[[\]{},:]|\s+/g;
// The most characters that indenting may add. Deeply nested JSON would become a text that stalls the browser.
const INDENT_CHARACTERS = 500_000;
const IMAGES = [[/^\x89PNG/, "png"], [/^\xff\xd8\xff/, "jpeg"], [/^GIF8[79]a/, "gif"], [/^RIFF....WEBP/s, "webp"]];

const $ = (id) => document.getElementById(id);

function element(name, text, properties = {}) {
  return Object.assign(document.createElement(name), { textContent: text }, properties);
}

const hex = (byte) => byte.toString(16).padStart(2, "0");
const bytesOf = (binary) => Uint8Array.from(binary, (character) => character.charCodeAt(0));
const utf8 = (text) => new TextEncoder().encode(text);

function encode(bytes) {
  const plain = (byte) => String.fromCharCode(byte).match(/[\w/.-]/)?.[0];
  return Array.from(bytes, (byte) => plain(byte) ?? `%${hex(byte)}`).join("");
}

function decode(encoded) {
  return bytesOf(encoded.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16))));
}

// The bytes of the key or the value of an item.
function field(item, name) {
  return name in item ? utf8(item[name]) : bytesOf(atob(item[`${name}_base64`] ?? ""));
}

function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

// A key for people. What they couldn't see has the escapes of `storectl ls`.
function readable(encoded) {
  const escape = (text) => ESCAPES[text] ?? encode(utf8(text)).replaceAll("%", "\\x");
  return textOf(decode(encoded))?.replace(/[\p{C}\\]|^\s|\s$/gu, escape) ?? encoded.replaceAll("%", "\\x");
}

// Reverses `readable`. A backslash that begins no escape stands for itself.
function typed(text) {
  return text.replace(/\\x([0-9a-fA-F]{2})|\\[\\nrt]|./gsu, (part, digits) => {
    const escaped = Object.keys(ESCAPES).find((character) => ESCAPES[character] === part);
    return digits ? `%${digits}` : encode(utf8(escaped ?? part));
  });
}

function place() {
  const parameter = (name) => encode(decode(location.hash.match(`[#&]${name}=([^&]*)`)?.[1] ?? ""));
  return { locks: /^#locks/.test(location.hash), prefix: parameter("prefix"), key: parameter("key") };
}

// The holder of an item that is a lock.
function holderOf(item) {
  const lock = item?.expires_at_ms && item.value?.match(LOCK);
  return lock && (lock[1] ?? "a holder without a name");
}

// Fails with the node's own words and the `status`. An error without a status means that no answer came.
async function ask(path, options) {
  const answer = await fetch(path, { cache: "no-store", ...options }).catch(() => null);
  if (!answer) throw new Error("This node does not answer.");
  if (!answer.ok) throw Object.assign(new Error(await answer.text()), { status: answer.status });
  return answer;
}

// ---- The list ---------------------------------------------------------------------------------

// Ends the request of the last list.
let listing = new AbortController();

function link(text, hash, ...more) {
  $("keys").appendChild(element("li", "")).append(element("a", text, { href: hash }), ...more);
}

async function page(query, after, signal) {
  return (await ask(`v1/kv?${query}${after ? `&page_token=${after}` : ""}`, { signal })).json();
}

// Adds keys and folders to the list. Returns the page token of the rest.
async function addKeys(prefix, after, signal) {
  const { items, next } = await page(`prefix=${prefix}&delimiter=/&limit=${PAGE_KEYS}`, after, signal);
  for (const item of items) {
    const key = encode(field(item, "key"));
    const name = key.slice(prefix.lastIndexOf("/") + 1);
    if (item.folder) link(readable(name), `#prefix=${key}`);
    else link(readable(name) || "(the key with the name of this folder)", `#prefix=${prefix}&key=${key}`);
  }
  const isEmpty = !items.length && !after && !next;
  $("listed").textContent = `${isEmpty ? "No such keys" : "Listed"} at ${new Date().toLocaleTimeString()}.`;
  return next;
}

// The same for locks. It reads only the values of keys that expire.
async function addLocks(prefix, after, signal) {
  let [searched, found] = [0, 0];
  do {
    const { items, next } = await page(`prefix=${prefix}&order=ascending&limit=10000`, after, signal);
    const expiring = items.filter((item) => item.expires_at_ms);
    for (let at = 0; at < expiring.length; at += PAGE_KEYS) {
      const some = expiring.slice(at, at + PAGE_KEYS);
      for (const [index, result] of (await getAll(some, signal)).entries()) {
        const [key, holder] = [encode(field(some[index], "key")), holderOf(result)];
        if (!holder) continue;
        link(readable(key), `#locks&prefix=${prefix}&key=${key}`, element("small", holder));
        found++;
      }
    }
    [searched, after] = [searched + items.length, next];
    $("listed").textContent = `Locks: ${found} among ${searched} keys, at ${new Date().toLocaleTimeString()}.`;
  } while (after && searched < SEARCHED_KEYS && found < PAGE_KEYS);
  return after;
}

// The results of gets for these items. A value that doesn't fit into the answer is too large for a lock.
async function getAll(items, signal) {
  const body = JSON.stringify({ items: items.map(({ key, key_base64 }) => ({ get: { key, key_base64 } })) });
  const { results } = await (await ask("v1/batch", { method: "POST", body, signal })).json();
  const failed = results.find(({ status }) => ![200, 404, 413].includes(status));
  if (failed) throw new Error(failed.error);
  return results;
}

async function list(after) {
  listing.abort();
  const [{ signal }, { locks, prefix }] = [(listing = new AbortController()), place()];
  if (!after) {
    $("keys").replaceChildren();
    if (prefix && !locks) link("..", `#prefix=${prefix.replace(/[^/]*\/?$/, "")}`);
  }
  $("more").hidden = true;
  $("listed").textContent = "Listing…";
  try {
    const next = await (locks ? addLocks : addKeys)(prefix, after, signal);
    Object.assign($("more"), { hidden: !next, onclick: () => list(next) });
  } catch (error) {
    if (!signal.aborted) $("listed").textContent = error.message;
  }
}

// ---- One key ----------------------------------------------------------------------------------

// `item` is the last event for the key, and `isCurrent` whether the watch has caught up. While the editor is open,
// `edited` is the item from which its text came, and `replaced` the one that "Save" may replace.
const shown = { key: "", owners: [] };

function watch() {
  shown.events?.close();
  // Browsers allow only a few connections to a node, so a page that nobody sees must not keep one.
  if (!shown.key || document.hidden) return;
  const events = (shown.events = new EventSource(`v1/kv?key=${shown.key}&watch`));
  const on = (name, act) => events.addEventListener(name, (event) => (act(event), draw()));
  on("reset", () => Object.assign(shown, { item: null, isCurrent: false }));
  on("delete", () => (shown.item = null));
  on("put", (event) => (shown.item = JSON.parse(event.data)));
  on("synced", () => ((shown.isCurrent = true), say("")));
  events.onerror = async () => {
    shown.isCurrent = false;
    // The browser connects again by itself, unless the answer was an error.
    if (events.readyState === EventSource.CLOSED) setTimeout(() => events === shown.events && watch(), WATCH_AGAIN_MS);
    // A watch doesn't tell a page why it failed, but a read does.
    const failure = await ask(`v1/kv?key=${shown.key}`).then(() => null, (error) => error);
    const why = failure && failure.status !== 404 ? failure.message : "The watch was broken off.";
    if (events === shown.events && !shown.isCurrent) say(`What you see may be out of date. ${why}`);
  };
}

async function show(key) {
  Object.assign(shown, { key, item: null, isCurrent: false, edited: null, owners: [] });
  $("shown").hidden = !key;
  $("name").textContent = readable(key);
  say("");
  draw();
  // In a narrow window, the key is below the list.
  $("shown").scrollIntoView({ block: "nearest" });
  watch();
  const answer = key && (await ask(`v1/locate?key=${key}`).catch(() => null));
  const owners = answer && (await answer.json()).owners.map((owner) => owner.address);
  if (!owners || shown.key !== key) return;
  shown.owners = owners;
  draw();
}

function say(text) {
  $("said").textContent = text;
}

function draw() {
  const { item, isCurrent, edited, owners } = shown;
  const bytes = field(item ?? {}, "value");
  const [text, structure] = [textOf(bytes), item?.content_type?.match(STRUCTURE)?.[1]];
  const facts = {
    Version: item?.version ?? (isCurrent ? "none: the key has no value" : "reading…"),
    Expires: item && (item.expires_at_ms ? new Date(item.expires_at_ms).toLocaleString() : "never"),
    Type: structure ? `${structure} of Redis` : item?.content_type,
    Size: item && !structure && `${bytes.length} bytes`,
    "Lock of": holderOf(item),
    Owners: owners.join(", "),
  };
  const known = Object.entries(facts).filter(([, fact]) => fact);
  $("facts").replaceChildren(...known.flatMap(([name, fact]) => [element("dt", name), element("dd", fact)]));
  $("value").replaceChildren(...(item && item.version !== edited?.version ? [view(item, bytes, text)] : []));
  for (const id of ["editor", "save", "cancel"]) $(id).hidden = !edited;
  $("delete").hidden = !item || Boolean(edited);
  // An editor would change carriage returns.
  $("change").hidden = $("delete").hidden || text === null || text.includes("\r") || Boolean(structure);
}

function view(item, bytes, text) {
  const image = IMAGES.find(([start]) => start.test(String.fromCharCode(...bytes.subarray(0, 12))))?.[1];
  if (image && item.value_base64) {
    return element("img", "", { src: `data:image/${image};base64,${item.value_base64}`, alt: "The value" });
  }
  if (text !== null) return element("pre", indented(text));
  const digits = Array.from(bytes.subarray(0, HEX_BYTES), hex).join(" ").replace(/(.{47}) /g, "$1\n");
  return element("pre", bytes.length > HEX_BYTES ? `${digits} …` : digits);
}

// Indents JSON, and changes nothing but its space. Parsing would round numbers, and reorder or drop fields.
function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let [depth, added] = [0, 0];
  const line = (deeper) => {
    depth += deeper;
    added += 1 + 2 * depth;
    return added > INDENT_CHARACTERS ? "" : `\n${"  ".repeat(depth)}`;
  };
  const result = text.replace(JSON_TOKEN, (token) => {
    if (token === "[" || token === "{") return token + line(1);
    if (token === "]" || token === "}") return line(-1) + token;
    if (token === ",") return token + line(0);
    return token === ":" ? ": " : token.trim();
  });
  return added > INDENT_CHARACTERS ? text : result;
}

// Changes the key only if it still has the version of this item.
function write(item, method, { query = "", headers = {}, body } = {}) {
  const condition = { "If-Match": `"${item.version}"` };
  return ask(`v1/kv?key=${shown.key}${query}`, { method, headers: { ...headers, ...condition }, body });
}

// It names the key, because another one may be shown by now.
function whyNotWritten(key, { status, message }) {
  if (status === 412) return `${readable(key)} has changed meanwhile, so nothing was done.`;
  const isUnknown = [undefined, 500, 502, 504].includes(status);
  if (isUnknown) return `It is not known whether ${readable(key)} was changed. ${message}`;
  return `${readable(key)} was not changed: ${message}`;
}

function edit(item) {
  shown.edited = shown.replaced = item;
  $("editor").value = item?.value ?? "";
  say("");
  draw();
}

const hasDraft = () => Boolean(shown.edited) && $("editor").value !== shown.edited.value;

$("change").onclick = () => edit(shown.item);
$("cancel").onclick = () => edit(null);

$("save").onclick = () => {
  const { key, edited, replaced } = shown;
  const { content_type: type, expires_at_ms: expiry } = replaced;
  // Only nodes of 0.1.0 use `ttl`.
  const query = expiry ? `&expires_at_ms=${expiry}&ttl=${Math.max(expiry - Date.now(), 1)}ms` : "";
  const [headers, body] = [type ? { "Content-Type": type } : {}, utf8($("editor").value)];
  const failed = (error) => {
    const mayReplace = error.status === 412 && shown.key === key && shown.item;
    if (mayReplace) shown.replaced = shown.item;
    say(whyNotWritten(key, error) + (mayReplace ? " Save again to replace the value that is shown." : ""));
  };
  write(replaced, "PUT", { query, headers, body }).then(() => shown.edited === edited && edit(null), failed);
};

$("delete").onclick = () => {
  const { key, item } = shown;
  if (!confirm(`Delete ${readable(key)}?`)) return;
  const unlist = () => $("keys").querySelector(`a[href$="&key=${key}"]`)?.parentElement.remove();
  write(item, "DELETE").then(() => (say(""), unlist()), (error) => say(whyNotWritten(key, error)));
};

// ---- The address ------------------------------------------------------------------------------

let [listed, followed] = [null, ""];

function follow() {
  const { locks, prefix, key } = place();
  if (key !== shown.key && hasDraft() && !confirm(`Drop your change of ${readable(shown.key)}?`)) {
    return history.replaceState(null, "", followed);
  }
  followed = location.hash;
  if (`${locks} ${prefix}` !== listed) {
    listed = `${locks} ${prefix}`;
    $("prefix").value = readable(prefix);
    $("locks").checked = locks;
    list();
  }
  if (key !== shown.key) show(key);
}

$("search").onsubmit = (event) => {
  event.preventDefault();
  listed = null;
  history.pushState(null, "", `#${$("locks").checked ? "locks&" : ""}prefix=${typed($("prefix").value)}`);
  follow();
};

$("locks").onchange = () => $("search").requestSubmit();

addEventListener("hashchange", follow);
addEventListener("beforeunload", (event) => hasDraft() && event.preventDefault());
document.addEventListener("visibilitychange", watch);
follow();
