// Shows keys by folder or the locks among them, and one key with its value.
//
// Keys and values only ever become text nodes, or images whose format can't have a script. A key may be any bytes, so
// it is kept percent-encoded, as in the address: #locks&database=D&fold=F&prefix=P&key=K.

import { $, CHECK_EVERY_MS, CHECK_TIMEOUT_MS, ask, counted, describe, element, parent, watch } from "./common.js";

const PAGE_KEYS = 200;
// Locks have no index, so the page searches for them. One search reads at least this many keys, unless there are fewer.
const SEARCHED_KEYS = 100_000;
// The most bytes that are shown of a value that is no text.
const HEX_BYTES = 4096;
// The table of a hash or a set grows by this many rows at a time. All of a large one would stall the browser.
const TABLE_ROWS = 500;
// See crates/core/src/record/ttl.rs.
const LONGEST_TTL_MS = 36_500 * 86_400_000;
// The most batches that read the values of one page of keys, for their types and sizes. Each returns up to 4 MiB.
const DETAIL_BATCHES = 8;
// See crates/core/src/record/database.rs.
const DATABASES = 16;
const OTHER_DATABASES = "~thrifty-6f99afde733d20c3ac091cb9/db/";
const STRUCTURE = /^x-thrifty-[0-9a-f]+\/(hash|set|zset)$/;
// The content type of a lock, and the text in its value, as the clients store them.
const LOCK_TYPE = "application/vnd.thrifty.lock";
const LOCK_TEXT = /^[0-9a-f]{32} (.*)$/s;
const ESCAPES = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };
// A string, an empty list or object, a mark, or space.
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[{]\s*[\]}]|[[\]{},:]|\s+/g;
// The most characters that indenting may add. Deeply nested JSON would become a text that stalls the browser.
const INDENT_CHARACTERS = 500_000;
const IMAGES = [[/^\x89PNG/, "png"], [/^\xff\xd8\xff/, "jpeg"], [/^GIF8[79]a/, "gif"], [/^RIFF....WEBP/s, "webp"]];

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

// What the address asks for. The prefix and the key are those within the database.
function place() {
  const parameter = (name) => encode(decode(location.hash.match(`[#&]${name}=([^&]*)`)?.[1] ?? ""));
  return {
    locks: /^#locks/.test(location.hash),
    database: parameter("database").match(/^([1-9]|1[0-5])$/)?.[0] ?? "",
    fold: parameter("fold") === "%3a" ? "%3a" : "",
    prefix: parameter("prefix"),
    key: parameter("key"),
  };
}

// The address of the current place, with these changes.
function address(changes) {
  const { locks, ...named } = { ...place(), ...changes };
  const given = Object.entries(named).filter(([name, value]) => value || name === "prefix");
  return `#${locks ? "locks&" : ""}${given.map((pair) => pair.join("=")).join("&")}`;
}

// The name under which the ring stores a key or a prefix of the current database.
function stored(key) {
  const { database } = place();
  return (database && encode(utf8(`${OTHER_DATABASES}${database}/`))) + key;
}

const keyOf = (item) => encode(field(item, "key")).slice(stored("").length);

// The holder of an item that is a lock.
function holderOf(item) {
  if (!item?.expires_at_ms || item.content_type !== LOCK_TYPE) return undefined;
  return item.value?.match(LOCK_TEXT)?.[1] || "a holder without a name";
}

const structureOf = (item) => item?.content_type?.match(STRUCTURE)?.[1];

function typeOf(item) {
  const structure = structureOf(item);
  return structure ? `${structure} of Redis` : item.content_type || ("value" in item ? "text" : "bytes");
}

function sizeOf(item) {
  const structure = structureOf(item);
  if (!structure) return counted(field(item, "value").length, "byte");
  return counted(Object.keys(JSON.parse(item.value)[structure]).length, structure === "hash" ? "field" : "member");
}

function expiryOf({ expires_at_ms: expiry }) {
  const date = new Date(Number(expiry));
  return expiry && (Number.isNaN(date.getTime()) ? "after the year 275000" : date.toLocaleString());
}

