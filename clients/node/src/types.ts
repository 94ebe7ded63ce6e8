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
}

export interface LockOptions extends TryLockOptions {
  /** Ends the wait: `lock` then rejects with the signal's reason. It has no effect on a lock that is held. */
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
}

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
 * - `synced`: The watch has caught up, after its start or a new connection.
 * - `interrupted`: No node can serve the watch now. It keeps trying, and `synced` follows.
 */
export type WatchEvent = { readonly marker: string } & (
  | { readonly type: "reset" }
  | ({ readonly type: "put" } & Found)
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
  /** Gives the lock back. This never fails: if the ring can't be reached, the lock expires. */
  release(): Promise<void>;
  /** Releases the lock at the end of the scope of `await using`. */
  [Symbol.asyncDispose](): Promise<void>;
}
