// A change of a value that the user has not saved yet.

import { isLarge, isPlainText, lockOf, structureOf } from "./item.js";
import { utf8 } from "./bytes.js";
import { indented } from "./json.js";

// See crates/core/src/record/ttl.rs.
const MAX_TTL_MS = 36_500 * 86_400_000;

export function canEdit(item) {
  // Any write would take a lock from its holder.
  if (lockOf(item)) return false;
  // The item has none of its members, so a write would drop them.
  if (isLarge(item)) return false;
  if (structureOf(item)) return structureOf(item) === "hash";
  // An editor would hide control characters, and change carriage returns.
  return isPlainText(item) && !item.value.includes("\r");
}

export class Draft {
  static newText() {
    return new Draft(null, "", false);
  }

  static newHash() {
    return new Draft(null, indented('{"hash":{"field":"value"}}'), true);
  }

  static of(item) {
    const isHash = Boolean(structureOf(item));
    return new Draft(item, isHash ? indented(item.value) : item.value, isHash);
  }

  // The `base` is the item that the user began with. A new key has none.
  constructor(base, firstText, isHash) {
    this.base = base;
    this.firstText = firstText;
    this.isHash = isHash;
  }

  // Whether the key has changed since the user began.
  conflictsWith(item) {
    return item?.version !== this.base?.version;
  }

  // Stores a text in place of the `replaced` item. An empty `ttl` keeps the expiry of that item.
  store(openKey, replaced, text, ttl) {
    const query = expiryQuery(replaced, ttl) + (this.isHash ? "&hash=true" : "");
    const contentType = this.isHash ? "" : this.base?.content_type;
    return openKey.put(replaced, query, contentType, utf8(text));
  }
}

function expiryQuery(replaced, ttl) {
  if (ttl) return ttl === "never" ? "" : `&ttl=${ttl}`;
  const expiry = replaced?.expires_at_ms;
  if (!expiry) return "";
  // A node accepts a date only together with `ttl`.
  const left = Math.min(Math.max(expiry - Date.now(), 1), MAX_TTL_MS);
  return `&expires_at_ms=${expiry}&ttl=${left}ms`;
}
