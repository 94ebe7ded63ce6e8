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
const IMAGES = [[/^\x89PNG/, "png"], [/^\xff\xd8\xff/, "jpeg"], [/^GIF8[79]a/, "gif"], [/^RIFF....WEBP/s, "webp"]];

const $ = (id) => document.getElementById(id);

function element(name, text, properties = {}) {
  return Object.assign(document.createElement(name), { textContent: text }, properties);
}

const hex = (byte) => byte.toString(16).padStart(2, "0");
const bytesOf = (binary) => Uint8Array.from(binary, (character) => character.charCodeAt(0));

function encode(bytes) {
  const plain = (byte) => String.fromCharCode(byte).match(/[\w/.-]/)?.[0];
  return Array.from(bytes, (byte) => plain(byte) ?? `%${hex(byte)}`).join("");
}

function decode(encoded) {
  return bytesOf(encoded.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16))));
}

// The bytes of the key or the value of an item.
function field(item, name) {
  return name in item ? new TextEncoder().encode(item[name]) : bytesOf(atob(item[`${name}_base64`] ?? ""));
}

function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

// A key for people, with escapes for what they couldn't see.
function readable(encoded) {
  const text = textOf(decode(encoded))?.replace(/\p{C}/gu, (it) => `\\u{${it.codePointAt(0).toString(16)}}`);
  return text ?? encoded.replaceAll("%", "\\x");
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

// Fails with the node's own words.
async function ask(path, options) {
  const answer = await fetch(path, { cache: "no-store", ...options });
  if (!answer.ok) throw new Error(await answer.text());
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
    const name = readable(key.slice(prefix.lastIndexOf("/") + 1) || key);
    link(name, item.folder ? `#prefix=${key}` : `#prefix=${prefix}&key=${key}`);
  }
  $("listed").textContent = items.length || after || next ? "" : "There are no such keys.";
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

// `item` is the last event for the key, and `edited` the one from which the text in the editor came.
const shown = { key: "", item: null, edited: null, owners: [], events: null, ringAheadMs: 0 };

function watch() {
  shown.events?.close();
  // Browsers allow only a few connections to a node, so a page that nobody sees must not keep one.
  if (!shown.key || document.hidden) return;
  const events = (shown.events = new EventSource(`v1/kv?key=${shown.key}&watch`));
  const on = (name, act) => events.addEventListener(name, (event) => (act(event), draw()));
  on("reset", () => (shown.item = null));
  on("delete", () => (shown.item = null));
  on("put", (event) => (shown.item = JSON.parse(event.data)));
  on("synced", () => say(""));
  events.onerror = async () => {
    say("This node does not answer. The page shows what it last said.");
    // The browser connects again by itself, unless the answer was an error. A read tells which one.
    if (events.readyState !== EventSource.CLOSED) return;
    await ask(`v1/kv?key=${shown.key}`).catch((error) => events === shown.events && say(error.message));
    setTimeout(() => events === shown.events && watch(), WATCH_AGAIN_MS);
  };
}

async function show(key) {
  Object.assign(shown, { key, item: null, edited: null, owners: [] });
  $("shown").hidden = !key;
  $("name").textContent = readable(key);
  say("");
  draw();
  watch();
  const answer = key && (await ask(`v1/locate?key=${key}`).catch(() => null));
  const owners = answer && (await answer.json()).owners.map((owner) => owner.address);
  if (!owners || shown.key !== key) return;
  Object.assign(shown, { owners, ringAheadMs: Date.parse(answer.headers.get("date")) - Date.now() || 0 });
  draw();
}

function say(text) {
  $("said").textContent = text;
}

function draw() {
  const { item, edited, owners } = shown;
  const bytes = field(item ?? {}, "value");
  const [text, structure] = [textOf(bytes), item?.content_type?.match(STRUCTURE)?.[1]];
  const facts = {
    Version: item?.version ?? "none: the key has no value",
    Expires: item && (item.expires_at_ms ? new Date(item.expires_at_ms).toLocaleString() : "never"),
    Type: structure ? `${structure} of Redis` : item?.content_type,
    Size: item && !structure && `${bytes.length} bytes`,
    "Lock of": holderOf(item),
    Owners: owners.join(", "),
  };
  const known = Object.entries(facts).filter(([, fact]) => fact);
  $("facts").replaceChildren(...known.flatMap(([name, fact]) => [element("dt", name), element("dd", fact)]));
  $("value").replaceChildren(...(item && !edited ? [view(item, bytes, text)] : []));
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

// JSON is indented, if the browser can do that without rounding its numbers.
function indented(text) {
  const exact = (_, value, { source }) => (typeof value === "number" ? JSON.rawJSON(source) : value);
  try {
    return /^\s*[[{]/.test(text) ? JSON.stringify(JSON.parse(text, exact), null, 2) : text;
  } catch {
    return text;
  }
}

// Changes the key only if it still has the version of this item. Returns whether it did.
async function write(item, method, { query = "", headers = {}, body } = {}) {
  try {
    const condition = { "If-Match": `"${item.version}"` };
    await ask(`v1/kv?key=${shown.key}${query}`, { method, headers: { ...headers, ...condition }, body });
    say("");
    return true;
  } catch (error) {
    say(shown.item?.version === item.version ? error.message : "The key has changed meanwhile, so nothing was done.");
    return false;
  }
}

function edit(item) {
  shown.edited = item;
  $("editor").value = item?.value ?? "";
  say("");
  draw();
}

$("change").onclick = () => edit(shown.item);
$("cancel").onclick = () => edit(null);

$("save").onclick = async () => {
  const { content_type: type, expires_at_ms: expiry } = shown.edited;
  const query = expiry ? `&ttl=${Math.max(expiry - Date.now() - shown.ringAheadMs, 1)}ms` : "";
  const [headers, body] = [type ? { "Content-Type": type } : {}, new TextEncoder().encode($("editor").value)];
  if (await write(shown.edited, "PUT", { query, headers, body })) edit(null);
};

$("delete").onclick = async () => {
  const item = shown.item;
  if (confirm(`Delete ${readable(shown.key)}?`) && (await write(item, "DELETE"))) list();
};

// ---- The address ------------------------------------------------------------------------------

let listed = null;

function follow() {
  const { locks, prefix, key } = place();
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
  const prefix = encode(new TextEncoder().encode($("prefix").value));
  history.pushState(null, "", `#${$("locks").checked ? "locks&" : ""}prefix=${prefix}`);
  follow();
};

$("locks").onchange = () => $("search").requestSubmit();

addEventListener("hashchange", follow);
document.addEventListener("visibilitychange", watch);
follow();
