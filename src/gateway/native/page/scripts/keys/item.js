// Interprets an *item*: a key in the JSON of the HTTP API, with its version, its expiry, and perhaps its value.

import { counted } from "../dom.js";
import { storedName } from "./address.js";
import { encode, fromBase64, hasControls, utf8 } from "./bytes.js";

// See crates/core/src/record.rs. Clients may store any other content type, however similar.
const RESERVED_TYPE = "x-thrifty-e6015909b65650bfe1dc58a7/";
const STRUCTURE_TYPE = new RegExp(`^${RESERVED_TYPE}(?:large-)?(hash|set|zset|list|stream)$`);
const LARGE_TYPE = new RegExp(`^${RESERVED_TYPE}large-`);
// What the parts of a structure are called, in the singular and the plural.
const ENTRY_NAMES = { hash: ["field"], list: ["element"], stream: ["entry", "entries"] };
// A short value of such a type is often valid UTF-8 by chance.
const BINARY_TYPES = [
  /^(image(?!\/svg)|audio|video|font)\//i,
  /^application\/([^;]*[-.+])?(octet-stream|binary|proto(buf)?|msgpack|cbor|bson|avro|thrift)\s*(;|$)/i,
  /^application\/([^;]*[-.+])?(g?zip|zlib|zstd|bzip2|xz|lz4|tar|pdf|wasm|parquet|pickle|serialized-object)\s*(;|$)/i,
];
// See crates/client/src/client/lock/value.rs.
const LOCK_TYPE = "application/vnd.thrifty.lock";
const LOCK_VALUE = /^([0-9a-f]{32})(?: (.*))?$/is;
const BROKEN_LOCK_ID = /0{16}$/;

// The bytes of the "key" or the "value" of an item.
export function bytesOf(item, name) {
  return name in item ? utf8(item[name]) : fromBase64(item[`${name}_base64`] ?? "");
}

// The encoded key of an item, within the view's database.
export const keyOf = (item, view) => encode(bytesOf(item, "key")).slice(storedName(view, "").length);

// Returns "hash", "set", "zset", "list" or "stream" for a structure of Redis.
export const structureOf = (item) => item.content_type?.match(STRUCTURE_TYPE)?.[1];

// Whether it is a structure that is too large for one value. The item lacks its members.
export const isLarge = (item) => LARGE_TYPE.test(item?.content_type ?? "");

// Whether the value is UTF-8 without control characters.
export const isPlainText = (item) => "value" in item && !hasControls(item.value);

export const isBinary = (item) => !isPlainText(item) || BINARY_TYPES.some((type) => type.test(item.content_type ?? ""));

// Returns null unless the item is a lock. A lock without an `id` has a value that cannot be unlocked.
export function lockOf(item) {
  if (!item?.expires_at_ms || item.content_type !== LOCK_TYPE) return null;
  const [, id, text] = item.value?.match(LOCK_VALUE) ?? [];
  return { id, holder: text || "a holder without a name", isBroken: BROKEN_LOCK_ID.test(id ?? "") };
}

export function typeOf(item) {
  const structure = structureOf(item);
  if (structure) return `${structure} of Redis`;
  return item.content_type || (isPlainText(item) ? "text" : "bytes");
}

export function sizeOf(item) {
  const structure = structureOf(item);
  if (!structure) return counted(bytesOf(item, "value").length, "byte");
  if (isLarge(item)) return "more than 1 MiB";
  const shown = JSON.parse(item.value)[structure];
  return countedEntries(item, Object.keys(structure === "stream" ? shown.entries : shown).length);
}

export const countedEntries = (item, count) => counted(count, ...(ENTRY_NAMES[structureOf(item)] ?? ["member"]));

export function expiryOf(item) {
  if (!item.expires_at_ms) return "never";
  const date = new Date(Number(item.expires_at_ms));
  return Number.isNaN(date.getTime()) ? "after the year 275000" : date.toLocaleString();
}

// The line below a key in the list. The type and the size are known only if the item has its value.
export function detailsOf(item) {
  const details = [];
  if ("value" in item || "value_base64" in item || isLarge(item)) details.push(typeOf(item), sizeOf(item));
  if (item.expires_at_ms) details.push(`expires ${expiryOf(item)}`);
  return details.join(" · ");
}
