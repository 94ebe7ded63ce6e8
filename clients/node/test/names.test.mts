// A resolver that is slower than the requests.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import dns from "node:dns/promises";
import { createRequire } from "node:module";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { UnavailableError } from "thrifty-kv";
import { Ring } from "./support.mjs";

// The package doesn't export these modules.
const require = createRequire(import.meta.url);
const names = require("./node_modules/thrifty-kv/dist/wire/names.js");
const { performance } = require("./node_modules/thrifty-kv/dist/timers.js");

/** A new name. Each of its lookups ends only when the test calls the function in `lookups`. */
function slowName(t: TestContext) {
  const lookups: ((ip: string) => void)[] = [];
  const lookup = async () => [{ address: await new Promise((resolve) => lookups.push(resolve)) }];
  t.mock.method(dns, "lookup", lookup);
  return { name: `${randomUUID()}.test`, lookups };
}

test("a lookup outlives its attempts, and serves the next one", async (t) => {
  const ring = await Ring.of(t, 1);
  const { name, lookups } = slowName(t);
  const peers = ring.address.replace("127.0.0.1", name);
  for (const client of [ring.client({ peers, timeoutMs: 100 }), ring.client({ peers, timeoutMs: 100 })]) {
    await assert.rejects(client.get("a"), UnavailableError);
    await client.close();
  }
  assert.equal(lookups.length, 1);
  lookups[0]("127.0.0.1");
  assert.equal(await ring.client({ peers }).get("a"), undefined);
});

test("a result serves while a new lookup is slow, and expires unless its node answers", async (t) => {
  const { name, lookups } = slowName(t);
  const address = `${name}:1`;
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const resolveTo = (ip: string, tookMs: number) => {
    const resolving = names.resolve(address);
    now += tookMs;
    lookups.pop()!(ip);
    return resolving;
  };
  assert.deepEqual(await resolveTo("127.0.0.2", 0), ["127.0.0.2"]);
  assert.deepEqual(await resolveTo("127.0.0.3", 5000), ["127.0.0.3"]);
  now = 9999;
  assert.deepEqual([await names.resolve(address), lookups.length], [["127.0.0.3"], 0]);
  now = 60_000;
  names.confirm(address);
  now = 119_999;
  assert.deepEqual([await names.resolve(address), lookups.length], [["127.0.0.3"], 1]);
  now = 120_000;
  const resolving = names.resolve(address);
  await sleep(200); // An earlier result would win this race.
  lookups[0]("127.0.0.4");
  assert.deepEqual(await resolving, ["127.0.0.4"]);
});
