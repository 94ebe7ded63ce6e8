// Checks arguments, which plain JavaScript can get wrong in any way. Each function returns its argument in the form
// that the client uses, or throws `InvalidError`.

import { isIPv6 } from "node:net";
import { inspect, types } from "node:util";
import { InvalidError } from "./errors";
import { DEFAULT_PORT, MAX_KEY_BYTES } from "./wire/protocol";

export function invalid(name: string, expected: string, value: unknown): InvalidError {
  return new InvalidError(`${name} must be ${expected}, not ${describe(value)}`);
}

/** Leaves out the contents of objects, which may be large or secret. */
function describe(value: unknown): string {
  const isObject = typeof value === "object" && value !== null;
  return isObject ? `an object of type ${typeName(value)}` : inspect(value, { maxStringLength: 60 });
}

/** Unlike `instanceof`, this works for objects of other realms, as in some test runners. */
function typeName(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

export function options<T extends object>(value: T, known: (keyof T & string)[]): T {
  if (typeName(value) !== "Object") throw invalid("the options", `an object { ${known.join(", ")} }`, value);
  const unknown = Object.keys(value).find((name) => !known.some((option) => option === name));
  if (unknown !== undefined) throw new InvalidError(`there is no option "${unknown}" here: use ${known.join(", ")}`);
  return value;
}

export function object<T extends object>(name: string, value: T): T {
  if (typeName(value) === "Object") return value;
  throw invalid(name, "a plain object", value);
}

/** Returns a copy, so that the caller may reuse its buffer while the request waits. */
export function bytes(name: string, value: unknown, least: number, most: number): Buffer {
  if (typeof value !== "string" && !types.isUint8Array(value)) {
    throw invalid(name, "a string or a Uint8Array (convert other data, for example with JSON.stringify)", value);
  }
  if (typeof value === "string" && !value.isWellFormed()) {
    throw new InvalidError(`${name} has half of a surrogate pair, which UTF-8 can't store: use toWellFormed()`);
  }
  const length = Buffer.byteLength(value);
  if (length < least || length > most) throw invalid(name, `${least} to ${most} bytes long`, length);
  return Buffer.from(value);
}

export function key(value: unknown): Buffer {
  return bytes("the key", value, 1, MAX_KEY_BYTES);
}

export function prefix(value: unknown, name = "the prefix"): Buffer {
  return bytes(name, value, 0, MAX_KEY_BYTES);
}

export function groupName(value: unknown): string {
  if (typeof value === "string" && /^[A-Za-z\d][\w.:-]{0,127}$/.test(value)) return value;
  throw invalid("the name of a group", "a letter or digit, and up to 127 ASCII letters, digits and -_.:", value);
}

/** A key of a group only selects a shard, so it may have any length. */
export function groupKey(value: unknown): Buffer {
  return bytes("the key", value, 0, Infinity);
}

export function integer(name: string, value: unknown, least: number, most: number): number {
  if (typeof value === "number" && Number.isInteger(value) && value >= least && value <= most) return value;
  throw invalid(name, `a whole number from ${least} to ${most}`, value);
}

export function int64(name: string, value: unknown): bigint {
  if (typeof value === "number" && Number.isSafeInteger(value)) return BigInt(value);
  if (typeof value === "bigint" && BigInt.asIntN(64, value) === value) return value;
  throw invalid(name, "a safe integer, or a bigint from -2^63 to 2^63 - 1", value);
}

export function boolean(name: string, value: unknown): boolean {
  if (typeof value === "boolean") return value;
  throw invalid(name, "true or false", value);
}

export function string(name: string, value: unknown): string {
  if (typeof value === "string") return value;
  throw invalid(name, "a string", value);
}

export function signal(value: unknown): AbortSignal | undefined {
  if (value === undefined || value instanceof AbortSignal) return value;
  throw invalid("signal", "an AbortSignal", value);
}

/** Returns addresses as `HOST:PORT`. */
export function peers(value: unknown): string[] {
  const lists = [value].flat().map((list) => string("a peer", list));
  const all = lists
    .flatMap((list) => list.split(","))
    .map((peer) => peer.trim())
    .filter(Boolean);
  if (all.length === 0) throw new InvalidError("the list of peers is empty: name a node as HOST[:PORT]");
  return all.map(address);
}

function address(peer: string): string {
  const [, host, port = DEFAULT_PORT] = /^([\w.-]+|\[.+\])(?::(\d+))?$/.exec(isIPv6(peer) ? `[${peer}]` : peer) ?? [];
  // The resolver would take a port without a host, such as "9900", for an IP address.
  if (!host || /^\d+$/.test(host) || !URL.canParse(`http://${host}`)) {
    throw invalid("a peer", "HOST[:PORT], such as localhost:9900", peer);
  }
  return `${host}:${integer(`the port of ${host}`, Number(port), 1, 65535)}`;
}
