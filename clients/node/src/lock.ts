// Locks, by the same rules as in the Rust client and `storectl lock`.
//
// The holder stores a random id under the key, on the condition that the key has no value. This value expires unless
// the holder renews it in time. The holder counts that time from before each request, so it gives up first.
// If the lock has a text, a space and the text follow the id. A broken lock has a marker instead, whose id has the
// first half of its holder's id and then zeros.

import { randomBytes } from "node:crypto";
import * as check from "./check";
import type { Checks } from "./checks";
import {
  ConditionNotMetError,
  LockLostError,
  OutcomeUnknownError,
  RefusedError,
  ThriftyError,
  UnavailableError,
} from "./errors";
import * as requests from "./requests";
import { got, written } from "./results";
import { Attempts, send } from "./ring/attempts";
import type { Ring } from "./ring/ring";
import { clearTimeout, performance, setTimeout, sleep } from "./timers";
import type { Bytes, Found, Lock, LockHolder, ValueOptions, Version, Written } from "./types";
import * as pb from "./wire/protocol";
import { NotYetError, UnmetError } from "./wire/status";

/** Only those who list or break locks look at it: any value that expires excludes other holders. */
const CONTENT_TYPE = "application/vnd.thrifty.lock";

export const DEFAULT_TTL_MS = 10_000;

/** A holder needs some time to renew its lock. */
export const MIN_TTL_MS = 500;

/** The longest time that `setTimeout` can wait. */
export const MAX_TTL_MS = 2 ** 31 - 1;

/** The value of a lock begins with an id of 32 bytes and a space. */
export const MAX_TEXT_BYTES = pb.MAX_VALUE_BYTES - 33;

/** The shares of the time to live after which the holder renews the lock, and retries a failed renewal. */
const RENEW_AFTER = 1 / 3;
const RETRY_AFTER = 1 / 20;

/** The most writes to take or release a lock, if their outcome is unknown. On a full ring, all of them may fail. */
const MAX_WRITES = 3;

/**
 * How much longer than the client's timeout a put may take that waits for its turn. A node lets it wait for two
 * minutes, as long as its connection pings the node. The pings also show whether the node hangs.
 */
const WAIT_MS = 130_000;

/**
 * How often a caller that gives up reads the key, because its turn may just have come. The first read may overtake the
 * cancellation of its put, which travels apart from it.
 */
const LAST_READS = 2;

/** The first waiter of a semaphore has a request for each holder. */
export const MAX_HOLDERS = 100;

/** The lock that a caller asks for. */
export interface Claim {
  readonly key: Buffer;
  readonly ttlMs: number;
  readonly text: string;
}

/** A caller that waits for a lock. The nodes keep the queue, so it only asks again with its ticket. */
export class Waiter {
  ticket: string | undefined;
  /** Whether its next put waits for its turn, instead of asking for a ticket. */
  isQueued = false;
  /** Whether its ticket is from the queue of another key. */
  hasOtherTicket = false;
  /** Whether it has found the lock held. */
  isWaiting = false;
  /** Whether its last put has failed without a ticket, and so has not waited. */
  mustPause = false;
  /** The values of its puts that may have taken effect. */
  inDoubt: Buffer[] = [];
  readonly #ticketing = Promise.withResolvers<string>();
  /** Stays pending if it gets the lock without a ticket. */
  readonly firstTicket = this.#ticketing.promise;

  constructor(readonly signal: AbortSignal) {}

  /** One whose first put waits already, with the ticket of a semaphore's queue. */
  static joining(signal: AbortSignal, ticket: string): Waiter {
    const waiter = new Waiter(signal);
    waiter.ticket = ticket;
    waiter.isQueued = true;
    waiter.hasOtherTicket = true;
    waiter.isWaiting = true;
    return waiter;
  }

  /** Its put has not had its turn, and has got this ticket. */
  queue(ticket: string): void {
    this.ticket = ticket;
    this.isQueued = true;
    this.hasOtherTicket = false;
    this.mustPause = false;
    this.#ticketing.resolve(ticket);
  }
}

