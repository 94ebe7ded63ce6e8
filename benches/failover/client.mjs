// Writes with a client for Node, and prints `ok` or the error for each write:
// node write.mjs ioredis|node-redis HOST:PORT...
import { setTimeout } from "node:timers/promises";

const [library, ...addresses] = process.argv.slice(2);
const nodes = addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port: Number(port) }));

async function ioredis() {
  const { Redis } = await import("ioredis");
  return new Redis({
    name: "mymaster",
    sentinels: nodes,
    connectTimeout: 1000,
    socketTimeout: 1000,
    sentinelCommandTimeout: 1000,
  }).on("error", console.error);
}

async function nodeRedis() {
  const { createSentinel } = await import("redis");
  // This socketTimeout also closes a healthy connection that is idle, so the client has to ping.
  const options = { socket: { connectTimeout: 1000, socketTimeout: 1000 }, pingInterval: 500 };
  return createSentinel({
    name: "mymaster",
    sentinelRootNodes: nodes,
    nodeClientOptions: options,
    sentinelClientOptions: options,
  })
    .on("error", console.error)
    .connect();
}

const client = await (library === "ioredis" ? ioredis() : nodeRedis());
for (;;) {
  console.log(await client.set(library, "x").then(() => "ok", String));
  await setTimeout(20);
}
