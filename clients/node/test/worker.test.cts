import assert from "node:assert/strict";
import { test } from "node:test";

// The package doesn't export this module.
const { Worker } = require("./node_modules/thrifty-kv/dist/group/worker.js");

/** A worker with a lease until 1000, which holds shard 0 with the token 5. A step returns the types of its orders. */
function holder() {
  const worker = new Worker(1000);
  const step = (now: number, changes?: object) => {
    const out: { type: string }[] = [];
    const grants = [{ shard: 0, token: 5, revoked: false }];
    if (changes) worker.assigned({ answersMs: 0, renewed: true, revision: 5, grants, ...changes }, now, out);
    worker.advance(now, out);
    return out.map(({ type }) => type).join(" ");
  };
  worker.connected(0);
  assert.deepEqual([step(0), step(100, {})], ["send", "start"]);
  return { worker, step };
}

test("a lease counts from the request, and a refusal renews nothing", () => {
  const { worker, step } = holder();
  assert.deepEqual([step(200), step(300, { answersMs: 200, renewed: false }), worker.until], ["send", "", 1000]);
});

test("a renewal without an answer leads to another node", () => {
  const { step } = holder();
  assert.deepEqual([step(200), step(300, {}), step(400)], ["send", "", "reconnect"]);
});

test("an older revision is ignored", () => {
  assert.equal(holder().step(150, { revision: 4, grants: [] }), "");
});

test("a shard that is revoked is handed over, and one with another token is abandoned", () => {
  const { step } = holder();
  assert.equal(step(150, { revision: 6, grants: [{ shard: 0, token: 5, revoked: true }] }), "handOver");
  assert.equal(step(160, { revision: 7, grants: [{ shard: 0, token: 7, revoked: false }] }), "abandon");
});

test("a late renewal doesn't bring a shard back, and no token begins twice", () => {
  const { worker, step } = holder();
  assert.deepEqual([step(200), step(1000, { answersMs: 200 })], ["send", "abandon"]);
  worker.finished(0);
  assert.deepEqual([step(1010, { answersMs: 200 }), worker.until], ["send", 1200]);
});

test("a worker without a lease sends nothing until its work has ended", () => {
  const { worker, step } = holder();
  assert.deepEqual([step(1000), step(5000)], ["abandon", ""]);
  worker.finished(0);
  assert.equal(step(5000), "send");
});

test("a worker that leaves releases new grants at once", () => {
  const { worker, step } = holder();
  worker.leave([]);
  worker.finished(0);
  const grants = [{ shard: 1, token: 6, revoked: false }];
  assert.deepEqual([step(110), step(120, { revision: 6, grants })], ["send", "send"]);
});