// ---- The list ---------------------------------------------------------------------------------

// Ends the request of the last list.
let listing = new AbortController();

function link(text, hash, ...more) {
  $("keys").appendChild(element("li", "")).append(element("a", text, { href: hash }), ...more);
}

async function page(prefix, query, after, signal) {
  const token = after ? `&page_token=${after}` : "";
  return (await ask(`v1/kv?prefix=${stored(prefix)}&${query}${token}`, { signal })).json();
}

const delimiter = () => place().fold || "/";

// The beginning of a prefix, up to and with its last delimiter.
const folderOf = (prefix) => prefix.match(`^.*${delimiter()}`)?.[0] ?? "";

// Adds keys and folders to the list. Returns the page token of the rest.
async function addKeys(prefix, after, signal) {
  const { items, next } = await page(prefix, `delimiter=${delimiter()}&limit=${PAGE_KEYS}`, after, signal);
  const rows = [];
  for (const item of items) {
    const key = keyOf(item);
    const name = readable(key.slice(folderOf(prefix).length));
    if (item.folder) {
      link(name, address({ prefix: key, key: "" }));
    } else {
      rows.push({ item, details: element("small", detailsOf(item)) });
      link(name || "(the key with the name of this folder)", address({ key }), rows.at(-1).details);
    }
  }
  const isEmpty = !items.length && !after && !next;
  $("listed").textContent = `${isEmpty ? "No such keys" : "Listed"} at ${new Date().toLocaleTimeString()}.`;
  addDetails(rows, signal).catch((error) => signal.aborted || $("listed").append(` No details: ${error.message}`));
  return next;
}

// Shows the details of each key. A list has no types and sizes, so it reads the values.
async function addDetails(rows, signal) {
  for (let batch = 0; rows.length && batch < DETAIL_BATCHES; batch++) {
    const results = await getAll(rows.map(({ item }) => item), signal);
    results.forEach((result, at) => result.status === 200 && (rows[at].details.textContent = detailsOf(result)));
    rows = rows.filter((_, at) => results[at].status === 413);
  }
}

// The type and the size of an item that has its value, and its expiry.
function detailsOf(item) {
  const ofValue = "value" in item || "value_base64" in item ? [typeOf(item), sizeOf(item)] : [];
  return [...ofValue, ...(item.expires_at_ms ? [`expires ${expiryOf(item)}`] : [])].join(" · ");
}

const rowOf = (key) => $("keys").querySelector(`a[href$="&key=${key}"]`)?.parentElement;

function markShownKey() {
  $("keys").querySelector("[aria-current]")?.removeAttribute("aria-current");
  rowOf(place().key)?.firstChild.setAttribute("aria-current", "true");
}

// The holder of a lock that was read with its waiters, and their number.
const stateOf = (item) => holderOf(item) && holderOf(item) + (item.waiters ? ` · ${item.waiters} waiting` : "");

// The listed locks: the `item` of each, and the element for its `holder`.
let listedLocks = [];

// Reads the listed locks again and again, because each may expire or change hands.
async function checkLocks() {
  for (let at = 0; at < listedLocks.length && !document.hidden; at += PAGE_KEYS) {
    const [some, signal] = [listedLocks.slice(at, at + PAGE_KEYS), AbortSignal.timeout(CHECK_TIMEOUT_MS)];
    const results = await getAll(some.map(({ item }) => item), signal, true).catch(() => []);
    for (const [index, { holder }] of some.entries()) {
      const now = results[index]?.status === 404 ? "free" : stateOf(results[index]) || "unknown";
      // Replacing a text ends its selection.
      if (holder.textContent !== now) holder.textContent = now;
    }
  }
  setTimeout(checkLocks, CHECK_EVERY_MS);
}

