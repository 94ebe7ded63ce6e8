/** A key of 1 to 4096 bytes, or a value of up to 1 MiB. A string stands for its UTF-8. */
export type Bytes = string | Uint8Array;

/** Identifies a write, in the same form as in the tools and over HTTP: `1a28431ca900000-3c9eff6f6d15352c`. */
export type Version = string;

/** How many owners of a key must answer. With `"one"`, reads may return old values. */
export type Consistency = "one" | "quorum" | "all";

export interface ClientOptions {
  /**
   * Nodes of the ring as `HOST[:PORT]`, in an array or separated by commas. The default port is 9900. Without this
   * option, the client uses `THRIFTY_PEER`, or else looks at the ports 9900 to 9925 of this machine.
   */
  peers?: string | readonly string[] | undefined;
  /** A folder that `storectl tls init` or `storectl user add` has written. The default is `THRIFTY_TLS`. */
  tls?: string | undefined;
  /** How long a request may take, including retries: 100 to 60,000. The default is 2000. */
  timeoutMs?: number | undefined;
}

export interface RequestOptions {
  /** The default is `"quorum"`, a majority. A write with a condition can't use another one. */
  consistency?: Consistency | undefined;
}

/** A write may have one condition. If that does not hold, the write fails with `ConditionNotMetError`. */
export interface Conditions {
  /** If true, the key must have no value. */
  ifAbsent?: boolean;
  /** If true, the key must have a value. */
  ifExists?: boolean;
  /** The key must have the value of this version. */
  ifVersion?: Version;
}

export interface PutOptions extends RequestOptions, Conditions, ValueOptions {}

export interface ValueOptions {
  /** The time after which the value expires. By default it never does. */
  ttlMs?: number | undefined;
  /** The MIME type of the value, at most 255 bytes. */
  contentType?: string | undefined;
}

export interface DeleteOptions extends RequestOptions, Omit<Conditions, "ifAbsent"> {}

export interface IncrementOptions {
  /** The time after which a new counter expires. An existing one keeps its expiry. */
  ttlMs?: number | undefined;
}

export interface TouchOptions extends Pick<Conditions, "ifVersion"> {
  /** The time from now after which the value expires; `null` = never. */
  ttlMs: number | null;
}

export interface ScanOptions extends RequestOptions {
  /** Only keys that begin with this. */
  prefix?: Bytes;
  /** Leaves the values empty. */
  keysOnly?: boolean | undefined;
  /** Ends after this many keys. */
  limit?: number | undefined;
  /** Returns the keys in the order of their bytes, also if this is `{}`. */
  order?: Order | undefined;
}

export interface Order {
  /** The lowest key, also `backwards`. */
  first?: Bytes | undefined;
  /** The highest key, also `backwards`. */
  last?: Bytes | undefined;
  /** Begins with the highest key. */
  backwards?: boolean | undefined;
  /** All keys that have this after the prefix become one folder: their beginning up to and with it. */
  delimiter?: Bytes | undefined;
  /** Continues an earlier scan after its last key or folder. */
  after?: Bytes | undefined;
}

/** A result of a scan. */
export interface Scanned extends Found {
  /** Whether a delimiter has folded keys into this one. It has no value, and its version is 0. */
  readonly isFolder: boolean;
}

export interface WatchOptions {
  /** Leaves the values empty. */
  keysOnly?: boolean | undefined;
  /** Continues after the event with this marker, of a watch of the same keys. */
  marker?: string | undefined;
  /** Ends the watch, without an error. */
  signal?: AbortSignal | undefined;
}

export interface TryLockOptions {
  /** How long the lock outlives a holder that dies: at least 500. The default is 10,000. */
  ttlMs?: number | undefined;
  /** A text that others can read with `lockHolder`, such as the name of this host. */
  text?: string | undefined;
  /** How many clients may hold the lock at once: 1 to 100. The default is 1. */
  holders?: number | undefined;
}

export interface LockOptions extends TryLockOptions {
  /**
   * Ends the wait: `lock` then rejects with the signal's reason. It has no effect on a lock that is held. At the end of
   * an `AbortSignal.timeout`, a caller still gets a semaphore that is free.
   */
  signal?: AbortSignal | undefined;
}

export interface TransactOptions {
  /** For how long the function may run again after conflicts. The default is 10,000. */
  timeoutMs?: number | undefined;
}

/** The result of a put, delete or touch. */
export interface Written {
  readonly version: Version;
}

// Only for a class does TypeScript know that `{ ...found }` leaves out the getter.
/** A key with its value. A transaction's own writes have no version yet, and their expiry is an estimate. */
export declare class Value {
  /** The key as text. Use `keyBytes` if your keys are not UTF-8. */
  readonly key: string;
  readonly keyBytes: Buffer;
  readonly value: Buffer;
  /** The value as text. Throws `InvalidError` if the value is not UTF-8. */
  get text(): string;
  /** The MIME type that the writer gave; may be empty. */
  readonly contentType: string;
  /** When the value expires, in milliseconds since 1970; `undefined` = never. */
  readonly expiresAtMs: number | undefined;
}

