import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { describe, test } from "node:test";
import { Client, ExhaustedError, OutcomeUnknownError, UnavailableError } from "thrifty-kv";
import { behindRelay, collect, range, readTo, Ring, stop, TIMEOUT_MS, until } from "./support.mjs";

/** For tests that wait for a timeout. */
const SHORT_TIMEOUT_MS = 5000;

describe("when nodes and connections fail", { concurrency: 4 }, () => {
  for (const signal of ["SIGSTOP", "SIGKILL"] as const) {
    test(`increments succeed exactly once and a watch moves on after ${signal}`, async (t) => {
      const ring = await Ring.of(t, 3);
      const owner = await ring.owner("n");
      const client = ring.client({ peers: owner.address });
      const watch = client.watch("n");
      await readTo(watch, "synced");
      const sums = [await client.increment("n")]; // A client's first write has no window.
      const count = async () => {
        while (sums.length < 200) if (sums.push(await client.increment("n")) === 100) owner.process.kill(signal);
      };
      await Promise.all(range(8, count));
      const sum = sums.length;
      assert.deepEqual(new Set(sums), new Set(range(sum, (at) => BigInt(at + 1))));
      assert.equal((await client.get("n"))?.text, `${sum}`);
      await readTo(watch, `put n ${sum}`);
    });
  }

  test("a client refuses another ring at the same address, loses its lock, and recovers", async (t) => {
    const [ring, other] = [new Ring(t), await Ring.of(t, 1)];
    const relay = await behindRelay(t, ring);
    const client = ring.client({ peers: relay.address, timeoutMs: SHORT_TIMEOUT_MS });
    const watch = client.watch("a");
    await readTo(watch, "synced");
    const lock = await client.lock("lock", { ttlMs: SHORT_TIMEOUT_MS });
    relay.target = other.address;
    relay.cut();
    await Promise.all([
      assert.rejects(client.get("a"), { name: "UnavailableError", message: /another ring/ }),
      readTo(watch, "interrupted"),
      until(() => lock.signal.aborted),
    ]);
    relay.target = ring.address;
    await client.put("a", "apple");
    assert.ok(!(await readTo(watch, "put a apple")).seen.includes("reset"));
  });

  test("a client outlives all nodes that it was given", async (t) => {
    const ring = await Ring.of(t, 1);
    const client = ring.client();
    for (const at of [0, 1]) {
      await client.increment("n");
      await ring.add();
      // A repeat with the epoch from before the join would have an unknown outcome.
      await client.get("n");
      await client.increment("n");
      await stop(ring.nodes[at], "SIGINT");
    }
    assert.equal(await client.increment("n"), 5n);
  });

  test("a write whose answer is lost gets its result from a repeat", async (t) => {
    const ring = new Ring(t);
    const relay = await behindRelay(t, ring);
    const [client, observer] = [ring.client({ peers: relay.address }), ring.client()];
    await client.put("first", "");
    relay.muteAfter = "counter";
    const sum = client.increment("counter");
    await until(() => observer.get("counter"));
    relay.muteAfter = undefined;
    relay.cut();
    assert.equal(await sum, 1n);
    assert.equal((await client.get("counter"))?.text, "1");
  });

  test("a first write whose answer is lost has an unknown outcome, and is not repeated", async (t) => {
    const ring = new Ring(t);
    const relay = await behindRelay(t, ring);
    const [client, observer] = [ring.client({ peers: relay.address }), ring.client()];
    relay.muteAfter = "counter";
    const failed = assert.rejects(client.increment("counter"), OutcomeUnknownError);
    await until(() => observer.get("counter"));
    relay.muteAfter = undefined;
    relay.cut();
    await failed;
    assert.equal((await client.get("counter"))?.text, "1");
  });

  test("a write that is held back does not begin after its timeout", async (t) => {
    const ring = new Ring(t);
    const relay = await behindRelay(t, ring);
    const [client, observer] = [ring.client({ peers: relay.address, timeoutMs: SHORT_TIMEOUT_MS }), ring.client()];
    await client.put("k", "first");
    const deliver = relay.hold();
    // The client does not repeat the items of a batch.
    assert.equal((await client.batch([{ type: "put", key: "k", value: "old" }]))[0].status, "rejected");
    await observer.put("k", "new");
    deliver();
    await client.put("behind it", "x");
    assert.equal((await observer.get("k"))?.text, "new");
  });

  test("a write that is held back does nothing after its repeat", async (t) => {
    const ring = new Ring(t);
    const relay = await behindRelay(t, ring);
    const client = ring.client({ peers: relay.address });
    await client.increment("n");
    const deliver = relay.hold();
    assert.equal(await client.increment("n"), 2n);
    deliver();
    assert.equal(await client.increment("n"), 3n);
  });

  test("a lock whose answer is lost is still taken", async (t) => {
    const ring = new Ring(t);
    const relay = await behindRelay(t, ring);
    const [client, observer] = [ring.client({ peers: relay.address }), ring.client()];
    relay.muteAfter = "nightly";
    const taking = client.tryLock("nightly", { ttlMs: 600_000 });
    await until(() => observer.get("nightly"));
    relay.muteAfter = undefined;
    relay.cut();
    assert.ok((await taking)?.isHeld);
    await client.close();
  });

  test("a scan continues after its connection broke", async (t) => {
    const ring = new Ring(t);
    const relay = await behindRelay(t, ring);
    const client = ring.client({ peers: relay.address });
    await Promise.all(range(200, (at) => client.put(`${at}`, Buffer.alloc(100_000))));
    const scan = client.scan({ limit: 150 });
    const { value: first } = await scan.next();
    relay.cut();
    const keys = [first!, ...(await collect(scan))].map(({ key }) => key);
    assert.deepEqual([keys.length, new Set(keys).size], [150, 150]);
  });

  test("nothing is done while the only node is paused", async (t) => {
    const ring = await Ring.of(t, 1);
    const client = ring.client({ timeoutMs: 300 });
    ring.nodes[0].process.kill("SIGSTOP");
    await assert.rejects(client.put("a", "apple"), { name: "UnavailableError", message: /nothing was done/ });
    assert.equal((await client.watch("a").next()).value?.type, "interrupted");
    const results = await client.batch(range(2000, () => ({ type: "delete", key: "a" }) as const));
    assert.ok(results.every((result) => result.status === "rejected" && result.reason instanceof UnavailableError));
  });

  test("a client connects while its probe waits, and leaves no socket open if that fails", async (t) => {
    const sockets: Socket[] = [];
    const server = createServer((socket) => sockets.push(socket.on("error", () => {}).resume())).listen(0, "127.0.0.1");
    t.after(() => server.close());
    await once(server, "listening");
    const client = new Client({ peers: `127.0.0.1:${(server.address() as AddressInfo).port}`, timeoutMs: TIMEOUT_MS });
    t.after(() => client.close());
    void client.get("a").catch(() => {});
    await until(() => sockets.filter((socket) => socket.bytesRead > 0 && !socket.closed).length >= 2);
    const waiting = [...sockets];
    await until(() => waiting.every((socket) => socket.closed));
  });

  test("a full node refuses values", async (t) => {
    const client = (await Ring.of(t, 1, "--max-memory=16MiB")).client();
    const fill = async () => {
      for (let at = 0; at < 100; at++) await client.put(`${at}`, Buffer.alloc(1 << 20));
    };
    await assert.rejects(fill, ExhaustedError);
  });
});
