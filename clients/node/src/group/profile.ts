// Checks the settings of a worker, by the same limits as the nodes.

import { randomBytes } from "node:crypto";
import * as check from "../check";
import { InvalidError } from "../errors";
import type { ElectionOptions, GroupOptions } from "../types";
import type { Profile } from "./working";

const DEFAULT_LEASE_MS = 10_000;

/** A lease has to outlast a few slow writes. */
const MIN_LEASE_MS = 1000;

/** The longest lease, grace time and handover. */
const LONGEST_MS = 3_600_000;

const MAX_SHARDS = 4096;
const MAX_WEIGHT = 1_000_000;
const MAX_LABELS = 64;

/** The most bytes of a worker's name, address and labels together. */
const MAX_TEXT_BYTES = 2048;

const OPTIONS = ["name", "address", "labels", "weight", "leaseMs", "graceMs", "handoverMs", "run"] as const;

export function ofWorker(group: string, options: GroupOptions): Profile {
  check.options(options, [...OPTIONS, "shards"]);
  const { weight, shards, leaseMs = DEFAULT_LEASE_MS, graceMs = 0, handoverMs, run } = options;
  if (run !== undefined && typeof run !== "function") throw check.invalid("run", "a function", run);
  if (shards !== undefined && !Number.isInteger(Math.log2(check.integer("shards", shards, 1, MAX_SHARDS)))) {
    throw check.invalid("shards", "a power of two", shards);
  }
  const join = {
    group: check.groupName(group),
    id: String(randomBytes(8).readBigUInt64BE()),
    ...texts(options),
    weight: weight === undefined ? undefined : check.integer("weight", weight, 1, MAX_WEIGHT),
    shards,
    leaseMs: check.integer("leaseMs", leaseMs, MIN_LEASE_MS, LONGEST_MS),
    graceMs: check.integer("graceMs", graceMs, 0, LONGEST_MS),
    handoverMs: handoverMs === undefined ? undefined : check.integer("handoverMs", handoverMs, 0, LONGEST_MS),
  };
  return { join, run };
}

/** An election is a group of one shard. */
export function ofCandidate(election: string, options: ElectionOptions): Profile {
  return ofWorker(election, { ...check.options(options, [...OPTIONS]), shards: 1 });
}

function texts({ name, address = "", labels = {} }: GroupOptions) {
  if (!name) throw check.invalid("name", "this worker's own, such as the name of its host or pod", name);
  const entries = Object.entries(check.object("labels", labels));
  if (entries.length > MAX_LABELS) throw check.invalid("labels", `at most ${MAX_LABELS}`, entries.length);
  if (entries.some(([key]) => !key)) throw new InvalidError("a label needs a key");
  for (const [key, value] of entries) check.string(`the label "${key}"`, value);
  const all = [check.string("name", name), check.string("address", address), ...entries.flat()].join("");
  check.bytes("the text of name, address and labels", all, 1, MAX_TEXT_BYTES);
  if (/\p{Cc}/u.test(all)) {
    throw new InvalidError("the name, address and labels of a worker can't have control characters, as in line breaks");
  }
  return { name, address, labels: Object.fromEntries(entries) };
}