/** A key with its value, as the ring has stored it. */
export declare class Found extends Value {
  readonly version: Version;
  /** Whether this is a hash, set, list or stream that is too large for one value. Reading `value` then throws. */
  get isLargeCollection(): boolean;
}

/** A key that has a hash, set, list or stream which is too large for one value. */
export type Large = Pick<Found, "key" | "keyBytes" | "version">;

/** A key that has no value any more. */
export interface Deleted extends Pick<Found, "key" | "keyBytes"> {
  /** The version of the delete, or of the value that has expired; `undefined` if the ring has forgotten the key. */
  readonly version: Version | undefined;
  /** When the value has expired, in milliseconds since 1970, if the ring still knows that it has. */
  readonly expiredAtMs: number | undefined;
}

/** One request of a batch. */
export type BatchItem =
  | ({ type: "get"; key: Bytes } & RequestOptions)
  | ({ type: "put"; key: Bytes; value: Bytes } & PutOptions)
  | ({ type: "delete"; key: Bytes } & DeleteOptions);

/** The result of one request of a batch, as in `Promise.allSettled`. */
export type BatchResult<Item = BatchItem> = PromiseSettledResult<
  Item extends { type: "get" } ? Found | undefined : Written
>;

/**
 * What a watch reports.
 *
 * - `reset`: The current values follow. At the next `synced`, drop the keys that were not among them.
 * - `put`, `delete`: A key has this value, or none any more.
 * - `large`: A key has a collection above 1 MiB, which is no value. Forget its last one.
 * - `synced`: The watch has caught up, after its start or a new connection.
 * - `interrupted`: No node can serve the watch now. It keeps trying, and `synced` follows.
 */
export type WatchEvent = { readonly marker: string } & (
  | { readonly type: "reset" }
  | ({ readonly type: "put" } & Found)
  | ({ readonly type: "large" } & Large)
  | ({ readonly type: "delete" } & Deleted)
  | { readonly type: "synced" }
  | { readonly type: "interrupted"; readonly reason: string }
);

export type TransactionFunction<T> = (tx: Transaction) => T | PromiseLike<T>;

/**
 * The handle that `transact` passes to its function. Reads see the writes of this handle. Writes are only noted here,
 * so they return nothing. They are sent when the function returns.
 */
export interface Transaction {
  /** Reads the value of a key; `undefined` if it has none. */
  get(key: Bytes): Promise<Value | undefined>;
  /** Reads several keys with one request. */
  getMany(keys: readonly Bytes[]): Promise<(Value | undefined)[]>;
  /** Stores a value under a key. */
  put(key: Bytes, value: Bytes, options?: ValueOptions): void;
  /** Deletes a key. It is no error if the key has no value. */
  delete(key: Bytes): void;
  /** Adds to a number without reading it, so that it causes no conflict. A key without a value counts as 0. */
  increment(key: Bytes, by?: number | bigint, options?: IncrementOptions): void;
  /** Changes when a value expires. If the key has no value, `transact` fails with `ConditionNotMetError`. */
  touch(key: Bytes, options: Pick<TouchOptions, "ttlMs">): void;
  /** Lets the transaction take effect only while `lock` is held. Otherwise `transact` fails with `LockLostError`. */
  requireLock(lock: Lock): void;
  /** The same for a shard: the transaction takes effect only while this worker holds it. */
  requireShard(shard: Shard): void;
}

/** What the ring knows of the holder of a lock. */
export interface LockHolder {
  /** The text that the holder gave; may be empty. */
  readonly text: string;
  /** When the lock expires unless it is renewed, in milliseconds since 1970. */
  readonly expiresAtMs: number;
}

/** A lock that this client has taken. It renews itself until it is released or lost. */
export interface Lock {
  /** The fencing token: each holder of a lock has a higher one than all before it. */
  readonly token: bigint;
  /** Aborts when the lock is lost or released. Stop at once what needs the lock. */
  readonly signal: AbortSignal;
  /** Whether this client still holds the lock. Unlike `signal`, this is current even while the event loop is busy. */
  readonly isHeld: boolean;
  /** Stores a value only if this lock is held at that moment. Otherwise it fails with `LockLostError`. */
  put(key: Bytes, value: Bytes, options?: ValueOptions): Promise<Written>;
  /** Deletes a key only if this lock is held at that moment. Otherwise it fails with `LockLostError`. */
  delete(key: Bytes): Promise<Written>;
  /** Gives the lock back, also one that was broken. This never fails: without the ring, the lock expires. */
  release(): Promise<void>;
  /** Releases the lock at the end of the scope of `await using`. */
  [Symbol.asyncDispose](): Promise<void>;
}

export type ShardFunction<T> = (shard: Shard) => T | PromiseLike<T>;

