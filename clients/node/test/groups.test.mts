import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { createRequire } from "node:module";
import os from "node:os";
import { createInterface } from "node:readline";
import { describe, test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { type Group, LockLostError, NotMineError, RefusedError, type Shard, UnavailableError } from "thrifty-kv";
import { behindRelay, collect, range, Ring, stop, TIMEOUT_MS, until } from "./support.mjs";

// The package doesn't export this module.
const require = createRequire(import.meta.url);
const { Connection } = require("./node_modules/thrifty-kv/dist/wire/connection.js");

/** A lease that never ends in a test, and one for tests that wait for its end. */
const leaseMs = 600_000;
const SHORT_LEASE_MS = 5000;

const warnings: string[] = [];
process.removeAllListeners("warning").on("warning", ({ message }) => warnings.push(message));
const warningsOf = (group: string) => warnings.filter((message) => message.includes(`group "${group}"`));

const ending = ({ signal }: Shard) => sleep(leaseMs, undefined, { signal });
const tokens = (group: Group) => group.shards.map((shard) => shard.token);

async function firstShard(group: Group): Promise<Shard> {
  await until(() => group.shards.length);
  return group.shards[0];
}

function gate(): { open: () => void; opened: Promise<void> } {
  const { promise: opened, resolve: open } = Promise.withResolvers<void>();
  return { open, opened };
}

/** A process that takes part in an election, and leaves on SIGINT. It prints when it begins and ends to lead. */
function candidate(t: TestContext, ring: Ring, election: string, timeoutMs = 20_000) {
  const program = `
    import { once } from "node:events";
    import { Client } from "thrifty-kv";
    const client = new Client({ peers: "${ring.address}", timeoutMs: ${timeoutMs} });
    async function run(shard) {
      console.log("leads");
      await once(shard.signal, "abort");
      console.log(await shard.put("last", "process").then(() => "saved", (error) => error.name));
    }
    const joining = client.election("${election}", { name: "process", leaseMs: ${SHORT_LEASE_MS}, run });
    process.once("SIGINT", async () => (await joining).leave());`;
  const child = spawn(process.execPath, ["--input-type=module", "--eval", program]);
  const lines: string[] = [];
  createInterface(child.stdout).on("line", (line) => lines.push(line));
  t.after(() => child.kill("SIGKILL"));
  return { child, lines };
}

describe("groups", { concurrency: true }, () => {
  test("on one node", { concurrency: true }, async (t) => {
    const ring = await Ring.of(t, 1);
    const client = ring.client();
    const tests: Promise<void>[] = [];
    const it = (name: string, body: (t: TestContext) => Promise<void>) => tests.push(t.test(name, body));

    it("run and hold may await leave", async () => {
      const options = { name: "a", leaseMs, handoverMs: leaseMs };
      const resign = async (group: Group, shard: Shard) => {
        await group.leave();
        await shard.put("state", "saved");
      };
      const running: Promise<Group> = client.election("resign-run", {
        ...options,
        run: async (shard) => resign(await running, shard),
      });
      const holding = await client.election("resign-hold", options);
      await firstShard(holding);
      await holding.hold("key", (shard) => resign(holding, shard));
      await Promise.all([holding.ended, running.then((group) => group.ended)]);
      assert.equal((await collect(client.scan({ prefix: "resign-" }))).length, 2);
    });

    it("a close that run awaits returns when the other shards are saved", async () => {
      const [own, started, seen] = [ring.client(), gate(), [] as number[]];
      let saved = 0;
      const run = async (shard: Shard) => {
        if (shard.number >= 2) return ending(shard).finally(() => shard.put("state", "saved").then(() => saved++));
        await started.opened;
        await own.close();
        seen.push(saved);
        throw new Error("no disk");
      };
      const group = await own.group("others", { name: "a", shards: 8, leaseMs, handoverMs: leaseMs, run });
      await until(() => group.shards.length === 8);
      started.open();
      await assert.rejects(group.ended, { name: "CleanupError" });
      assert.deepEqual(seen, [6, 6]);
    });

    it("a close that run starts without awaiting it waits for the cleanup", async () => {
      const [own, closed] = [ring.client(), gate()];
      let isSaved = false;
      const run = async (shard: Shard) => {
        void own.close().then(closed.open);
        await shard.put("state", "saved");
        isSaved = true;
      };
      await own.election("unawaited", { name: "a", leaseMs, run });
      await closed.opened;
      assert.ok(isSaved);
    });

    it("the failure of a leave needs no second handler beside that of ended", async () => {
      const run = (shard: Shard) => ending(shard).catch(() => Promise.reject(new Error("no disk")));
      const group = await client.election("handled", { name: "a", leaseMs, run });
      await firstShard(group);
      void group.leave();
      await assert.rejects(group.ended, { name: "CleanupError" });
    });

    it("shards are handed over with their state, by weight", async () => {
      const run = async (shard: Shard) => {
        const before = (await shard.get("holders"))?.text ?? "";
        await ending(shard).finally(() => shard.put("holders", `${before}+`));
      };
      const a = await client.group("state", { name: "a", shards: 4, leaseMs, run });
      const first = tokens(a);
      const b = await client.group("state", { name: "b", weight: 3, leaseMs, run });
      await until(() => b.shards.length === 3);
      assert.deepEqual([first.length, a.shards.length, b.shardCount], [4, 1, 4]);
      for (const shard of b.shards) assert.ok(shard.token > first[shard.number]);
      const moved = b.shards.map(({ number }) => number);
      await Promise.all([b.leave(), a.leave()]);
      for (const number of moved) assert.equal((await client.get(`state/${number}/holders`))?.text, "++");
      assert.deepEqual(warningsOf("state"), []);
    });

    it("a hold delays the handover, and no new one begins", async () => {
      const a = await client.election("holds", { name: "a", leaseMs });
      const b = await client.election("holds", { name: "b", leaseMs });
      const [shard, { open, opened }] = [a.shards[0], gate()];
      const holding = a.hold("key", () => opened.then(() => shard.put("last", "a")));
      const leaving = a.leave();
      await assert.rejects(a.hold("key", ending), { name: "NotMineError", owner: undefined });
      await until(async () => /leaving/.test(await ring.storectl("group", "show", "holds")));
      assert.deepEqual([shard.isHeld, shard.signal.aborted, a.shards, b.shards], [true, false, [], []]);
      open();
      await Promise.all([holding, leaving]);
      assert.match(shard.signal.reason.message, /handed over/);
      assert.equal((await (await firstShard(b)).get("last"))?.text, "a");
      await assert.rejects(shard.delete("last"), LockLostError);
    });

    it("a long hold learns of a handover, and can still write", async () => {
      const revoked = (shard: Shard) => sleep(leaseMs, undefined, { signal: shard.revoked });
      const group = await client.election("revoked", { name: "a", leaseMs, run: revoked });
      const holding = group.hold("key", async (shard) => {
        assert.equal(shard.revoked.aborted, false);
        await assert.rejects(revoked(shard), { name: "AbortError" });
        await shard.put("last", "a");
        assert.deepEqual([shard.isHeld, shard.signal.aborted], [true, false]);
      });
      await Promise.all([holding, ring.storectl("group", "drain", "revoked", "a")]);
      assert.deepEqual(warningsOf("revoked"), []);
    });

    it("the ring refuses the writes of a worker that hasn't noticed its loss", async (t) => {
      const group = await client.election("fence", { name: "a", leaseMs });
      const [shard] = group.shards;
      const write = (value: string) =>
        client.transact((tx) => {
          tx.requireShard(shard);
          tx.put(shard.key("k"), value);
        });
      await write("first");
      await group.leave();
      // Like a worker whose clock stood still, it takes the shard for its own until the ring refuses a write.
      let isHeld = true;
      Object.defineProperty(shard, "isHeld", { get: () => isHeld });
      const refusals = t.mock.method(shard as any, "lose", () => (isHeld = false)).mock;
      for (const late of [() => shard.put("k", "late"), () => shard.delete(Buffer.from("k")), () => write("late")]) {
        isHeld = true;
        await assert.rejects(late, LockLostError);
      }
      assert.deepEqual([refusals.callCount(), (await shard.get("k"))?.text], [3, "first"]);
    });

    it("workers and routers agree on the owner of each key", async () => {
      using router = await client.router("owners");
      assert.equal(router.owner("key"), undefined);
      const about = { name: "b", address: "b:80", labels: { zone: "west" }, weight: 1 };
      await using a = await client.group("owners", { name: "a", shards: 2, leaseMs });
      await using b = await client.group("owners", { ...about, leaseMs });
      const { number, token } = await firstShard(b);
      const keys = range(20, String);
      await until(() => keys.every((key) => router.owner(key)) && keys.some((key) => router.owner(key)?.name === "b"));
      for (const key of keys) {
        const result = await a.hold(key, (shard) => shard.number).catch((error) => error);
        if (result instanceof NotMineError) assert.deepEqual(result.owner, { ...about, shard: number, token });
        else assert.equal(result, 1 - number);
        assert.equal(router.owner(key)?.name, result instanceof NotMineError ? "b" : "a");
      }
    });

    it("a run that fails starts again with a new token, and one that returns keeps its shard", async () => {
      const runs: Shard[] = [];
      const run = (shard: Shard) => assert.ok(runs.push(shard) > 1);
      const group = await client.election("failing", { name: "a", leaseMs, run });
      await until(() => runs.length === 2);
      assert.ok(runs[0].signal.aborted && !runs[0].isHeld && runs[1].token > runs[0].token);
      assert.equal(await group.hold("key", (shard) => shard), runs[1]);
      assert.match(warningsOf("failing").join("\n"), /^the work on shard 0 .* has failed.*$/);
    });

    it("the time for a handover limits a hold after its run has failed", async () => {
      const [failure, hold] = [gate(), gate()];
      const run = () => failure.opened.then(() => assert.fail("broken"));
      const a = await client.election("returning", { name: "a", leaseMs: SHORT_LEASE_MS, handoverMs: 100, run });
      const b = await client.election("returning", { name: "b", leaseMs });
      const holding = a.hold("key", (shard) => hold.opened.then(() => shard.isHeld));
      failure.open();
      await firstShard(b).finally(hold.open);
      assert.equal(await holding, false);
    });

    it("work that ignores its signal loses the shard, and doesn't block leaving", async () => {
      const { open, opened } = gate();
      const options = { leaseMs: SHORT_LEASE_MS, handoverMs: 100, run: () => opened };
      const [stays, leaves] = await Promise.all(
        ["stays", "leaves"].map((election) => client.election(election, { name: "a", ...options })),
      );
      const other = await client.election("stays", { name: "b", leaseMs });
      const shard = await firstShard(stays);
      await ring.storectl("group", "drain", "stays", "a");
      const isReported = { name: "CleanupError", message: /lost before its work had ended/ };
      await Promise.all([assert.rejects(leaves.leave(), isReported), firstShard(other)]);
      assert.ok(!shard.isHeld);
      open();
      await other.leave();
      await until(async () => /a +drained/.test(await ring.storectl("group", "show", "stays")));
      await ring.storectl("group", "drain", "stays", "a", "--undo");
      await firstShard(stays);
      await assert.rejects(stays.leave(), isReported);
    });

    it("a leader that keeps failing is replaced", async () => {
      await client.election("broken", { name: "a", leaseMs, run: () => Promise.reject(new Error("no\n\ud800")) });
      await firstShard(await client.election("broken", { name: "b", leaseMs }));
      assert.match(await ring.storectl("group", "show", "broken"), /last error, of shard 0 at a: Error: no /);
    });

    it("a cleanup that fails makes the client's close fail", async () => {
      const other = ring.client();
      const run = (shard: Shard) => ending(shard).finally(() => assert.fail("not saved"));
      await other.election("cleanup", { name: "a", leaseMs, run });
      await assert.rejects(other.close(), { name: "CleanupError", message: /shard 0: .*not saved/ });
      await assert.rejects(other.get("key"), /closed/);
    });

    it("writes through a shard keep their order, and large ones don't share a transaction", async () => {
      await using group = await client.election("order", { name: "a", leaseMs });
      const [shard] = group.shards;
      await Promise.all(range(600, (at) => shard.put(String(at % 2), String(at))));
      assert.deepEqual([(await shard.get("0"))?.text, (await shard.get("1"))?.text], ["598", "599"]);
      await Promise.all(range(6, (at) => shard.put(String(at), Buffer.alloc(1 << 20))));
    });

    it("an election has one leader, and closing its client hands over", async () => {
      assert.equal(await client.leader("election"), undefined);
      const other = ring.client();
      const run = (shard: Shard) => ending(shard).finally(() => shard.put("last", "a"));
      await other.election("election", { name: "a", leaseMs, run });
      const b = await client.election("election", { name: "b", weight: 100, leaseMs });
      assert.equal((await client.leader("election"))?.name, "a");
      const namesake = assert.rejects(other.election("election", { name: "b", leaseMs }), /closed/);
      await Promise.all([namesake, other.close()]);
      const shard = await firstShard(b);
      assert.deepEqual([(await client.leader("election"))?.token, (await shard.get("last"))?.text], [shard.token, "a"]);
      await assert.rejects(other.election("election", { name: "c" }), /closed/);
      await assert.rejects(other.router("election"), /closed/);
    });

    it("discovery reports the instances that come and go", async () => {
      const other = ring.client();
      const service = await other.discover("service");
      const changes = service.watch();
      const next = async () => (await changes.next()).value?.map(({ address }) => address);
      assert.deepEqual(await next(), []);
      const b = await client.register("service", { name: "b", address: "b:80", leaseMs });
      assert.deepEqual(await next(), ["b:80"]);
      await client.register("service", { name: "a", address: "a:80", leaseMs });
      assert.deepEqual(await next(), ["a:80", "b:80"]);
      await b.leave();
      assert.deepEqual(await next(), ["a:80"]);
      assert.deepEqual(await collect(service.watch({ signal: AbortSignal.timeout(50) })), [service.workers]);
      assert.deepEqual(await Promise.all([next(), other.close()]), [undefined, undefined]);
    });

    it("wrong settings are refused with the cause", async () => {
      const check = (options: any, message: RegExp, group = "settings") =>
        assert.rejects(client.group(group, { name: "a", ...options }), { name: "InvalidError", message });
      await check({}, /name of a group/, "a/b");
      await check({ name: undefined }, /host or pod/);
      await check({ lease: 10 }, /no option "lease"/);
      for (const leaseMs of [10, NaN, 2 ** 32 + 5000, "5000"]) await check({ leaseMs }, /leaseMs/);
      await check({ graceMs: -1 }, /graceMs/);
      await check({ handoverMs: Infinity }, /handoverMs/);
      await check({ weight: 0 }, /weight/);
      await check({ shards: 3 }, /power of two/);
      await check({ labels: new Map() }, /plain object/);
      await check({ labels: { port: 80 } }, /label "port"/);
      await check({ labels: { "": "a" } }, /^a label needs a key$/);
      await check({ address: "a".repeat(2048) }, /2048 bytes/);
      await check({ address: "a\n" }, /control/);
      await check({ run: "run" }, /function/);
      await client.group("settings", { name: "a", shards: 2, leaseMs });
      await assert.rejects(client.election("settings", { name: "b" }), RefusedError);
      await assert.rejects(client.leader("settings"), { name: "InvalidError", message: /2 shards, so it is no/ });
    });

    it("an empty key has an owner", async () => {
      await using group = await client.group("empty", { name: "a", shards: 4, leaseMs });
      using router = await client.router("empty");
      // Its MD5 begins with d4.
      assert.deepEqual([await group.hold("", (shard) => shard.number), router.owner("")?.shard], [3, 3]);
    });

    it("a killed worker's successor waits for the end of its lease", async (t) => {
      const { child, lines } = candidate(t, ring, "killed");
      await until(() => lines.length);
      child.kill("SIGKILL");
      await firstShard(await client.election("killed", { name: "process", leaseMs }));
    });

    it("a paused worker loses its shard, joins again, and ends its process by leaving", async (t) => {
      const { child, lines } = candidate(t, ring, "paused");
      await until(() => lines.length);
      child.kill("SIGSTOP");
      const group = await client.election("paused", { name: "b", leaseMs });
      await firstShard(group);
      child.kill("SIGCONT");
      await group.leave();
      await until(() => lines.length >= 3);
      child.kill("SIGINT");
      assert.deepEqual(await once(child, "close"), [0, null]);
      assert.deepEqual([lines[1], lines.at(-1)], ["LockLostError", "saved"]);
    });

    await Promise.all(tests);
  });

  test("streams begin at the first owner, and no shard is lost when it dies", async (t) => {
    const ring = await Ring.of(t, 3);
    const owner = await ring.owner("moves");
    const client = ring.client({ peers: ring.nodes.find((node) => node !== owner)!.address });
    const calls = t.mock.method(Connection.prototype, "duplex").mock;
    const router = await client.router("moves");
    let a: Group | undefined;
    // A stream waits only a moment for its connection to the first owner, which a busy machine may exceed.
    await until(async () => {
      await a?.leave();
      a = await client.group("moves", { name: "a", shards: 4, leaseMs });
      return calls.calls.some((call: any) => call.this.address === owner.address);
    });
    const before = a!.shards;
    await stop(owner, "SIGKILL");
    const b = await client.group("moves", { name: "b", weight: 3, leaseMs });
    await until(() => b.shards.length === 3 && router.workers.length === 2);
    for (const shard of before) assert.ok(shard.isHeld || /handed over/.test(shard.signal.reason.message));
    assert.ok(before.includes(a!.shards[0]));
  });

  test("a write through a shard whose answer is lost takes effect once", async (t) => {
    const ring = new Ring(t);
    const relay = await behindRelay(t, ring);
    await using group = await ring.client({ peers: relay.address }).election("lost", { name: "a", leaseMs });
    const [shard] = group.shards;
    relay.muteAfter = "unanswered";
    const writing = shard.put("state", "unanswered");
    const [direct, key] = [ring.client(), shard.key("state")];
    await until(() => direct.get(key));
    const first = await direct.get(key);
    await direct.put(key, "newer");
    relay.muteAfter = undefined;
    const cutAt = performance.now();
    relay.cut();
    assert.equal((await writing).version, first?.version);
    assert.ok(performance.now() - cutAt < TIMEOUT_MS / 2);
    assert.equal((await direct.get(key))?.text, "newer");
  });

  test("a worker ends its process when another ring has replaced its own", async (t) => {
    const ring = new Ring(t);
    const host = `127.${range(3, () => randomInt(1, 255)).join(".")}`;
    const node = await ring.add("--listen", `${host}:0`);
    const { child, lines } = candidate(t, ring, "replaced", 2000);
    await until(() => lines.length);
    await stop(node, "SIGKILL");
    await Ring.of(t, 1, "--listen", node.address);
    assert.deepEqual(await once(child, "close"), [1, null]);
  });

  test("without a quorum, the warnings have the reason of a node", async (t) => {
    const ring = await Ring.of(t, 3);
    // With this timeout, the first warnings come before the node knows why.
    const client = ring.client({ timeoutMs: 2000 });
    await client.election("quorum", { name: "a", leaseMs: SHORT_LEASE_MS });
    await client.router("quorum");
    await Promise.all(ring.nodes.slice(1).map((node) => stop(node, "SIGKILL")));
    const explained = () => warningsOf("quorum").filter((message) => message.includes("can't read or write"));
    await until(() => explained().length === 2);
    assert.match(explained().sort().join("\n"), /^a router .*\nno node renews /);
  });

  test("in an outage, a worker stops, warns once, and goes on afterwards", async (t) => {
    const ring = new Ring(t);
    const relay = await behindRelay(t, ring);
    const client = ring.client({ peers: relay.address, timeoutMs: 5000 });
    const [stays, leaves] = await Promise.all(
      ["outage", "left"].map((election) => client.election(election, { name: "a", leaseMs: SHORT_LEASE_MS })),
    );
    const shard = await firstShard(stays);
    relay.target = undefined;
    relay.cut();
    await Promise.all([
      until(() => shard.signal.aborted),
      leaves.leave(),
      assert.rejects(client.group("late", { name: "a" }), UnavailableError),
      assert.rejects(client.router("late"), UnavailableError),
      assert.rejects(client.leader("late"), UnavailableError),
    ]);
    for (const { reason } of [shard.signal, shard.revoked]) assert.match(reason.message, /is lost/);
    relay.target = ring.address;
    relay.cut();
    assert.ok((await firstShard(stays)).token > shard.token);
    assert.equal(warningsOf("outage").length, 1);
  });
});

test("an error keeps the reason of a node after later calls have failed without one", async (t) => {
  const client = (await Ring.of(t, 1)).client({ timeoutMs: 2000 });
  await client.get("connected");
  for (const call of [() => client.leader("reason"), () => client.router("reason")]) {
    const details = ["no quorum; nothing was done"];
    const { mock } = t.mock.method(Connection.prototype, "stream", function (this: any) {
      throw this.errorOf({ code: 14, details: details.pop() ?? "Connection dropped" });
    });
    await assert.rejects(call, { name: "UnavailableError", message: /Connection dropped.*no quorum/ });
    mock.restore();
  }
});

test("a join outlasts the timeout and two silent nodes", async (t) => {
  const client = (await Ring.of(t, 3)).client({ timeoutMs: 2000 });
  await client.get("connected");
  const { mock } = t.mock.method(Connection.prototype, "duplex");
  for (const call of [0, 1]) {
    // oxlint-disable-next-line require-yield -- This call never answers.
    mock.mockImplementationOnce(async function* (_method: unknown, opened: any, signal: AbortSignal) {
      opened(() => {});
      await once(signal, "abort");
      throw signal.reason;
    }, call);
  }
  await using group = await client.election("late", { name: "a" });
  assert.ok(await firstShard(group));
  assert.equal(mock.callCount(), 3);
});

// This moves the clock of all workers in the process, so it runs last.
test("a lease ends while the machine is suspended", { skip: process.platform !== "linux" }, async (t) => {
  const group = await (await Ring.of(t, 1)).client().election("suspended", { name: "a", leaseMs });
  const [[shard], { uptime }] = [group.shards, os];
  t.mock.method(os, "uptime", () => uptime() + leaseMs / 1000 + 1);
  assert.deepEqual([shard.isHeld, group.shards], [false, []]);
  await assert.rejects(group.hold("key", ending), NotMineError);
  assert.ok((await firstShard(group)).token > shard.token && shard.signal.aborted);
});
