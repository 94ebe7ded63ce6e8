// One shard while this worker holds it.

import { setMaxListeners } from "node:events";
import * as check from "../check";
import { LockLostError, ThriftyError } from "../errors";
import type { Fence } from "../lock";
import * as requests from "../requests";
import { got, written } from "../results";
import { send } from "../ring/attempts";
import type { Ring } from "../ring/ring";
import { queueMicrotask, sleep } from "../timers";
import type * as api from "../types";
import * as pb from "../wire/protocol";
import { Marker } from "./deadlock";
import { type Transactions, Writes } from "./writes";

/** How long a shard rests after its work has failed. */
const RESTART_AFTER_MS = 1000;

/** What a shard needs of its worker. */
export interface Holder {
  readonly ring: Ring;
  readonly group: string;
  readonly transactions: Transactions;
  hasLease(): boolean;
  logFailure(shard: number, error: unknown): void;
  /** Tells the node that the work on a shard has failed. */
  giveBack(shard: number, error: unknown): void;
  /** The work on a shard has failed while it was handed over. */
  cleanupFailed(shard: number, error: unknown): void;
}

export class HeldShard implements api.Shard, Fence {
  readonly #ending = new AbortController();
  readonly signal: AbortSignal = this.#ending.signal;
  readonly #revoking = new AbortController();
  readonly revoked: AbortSignal = this.#revoking.signal;
  readonly number: number;
  readonly token: bigint;
  readonly marker = new Marker();
  readonly #holder: Holder;
  readonly #claims: string;
  #stage: "kept" | "revoked" | "lost" | "released" = "kept";
  readonly #writes: Writes;
  /** Whether `run` has begun, and has not ended. */
  #isRunning = false;
  #holds = 0;
  /** Resolves when the shard is no longer kept, and its last hold has ended. */
  readonly #unused = Promise.withResolvers<void>();

  /** `claims` is what the key of its claim begins with. */
  constructor(holder: Holder, number: number, token: number, claims: string) {
    this.number = number;
    this.token = BigInt(token);
    this.#holder = holder;
    this.#claims = claims;
    this.#writes = new Writes(holder.ring, this, holder.transactions);
    setMaxListeners(0, this.signal, this.revoked); // All holds share them.
  }

  get isHeld(): boolean {
    return (this.#stage === "kept" || this.#stage === "revoked") && this.#holder.hasLease();
  }

  /** Whether it doesn't have to be given away. That says nothing about the lease. */
  get isKept(): boolean {
    return this.#stage === "kept";
  }

  get condition(): pb.KeyCondition {
    return { key: Buffer.from(`${this.#claims}${this.number}`), value: Buffer.from(String(this.token)) };
  }

  key(key: string): string;
  key(key: api.Bytes): api.Bytes;
  key(key: api.Bytes): api.Bytes {
    const prefix = `${this.#holder.group}/${this.number}/`;
    const bytes = check.bytes("the key", key, 0, pb.MAX_KEY_BYTES - prefix.length);
    return typeof key === "string" ? prefix + key : Buffer.concat([Buffer.from(prefix), bytes]);
  }

  async get(key: api.Bytes): Promise<api.Found | undefined> {
    const request = requests.get(this.key(key));
    return got(request.key, await send(this.#holder.ring, request));
  }

  async put(key: api.Bytes, value: api.Bytes, options: api.ValueOptions = {}): Promise<api.Written> {
    return this.#write(requests.put(this.key(key), value, check.options(options, ["ttlMs", "contentType"])));
  }

  async delete(key: api.Bytes): Promise<api.Written> {
    return this.#write(requests.remove(this.key(key)));
  }

  checkHeld(): void {
    if (!this.isHeld) throw new LockLostError(`this worker no longer holds ${this.#name}; nothing was done`);
  }

  /** Keeps the shard until `body` has ended. The caller has checked that it is kept. */
  async hold<T>(body: api.ShardFunction<T>): Promise<T> {
    this.#holds++;
    try {
      return await this.marker.call(body, this);
    } finally {
      this.#holds--;
      this.#notify();
    }
  }

  /** Does the work on this shard, and resolves when it can be released. Never rejects. */
  async work(run: api.ShardFunction<unknown> | undefined): Promise<void> {
    try {
      // The start of an earlier shard may have blocked the event loop until the end of the lease.
      this.#isRunning = this.isHeld;
      if (this.#isRunning && run) await this.marker.call(run, this);
      this.#isRunning = false;
    } catch (error) {
      this.#isRunning = false;
      if (!this.#isNormalEnd(error)) await this.#failed(error);
    }
    await this.#unused.promise;
    this.#stage = "released";
    this.marker.settle();
  }

  revoke(): void {
    if (this.isKept) this.#reach("revoked");
  }

  lose(): void {
    if (this.#stage === "revoked" && this.#isRunning) {
      this.#holder.cleanupFailed(this.number, new LockLostError("the shard was lost before its work had ended"));
    }
    if (this.#stage !== "released") this.#reach("lost");
    this.marker.settle();
  }

  get #name(): string {
    return `shard ${this.number} of the group "${this.#holder.group}"`;
  }

  async #write(write: pb.Operation): Promise<api.Written> {
    return written(await this.#writes.write(write));
  }

  #isNormalEnd(error: unknown): boolean {
    if (error instanceof LockLostError && !this.isHeld && this.#stage !== "revoked") return true;
    // Node's own functions reject with an AbortError, whose cause is the reason.
    const reasons = [error, (error as Error | undefined)?.cause];
    return [this.signal, this.revoked].some((signal) => signal.aborted && reasons.includes(signal.reason));
  }

  async #failed(error: unknown): Promise<void> {
    this.#holder.logFailure(this.number, error);
    if (this.#stage === "revoked") this.#holder.cleanupFailed(this.number, error);
    if (!this.isKept) return;
    this.revoke();
    await sleep(RESTART_AFTER_MS);
    this.#holder.giveBack(this.number, error);
  }

  #reach(stage: "revoked" | "lost"): void {
    this.#stage = stage;
    // The listeners of the signals must not run before the worker has marked its other shards.
    queueMicrotask(() => this.#notify());
  }

  #notify(): void {
    if (this.isKept) return;
    const reason = () => new ThriftyError(`${this.#name} is ${this.#stage === "lost" ? "lost" : "handed over"}`);
    if (!this.revoked.aborted) this.#revoking.abort(reason());
    if (!this.signal.aborted && (this.#stage === "lost" || this.#holds === 0)) this.#ending.abort(reason());
    if (this.#holds === 0) this.#unused.resolve();
  }
}
