import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

// The package exports neither these modules nor their types.
const { Worker } = require("./node_modules/thrifty-kv/dist/group/worker.js");
const { Writer } = require("./node_modules/thrifty-kv/dist/group/writer.js");

function assignment([answersMs, renewed, revision, ...grants]: string[]): object {
  const grant = (text: string) => {
    const [shard = 0, token = 0, revoked] = text.split(":").map(Number);
    return { shard, token, revoked: revoked === 1 };
  };
  return {
    answersMs: Number(answersMs),
    renewed: renewed === "1",
    revision: Number(revision),
    grants: grants.map(grant),
  };
}

type Renewal = {
  sentMs: number;
  revision: number;
  leaving: boolean;
  holding: number[];
  returning: number[];
  error: { shard: number } | null;
};
type Order = { type: string; shard?: number; token?: number; renewal?: Renewal };

function shown(order: Order): string {
  if (order.type === "reconnect") return order.type;
  if (order.type === "start") return `start ${order.shard} ${order.token}`;
  if (!order.renewal) return `${order.type === "handOver" ? "hand_over" : order.type} ${order.shard}`;
  const { sentMs, revision, leaving, holding, returning, error } = order.renewal;
  const lists = [holding, returning, error ? [error.shard] : []].map((shards) => `[${shards.sort().join(" ")}]`);
  return `send ${sentMs} ${revision} ${Number(leaving)} ${lists.join(" ")}`;
}

// crates/core/tests/groups/traces.rs describes the file.
test("a worker does what that of the Rust core has done", () => {
  let worker = new Worker(0);
  for (const line of readFileSync("worker_traces.txt", "utf8").trimEnd().split("\n")) {
    const [input = "", expected] = line.split(" => ");
    const [time, call, ...words] = input.split(" ");
    const [now, first, out] = [Number(time), Number(words[0]), [] as Order[]];
    if (call === "new") worker = new Worker(first);
    if (call === "connected") worker.connected(now);
    if (call === "assigned") worker.assigned(assignment(words), now, out);
    if (call === "finished") worker.finished(first);
    if (call === "give_back") worker.giveBack(first, "broken");
    if (call === "leave") worker.leave(out);
    if (expected === undefined) continue;
    const next = worker.advance(now, out);
    const orders = out.map(shown).sort().join(", ");
    assert.equal(`${orders}; ${worker.until}; ${next === Infinity ? "never" : next}`, expected, line);
  }
});

test("a writer does what that of the Rust core has done", () => {
  const writer = new Writer();
  for (const line of readFileSync("writer_traces.txt", "utf8").trimEnd().split("\n")) {
    const [input = "", expected] = line.split(" => ");
    const [time, call] = input.split(" ");
    if (call === "begin") writer.begin();
    const then = call === "begin" ? "repeat" : writer.attempted(call, Number(time));
    assert.equal(`${then}; ${writer.sequence}`, expected, line);
  }
});