/** What a client has stored under the key of a lock. */
interface Lease extends Claim {
  readonly value: Buffer;
  version: Version;
  /** When the last successful request began, by `performance.now()`. */
  since: number;
}

/** A lock or a shard, which a transaction can require. */
export interface Fence {
  readonly condition: pb.KeyCondition;
  /** Throws `LockLostError` if the client knows that the condition no longer holds. */
  checkHeld(): void;
  /** The ring has found that the condition no longer holds. */
  lose(): void;
}

/** Takes a lock, unless it has another holder. */
export async function take(ring: Ring, claim: Claim, waiter?: Waiter): Promise<HeldLock | undefined> {
  const { key, ttlMs, text } = claim;
  const values = waiter ? (waiter.inDoubt = waiter.inDoubt.slice(-MAX_WRITES)) : [];
  let version: Version | undefined; // Of a value that one of these writes has stored.
  let failure: Error | undefined;
  for (let writes = 0; writes < MAX_WRITES && (version || !waiter?.signal.aborted); writes++) {
    // Each write has an id of its own. So a late copy of an earlier one is never taken for this one.
    const value = Buffer.from(randomBytes(16).toString("hex") + (text && ` ${text}`));
    values.push(value);
    let since = performance.now();
    const leastLeftMs = version ? 0 : ttlMs * RENEW_AFTER;
    const condition = version ? { ifVersion: version } : { ifAbsent: true };
    const put = requests.put(key, value, { ttlMs, contentType: CONTENT_TYPE, ...condition });
    try {
      const response: pb.PutResponse = await sendPut(ring, put, version ? undefined : waiter);
      version = pb.formatVersion(response.version!);
      since += response.waitedMs;
    } catch (error) {
      if (!(error instanceof ConditionNotMetError || error instanceof OutcomeUnknownError)) throw error;
      if (error instanceof ConditionNotMetError) values.pop();
      if (error instanceof NotYetError && values.length === 0) return undefined;
      const reading = waiter?.signal.aborted ? readAfterCancelling(ring, key, value) : read(ring, key);
      const found = await reading.catch((unread) => {
        // A waiter needs the error of the read, which shows whether this is an outage.
        throw error instanceof OutcomeUnknownError && !waiter?.isWaiting ? error : unread;
      });
      if (found && found.expiresAtMs === undefined) throw noLock(key);
      if (found ? !values.some((own) => own.equals(found.value)) : error instanceof NotYetError) {
        if (error instanceof ConditionNotMetError) values.length = 0;
        return undefined;
      }
      version = found?.version;
      failure = error;
      if (!version || !found?.value.equals(value)) continue;
    }
    if (performance.now() + leastLeftMs < since + ttlMs) return new HeldLock(ring, { ...claim, value, version, since });
    failure = new UnavailableError(`the lock "${key}" expired before the ring answered: use a longer ttlMs`);
  }
  // The caller has given up, or the holder has released the lock since.
  if (waiter?.signal.aborted || failure instanceof ConditionNotMetError) return undefined;
  throw failure;
}

async function sendPut(ring: Ring, put: pb.Request<"put">, waiter: Waiter | undefined): Promise<pb.PutResponse> {
  if (!waiter) return (await send(ring, put, { isOfLock: true })).put!;
  const { ticket = "0", hasOtherTicket: wantsTicket, signal } = waiter;
  const waitMs = pb.MAX_TTL_MS;
  try {
    if (!waiter.isQueued) return (await send(ring, { ...put, waitMs, wantsTicket: true }, { isOfLock: true })).put!;
    const { node } = await new Attempts(ring, put.key, { signal }).next();
    return await node.putInTurn({ ...put, waitMs, ticket, wantsTicket }, ring.settings.timeoutMs + WAIT_MS, signal);
  } catch (error) {
    if (error instanceof NotYetError && error.neverExpires) throw noLock(put.key);
    if (error instanceof NotYetError) {
      waiter.queue(error.ticket);
    } else if (error instanceof ConditionNotMetError) {
      waiter.mustPause = true;
    }
    throw error;
  }
}

