import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { describe, test, type TestContext } from "node:test";
import { OutcomeUnknownError } from "thrifty-kv";
import { behindRelay, range, Ring, until } from "./support.mjs";

/** A client that reaches its node only through nginx, and a function that counts the streams which nginx has cut. */
async function behindNginx(t: TestContext, settings = "") {
  const ring = new Ring(t);
  const node = (await behindRelay(t, ring)).target!;
  // nginx can't listen on port 0. So it gets the port that the system has chosen for the node, on another host.
  const proxy = node.replace(/.*:/, `127.${range(3, () => randomInt(1, 255)).join(".")}:`);
  const folder = resolve(ring.folder);
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((kind) => `${kind}_temp_path ${kind};`);
  const server = `server { listen ${proxy} http2; location / { grpc_pass ${node}; } }`;
  const http = `http { access_log off; ${paths.join(" ")} ${settings} ${server} }`;
  writeFileSync(`${folder}/nginx.conf`, `daemon off; master_process off; pid pid; events {} ${http}`);
  // The ring ends the processes of its nodes.
  ring.nodes.push({ address: proxy, process: spawn("nginx", ["-p", folder, "-e", "errors", "-c", "nginx.conf"]) });
  await until(() => existsSync(`${folder}/pid`));
  const cuts = () => readFileSync(`${folder}/errors`, "utf8").split("too large").length - 1;
  return { client: ring.client({ peers: proxy }), cuts };
}

describe("behind nginx, which limits the size of each stream", { concurrency: 3 }, () => {
  test("writes go on beyond the limit", async (t) => {
    const { client } = await behindNginx(t);
    for (let i = 0; i < 4; i++) await client.put("one", Buffer.alloc(600_000));
    await Promise.all(range(400, (i) => client.put(`many/${i}`, Buffer.alloc(30_000))));
  });

  test("a value beyond the limit fails alone", async (t) => {
    const { client } = await behindNginx(t);
    await Promise.all([
      client.put("before", "a"),
      assert.rejects(client.put("large", Buffer.alloc(1 << 20)), OutcomeUnknownError),
      client.put("after", "b"),
    ]);
  });

  test("a header with spaces around its value does no harm", async (t) => {
    const { client } = await behindNginx(t, 'add_header X-Frame-Options "DENY "; add_trailer Note " a ";');
    await client.put("a", "apple");
    assert.equal((await client.get("a"))?.text, "apple");
  });

  test("a worker keeps its shards when its stream is cut", async (t) => {
    const { client, cuts } = await behindNginx(t, "client_max_body_size 700;");
    const signals: AbortSignal[] = [];
    const run = ({ signal }: { signal: AbortSignal }) => void signals.push(signal);
    await client.group("g", { name: "a", shards: 256, leaseMs: 5000, run });
    await until(() => cuts() >= 2);
    assert.deepEqual(
      signals.map((signal) => signal.aborted),
      range(256, () => false),
    );
  });
});
