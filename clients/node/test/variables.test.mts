import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "thrifty-kv";

test("a misspelt variable keeps a client from the ring on this machine", async () => {
  process.env.THRIFTY_PORT = "1";
  process.env.THRIFTY_PEER_SERVICE_HOST = "a";
  await new Client().close();
  for (const name of ["THRIFTY_PEERS", "thrifty_peer", "TRIFTY_PEER", "THRIFTY_PERE", "THRIFTY_RING_NAME"]) {
    process.env[name] = "a";
    assert.throws(() => new Client(), new RegExp(`${name} has no effect: did you mean`));
    await new Client({ peers: "127.0.0.1:1" }).close();
    delete process.env[name];
  }
});