// Like `addKeys`, for locks. It reads only the values of keys that expire.
async function addLocks(prefix, after, signal) {
  let [searched, found] = [0, 0];
  do {
    const { items, next } = await page(prefix, "order=ascending&limit=10000", after, signal);
    const expiring = items.filter((item) => item.expires_at_ms);
    for (let at = 0; at < expiring.length; at += PAGE_KEYS) {
      const some = expiring.slice(at, at + PAGE_KEYS);
      for (const [index, result] of (await getAll(some, signal, true)).entries()) {
        const [key, holder] = [keyOf(some[index]), stateOf(result)];
        if (!holder) continue;
        listedLocks.push({ item: some[index], holder: element("small", holder) });
        link(readable(key), address({ key }), listedLocks.at(-1).holder);
        found++;
      }
    }
    [searched, after] = [searched + items.length, next];
    $("listed").textContent = `Locks: ${found} among ${searched} keys, at ${new Date().toLocaleTimeString()}.`;
  } while (after && searched < SEARCHED_KEYS && found < PAGE_KEYS);
  return after;
}

// The results of gets for these items. A value that doesn't fit into the answer has the status 413.
async function getAll(items, signal, countsWaiters = false) {
  const body = JSON.stringify({ items: items.map(({ key, key_base64 }) => ({ get: { key, key_base64 } })) });
  const path = countsWaiters ? "v1/batch?waiters=true" : "v1/batch";
  const { results } = await (await ask(path, { method: "POST", body, signal })).json();
  const failed = results.find(({ status }) => ![200, 404, 413].includes(status));
  if (failed) throw new Error(failed.error);
  return results;
}

async function list(after) {
  listing.abort();
  const [{ signal }, { locks, prefix }] = [(listing = new AbortController()), place()];
  if (!after) {
    $("keys").replaceChildren();
    listedLocks = [];
    const above = folderOf(prefix.replace(RegExp(`${delimiter()}$`), ""));
    if (prefix && !locks) link("..", address({ prefix: above, key: "" }));
  }
  $("more").hidden = true;
  $("listed").textContent = "Listing…";
  try {
    const next = await (locks ? addLocks : addKeys)(prefix, after, signal);
    Object.assign($("more"), { hidden: !next, onclick: () => list(next) });
    markShownKey();
  } catch (error) {
    if (!signal.aborted) $("listed").textContent = error.message;
  }
}

// ---- One key ----------------------------------------------------------------------------------

// `key` is the stored name, and `name` that for people. `item` is the last event for the key, and `isCurrent` whether
// the watch has caught up. While the editor is open, `draft` has its first `text`, whether that `isHash`, the item
// that it came `from`, and the one that "Save" `replaces`. A new key has neither. A table has at most `rows` rows.
const shown = { key: "", owners: [] };

async function show(key, name) {
  shown.stop?.();
  Object.assign(shown, { key, name, item: null, isCurrent: false, warning: "", draft: null, owners: [] });
  shown.rows = TABLE_ROWS;
  markShownKey();
  $("shown").hidden = !key;
  $("name").textContent = name;
  $("ttl").value = "";
  say("");
  draw();
  if (!key) return;
  // In a narrow window, the key is below the list.
  $("shown").scrollIntoView({ block: "nearest" });
  const set = (changes) => (Object.assign(shown, changes), draw());
  const handlers = {
    reset: () => set({ item: null, isCurrent: false }),
    delete: () => set({ item: null }),
    put: (item) => set({ item }),
    synced: () => set({ isCurrent: true, warning: "" }),
  };
  const broken = (why) => set({ isCurrent: false, warning: `What you see may be out of date. ${why}` });
  shown.stop = watch(`v1/kv?key=${key}`, handlers, broken);
  const answer = await ask(`v1/locate?key=${key}`).catch(() => null);
  const owners = answer && (await answer.json()).owners.map((owner) => owner.address);
  if (owners && shown.key === key) set({ owners });
}

function say(text) {
  $("said").textContent = text;
}

// An editor would change carriage returns.
const canEdit = (item) => "value" in item && !item.value.includes("\r") && (structureOf(item) ?? "hash") === "hash";

