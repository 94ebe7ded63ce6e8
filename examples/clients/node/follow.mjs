// Keeps the keys with a prefix in a Map, and prints it after each change.
//
//     node follow.mjs PREFIX [HOST:PORT ...]
//
// If a node fails, the watch continues at the next one.

import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';

const PAUSE_MS = 200; // before the next node is tried
// With these, the call fails if its node hangs.
const PINGS = { 'grpc.keepalive_time_ms': 5000, 'grpc.keepalive_timeout_ms': 5000 };

const includeDirs = [fileURLToPath(new URL('../../../proto', import.meta.url))];
const definition = loadSync('thrifty/store/v1/store.proto', { includeDirs, defaults: true });
const { StoreService } = grpc.loadPackageDefinition(definition).thrifty.store.v1;

/**
 * Yields all keys and values when they are complete, and again after each change. The keys have to be text.
 * @param {string[]} addresses
 * @param {string} prefix
 * @returns {AsyncGenerator<Map<string, Buffer>>}
 */
async function* follow(addresses, prefix) {
  let [values, marker, complete] = [new Map(), '', false];
  for (let turn = 0; ; turn++) {
    const address = addresses[turn % addresses.length];
    const store = new StoreService(address, grpc.credentials.createInsecure(), PINGS);
    const call = store.watch({ prefix: Buffer.from(prefix), marker });
    try {
      for await (const message of call) {
        if (message.reset) [values, complete] = [new Map(), false];
        for (const { key, value, deleted } of message.changes) {
          if (deleted) values.delete(key.toString());
          else values.set(key.toString(), value);
        }
        [marker, complete] = [message.marker, complete || message.synced];
        if (complete && (message.changes.length > 0 || message.synced)) yield values;
      }
    } catch (error) {
      // A connection that breaks may show as any of these.
      if (![grpc.status.UNAVAILABLE, grpc.status.CANCELLED, grpc.status.INTERNAL].includes(error.code)) throw error;
      console.error(`${address}: ${error.details}`);
    } finally {
      call.cancel();
      store.close();
    }
    await sleep(PAUSE_MS);
  }
}

const [prefix, ...addresses] = process.argv.slice(2);
if (prefix === undefined) {
  console.error('usage: node follow.mjs PREFIX [HOST:PORT ...]');
  process.exit(2);
}
for await (const values of follow(addresses.length > 0 ? addresses : ['127.0.0.1:9900'], prefix)) {
  console.log(['has', ...[...values].map(([key, value]) => `${key}=${value}`).sort()].join(' '));
}
