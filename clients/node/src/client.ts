import { setMaxListeners } from "node:events";
import { batch } from "./batch";
import * as check from "./check";
import { Contended } from "./contended";
import { InvalidError } from "./errors";
import { Groups } from "./group/groups";
import * as profile from "./group/profile";
import { Router } from "./group/router";
import { Table } from "./group/table";
import * as locks from "./lock";
import { Locker } from "./locker";
import * as requests from "./requests";
import { got, written } from "./results";
import { send } from "./ring/attempts";
import { Ring } from "./ring/ring";
import { scan, watch } from "./streams";
import * as transactions from "./transaction";
import type * as api from "./types";
import { checkVariables } from "./variables";
import { MAX_TIMEOUT_MS, MAX_TTL_MS } from "./wire/protocol";
import { Tls } from "./wire/tls";

const DEFAULT_TIMEOUT_MS = 2000;

/** A shorter timeout leaves no time to connect, and was probably meant as seconds. */
const MIN_TIMEOUT_MS = 100;

/**
 * A client of one ring. It connects at its first request, and one is enough for a whole process.
 *
 * It sends each request to an owner of the key. If that node fails, it tries another one: for reads, for writes of one
 * key that it can repeat safely, and for other writes if it is certain that nothing was done. No write takes effect
 * twice. If the client can't find out whether one has happened, it fails with `OutcomeUnknownError`.
 */
export class Client {
  readonly #closing = new AbortController();
  readonly #contended = new Contended();
  readonly #groups: Groups;
  readonly #locker: Locker;
  readonly #ring: Ring;

  constructor(options: api.ClientOptions = {}) {
    const {
      peers = process.env.THRIFTY_PEER || undefined,
      tls = process.env.THRIFTY_TLS || undefined,
      timeoutMs = DEFAULT_TIMEOUT_MS,
    } = check.options(options, ["peers", "tls", "timeoutMs"]);
    if (peers === undefined) checkVariables();
    const settings = {
      tls: tls === undefined ? undefined : new Tls(check.string("tls, the path of a folder,", tls)),
      timeoutMs: check.integer("timeoutMs", timeoutMs, MIN_TIMEOUT_MS, MAX_TIMEOUT_MS),
      closed: this.#closing.signal,
    };
    setMaxListeners(0, settings.closed);
    this.#ring = new Ring(settings, peers === undefined ? undefined : check.peers(peers), process.env.THRIFTY_RING);
    this.#groups = new Groups(this.#ring);
    this.#locker = new Locker(this.#ring);
  }