function draw() {
  const { name, item, isCurrent, warning, draft, owners } = shown;
  $("warning").textContent = warning;
  describe($("facts"), {
    Version: item?.version ?? (isCurrent ? "none: the key has no value" : "reading…"),
    Expires: item && (expiryOf(item) || "never"),
    Type: item && typeOf(item),
    Size: item && sizeOf(item),
    "Lock of": holderOf(item) && (isCurrent ? holderOf(item) : "unknown"),
    Owners: owners.join(", "),
    Name: !item && name.includes("\\") && "has escapes: \\n is a line break, \\t a tab, and \\\\ a backslash",
  });
  const row = isCurrent && !place().locks && rowOf(place().key);
  if (row) row.lastChild.textContent = item ? detailsOf(item) : "no value";
  $("value").replaceChildren(...(item && item.version !== draft?.from?.version ? [view(item)] : []));
  const offer = (ids, isOffered) => ids.forEach((id) => ($(id).hidden = !isOffered));
  offer(["editor", "save", "cancel"], draft);
  offer(["newText", "newHash"], !draft && !item && isCurrent);
  offer(["delete", "expire"], !draft && item);
  offer(["change"], !draft && item && canEdit(item));
  offer(["expiry"], draft || item);
}

function view(item) {
  if (structureOf(item)) return table(JSON.parse(item.value));
  const bytes = field(item, "value");
  const image = IMAGES.find(([start]) => start.test(String.fromCharCode(...bytes.subarray(0, 12))))?.[1];
  if (image && item.value_base64) {
    return element("img", "", { src: `data:image/${image};base64,${item.value_base64}`, alt: "The value" });
  }
  if ("value" in item) return element("pre", indented(item.value));
  const digits = Array.from(bytes.subarray(0, HEX_BYTES), hex).join(" ").replace(/(.{47}) /g, "$1\n");
  return element("pre", bytes.length > HEX_BYTES ? `${digits} …` : digits);
}

