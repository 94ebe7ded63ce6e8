// Converts the arguments of the client's methods to requests of the protocol.

import * as check from "./check";
import { InvalidError } from "./errors";
import type * as api from "./types";
import * as pb from "./wire/protocol";

export function get(key: api.Bytes, options: api.RequestOptions = {}): pb.Request<"get"> {
  check.options(options, ["consistency"]);
  return { kind: "get", key: check.key(key), options: consistency(options) };
}

export function put(key: api.Bytes, value: api.Bytes, options: api.PutOptions = {}): pb.Request<"put"> {
  check.options(options, ["ttlMs", "contentType", "ifAbsent", "ifExists", "ifVersion", "consistency"]);
  const { ttlMs, contentType = "" } = options;
  check.bytes("contentType", check.string("contentType", contentType), 0, pb.MAX_CONTENT_TYPE_BYTES);
  return {
    kind: "put",
    key: check.key(key),
    value: check.bytes("the value", value, 0, pb.MAX_VALUE_BYTES),
    ttlMs: ttl(ttlMs),
    contentType,
    condition: condition(options),
    options: consistency(options),
  };
}

export function remove(key: api.Bytes, options: api.DeleteOptions = {}): pb.Request<"delete"> {
  check.options(options, ["ifExists", "ifVersion", "consistency"]);
  return { kind: "delete", key: check.key(key), condition: condition(options), options: consistency(options) };
}

export function increment(
  key: api.Bytes,
  by: number | bigint,
  options: api.IncrementOptions = {},
): pb.Request<"increment"> {
  const { ttlMs } = check.options(options, ["ttlMs"]);
  return { kind: "increment", key: check.key(key), by: String(check.int64("the increment", by)), ttlMs: ttl(ttlMs) };
}

export function touch(key: api.Bytes, options: api.TouchOptions): pb.Request<"touch"> {
  const { ttlMs } = check.options(options, ["ttlMs", "ifVersion"]);
  if (ttlMs === undefined) throw check.invalid("ttlMs", "a number, or null for a value that never expires", ttlMs);
  return { kind: "touch", key: check.key(key), ttlMs: ttl(ttlMs ?? undefined), condition: condition(options) };
}

export function gets(keys: readonly api.Bytes[]): pb.Request<"get">[] {
  if (!Array.isArray(keys)) throw check.invalid("the keys", "an array", keys);
  return Array.from(keys, (key) => get(key));
}

/** Needs at least one condition or operation. It goes to an owner of the first key. */
export function transact(conditions: pb.KeyCondition[], operations: pb.Operation[]): pb.Request<"transact"> {
  const message = {
    conditions,
    operations: operations.map((operation) => ({ [operation.kind]: { ...operation, options: undefined } })),
  };
  const bytes = pb.store.Transact.requestSerialize(message).length;
  if (bytes > pb.MAX_TRANSACTION_BYTES) {
    throw new InvalidError(`a transaction may have ${pb.MAX_TRANSACTION_BYTES} bytes, not ${bytes}: split it`);
  }
  const keys = [...conditions, ...operations].map(({ key }) => key);
  const gets = operations.filter(({ kind }) => kind === "get").length;
  return { kind: "transact", key: keys[0]!, keys, gets, bytes, ...message };
}

export function batchItem(item: api.BatchItem): pb.Request {
  if (item?.type === "put") {
    const { type, key, value, ...options } = item;
    return put(key, value, options);
  }
  const { type, key, ...options } = item ?? {};
  if (type === "get") return get(key, options);
  if (type === "delete") return remove(key, options);
  throw check.invalid("the type of a batch item", '"get", "put" or "delete"', type);
}

const SCAN_OPTIONS: (keyof api.ScanOptions)[] = ["prefix", "keysOnly", "limit", "order", "consistency"];

function ordered(order: api.Order): pb.ScanRequest {
  const known = check.options(order, ["first", "last", "backwards", "delimiter", "after"]);
  const { first = "", last = "", backwards = false, delimiter = "", after = "" } = known;
  return {
    order: {
      first: check.prefix(first, "first"),
      last: check.prefix(last, "last"),
      backwards: check.boolean("backwards", backwards),
      delimiter: check.prefix(delimiter, "the delimiter"),
    },
    pageToken: check.prefix(after, "after"),
  };
}

export function scan(options: api.ScanOptions = {}): pb.ScanRequest & { limit?: number } {
  const { keysOnly = false, limit, order } = check.options(options, SCAN_OPTIONS);
  return {
    ...(order === undefined ? {} : ordered(order)),
    // A prefix that is undefined by mistake must not select all keys.
    prefix: check.prefix("prefix" in options ? options.prefix : ""),
    keysOnly: check.boolean("keysOnly", keysOnly),
    knowsLarge: true,
    limit: limit === undefined ? undefined : check.integer("limit", limit, 1, Number.MAX_SAFE_INTEGER),
    options: consistency(options),
  };
}

export function watch(options: api.WatchOptions): { keysOnly: boolean; marker: string; knowsLarge: true } {
  const { keysOnly = false, marker = "" } = check.options(options, ["keysOnly", "marker", "signal"]);
  return { keysOnly: check.boolean("keysOnly", keysOnly), marker: check.string("marker", marker), knowsLarge: true };
}

function ttl(ttlMs: unknown): number | undefined {
  return ttlMs === undefined ? undefined : check.integer("ttlMs", ttlMs, 1, pb.MAX_TTL_MS);
}

function consistency({ consistency = "quorum" }: api.RequestOptions): pb.Options {
  if (consistency === "one") return { consistency: "CONSISTENCY_ONE" };
  if (consistency === "quorum") return { consistency: "CONSISTENCY_QUORUM" };
  if (consistency === "all") return { consistency: "CONSISTENCY_ALL" };
  throw check.invalid("consistency", '"one", "quorum" or "all"', consistency);
}

/** Refuses a condition that is undefined, as in `ifVersion: found?.version`: the write would be unconditional. */
function condition(options: api.Conditions): pb.Condition | undefined {
  const all: pb.Condition[] = [];
  if ("ifAbsent" in options && check.boolean("ifAbsent", options.ifAbsent)) all.push({ exists: false });
  if ("ifExists" in options && check.boolean("ifExists", options.ifExists)) all.push({ exists: true });
  if ("ifVersion" in options) {
    const version = typeof options.ifVersion === "string" && pb.parseVersion(options.ifVersion);
    if (!version) throw check.invalid("ifVersion", "the version that a read or write has returned", options.ifVersion);
    all.push({ version });
  }
  if (all.length > 1) throw new InvalidError("a write can have only one of ifAbsent, ifExists and ifVersion");
  return all[0];
}
