import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test } from "node:test";
import { ConditionNotMetError, InvalidError, RefusedError } from "thrifty-kv";
import { collect, range, readTo, Ring, run, TIMEOUT_MS, until } from "./support.mjs";

test("with a healthy ring", async (t) => {
  const ring = await Ring.of(t, 3);
  const client = ring.client();

  await t.test("a value is stored, read and deleted", async () => {
    const { version } = await client.put("ä", "apple", { contentType: "text/plain", consistency: "all" });
    const found = await client.get("ä", { consistency: "one" });
    assert.deepEqual([found?.text, found?.version, found?.contentType], ["apple", version, "text/plain"]);
    assert.equal((await fetch(`http://${ring.address}/v1/kv/ä`)).headers.get("etag"), `"${version}"`);
    // @ts-expect-error A copy has no getter, and its type says so.
    assert.equal({ ...found! }.text, undefined);
    await client.delete("ä");
    assert.equal(await client.get("ä"), undefined);
    await client.put("ä", "");
    assert.equal((await client.get("ä"))?.text, "");
  });

  await t.test("large binary values fit, also many at once", async () => {
    const [key, value] = [new Uint8Array([0, 255]), randomBytes(1 << 20)];
    await Promise.all(range(6, () => client.put(key, value)));
    for (const found of await Promise.all(range(40, () => client.get(key)))) {
      assert.ok(found?.value.equals(value));
      assert.throws(() => found?.text, /not UTF-8/);
    }
  });

  await t.test("a write happens only if its condition holds", async () => {
    await assert.rejects(client.put("job", "a", { ifExists: true }), ConditionNotMetError);
    const first = await client.put("job", "a", { ifAbsent: true });
    await assert.rejects(client.put("job", "b", { ifAbsent: true }), { current: first.version });
    const second = await client.put("job", "b", { ifVersion: first.version });
    await assert.rejects(client.delete("job", { ifVersion: first.version }), { current: second.version });
    await client.delete("job", { ifVersion: second.version });
  });

  await t.test("increments keep all 64 bits", async () => {
    assert.equal(await client.increment("n", 2n ** 63n - 2n), 2n ** 63n - 2n);
    assert.equal(await client.increment("n"), 2n ** 63n - 1n);
    await assert.rejects(client.increment("n"), RefusedError);
    assert.equal(await client.increment("n", -(2n ** 63n)), -1n);
  });

  await t.test("new clients of different nodes don't abort each other's writes", async () => {
    const clients = ring.nodes.map(({ address }) => ring.client({ peers: address }));
    const sums = await Promise.all(clients.flatMap((client) => range(20, () => client.increment("hot"))));
    assert.equal(new Set(sums).size, 60);
  });

  await t.test("touch changes the expiry", async () => {
    await assert.rejects(client.touch("session", { ttlMs: 1 }), ConditionNotMetError);
    await client.put("session", "a", { ttlMs: 3_600_000 });
    assert.ok((await client.get("session"))!.expiresAtMs);
    await client.touch("session", { ttlMs: null });
    assert.equal((await client.get("session"))!.expiresAtMs, undefined);
    await client.touch("session", { ttlMs: 1 });
    await until(async () => !(await client.get("session")));
  });

  await t.test("wrong arguments are refused with the cause", async () => {
    const js: any = client;
    const check = (result: Promise<unknown>, message: RegExp) =>
      assert.rejects(result, { name: "InvalidError", message });
    await check(js.get(""), /1 to 4096 bytes/);
    await check(js.get("\ud800"), /surrogate/);
    await check(js.get("k", { consistency: "most" }), /"quorum"/);
    await check(js.put("k", { a: 1 }), /JSON.stringify/);
    await check(js.put("k", Buffer.alloc(2 ** 20 + 1)), /1048576 bytes/);
    await check(js.put("k", "v", 1000), /must be an object/);
    await check(js.put("k", "v", { ttl: 5 }), /no option "ttl".*ttlMs/);
    await check(js.put("k", "v", { ttlMs: NaN }), /not NaN/);
    await check(js.put("k", "v", { ifVersion: undefined }), /not undefined/);
    await check(js.put("k", "v", { ifAbsent: "false" }), /true or false/);
    await check(js.put("k", "v", { ifAbsent: true, ifVersion: "1-1" }), /only one/);
    await check(js.put("k", "v", { ifAbsent: true, consistency: "one" }), /QUORUM/);
    await check(js.increment("k", 2 ** 53), /safe integer/);
    await check(js.increment("k", 2n ** 63n), /2\^63/);
    await check(js.touch("k", {}), /ttlMs/);
    await check(js.lock("k", { ttlMs: 10 }), /500/);
    await check(js.lock("k", new AbortController().signal), /AbortSignal/);
    await check(js.batch([{ type: "put", key: "k", value: "v" }, null]), /batch item/);
    await check(js.watch("k", { marker: "?" }).next(), /marker/);
    assert.throws(() => js.scan({ prefix: undefined }), InvalidError);
    assert.equal(await client.get("k"), undefined);
  });

  await t.test("a batch keeps the order of each key, and its items fail on their own", async () => {
    const [put, again, got, , gone] = await client.batch([
      { type: "put", key: "b", value: "1" },
      { type: "put", key: "b", value: "2", ifAbsent: true },
      { type: "get", key: "b" },
      { type: "delete", key: "b" },
      { type: "get", key: "b" },
    ]);
    assert.ok(put.status === "fulfilled" && again.status === "rejected" && got.status === "fulfilled");
    assert.equal(again.reason.current, put.value.version);
    assert.equal(got.value?.text, "1");
    assert.deepEqual(gone, { status: "fulfilled", value: undefined });
  });

  await t.test("a scan lists each key of a burst of puts once", async () => {
    const keys = range(3000, (at) => `scan/${at}`);
    await Promise.all(keys.map((key) => client.put(key, key)));
    const all = await collect(client.scan({ prefix: "scan/" }));
    assert.deepEqual(all.map(({ text }) => text).sort(), keys.sort());
    const some = await collect(client.scan({ prefix: "scan/", limit: 2, keysOnly: true }));
    assert.deepEqual(
      some.map(({ text }) => text),
      ["", ""],
    );
  });

  await t.test("an ordered scan lists a range, backwards and by folder", async () => {
    await Promise.all(["a", "b/1", "b/2", "c", "d"].map((name) => client.put(`o/${name}`, "v")));
    const names = async (order: object) =>
      (await collect(client.scan({ prefix: "o/", order }))).map(({ key, isFolder }) => (isFolder ? [key] : key));
    assert.deepEqual(await names({ backwards: true, delimiter: "/" }), ["o/d", "o/c", ["o/b/"], "o/a"]);
    assert.deepEqual(await names({ first: "o/b", last: "o/c", after: "o/b/1" }), ["o/b/2", "o/c"]);
  });

  await t.test("a watch reports changes until it is aborted, and another continues from its marker", async () => {
    await client.put("w/a", "1");
    const controller = new AbortController();
    const watch = client.watchPrefix("w/", { signal: controller.signal });
    assert.deepEqual((await readTo(watch, "synced")).seen, ["reset", "put w/a 1", "synced"]);
    await client.delete("w/a");
    const { marker } = await readTo(watch, "delete w/a");
    const rest = collect(watch);
    controller.abort();
    await rest;
    await client.put("w/b", "2");
    assert.ok(!(await readTo(client.watchPrefix("w/", { marker }), "put w/b 2")).seen.includes("reset"));
  });

  await t.test("a client has more watches than fit on one connection", async () => {
    const watches = range(300, () => client.watch("popular"));
    await Promise.all(watches.map((watch) => readTo(watch, "synced")));
    await Promise.all(watches.map((watch) => watch.return()));
  });

  await t.test("a lock has one holder at a time, each with a higher token", async () => {
    const first = await client.lock("lock");
    assert.equal(await client.tryLock("lock"), undefined);
    await assert.rejects(ring.storectl("lock", "--no-wait", "lock", "--", "true"), /holds/);
    await assert.rejects(client.lock("lock", { signal: AbortSignal.timeout(50) }), { name: "TimeoutError" });
    const [second] = await Promise.all([client.lock("lock"), first.release()]);
    assert.ok(second.token > first.token && second.isHeld && !first.isHeld);
    await second.release();
    assert.ok(BigInt(await ring.storectl("lock", "lock", "--", "printenv", "THRIFTY_LOCK_TOKEN")) > second.token);
    await client.put("lock", "forever");
    await assert.rejects(client.lock("lock"), RefusedError);
  });

  await t.test(
    "a lock is renewed even after its version has changed, and lost when its key is overwritten",
    async () => {
      const lock = await client.lock("lease", { ttlMs: 6000 });
      const { version } = await client.touch("lease", { ttlMs: 6000 });
      await until(async () => (await client.get("lease"))!.version !== version);
      assert.ok(lock.isHeld);
      await client.put("lease", "other");
      await until(() => lock.signal.aborted);
      assert.match(lock.signal.reason.message, /overwritten/);
      await lock.release();
      assert.equal((await client.get("lease"))?.text, "other");
    },
  );

  await t.test("close releases locks, ends watches and refuses requests", async () => {
    const other = ring.client();
    const watching = collect(other.watch("closing"));
    await other.lock("closing");
    await Promise.all([other.close(), watching]);
    assert.equal(await client.get("closing"), undefined);
    await assert.rejects(other.get("closing"), /closed/);
  });

  await t.test("an idle client lets the process exit", async () => {
    const script = `
    process.env.THRIFTY_PEER = "${ring.address}";
    const { Client } = require("thrifty-kv");
    new Client({ timeoutMs: ${TIMEOUT_MS} }).increment("idle").then(console.log);`;
    assert.equal(await run(process.execPath, "-e", script), "1n\n");
  });
});