// A hash, a set or a sorted set.
function table({ hash, set, zset }) {
  const columns = hash ? ["field", "value"] : set ? ["member"] : ["member", "score"];
  const rows = hash ? Object.entries(hash) : (set?.map((it) => [it]) ?? zset.map((it) => [it.member, it.score]));
  const text = (cell) => (cell.base64 ? readable(encode(bytesOf(atob(cell.base64)))) : cell);
  const style = (at) => ({ className: columns[at] === "score" ? "" : "text" });
  const row = (name, cells) => parent("tr", cells.map((cell, at) => element(name, text(cell), style(at))));
  const body = parent("tbody", rows.slice(0, shown.rows).map((cells) => row("td", cells)));
  const more = element("button", "More", { hidden: rows.length <= shown.rows });
  more.onclick = () => {
    body.append(...rows.slice(shown.rows, (shown.rows += TABLE_ROWS)).map((cells) => row("td", cells)));
    more.hidden = rows.length <= shown.rows;
  };
  return parent("div", [parent("table", [parent("thead", [row("th", columns)]), body]), more], { id: "entries" });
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

// Changes the key only if it still has the version of this item. Without an item, it must have no value.
async function write(item, method, { query = "", headers = {}, body } = {}) {
  const condition = item ? { "If-Match": `"${item.version}"` } : { "If-None-Match": "*" };
  const { key } = place();
  // A second click would repeat the write before its result is shown.
  $("actions").disabled = true;
  const options = { method, headers: { ...headers, ...condition }, body };
  await ask(`v1/kv?key=${shown.key}${query}`, options).finally(() => ($("actions").disabled = false));
  if (key !== place().key) return;
  say("");
  if (method === "DELETE") rowOf(key)?.remove();
  if (!item && !rowOf(key)) list();
}

// It names the key, because another one may be shown by now.
function whyNotWritten(name, { status, message }) {
  if (status === 412) return `${name} has changed meanwhile, so nothing was done.`;
  const isUnknown = [undefined, 500, 502, 504].includes(status);
  if (isUnknown) return `It is not known whether ${name} was changed. ${message}`;
  return `${name} was not changed: ${message}`;
}

function edit(draft) {
  shown.draft = draft;
  $("editor").value = draft?.text ?? "";
  $("ttl").value = "";
  say("");
  draw();
}

const hasDraft = () => Boolean(shown.draft) && $("editor").value !== shown.draft.text;
const typedTtl = () => encodeURIComponent($("ttl").value.trim());

// The parameters with which a put gets the typed expiry, or else keeps that of the item that it replaces.
function expiryQuery(replaced) {
  if (typedTtl()) return typedTtl() === "never" ? "" : `&ttl=${typedTtl()}`;
  const expiry = replaced?.expires_at_ms;
  // A node accepts a date only together with `ttl`.
  const ttl = Math.min(Math.max(expiry - Date.now(), 1), LONGEST_TTL_MS);
  return expiry ? `&expires_at_ms=${expiry}&ttl=${ttl}ms` : "";
}

$("newText").onclick = () => edit({ text: "" });
$("newHash").onclick = () => edit({ text: indented('{"hash":{"field":"value"}}'), isHash: true });
$("cancel").onclick = () => edit(null);

$("change").onclick = () => {
  const [{ item }, isHash] = [shown, Boolean(structureOf(shown.item))];
  edit({ text: isHash ? indented(item.value) : item.value, isHash, from: item, replaces: item });
};

$("save").onclick = () => {
  const { name, draft } = shown;
  const type = !draft.isHash && draft.from?.content_type;
  const query = expiryQuery(draft.replaces) + (draft.isHash ? "&hash=true" : "");
  const [headers, body] = [type ? { "Content-Type": type } : {}, utf8($("editor").value)];
  const failed = (error) => {
    const mayRepeat = error.status === 412 && shown.draft === draft;
    if (mayRepeat) draft.replaces = shown.item;
    const advice = shown.item
      ? " Save again to replace the value that is shown."
      : " It has no value now. Save again to make it anew; it then expires only if you type an expiry.";
    say(whyNotWritten(name, error) + (mayRepeat ? advice : ""));
    draw();
  };
  write(draft.replaces, "PUT", { query, headers, body }).then(() => shown.draft === draft && edit(null), failed);
};

$("expiry").onsubmit = (event) => {
  event.preventDefault();
  const { name, item, draft } = shown;
  if (draft) return $("save").click();
  if (holderOf(item) && !confirm(`${name} is a lock, which its holder then loses. Set the expiry?`)) return;
  write(item, "POST", { query: `&touch=${typedTtl()}` }).catch((error) => say(whyNotWritten(name, error)));
};

$("delete").onclick = () => {
  const { name, item } = shown;
  if (confirm(`Delete ${name}?`)) write(item, "DELETE").catch((error) => say(whyNotWritten(name, error)));
};

// ---- The address ------------------------------------------------------------------------------

let [listed, followed] = [null, ""];

function follow() {
  const { locks, database, fold, prefix, key } = place();
  const storedKey = key && stored(key);
  if (storedKey !== shown.key && hasDraft() && !confirm(`Drop your change of ${shown.name}?`)) {
    history.replaceState(null, "", followed);
    return follow();
  }
  followed = location.hash;
  $("locks").checked = locks;
  $("database").value = database || "0";
  $("fold").value = fold ? ":" : "/";
  if (address({ key: "" }) !== listed) {
    listed = address({ key: "" });
    $("prefix").value = readable(prefix);
    $("opened").value = readable(folderOf(prefix));
    list();
  }
  if (storedKey !== shown.key) show(storedKey, readable(key) + (database && ` in database ${database}`));
}

function go(event, changes) {
  event.preventDefault();
  history.pushState(null, "", address(changes));
  follow();
}

$("search").onsubmit = (event) => {
  listed = null;
  go(event, {
    locks: $("locks").checked,
    database: $("database").value.replace(/^0$/, ""),
    fold: $("fold").value === ":" ? "%3a" : "",
    prefix: typed($("prefix").value),
    key: "",
  });
};

$("opening").onsubmit = (event) => go(event, { key: typed($("opened").value) });

$("database").append(...Array.from({ length: DATABASES }, (_, number) => element("option", number)));
for (const id of ["locks", "database", "fold"]) $(id).onchange = () => $("search").requestSubmit();

addEventListener("hashchange", follow);
addEventListener("beforeunload", (event) => hasDraft() && event.preventDefault());
follow();
checkLocks();
