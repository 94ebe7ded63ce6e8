// Calls thrifty with plain gRPC. Every node accepts every request.
//
//     node client.mjs [HOST:PORT] put [--ttl-ms MILLISECONDS] KEY VALUE | get KEY | del KEY
//
// Exit codes: 0 ok, 1 no such key, 2 wrong usage, 3 nothing done, 5 outcome unknown.

import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';

const CONNECT_MS = 2000;
const REQUEST_MS = 5000; // the server gets this deadline, too, and answers in time

const [NOT_FOUND, USAGE, NOTHING_DONE, OUTCOME_UNKNOWN] = [1, 2, 3, 5];
const { status } = grpc;
const WRONG = [
  status.INVALID_ARGUMENT,
  status.OUT_OF_RANGE,
  status.FAILED_PRECONDITION,
  status.PERMISSION_DENIED,
  status.UNIMPLEMENTED, // a node of the location service, which stores nothing
];

const includeDirs = [fileURLToPath(new URL('../../../proto', import.meta.url))];
// Without `defaults`, a value of no bytes would be undefined.
const definition = loadSync('thrifty/store/v1/store.proto', { includeDirs, longs: String, defaults: true });
const { StoreService } = grpc.loadPackageDefinition(definition).thrifty.store.v1;

/**
 * Translates the error of a call to an exit code and a message.
 * @param {grpc.ServiceError} error
 * @param {boolean} reads
 * @returns {[number, string]}
 */
function meaning({ code, details, metadata }, reads) {
  const message = `${status[code]}: ${details}`;
  if (code === status.NOT_FOUND) return [NOT_FOUND, message];
  if (WRONG.includes(code)) return [USAGE, message];
  // UNAVAILABLE has a RetryInfo if the server sent it, and none if the connection broke.
  const more = metadata?.get('grpc-status-details-bin')[0] ?? '';
  const refused = code === status.UNAVAILABLE && more.includes('google.rpc.RetryInfo');
  if (reads || refused || code === status.RESOURCE_EXHAUSTED) return [NOTHING_DONE, `${message} (try again later)`];
  return [OUTCOME_UNKNOWN, `${message} (it may or may not have happened, and may still happen)`];
}

/** @type {(exitCode: number, message: string) => never} */
function fail(exitCode, message) {
  console.error(`client.mjs: ${message}`);
  process.exit(exitCode);
}

const args = process.argv.slice(2);
const address = args[0]?.includes(':') ? args.shift() : '127.0.0.1:9900';
const command = args.shift();
const hasTtl = command === 'put' && args.length === 4 && args[0] === '--ttl-ms' && /^\d{1,15}$/.test(args[1]);
const [, ttlMs] = hasTtl ? args.splice(0, 2) : [];
if (args.length !== { put: 2, get: 1, del: 1 }[command]) {
  fail(USAGE, 'usage: [HOST:PORT] put [--ttl-ms MILLISECONDS] KEY VALUE | get KEY | del KEY');
}
const [key, value] = args.map((text) => Buffer.from(text));

const store = new StoreService(address, grpc.credentials.createInsecure());
const call = (method, ...rest) => promisify(store[method]).call(store, ...rest);
// It connects before it sends the request, so that a failure here means that nothing was done.
await call('waitForReady', Date.now() + CONNECT_MS).catch(() =>
  fail(NOTHING_DONE, `no node answers at ${address}: nothing was done`),
);
const method = command === 'del' ? 'delete' : command;
const response = await call(method, { key, value, ttlMs }, { deadline: Date.now() + REQUEST_MS }).catch((error) =>
  fail(...meaning(error, command === 'get')),
);
store.close();
if (command === 'get') {
  process.stdout.write(response.value);
  if (process.stdout.isTTY) process.stdout.write('\n');
}
