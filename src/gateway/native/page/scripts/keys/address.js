// The *view* is what the page shows. It is kept in the address: #locks&database=D&fold=F&prefix=P&key=K.
//
// A key may be any bytes, so the prefix and the key stay percent-encoded. Both are names within the database.

import { decode, encode, utf8 } from "./bytes.js";

// See crates/core/src/record/database.rs.
export const DATABASES = 16;
const OTHER_DATABASES = "~thrifty-6f99afde733d20c3ac091cb9/db/";

export const COLON = "%3a";

export function currentView() {
  const parameter = (name) => encode(decode(location.hash.match(`[#&]${name}=([^&]*)`)?.[1] ?? ""));
  return {
    locks: /^#locks/.test(location.hash),
    database: parameter("database").match(/^([1-9]|1[0-5])$/)?.[0] ?? "",
    fold: parameter("fold") === COLON ? COLON : "",
    prefix: parameter("prefix"),
    key: parameter("key"),
  };
}

// The address of a view with these changes.
export function addressOf(view, changes = {}) {
  const { locks, ...named } = { ...view, ...changes };
  const given = Object.entries(named).filter(([name, value]) => value || name === "prefix");
  return `#${locks ? "locks&" : ""}${given.map((pair) => pair.join("=")).join("&")}`;
}

// The address of a view's list, without an open key.
export const listAddressOf = (view) => addressOf(view, { key: "" });

// The name under which the ring stores a key or a prefix of the view's database.
export function storedName({ database }, key) {
  return database ? encode(utf8(`${OTHER_DATABASES}${database}/`)) + key : key;
}

export const delimiterOf = (view) => view.fold || "/";

// The beginning of the prefix, up to and with its last delimiter.
export const folderOf = (view) => view.prefix.match(`^.*${delimiterOf(view)}`)?.[0] ?? "";

// The folder that the link ".." leads to.
export function parentFolderOf(view) {
  const prefix = view.prefix.replace(RegExp(`${delimiterOf(view)}$`), "");
  return folderOf({ ...view, prefix });
}
