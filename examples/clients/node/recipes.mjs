// Four common uses of shared state: a job lock, a rate limiter, sessions, and a leader election.
//
//     node recipes.mjs [HOST:PORT] job NAME SECONDS       runs a job, unless another process runs it
//     node recipes.mjs [HOST:PORT] allow CLIENT LIMIT     allows this many requests of a client in a minute
//     node recipes.mjs [HOST:PORT] login USER             starts a session, and prints its id
//     node recipes.mjs [HOST:PORT] visit SESSION          finds the user of a session, and makes it last longer
//     node recipes.mjs [HOST:PORT] lead NAME              waits until it is the leader, and leads until it is stopped
//
// examples/recipes.rs and python/recipes.py do the same. All of them work together.

import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { Client, ConditionNotMetError } from 'thrifty-kv';

const LEASE_MS = 5000; // if the holder of a lock dies, others can take it after this time
const WINDOW_MS = 60_000; // the limit of requests applies to this time
const SESSION_MS = 1_800_000; // a session ends after this time without a visit

const args = process.argv.slice(2);
const client = new Client({ peers: args[0]?.includes(':') ? args.shift() : undefined });

/**
 * Runs a job, unless another process runs it. Returns whether it ran.
 * @type {(name: string, seconds: number) => Promise<boolean>}
 */
async function job(name, seconds) {
  const lock = await client.tryLock(`job/${name}`, { ttlMs: LEASE_MS });
  if (!lock) return false;
  try {
    console.log(`runs with token ${lock.token}`);
    await sleep(seconds * 1000, undefined, { signal: lock.signal }); // the work, which stops if the lock is lost
    return true;
  } catch (error) {
    throw lock.signal.reason ?? error;
  } finally {
    await lock.release();
  }
}

/**
 * Whether a client may send one more request. The first one makes a counter, which expires after a minute.
 * @type {(who: string, limit: number) => Promise<boolean>}
 */
async function allow(who, limit) {
  return (await client.increment(`requests/${who}`, 1, { ttlMs: WINDOW_MS })) <= limit;
}

/**
 * Starts a session, and returns its id.
 * @type {(user: string) => Promise<string>}
 */
async function login(user) {
  const session = randomUUID();
  await client.put(`session/${session}`, user, { ttlMs: SESSION_MS });
  return session;
}

/**
 * The user of a session. Each visit makes the session last longer.
 * @type {(session: string) => Promise<string | undefined>}
 */
async function visit(session) {
  try {
    await client.touch(`session/${session}`, { ttlMs: SESSION_MS });
  } catch (error) {
    if (error instanceof ConditionNotMetError) return undefined;
    throw error;
  }
  return (await client.get(`session/${session}`))?.text;
}

/**
 * Waits until this process is the leader, and leads for as long as it can.
 * @type {(name: string) => Promise<never>}
 */
async function lead(name) {
  setInterval(() => {}, LEASE_MS); // stands for the program's work: a lock alone doesn't keep a process alive
  for (;;) {
    const lock = await client.lock(`leader/${name}`, { ttlMs: LEASE_MS });
    console.log(`leads in term ${lock.token}`);
    if (!lock.signal.aborted) await once(lock.signal, 'abort');
    console.log('leads no longer');
  }
}

async function main() {
  const [command, name, number] = args;
  const usage = 'usage: job NAME SECONDS | allow CLIENT LIMIT | login USER | visit SESSION | lead NAME';
  if (args.length !== { job: 3, allow: 3, login: 2, visit: 2, lead: 2 }[command]) throw new Error(usage);
  if (command === 'job' && !(await job(name, Number(number)))) throw new Error('another process runs it');
  if (command === 'allow' && !(await allow(name, Number(number)))) throw new Error('too many requests');
  if (command === 'login') console.log(await login(name));
  if (command === 'visit') {
    const user = await visit(name);
    if (user === undefined) throw new Error('no such session');
    console.log(user);
  }
  if (command === 'lead') await lead(name);
}

await main().catch((error) => {
  console.error(error.message);
  process.exit(1);
});
