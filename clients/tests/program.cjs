// The Node client's part in each situation of `test_situations.py`.

const { once } = require("node:events");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Client, CleanupError, InvalidError, RefusedError } = require("thrifty-kv");

const SHARDS = 256;

const client = new Client({ timeoutMs: 20_000 });
const input = () => createInterface(process.stdin)[Symbol.asyncIterator]();
const ignoring = (type) => (error) => error instanceof type || Promise.reject(error);

/** A promise, and the function that resolves it at its `count`th call. */
function countdown(count) {
  let resolve;
  return [new Promise((it) => (resolve = it)), () => --count || resolve()];
}

const situations = {
  async transact() {
    const lines = input();
    do {
      await client.transact((tx) => tx.increment("count"));
      console.log("done");
    } while (!(await lines.next()).done);
  },

  async lock() {
    async function hold(name, holders, waitMs) {
      const signal = AbortSignal.timeout(Number(waitMs));
      const lock = await client.lock("lock", { ttlMs: 3_600_000, text: name, holders: Number(holders), signal });
      console.log(name, "holds");
      while (lock.isHeld) await sleep(10);
      console.log(name, "stops");
      await lock.release();
    }
    const callers = [];
    for await (const line of input()) callers.push(hold(...line.split(" ")));
    await Promise.all(callers);
  },

  async save() {
    const [allStarted, started] = countdown(SHARDS);
    async function run(shard) {
      started();
      await once(shard.signal, "abort");
      await sleep(80 * shard.number);
      await shard.put("state", "saved");
    }
    const group = await client.group("g", { name: "a", handoverMs: 5000, run });
    await allStarted;
    await group.leave();
  },

  async fail() {
    const [allFailed, failed] = countdown(2 * SHARDS);
    async function run() {
      failed();
      throw new Error("the database is down");
    }
    const group = await client.group("g", { name: "a", run });
    await allFailed;
    await group.leave().catch(ignoring(CleanupError));
  },

  async resign() {
    async function run(shard) {
      console.log("leading");
      await client.close();
      await shard.put("state", "saved");
    }
    const group = await client.election("g", { name: "a", handoverMs: 3_600_000, run });
    await group.ended;
  },

  async read() {
    try {
      for await (const { key, value } of client.scan()) console.log("scanned", key, value.toString());
    } catch (error) {
      if (!(error instanceof RefusedError)) throw error;
      console.log("refused");
    }
    for await (const event of client.watchPrefix("")) {
      if (event.type === "put") console.log("put", event.key, event.text);
      if (event.type === "large") console.log("large", event.key);
      if (event.type === "synced") return console.log("synced");
    }
  },

  async close() {
    const [busy, written] = countdown(210);
    let count = 0;
    async function write() {
      for (; ; count++) await client.increment("count").then(written);
    }
    const writers = Array.from({ length: 20 }, () => write().catch(ignoring(InvalidError)));
    await busy;
    await client.close();
    await Promise.all(writers);
    console.log(String(count));
  },

  async freeze() {
    await client.increment("count");
    const clock = require("@sinonjs/fake-timers").install({
      toFake: ["setTimeout", "clearTimeout", "setInterval", "clearInterval", "Date", "performance", "queueMicrotask"],
    });
    const lock = await client.lock("lock");
    console.log("locked");
    await input().next();
    await lock.release();
    clock.uninstall();
    console.log(String(await client.increment("count")));
  },

  async describe() {
    console.log(JSON.stringify(await client.leader("g")));
  },
};

situations[process.argv[2]]().finally(() => client.close());