  /** Reads the value of a key; `undefined` if it has none. */
  async get(key: api.Bytes, options?: api.RequestOptions): Promise<api.Found | undefined> {
    const request = requests.get(key, options);
    return got(request.key, await send(this.#ring, request));
  }

  /** Stores a value under a key. */
  async put(key: api.Bytes, value: api.Bytes, options?: api.PutOptions): Promise<api.Written> {
    return written(await send(this.#ring, requests.put(key, value, options)));
  }

  /** Deletes a key. Without a condition, it is no error if the key has no value. */
  async delete(key: api.Bytes, options?: api.DeleteOptions): Promise<api.Written> {
    return written(await send(this.#ring, requests.remove(key, options)));
  }

  /** Adds to a number of 64 bits, and returns the sum. A key without a value counts as 0. */
  async increment(key: api.Bytes, by: number | bigint = 1, options?: api.IncrementOptions): Promise<bigint> {
    const response = await send(this.#ring, requests.increment(key, by, options));
    return BigInt(response.increment!.value);
  }

  /** Changes when a value expires. Fails with `ConditionNotMetError` if the key has no value. */
  async touch(key: api.Bytes, options: api.TouchOptions): Promise<api.Written> {
    return written(await send(this.#ring, requests.touch(key, options)));
  }

  /**
   * Carries out any number of requests: those for the same key in order, others in parallel. Each succeeds or fails on
   * its own, so check the results. If an item is malformed, the batch rejects and sends nothing.
   */
  batch<const Items extends readonly api.BatchItem[]>(
    items: Items,
  ): Promise<{ -readonly [At in keyof Items]: api.BatchResult<Items[At]> }>;
  async batch(items: readonly api.BatchItem[]): Promise<api.BatchResult[]> {
    if (!Array.isArray(items)) throw check.invalid("a batch", "an array", items);
    return batch(this.#ring, Array.from(items, requests.batchItem));
  }

  /** Reads several keys as of one moment. The results have the order of the keys. */
  async getMany(keys: readonly api.Bytes[]): Promise<(api.Found | undefined)[]> {
    return transactions.getMany(this.#ring, requests.gets(keys));
  }

  /**
   * Calls `body` with a handle, and returns its result. Its reads and writes take effect at one moment. If it throws,
   * nothing is written.
   *
   * If another client changes what it has read, `body` runs again, so it should have no other effects. If that still
   * happens after `timeoutMs`, this fails with `ConditionNotMetError`.
   */
  async transact<T>(body: api.TransactionFunction<T>, options: api.TransactOptions = {}): Promise<T> {
    const { timeoutMs = transactions.DEFAULT_TIMEOUT_MS } = check.options(options, ["timeoutMs"]);
    if (typeof body !== "function") throw check.invalid("a transaction", "a function", body);
    check.integer("timeoutMs", timeoutMs, 0, MAX_TTL_MS);
    return transactions.transact(this.#ring, this.#contended, body, timeoutMs);
  }

  /** Lists keys, in order if asked to. A key that exists all the time comes exactly once, even if nodes fail. */
  scan(options?: api.ScanOptions): AsyncGenerator<api.Scanned, void> {
    return scan(this.#ring, requests.scan(options));
  }

  /** Reports the value of a key, and then the newest one after each change. Values in between may be skipped. */
  watch(key: api.Bytes, options: api.WatchOptions = {}): AsyncGenerator<api.WatchEvent, void> {
    return watch(this.#ring, { key: check.key(key), ...requests.watch(options) }, check.signal(options.signal));
  }

  /** Watches all keys with a prefix. Changes of different keys may come in any order. */
  watchPrefix(prefix: api.Bytes, options: api.WatchOptions = {}): AsyncGenerator<api.WatchEvent, void> {
    const request = { prefix: check.prefix(prefix), ...requests.watch(options) };
    return watch(this.#ring, request, check.signal(options.signal));
  }

  /** Waits for this lock, and takes it. Clients get it in the order of their arrival. */
  async lock(key: api.Bytes, options: api.LockOptions = {}): Promise<api.Lock> {
    const { signal } = check.options(options, ["ttlMs", "text", "holders", "signal"]);
    return this.#locker.lock(claim(key, options), holders(options), check.signal(signal));
  }

  /** Takes this lock if it is free, and otherwise returns `undefined`. */
  async tryLock(key: api.Bytes, options: api.TryLockOptions = {}): Promise<api.Lock | undefined> {
    return this.#locker.tryLock(claim(key, check.options(options, ["ttlMs", "text", "holders"])), holders(options));
  }

  /** Returns the text and expiry of a lock; `undefined` if it is free. */
  async lockHolder(key: api.Bytes): Promise<api.LockHolder | undefined> {
    return locks.holder(this.#ring, check.key(key));
  }

  /**
   * Joins a group as a worker, and waits for the first lease. If an earlier worker of the same name was killed, that
   * takes until the end of its lease.
   */
  async group(group: string, options: api.GroupOptions): Promise<api.Group> {
    return this.#groups.join(profile.ofWorker(group, options));
  }

  /** Follows a group, which need not exist yet. Resolves when it knows the current owners. */
  async router(group: string): Promise<api.Router> {
    return Router.start(this.#ring, check.groupName(group), this.#closing.signal);
  }

  /** Takes part in an election, which is a group of one shard. `run` runs while this worker leads. */
  async election(election: string, options: api.ElectionOptions): Promise<api.Group> {
    return this.#groups.join(profile.ofCandidate(election, options));
  }

  /** Returns the leader of an election; `undefined` if it has none now. A group of several shards is refused. */
  async leader(election: string): Promise<api.Owner | undefined> {
    return (await Table.read(this.#ring, check.groupName(election))).leader(election);
  }

  /** Announces this program as an instance of a service, until it leaves or dies. */
  async register(service: string, options: api.ElectionOptions): Promise<api.Group> {
    return this.election(service, options);
  }

  /** Follows the instances of a service, which are the `workers` of the result. */
  async discover(service: string): Promise<api.Router> {
    return this.router(service);
  }

  /**
   * Leaves all groups, releases all locks, ends all watches and routers, and disconnects. Writes that were already sent
   * still get their answers. Afterwards it fails if one of these groups does, see `Group.ended`.
   *
   * A worker waits for its `run` and its holds. So if one of them awaits this, it returns when the other shards
   * are handed over.
   */
  async close(): Promise<void> {
    const reason = new InvalidError("the client is closed; nothing was done: make a new Client");
    // The work on a shard may need the client, and its locks, to clean up.
    await this.#groups.close(reason, async () => {
      await this.#locker.close(reason);
      this.#closing.abort(reason);
    });
  }
}

function claim(key: api.Bytes, { ttlMs = locks.DEFAULT_TTL_MS, text = "" }: api.TryLockOptions): locks.Claim {
  check.bytes("text", check.string("text", text), 0, locks.MAX_TEXT_BYTES);
  return { key: check.key(key), ttlMs: check.integer("ttlMs", ttlMs, locks.MIN_TTL_MS, locks.MAX_TTL_MS), text };
}

function holders(options: api.TryLockOptions): number {
  return check.integer("holders", options.holders ?? 1, 1, locks.MAX_HOLDERS);
}
