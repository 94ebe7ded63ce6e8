// A thrifty client. Every node accepts every request.
//
//     node client.mjs [HOST:PORT] put [--ttl-ms MILLISECONDS] KEY VALUE
//     node client.mjs [HOST:PORT] get KEY
//     node client.mjs [HOST:PORT] del KEY
//     node client.mjs [HOST:PORT] batch          lines of stdin: put KEY VALUE | get KEY | del KEY
//     node client.mjs [HOST:PORT] ls [PREFIX]    all keys, or those with this prefix
//
// Exit codes: 0 ok, 1 no such key, 2 wrong usage, 3 nothing done, 5 outcome unknown.

import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';

const USAGE_LINE =
  'usage: [HOST:PORT] put [--ttl-ms MILLISECONDS] KEY VALUE | get KEY | del KEY | batch | ls [PREFIX]';
const ARGUMENTS = { put: [2], get: [1], del: [1], batch: [0], ls: [0, 1] };
const CONNECT_MS = 2000;
const REQUEST_MS = 5000; // the server gets this deadline, too, and answers in time
const RESUMES = 4; // how often a broken scan is resumed in a row without a new page
const PAUSE_MS = 100; // before the first resume; doubles each time

const [OK, NOT_FOUND, USAGE, NOTHING_DONE, OUTCOME_UNKNOWN] = [0, 1, 2, 3, 5];
const { status } = grpc;
const WRONG = [
  status.INVALID_ARGUMENT,
  status.OUT_OF_RANGE,
  status.FAILED_PRECONDITION,
  status.PERMISSION_DENIED,
  status.UNIMPLEMENTED, // a node of the location service, which stores nothing
];

class Failure extends Error {
  constructor(exitCode, message) {
    super(message);
    this.exitCode = exitCode;
  }
}

function storeAt(address) {
  const proto = fileURLToPath(new URL('../../../proto', import.meta.url));
  // Without `defaults`, a value of no bytes would be undefined.
  const options = { includeDirs: [proto], longs: String, defaults: true, oneofs: true };
  const definition = loadSync('thrifty/store/v1/store.proto', options);
  const { StoreService } = grpc.loadPackageDefinition(definition).thrifty.store.v1;
  return new StoreService(address, grpc.credentials.createInsecure());
}

// Connects before any request is sent, so that a failure here means that nothing was done.
function connected(store, address) {
  return new Promise((resolve, reject) => {
    store.waitForReady(Date.now() + CONNECT_MS, (error) =>
      error ? reject(new Failure(NOTHING_DONE, `no node answers at ${address}: nothing was done`)) : resolve(),
    );
  });
}

function call(store, method, request, writes) {
  return new Promise((resolve, reject) => {
    store[method](request, { deadline: Date.now() + REQUEST_MS }, (error, response) =>
      error ? reject(failure(error, writes)) : resolve(response),
    );
  });
}

// Carries out many requests in one call. Returns for each an exit code, and the value or the error.
async function batch(store, items) {
  const writes = items.some((item) => !item.get);
  const { results } = await call(store, 'batch', { items }, writes);
  if (results.length !== items.length) throw meaning(status.INTERNAL, 'results are missing', !writes);
  return results.map((result, index) => outcome(items[index], result));
}

function outcome(item, { result: came, get, failure: said }) {
  if (came && came in item) return [OK, get?.value ?? 'done'];
  const { code, message, outcomeUnknown } = said ?? { code: status.UNKNOWN, message: 'a result of another kind' };
  // The value did not fit into the answer, but a request of its own can read it.
  if (code === status.OUT_OF_RANGE) return [NOTHING_DONE, `OUT_OF_RANGE: ${message}`];
  // A failure says whether anything was done. A result of an unknown kind doesn't.
  const failed = meaning(code, message, item.get || outcomeUnknown === false);
  return [failed.exitCode, failed.message];
}

// Yields the keys with this prefix. If the stream breaks, the scan resumes after the last page.
async function* scan(store, prefix = Buffer.alloc(0)) {
  let token = Buffer.alloc(0);
  for (let broken = 0; ; broken += 1) {
    let failed = new Failure(NOTHING_DONE, 'the scan stopped before its end');
    try {
      const asked = { prefix, pageToken: token, keysOnly: true };
      for await (const page of store.scan(asked, { deadline: Date.now() + REQUEST_MS })) {
        yield* page.items.map((item) => item.key);
        token = page.pageToken;
        broken = 0;
        if (token.length === 0) return;
      }
    } catch (error) {
      failed = failure(error, false);
    }
    if (failed.exitCode !== NOTHING_DONE || broken === RESUMES) throw failed;
    await sleep(PAUSE_MS * 2 ** broken);
  }
}