/** How many callers hold a lock or wait for it. A free one has none. */
export async function countCallers(ring: Ring, key: Buffer): Promise<number> {
  const { get } = await send(ring, { ...requests.get(key), countWaiters: true });
  if (!get) return 0;
  if (get.expiresAtMs === undefined) throw noLock(key);
  return 1 + (get.waiters ?? 0);
}

export async function holder(ring: Ring, key: Buffer): Promise<LockHolder | undefined> {
  const found = got(key, await send(ring, requests.get(key)));
  if (!found) return undefined;
  if (found.expiresAtMs === undefined) throw noLock(key);
  return { text: /^[\da-f]{32} (.*)/s.exec(found.value.toString())?.[1] ?? "", expiresAtMs: found.expiresAtMs };
}

/** Sends a transaction that also requires these locks and shards. Their conditions come first. */
export async function transactUnder(
  ring: Ring,
  fences: Fence[],
  conditions: pb.KeyCondition[],
  writes: pb.Operation[],
): Promise<pb.TransactResult[]> {
  for (const fence of fences) fence.checkHeld();
  const request = requests.transact([...fences.map((fence) => fence.condition), ...conditions], writes);
  try {
    return (await send(ring, request)).transact!.results;
  } catch (error) {
    const lost = error instanceof UnmetError ? fences[error.position] : undefined;
    lost?.lose();
    lost?.checkHeld();
    throw error;
  }
}

function noLock(key: Buffer): RefusedError {
  return new RefusedError(`"${key}" has a value that never expires, so it is no lock: choose another name`);
}

async function read(ring: Ring, key: Buffer): Promise<Found | undefined> {
  return got(key, await send(ring, requests.get(key), { isOfLock: true }));
}

/** Reads a key after the put of this value was cancelled. */
async function readAfterCancelling(ring: Ring, key: Buffer, value: Buffer): Promise<Found | undefined> {
  let found: Found | undefined;
  for (let reads = 0; reads < LAST_READS && !found?.value.equals(value); reads++) found = await read(ring, key);
  return found;
}

export class HeldLock implements Lock, Fence {
  readonly #ending = new AbortController();
  readonly signal: AbortSignal = this.#ending.signal;
  readonly token: bigint;
  readonly #ring: Ring;
  readonly #lease: Lease;
  /** Resolves when it has ended, and its value is deleted if that is possible. */
  readonly ended: Promise<void>;
  /** Whether its key may have its marker, which stays until its holder has stopped. */
  #mayBeBroken = false;
  #expiry: NodeJS.Timeout | undefined;
  #cleanup: Promise<void> | undefined;

  constructor(ring: Ring, lease: Lease) {
    this.token = BigInt(pb.parseVersion(lease.version)!.hlc);
    this.#ring = ring;
    this.#lease = lease;
    this.ended = this.#keep();
  }

  get isHeld(): boolean {
    return !this.signal.aborted && this.#msUntil(1) > 0;
  }

