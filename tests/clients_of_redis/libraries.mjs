// Uses redis-semaphore and redlock while libraries.sh kills a node: node libraries.mjs HOST:PORT
import assert from "node:assert/strict";
import { existsSync, writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import Redis from "ioredis";
import { Semaphore } from "redis-semaphore";
import Redlock from "redlock";

const client = new Redis(`redis://${process.argv[2]}`);
// With this many keys, the killed node almost certainly coordinates some of them.
const names = Array.from({ length: 10 }, (_, number) => `job-${number}`);
// Longer than the test, so that no lock expires.
const LOCK_MS = 600_000;

async function* semaphore(name) {
  // Tries to take this many of 5 places at once, without waiting for one, and returns those that it got.
  async function take(count) {
    const options = { acquireAttemptsLimit: 1, lockTimeout: LOCK_MS };
    const places = Array.from({ length: count }, () => new Semaphore(client, name, 5, options));
    const taken = await Promise.all(places.map((place) => place.tryAcquire()));
    return places.filter((_, index) => taken[index]);
  }

  const early = await take(3);
  assert.equal(early.length, 3);
  yield;
  assert.equal((await take(8)).length, 2);
  await Promise.all(early.map((place) => place.release()));
  assert.equal((await take(8)).length, 3);
}

async function* redlock(name) {
  const locks = new Redlock([client]);
  // Otherwise, redlock treats an error reply like a resource that is locked.
  locks.on("clientError", assert.ifError);
  const [a, b, c] = ["a", "b", "c"].map((resource) => `${name}/${resource}`);

  const held = await locks.lock([a, b], LOCK_MS);
  yield;
  await assert.rejects(locks.lock([b, c], LOCK_MS), { name: "LockError" });
  await held.extend(LOCK_MS);
  await held.unlock();
  await locks.lock([a, b, c], LOCK_MS);
}

// Each check yields where the node is killed.
const checks = names.flatMap((name) => [semaphore(name), redlock(name)]);
await Promise.all(checks.map((check) => check.next()));
writeFileSync("node.halfway", "");
while (!existsSync("killed")) await setTimeout(10);
await Promise.all(checks.map((check) => check.next()));
await client.quit();
