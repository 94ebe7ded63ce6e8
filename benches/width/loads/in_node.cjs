// Runs a task of libraries.py with our client for Node, or with ioredis. All callers share one client.
// It is CommonJS, because `import` ignores NODE_PATH.
const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");

// No value expires while the servers run.
const TTL_MS = 600_000;
const READ_TOGETHER = 29;

const task = JSON.parse(readFileSync(0, "utf8"));
const anyKey = () => task.prefix + String(Math.floor(Math.random() * task.count)).padStart(12, "0");
const someKeys = () => Array.from({ length: READ_TOGETHER }, anyKey);
const newKey = () => task.prefix + randomUUID();

// Each method prepares one caller, and returns its request.
function ofThrifty() {
  const { Client } = require("thrifty-kv");
  const client = new Client({ peers: `${task.host}:${task.port}` });
  return {
    put: () => () => client.put(anyKey(), task.value),
    create: () => () => client.put(newKey(), task.value, { ifAbsent: true }),
    touch: () => () => client.touch(anyKey(), { ttlMs: TTL_MS }),
    getMany: () => async () => assert.ok((await client.getMany(someKeys())).every(Boolean)),
    async watch() {
      const key = newKey();
      const events = client.watch(key);
      const waitFor = async (type) => {
        while ((await events.next()).value.type !== type);
      };
      await waitFor("synced");
      return () => Promise.all([waitFor("put"), client.put(key, task.value)]);
    },
  };
}

function ofRedis() {
  const { Redis } = require("ioredis");
  const client = new Redis({ host: task.host, port: task.port, maxRetriesPerRequest: 0 });
  return {
    put: () => () => client.set(anyKey(), task.value),
    create: () => async () => assert.equal(await client.set(newKey(), task.value, "NX"), "OK"),
    touch: () => async () => assert.equal(await client.pexpire(anyKey(), TTL_MS), 1),
    getMany: () => async () => assert.ok((await client.mgetBuffer(someKeys())).every(Boolean)),
    // Redis has no watch that carries the value, so the writer publishes it.
    async watch() {
      const key = newKey();
      const subscriber = client.duplicate();
      await subscriber.subscribe(key);
      return () =>
        Promise.all([once(subscriber, "message"), client.set(key, task.value), client.publish(key, task.value)]);
    },
  };
}

// Like `closed_loop` in measure.py.
async function closedLoop(callers) {
  const result = { rate: 0, errors: 0, example: "" };
  for (const seconds of [task.warm_up, task.seconds]) {
    const began = performance.now();
    let successes = 0;
    const repeat = async (request) => {
      while (performance.now() < began + 1000 * seconds) {
        try {
          await request();
          successes++;
        } catch (error) {
          result.errors++;
          result.example ||= String(error).split("\n")[0];
        }
      }
    };
    await Promise.all(callers.map(repeat));
    result.rate = (1000 * successes) / (performance.now() - began);
  }
  return result;
}

async function main() {
  const library = task.store === "thrifty" ? ofThrifty() : ofRedis();
  const callers = await Promise.all(Array.from({ length: task.callers }, library[task.request]));
  // Connections and watches would keep the process alive.
  process.stdout.write(JSON.stringify(await closedLoop(callers)), () => process.exit(0));
}

main();