  /** Holds as long as the ring has this holder's value. Renewals change only its version. */
  get condition(): pb.KeyCondition {
    return { key: this.#lease.key, value: this.#lease.value };
  }

  async put(key: Bytes, value: Bytes, options: ValueOptions = {}): Promise<Written> {
    return this.#write(requests.put(key, value, check.options(options, ["ttlMs", "contentType"])));
  }

  async delete(key: Bytes): Promise<Written> {
    return this.#write(requests.remove(key));
  }

  checkHeld(): void {
    if (this.isHeld) return;
    const why = this.signal.reason?.message ?? `the lock "${this.#lease.key}" is lost, because it has expired`;
    throw new LockLostError(`${why}; nothing was done: take the lock again, and read what it protects`);
  }

  /** Ends the lock, because the ring no longer has this holder's value. */
  lose(): void {
    this.#mayBeBroken = true;
    this.#end("is lost, because its key has expired, or was deleted or overwritten");
  }

  /** Lets the checks of its client notice if its key is deleted or replaced. */
  checkWith(checks: Checks): void {
    const { key, value } = this.#lease;
    if (this.isHeld) checks.add({ key, value, doubt: () => this.#check() }, this.signal);
  }

  /** Lets the delete of its value wait for `cleanup`, which must not reject. */
  releaseAfter(cleanup: Promise<void>): void {
    this.#cleanup = cleanup;
  }

  async release(): Promise<void> {
    this.#end("was released");
    await this.ended;
    if (this.#mayBeBroken) await this.#deleteMarker().catch(() => {}); // Then it expires.
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  async #write(write: pb.Operation): Promise<Written> {
    return written((await transactUnder(this.#ring, [this], [], [write]))[0]!);
  }

  /** Renews the lock until it is released or lost, and then deletes it. Never rejects. */
  async #keep(): Promise<void> {
    const { key, ttlMs } = this.#lease;
    const { signal } = this;
    let detail = "";
    const expire = () => this.#end(`is lost, because it could not be renewed in time${detail}`);
    while (this.isHeld) {
      clearTimeout(this.#expiry);
      this.#expiry = setTimeout(expire, this.#msUntil(1)).unref();
      try {
        const pauseMs = Math.max(this.#msUntil(RENEW_AFTER), detail ? ttlMs * RETRY_AFTER : 0);
        await sleep(pauseMs, undefined, { signal, ref: false });
        const since = performance.now();
        await this.#change((ifVersion) => requests.touch(key, { ttlMs, ifVersion }));
        if (this.isHeld) this.#lease.since = since;
        detail = "";
      } catch (error) {
        // The next round tries again, if the lock is still held.
        detail = ` (${(error as Error).message})`;
      }
    }
    expire();
    await this.#cleanup;
    // The condition makes it safe to repeat the delete. If it still fails, the value expires.
    for (let writes = 0; writes < MAX_WRITES; writes++) {
      try {
        return await this.#change((ifVersion) => requests.remove(key, { ifVersion }));
      } catch (error) {
        if (!(error instanceof OutcomeUnknownError)) return;
      }
    }
  }

  /** Reads the key in the background, so that no renewal waits for that. */
  #check(): void {
    const { key, value } = this.#lease;
    const checked = (found: Found | undefined) => this.isHeld && !found?.value.equals(value) && this.lose();
    send(this.#ring, requests.get(key)).then(
      (response) => checked(got(key, response)),
      () => {},
    );
  }

  async #deleteMarker(): Promise<void> {
    const { key, value } = this.#lease;
    const found = await read(this.#ring, key);
    this.#mayBeBroken = false;
    if (found?.value.toString("latin1", 0, 32) !== value.toString("latin1", 0, 16).padEnd(32, "0")) return;
    await send(this.#ring, requests.remove(key, { ifVersion: found.version }), { isOfLock: true });
  }

  /** Writes the key, on the condition that it still has the id of this holder. */
  async #change(request: (version: Version) => pb.Request): Promise<void> {
    const lease = this.#lease;
    const timeoutMs = Math.min(this.#ring.settings.timeoutMs, lease.ttlMs * RENEW_AFTER);
    const write = async (version: Version) => {
      lease.version = written(await send(this.#ring, request(version), { timeoutMs, isOfLock: true })).version;
    };
    try {
      await write(lease.version);
    } catch (error) {
      if (!(error instanceof ConditionNotMetError)) throw error;
      // A renewal with an unknown outcome may have changed the version.
      const found = await read(this.#ring, lease.key);
      if (found?.value.equals(lease.value)) await write(found.version);
      else this.lose();
    }
  }

  /** The time until this share of the time to live has passed. */
  #msUntil(share: number): number {
    return Math.max(0, this.#lease.since + this.#lease.ttlMs * share - performance.now());
  }

  #end(how: string): void {
    clearTimeout(this.#expiry);
    this.#ending.abort(new ThriftyError(`the lock "${this.#lease.key}" ${how}`));
  }
}
