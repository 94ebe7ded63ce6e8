import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test, type TestContext } from "node:test";
import { ConditionNotMetError, OutcomeUnknownError, UnavailableError } from "thrifty-kv";
import { behindRelay, range, Ring, until } from "./support.mjs";

// The package doesn't export these modules.
const require = createRequire(import.meta.url);
const attempts = require("./node_modules/thrifty-kv/dist/ring/attempts.js");
const { Node } = require("./node_modules/thrifty-kv/dist/ring/node.js");
const { Connection } = require("./node_modules/thrifty-kv/dist/wire/connection.js");

const ttlMs = 600_000;

/** The next writes of this kind do nothing and have an unknown outcome, as with a full or paused node. */
function drop(t: TestContext, kind: string, count: number): void {
  const { send } = attempts;
  t.mock.method(attempts, "send", async (ring: unknown, request: { kind: string }, options: unknown) => {
    if (request.kind === kind && count-- > 0) throw new OutcomeUnknownError("the write was dropped");
    return send(ring, request, options);
  });
}

test("locks", async (t) => {
  const ring = await Ring.of(t, 1);
  const client = ring.client();

  await t.test("a free lock is not reported as held", async (t) => {
    drop(t, "put", 5);
    await assert.rejects(client.lock("free"), OutcomeUnknownError);
    assert.ok(await client.tryLock("free"));
  });

  await t.test("a lost lock names the last error", async (t) => {
    drop(t, "touch", Infinity);
    const { signal } = await client.lock("lost", { ttlMs: 3000 });
    await until(() => signal.aborted);
    assert.match(signal.reason.message, /is lost.*dropped/);
  });

  await t.test("a release is repeated a few times", async (t) => {
    const [first, second] = [await client.lock("first", { ttlMs }), await client.lock("second", { ttlMs })];
    drop(t, "delete", 5);
    await first.release();
    await second.release();
    assert.ok(await client.get("first"));
    assert.equal(await client.get("second"), undefined);
  });

  await t.test("many waiters of one client get their turns", async () => {
    await Promise.all(range(600, async () => (await client.lock("busy", { ttlMs })).release()));
  });

  await t.test("one call checks all locks of a client", async (t) => {
    const checks = t.mock.method(Connection.prototype, "values").mock;
    const other = ring.client();
    const locks = await Promise.all(range(20, (number) => other.lock(`checked/${number}`, { ttlMs })));
    await until(() => checks.calls.at(-1)?.arguments[0].length === locks.length);
    await client.delete("checked/7");
    await until(() => locks[7]!.signal.aborted);
    assert.equal(locks.filter((lock) => lock.isHeld).length, locks.length - 1);
    await other.close();
  });

  await t.test("a waiter does not ask again after each time to live", async (t) => {
    const waits = t.mock.method(Node.prototype, "putInTurn").mock;
    await client.put("long wait", "holder", { ttlMs });
    const began = performance.now();
    const signal = AbortSignal.timeout(3000);
    await assert.rejects(client.lock("long wait", { ttlMs: 500, signal }), { name: "TimeoutError" });
    assert.ok(waits.callCount() <= 1 + (performance.now() - began) / 1000);
  });

  await t.test("a waiter pauses after an answer without a ticket", async (t) => {
    const noTicket = () => Promise.reject(new ConditionNotMetError("another client has used the ticket"));
    const waits = t.mock.method(Node.prototype, "putInTurn", noTicket).mock;
    await client.put("shared ticket", "holder", { ttlMs });
    await assert.rejects(client.lock("shared ticket", { signal: AbortSignal.timeout(1000) }), { name: "TimeoutError" });
    assert.ok(waits.callCount() <= 11);
  });

  await t.test("a signal and close end waits in the queue, and leave no lock behind", async (t) => {
    const waits = t.mock.method(Node.prototype, "putInTurn").mock;
    const other = ring.client();
    await other.lock("queue", { ttlMs });
    const waiters = range(3, () => assert.rejects(other.lock("queue", { ttlMs }), /closed/));
    await until(() => waits.callCount());
    await assert.rejects(other.lock("queue", { signal: AbortSignal.timeout(200) }), { name: "TimeoutError" });
    await Promise.all([...waiters, assert.rejects(other.tryLock("late", { ttlMs }), /closed/), other.close()]);
    assert.deepEqual([await client.get("queue"), await client.get("late")], [undefined, undefined]);
  });

  await t.test("await using releases a lock", async () => {
    {
      await using lock = await client.lock("scoped", { ttlMs });
      assert.ok(lock.isHeld);
    }
    assert.equal(await client.get("scoped"), undefined);
  });
});

test("a waiter outlasts an outage, but a first attempt fails", async (t) => {
  const waits = t.mock.method(Node.prototype, "putInTurn").mock;
  const ring = new Ring(t);
  const relay = await behindRelay(t, ring);
  const [client, holder] = [ring.client({ peers: relay.address, timeoutMs: 3000 }), ring.client()];
  const held = await holder.lock("a", { ttlMs });
  const waiter = client.lock("a");
  await until(() => waits.callCount());
  relay.target = undefined;
  relay.cut();
  // A write has an unknown outcome until the client has noticed the cut.
  await assert.rejects(client.get("a"), UnavailableError);
  await assert.rejects(client.lock("a"), UnavailableError);
  relay.target = ring.address;
  relay.cut();
  await held.release();
  assert.ok((await waiter).token > held.token);
});
