// Uses socket.io's Redis adapter on two servers, while signals.sh kills the node of the first:
// node signals.mjs SURVIVOR SENTINEL...
import assert from "node:assert/strict";
import { once } from "node:events";
import { existsSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { setTimeout } from "node:timers/promises";
import { createAdapter } from "@socket.io/redis-adapter";
import Redis from "ioredis";
import { createClient } from "redis";
import { Server } from "socket.io";
import { io } from "socket.io-client";

const [survivor, ...addresses] = process.argv.slice(2);
const sentinels = addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port: Number(port) }));

// Starts a server with one browser. `connect` makes a client of Redis.
async function start(connect) {
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: createAdapter(await connect(), await connect()) });
  const browser = io(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  await once(browser, "connect");
  return { server, browser };
}

// The two servers use different nodes, so every message crosses the ring.
const sides = [
  await start(() => new Redis({ name: "mymaster", sentinels }).on("error", console.error)),
  await start(() => createClient({ url: `redis://${survivor}` }).connect()),
];

async function findsBothBrowsers({ server }) {
  const sockets = await server.fetchSockets().catch(() => []);
  return sides.every(({ browser }) => sockets.some((socket) => socket.id === browser.id));
}

async function check() {
  // Nothing is stored, so a broadcast can reach only a server that has subscribed.
  for (const side of sides) while (!(await findsBothBrowsers(side))) await setTimeout(50);

  const sent = Array.from({ length: 100 }, (_, number) => number);
  for (const { server } of sides) {
    const received = sides.map(({ browser }) => {
      const numbers = [];
      browser.off("number").on("number", (number) => numbers.push(number));
      return once(browser, "end").then(() => numbers);
    });
    for (const number of sent) server.emit("number", number);
    server.emit("end");
    assert.deepEqual(await Promise.all(received), [sent, sent]);
    assert.equal((await server.fetchSockets()).length, 2);
  }
}

await check();
writeFileSync("socket.io.halfway", "");
while (!existsSync("killed")) await setTimeout(10);
await check();
process.exit();
