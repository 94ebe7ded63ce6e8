import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createRequire } from "node:module";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import {
  ConditionNotMetError,
  LockLostError,
  OutcomeUnknownError,
  RefusedError,
  type Transaction,
  UnavailableError,
  type Value,
} from "thrifty-kv";
import { behindRelay, collect, range, Ring, stop, TIMEOUT_MS, until } from "./support.mjs";

// The package doesn't export these modules.
const require = createRequire(import.meta.url);
const requests = require("./node_modules/thrifty-kv/dist/requests.js");
const { ofFailure } = require("./node_modules/thrifty-kv/dist/wire/status.js");

const ttlMs = 600_000;
const number = (found: Value | undefined) => Number(found?.text ?? 0);
const total = (values: (Value | undefined)[]) => values.reduce((sum, found) => sum + number(found), 0);

test("transfers keep the sum, also while a node is killed", async (t) => {
  const ring = await Ring.of(t, 3);
  const client = ring.client();
  const accounts = range(10, (at) => `account/${at}`);
  const victim = await ring.owner(accounts[0]);
  const transfer = async (tx: Transaction) => {
    for (const change of [-7, 7]) {
      const account = accounts[Math.floor(Math.random() * accounts.length)];
      tx.put(account, String(number(await tx.get(account)) + change));
    }
  };
  let transfers = 0;
  const work = async () => {
    while (transfers < 200) {
      try {
        await client.transact(transfer, { timeoutMs: TIMEOUT_MS });
        if (++transfers === 100) await stop(victim, "SIGKILL");
        assert.equal(total(await client.getMany(accounts)), 0);
      } catch (error) {
        const isOutage = error instanceof OutcomeUnknownError || error instanceof UnavailableError;
        if (!isOutage || !victim.process.killed) throw error;
      }
    }
  };
  await Promise.all(range(8, work));
  assert.equal(total(await Promise.all(accounts.map((account) => client.get(account)))), 0);
});