// Translates the error of a call to an exit code.
function failure({ code, details, metadata }, writes) {
  // UNAVAILABLE has a RetryInfo if the server sent it, and none if the connection broke.
  const more = metadata?.get('grpc-status-details-bin')[0] ?? '';
  const refused = code === status.UNAVAILABLE && more.includes('google.rpc.RetryInfo');
  return meaning(code, details, refused || code === status.RESOURCE_EXHAUSTED || !writes);
}

// Translates a status to an exit code.
function meaning(code, details, nothingDone) {
  const message = `${status[code]}: ${details}`;
  if (code === status.NOT_FOUND) return new Failure(NOT_FOUND, message);
  if (WRONG.includes(code)) return new Failure(USAGE, message);
  if (nothingDone) return new Failure(NOTHING_DONE, `${message} (try again later)`);
  // ABORTED, DEADLINE_EXCEEDED, a broken connection, and any other error of a write.
  return new Failure(OUTCOME_UNKNOWN, `${message} (it may or may not have happened, and may still happen)`);
}

async function batchItems() {
  let text = '';
  process.stdin.setEncoding('latin1'); // one character per byte
  for await (const more of process.stdin) text += more;
  const lines = text.split('\n');
  if (lines.at(-1) === '') lines.pop();
  return lines.map(batchItem);
}

function batchItem(line) {
  const [, command, ...rest] = /^(\w+) ([^ ]*)(?: (.*))?$/s.exec(line) ?? [];
  const [key, value] = rest.filter((text) => text !== undefined).map((text) => Buffer.from(text, 'latin1'));
  if (command === 'put' && value) return { put: { key, value } };
  if (command === 'get' && !value) return { get: { key } };
  if (command === 'del' && !value) return { delete: { key } };
  throw new Failure(USAGE, 'every line of a batch is put KEY VALUE | get KEY | del KEY: nothing was done');
}

function print(...parts) {
  process.stdout.write(Buffer.concat([...parts, '\n'].map((part) => Buffer.from(part))));
}

async function main(args) {
  const address = args.length > 0 && !Object.hasOwn(ARGUMENTS, args[0]) ? args.shift() : '127.0.0.1:9900';
  const command = args.shift() ?? '';
  let ttlMs;
  if (command === 'put' && args.length === 4 && args[0] === '--ttl-ms' && /^\d{1,15}$/.test(args[1])) {
    [, ttlMs] = args.splice(0, 2);
  }
  if (!Object.hasOwn(ARGUMENTS, command) || !ARGUMENTS[command].includes(args.length)) {
    throw new Failure(USAGE, USAGE_LINE);
  }
  const [key, value] = args.map((text) => Buffer.from(text));
  const items = command === 'batch' ? await batchItems() : [];
  const store = storeAt(address);
  try {
    await connected(store, address);
    if (command === 'put') await call(store, 'put', { key, value, ttlMs }, true);
    if (command === 'del') await call(store, 'delete', { key }, true);
    if (command === 'get') {
      const found = await call(store, 'get', { key }, false);
      process.stdout.write(found.value);
      if (process.stdout.isTTY) process.stdout.write('\n');
    }
    if (command === 'ls') for await (const found of scan(store, key)) print(found);
    if (command === 'batch') {
      const results = await batch(store, items);
      for (const [code, text] of results) print(`${code} `, text);
      const failed = results.map(([code]) => code).filter((code) => code !== OK);
      if (failed.length > 0) throw new Failure(Math.max(...failed), `${failed.length} of ${results.length} failed`);
    }
  } finally {
    store.close();
  }
}

process.stdout.on('error', () => process.exit(141)); // the reader may close the pipe early
try {
  await main(process.argv.slice(2));
} catch (error) {
  if (!(error instanceof Failure)) throw error;
  console.error(`client.mjs: ${error.message}`);
  process.exitCode = error.exitCode;
}
