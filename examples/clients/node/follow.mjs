// Keeps the keys with a prefix in a Map, and prints it after each change.
//
//     node follow.mjs PREFIX [HOST:PORT ...]
//
// If a node fails, the watch continues at the next one.

import { Client } from 'thrifty-kv';

/**
 * Yields all keys and values when they are complete, and again after each change. The keys have to be text.
 * @type {(client: Client, prefix: string) => AsyncGenerator<Map<string, Buffer>>}
 */
async function* follow(client, prefix) {
  let [values, complete] = [new Map(), false];
  for await (const event of client.watchPrefix(prefix)) {
    if (event.type === 'reset') [values, complete] = [new Map(), false];
    if (event.type === 'put') values.set(event.key, event.value);
    if (event.type === 'delete') values.delete(event.key);
    if (event.type === 'synced') complete = true;
    if (event.type === 'interrupted') console.error(event.reason);
    else if (complete) yield values;
  }
}

const [prefix, ...addresses] = process.argv.slice(2);
if (prefix === undefined) {
  console.error('usage: node follow.mjs PREFIX [HOST:PORT ...]');
  process.exit(2);
}
for await (const values of follow(new Client({ peers: addresses.length > 0 ? addresses : undefined }), prefix)) {
  console.log(['has', ...[...values].map(([key, value]) => `${key}=${value}`).sort()].join(' '));
}