test("transactions", async (t) => {
  const ring = await Ring.of(t, 1);
  const client = ring.client();

  await t.test("no update is lost", async () => {
    const count = async (tx: Transaction) => {
      const [a, b] = (await Promise.all([tx.get("count/a"), tx.get("count/b")])).map(number);
      assert.equal(a, b);
      tx.put("count/a", String(a + 1));
      tx.increment("count/b");
      return a;
    };
    const seen = await Promise.all(range(30, () => client.transact(count, { timeoutMs: TIMEOUT_MS })));
    assert.deepEqual(new Set(seen), new Set(range(30, (at) => at)));
  });

  await t.test("functions of one client run only once more after a conflict", async () => {
    const callers = 16;
    const seen: number[] = [];
    const count = async (tx: Transaction) => {
      const old = number(await tx.get("queued"));
      seen.push(old);
      await until(() => seen.length >= callers);
      tx.put("queued", String(old + 1));
    };
    await Promise.all(range(callers, () => client.transact(count, { timeoutMs: TIMEOUT_MS })));
    assert.deepEqual(seen, [...range(callers, () => 0), ...range(callers - 1, (at) => at + 1)]);
  });

  for (const end of ["commits", "throws"]) {
    await t.test(`a new function queues behind one that runs again and ${end}`, async () => {
      const seen: number[] = [];
      const reset = async (tx: Transaction) => {
        seen.push(number(await tx.get(end)));
        tx.put(end, "0");
      };
      let second: Promise<void> | undefined;
      const first = client.transact(async (tx) => {
        const found = await tx.get(end);
        tx.put(end, "11");
        if (!found) return client.put(end, "1");
        second ??= client.transact(reset);
        await until(() => seen.length > 0);
        if (end === "throws") throw new RangeError();
      });
      await (end === "throws" ? assert.rejects(first, RangeError) : first);
      await second;
      await client.transact(reset);
      assert.deepEqual(seen, [1, end === "throws" ? 1 : 11, 0]);
    });
  }

  await t.test("a nested call doesn't wait for its caller forever", async () => {
    const copy = async (tx: Transaction) => tx.put("inner", (await tx.get("outer"))!.text);
    await client.transact(async (tx) => {
      if (await tx.get("outer")) await client.transact(copy, { timeoutMs: 200 });
      else await client.put("outer", "1");
      tx.put("outer", "2");
    });
    assert.deepEqual((await client.getMany(["inner", "outer"])).map(number), [1, 2]);
  });

  await t.test("getMany keeps the order of the keys", async () => {
    await client.put("fruit", "apple", { ttlMs, contentType: "text/plain" });
    const found = await client.get("fruit");
    assert.deepEqual(await client.getMany(["fruit", "missing", "fruit"]), [found, undefined, found]);
    assert.deepEqual(await client.getMany([]), []);
    await assert.rejects(client.getMany("fruit" as never), /must be an array/);
  });

  await t.test("reads see the earlier writes of their handle", async () => {
    const keys = ["put", "deleted", "counter", "new", "touched"];
    for (const key of ["deleted", "counter", "touched"]) await client.put(key, "40", { ttlMs, contentType: "a/b" });
    const inside = await client.transact(async (tx) => {
      const before = tx.get("deleted");
      tx.put("put", "1", { ttlMs });
      tx.increment("put");
      tx.delete("deleted");
      tx.increment("counter", 2);
      tx.increment("new", -1);
      tx.touch("touched", { ttlMs: null });
      assert.deepEqual([(await before)?.text, await client.get("put")], ["40", undefined]);
      return tx.getMany(keys);
    });
    for (const values of [inside, await client.getMany(keys)]) {
      assert.deepEqual(
        values.map((one) => one && [one.text, one.contentType, Boolean(one.expiresAtMs)]),
        [["2", "", true], undefined, ["42", "a/b", true], ["-1", "", false], ["40", "a/b", false]],
      );
    }
  });

  await t.test("a function runs again after a conflict", async () => {
    const seen: number[] = [];
    await client.transact(async (tx) => {
      if (seen.push(number(await tx.get("source"))) < 3) await client.increment("source");
      tx.put(`copy/${number(await tx.get("source"))}`, "");
    });
    const copies = await collect(client.scan({ prefix: "copy/" }));
    assert.deepEqual([seen, copies.map(({ key }) => key)], [[0, 1, 2], ["copy/2"]]);
  });

  await t.test("reads from different moments never reach the caller", async () => {
    for (const throws of [false, true]) {
      const keys = [`${throws}/a`, `${throws}/b`];
      const read = async (tx: Transaction) => {
        const a = number(await tx.get(keys[0]));
        if (!a) await client.transact((other) => keys.forEach((key) => other.put(key, "1")));
        const b = number(await tx.get(keys[1]));
        assert.ok(a === b || !throws);
        return [a, b];
      };
      assert.deepEqual(await client.transact(read), [1, 1]);
    }
  });

  await t.test("a function that throws writes nothing", async () => {
    const handles: Transaction[] = [];
    const fail = async (tx: Transaction) => {
      handles.push(tx);
      tx.put("never", String(total([await tx.get("never"), await tx.get("missing")])));
      throw new RangeError();
    };
    await assert.rejects(client.transact(fail), RangeError);
    assert.deepEqual([handles.length, await client.get("never")], [1, undefined]);
    assert.throws(() => handles[0].put("never", "late"), /is over/);
  });

  await t.test("conflicts end at the timeout and name their key", async () => {
    const spoil = async (tx: Transaction) => {
      await tx.getMany(["calm", "busy"]);
      await client.increment("busy");
      tx.put("calm", "");
    };
    const error = await client.transact(spoil, { timeoutMs: 200 }).catch((error) => error);
    assert.ok(error instanceof ConditionNotMetError);
    const [calm, busy] = await client.getMany(["calm", "busy"]);
    assert.deepEqual([error.key, error.current, calm], ["busy", busy?.version, undefined]);
  });

  await t.test("a failed operation undoes all, and is no conflict", async () => {
    const touch = async (tx: Transaction) => {
      await tx.get("missing");
      tx.put("undone", "");
      tx.touch("missing", { ttlMs });
    };
    const increment = (tx: Transaction) => {
      tx.put("undone", "apple");
      tx.increment("undone");
    };
    await assert.rejects(client.transact(touch), { key: "missing", message: /^the key "missing" has no value/ });
    await assert.rejects(client.transact(increment), RefusedError);
    assert.equal(await client.get("undone"), undefined);
  });

  await t.test("large transactions don't break the pipeline", async () => {
    const keys = range(4, (at) => `large/${at}`);
    const fill = (count: number, size = 1_030_000) =>
      client.transact((tx) => keys.slice(0, count).forEach((key) => tx.put(key, Buffer.alloc(size))));
    await Promise.all([1, 4, 1, 4].map((count) => fill(count)));
    assert.ok((await client.getMany(keys)).every((found) => found?.value.length === 1_030_000));
    await assert.rejects(fill(4, 1 << 20), { name: "InvalidError", message: /split it/ });
  });

  await t.test("a lock carries a text", async () => {
    for (const text of ["", "née à 9"]) {
      await using _ = await client.lock("named", { ttlMs, text });
      const found = await client.get("named");
      assert.match(found!.text, new RegExp(`^[0-9a-f]{32}${text && " "}${text}$`));
      assert.deepEqual(await client.lockHolder("named"), { text, expiresAtMs: found!.expiresAtMs });
    }
    assert.equal(await client.lockHolder("named"), undefined);
    await client.put("named", "for good");
    await assert.rejects(client.lockHolder("named"), /no lock/);
  });

  await t.test("a holder writes after a renewal, but not after the release", async () => {
    const lock = await client.lock("renewed", { ttlMs: 9000, text: "me" });
    const { expiresAtMs } = (await client.lockHolder("renewed"))!;
    await until(async () => (await client.lockHolder("renewed"))!.expiresAtMs > expiresAtMs);
    await lock.delete("guarded");
    const { version } = await lock.put("guarded", "apple");
    await lock.release();
    await assert.rejects(lock.delete("guarded"), { name: "LockLostError", message: /was released/ });
    assert.equal((await client.get("guarded"))?.version, version);
  });

  await t.test("the ring refuses a holder that doesn't know of its loss", async () => {
    const lock = await client.lock("stolen", { ttlMs });
    let runs = 0;
    const write = async (tx: Transaction) => {
      runs++;
      tx.requireLock(lock);
      tx.put("unwritten", String(await tx.get("unwritten")));
      await client.put("stolen", "successor", { ttlMs });
    };
    await assert.rejects(client.transact(write), LockLostError);
    assert.deepEqual([runs, await client.get("unwritten"), lock.signal.aborted], [1, undefined, true]);
    await lock.release();
    assert.equal((await client.get("stolen"))?.text, "successor");
  });

  await t.test("a paused holder doesn't overwrite its successor", async (t) => {
    const program = `
      import { Client } from "thrifty-kv";
      const client = new Client({ peers: "${ring.address}", timeoutMs: ${TIMEOUT_MS} });
      const lock = await client.lock("leader", { ttlMs: 3000 });
      console.log();
      process.kill(process.pid, "SIGSTOP");
      await lock.put("term", "old");`;
    const paused = spawn(process.execPath, ["--input-type=module", "--eval", program]);
    t.after(() => paused.kill("SIGKILL"));
    await once(paused.stdout, "data");
    await using lock = await client.lock("leader", { ttlMs });
    await lock.put("term", "new");
    paused.kill("SIGCONT");
    assert.match(await text(paused.stderr), /LockLostError: /);
    assert.equal((await client.get("term"))?.text, "new");
  });
});

test("a transaction whose answer is lost is not repeated", async (t) => {
  const ring = new Ring(t);
  const relay = await behindRelay(t, ring);
  const [client, observer] = [ring.client({ peers: relay.address }), ring.client()];
  relay.muteAfter = "counter";
  const sent = client.transact((tx) => tx.increment("counter"));
  const failed = assert.rejects(sent, OutcomeUnknownError);
  await until(() => observer.get("counter"));
  relay.muteAfter = undefined;
  relay.cut();
  await failed;
  assert.equal((await client.get("counter"))?.text, "1");
});

test("a transaction that only reads never has an unknown outcome", () => {
  const request = requests.transact([], [requests.get("a")]);
  assert.ok(ofFailure(request, { code: 10, message: "", outcomeUnknown: true }) instanceof UnavailableError);
});