/** What a worker says about itself, and what it does with its shards. */
export interface GroupOptions extends ElectionOptions {
  /** The number of shards: a power of two up to 4096. The first worker decides it. The default is 256. */
  shards?: number | undefined;
}

export interface ElectionOptions {
  /** The worker's own name in the group, such as the name of its host or pod. */
  name: string;
  /** Where others reach this worker. */
  address?: string | undefined;
  /** Up to 64 texts for others to read. They have at most 2048 bytes together with the name and the address. */
  labels?: Readonly<Record<string, string>> | undefined;
  /** Its share of the shards, relative to the other workers: 1 to 1,000,000. The default is 1. */
  weight?: number | undefined;
  /** How long others wait for its shards if it dies: a second to an hour. The default is 10,000. */
  leaseMs?: number | undefined;
  /** How long its shards wait for a worker of its name after it has left or died. The default is 0. */
  graceMs?: number | undefined;
  /** How long it may take to give a shard away. Then it loses its lease. The default is 30,000. */
  handoverMs?: number | undefined;
  /**
   * Runs for each shard that the worker gets, and has to end after `shard.signal` aborts. If it returns earlier, the
   * worker keeps the shard. If it fails, there is a warning, and the worker hands the shard back after a second.
   */
  run?: ShardFunction<unknown> | undefined;
}

/** This program as a worker of a group. If it loses its lease, it joins again by itself. It keeps the process alive. */
export interface Group {
  /** The shards that this worker holds and doesn't have to give away, by number. */
  readonly shards: Shard[];
  /** The number of the group's shards. */
  readonly shardCount: number;
  /**
   * Calls `body` with the shard of a key, and returns its result. A handover waits for it. Fails with `NotMineError` if
   * this worker doesn't have the key now.
   */
  hold<T>(key: Bytes, body: ShardFunction<T>): Promise<T>;
  /**
   * Hands all shards over and leaves, and settles like `ended`. If no node answers or the work doesn't end, that takes
   * until the lease has ended. If `run` or a `hold` awaits it, it returns when the other shards are handed over.
   */
  leave(): Promise<void>;
  /**
   * Resolves when the worker has left. It rejects with `CleanupError` if `run` has failed in any handover, and with the
   * reason if the ring refuses the worker for good. Unless you handle that, it ends the process.
   */
  readonly ended: Promise<void>;
  /** Leaves at the end of the scope of `await using`. */
  [Symbol.asyncDispose](): Promise<void>;
}

/** A shard that was granted to this worker, with one token. */
export interface Shard {
  /** Its number, from 0. */
  readonly number: number;
  /** The fencing token: each holder of a shard has a higher one than all before it. */
  readonly token: bigint;
  /** Aborts when the shard has to be handed over and its last `hold` has ended, or at once when it is lost. */
  readonly signal: AbortSignal;
  /** Aborts as soon as the shard has to be handed over, or is lost. A long `hold` should end then. */
  readonly revoked: AbortSignal;
  /** Whether this worker holds the shard, also during a handover. This is current even while the event loop is busy. */
  readonly isHeld: boolean;
  /** The key of the ring under which this shard keeps a key: `GROUP/NUMBER/KEY`. */
  key(key: string): string;
  key(key: Bytes): Bytes;
  /** Reads a key of this shard; `undefined` if it has no value. */
  get(key: Bytes): Promise<Found | undefined>;
  /**
   * Stores a value under a key of this shard, if this worker holds it. Otherwise it fails with `LockLostError`. The
   * writes through a shard keep their order. After a failure that may pass, they are repeated while it is held.
   */
  put(key: Bytes, value: Bytes, options?: ValueOptions): Promise<Written>;
  /** Deletes a key of this shard, if this worker holds it. Otherwise it fails with `LockLostError`. */
  delete(key: Bytes): Promise<Written>;
}

/** A worker of a group, as others see it. */
export interface GroupWorker {
  readonly name: string;
  /** Where others reach it; may be empty. */
  readonly address: string;
  readonly labels: Readonly<Record<string, string>>;
  readonly weight: number;
}

/** The holder of a shard. */
export interface Owner extends GroupWorker {
  /** The number of the shard. */
  readonly shard: number;
  /** The worker's token for it. In JSON, it is a decimal string. */
  readonly token: bigint;
}

export type RouterWatchOptions = Pick<WatchOptions, "signal">;

/**
 * Knows the workers of a group, and who has which key. While no node answers, it keeps what it knew last. It keeps the
 * process alive until it or its client is closed.
 */
export interface Router {
  /** The active workers, by name. */
  readonly workers: readonly GroupWorker[];
  /** The worker that has a key; `undefined` while its shard has no holder. */
  owner(key: Bytes): Owner | undefined;
  /** Reports the active workers, and then the newest ones after each change. It ends when the router is closed. */
  watch(options?: RouterWatchOptions): AsyncGenerator<readonly GroupWorker[], void>;
  /** Stops following the group. */
  close(): void;
  /** Closes the router at the end of the scope of `using`. */
  [Symbol.dispose](): void;
}
