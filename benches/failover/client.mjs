// Runs a client for Node. It prints `ok` or the error for each write, or `ok` for each message:
// node client.mjs ioredis|node-redis write|subscribe HOST:PORT...
import { setTimeout } from "node:timers/promises";

const [library, task, ...addresses] = process.argv.slice(2);
const nodes = addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port: Number(port) }));

async function ioredis() {
  const { Redis } = await import("ioredis");
  return new Redis({
    name: "mymaster",
    sentinels: nodes,
    connectTimeout: 1000,
    socketTimeout: 1000,
    sentinelCommandTimeout: 1000,
    // A subscriber waits for no reply, so no timeout would move it.
    failoverDetector: true,
    disconnectTimeout: 100,
  }).on("error", console.error);
}

async function nodeRedis() {
  const { createSentinel } = await import("redis");
  // This socketTimeout also closes a healthy connection that is idle, so the client has to ping.
  const options = { socket: { connectTimeout: 1000, socketTimeout: 1000 }, pingInterval: 500 };
  // By default, a subscriber's connection stays closed after that timeout, and a switch doesn't open it again.
  const ofNodes = { ...options, socket: { ...options.socket, reconnectStrategy: 200 } };
  return createSentinel({
    name: "mymaster",
    sentinelRootNodes: nodes,
    nodeClientOptions: ofNodes,
    sentinelClientOptions: options,
  })
    .on("error", console.error)
    .connect();
}

const client = await (library === "ioredis" ? ioredis() : nodeRedis());
const received = () => console.log("ok");
if (task === "write") {
  for (;;) {
    console.log(await client.set(library, "x").then(() => "ok", String));
    await setTimeout(20);
  }
} else if (library === "ioredis") {
  await client.on("message", received).subscribe("news");
} else {
  await client.subscribe("news", received);
}
