// The writes through one shard. They take effect in the order of their calls, and are repeated while it is held.
//
// A shard has one transaction in progress, because all of them lock the key of its claim. The writes that wait for it
// share the next one. An attempt whose outcome is unknown may still take effect until its timeout. Its repeat has the
// same values, so it goes out at once. But its callers and all later writes wait for that timeout.

import { setTimeout as sleep } from "node:timers/promises";
import { ExhaustedError, LockLostError, OutcomeUnknownError, UnavailableError } from "../errors";
import { type Fence, transactUnder } from "../lock";
import type { Ring } from "../ring/ring";
import * as clock from "../wire/clock";
import type * as pb from "../wire/protocol";

/** The most transactions of all shards of a worker at once. Thousands of shards may save their state together. */
const MAX_TRANSACTIONS = 128;

/** The most writes of one transaction, and the most bytes unless it has only one. */
const MAX_WRITES = 256;
const MAX_BYTES = 1 << 20;

/** The average pause before a repeat. */
const PAUSE_MS = 100;

/** How long a write is repeated while the ring is overloaded or full. A full ring would keep its caller for ever. */
const EXHAUSTED_FOR_MS = 10_000;

interface Waiting {
  write: pb.Operation;
  resolve(result: pb.TransactResult): void;
  reject(error: unknown): void;
}

/** Limits the transactions of one worker. */
export class Transactions {
  #running = 0;
  readonly #waiting: (() => void)[] = [];

  async run<T>(transaction: () => Promise<T>): Promise<T> {
    if (this.#running++ >= MAX_TRANSACTIONS) await new Promise<void>((resolve) => this.#waiting.push(resolve));
    try {
      return await transaction();
    } finally {
      this.#running--;
      this.#waiting.shift()?.();
    }
  }
}

export class Writes {
  readonly #ring: Ring;
  readonly #fence: Fence;
  readonly #transactions: Transactions;
  readonly #waiting: Waiting[] = [];
  #isSending = false;

  constructor(ring: Ring, fence: Fence, transactions: Transactions) {
    this.#ring = ring;
    this.#fence = fence;
    this.#transactions = transactions;
  }

  write(write: pb.Operation): Promise<pb.TransactResult> {
    return new Promise((resolve, reject) => {
      this.#waiting.push({ write, resolve, reject });
      if (!this.#isSending) void this.#sendAll();
    });
  }

  async #sendAll(): Promise<void> {
    this.#isSending = true;
    while (this.#waiting.length > 0) {
      let [count, bytes] = [0, 0];
      for (const { write } of this.#waiting.slice(0, MAX_WRITES)) {
        bytes += write.key.length + (write.kind === "put" ? (write.value?.length ?? 0) : 0);
        if (bytes <= MAX_BYTES) count++;
      }
      await this.#carryOut(this.#waiting.splice(0, Math.max(count, 1)));
    }
    this.#isSending = false;
  }

  async #carryOut(batch: Waiting[]): Promise<void> {
    try {
      const results = await this.#send(batch.map(({ write }) => write));
      batch.forEach(({ resolve }, at) => resolve(results[at]!));
    } catch (error) {
      // Otherwise one of them may be the reason, and the others need not fail with it.
      const concernsAll = [LockLostError, OutcomeUnknownError, ExhaustedError].some((type) => error instanceof type);
      for (const waiting of batch) {
        if (concernsAll || batch.length === 1) waiting.reject(error);
        else await this.#carryOut([waiting]);
      }
    }
  }

  /** Settles when none of its attempts can take effect any more. */
  async #send(writes: pb.Operation[]): Promise<pb.TransactResult[]> {
    let unknown: { error: OutcomeUnknownError; until: number } | undefined;
    let exhaustedAt: number | undefined;
    try {
      for (;;) {
        try {
          return await this.#transactions.run(() => transactUnder(this.#ring, [this.#fence], [], writes));
        } catch (error) {
          const now = clock.now();
          const isOverload = error instanceof ExhaustedError && now < (exhaustedAt ??= now) + EXHAUSTED_FOR_MS;
          if (error instanceof OutcomeUnknownError) unknown = { error, until: now + this.#ring.settings.timeoutMs };
          else if (!isOverload && !(error instanceof UnavailableError)) throw unknown?.error ?? error;
        }
        await sleep(PAUSE_MS * (0.5 + Math.random()));
      }
    } finally {
      if (unknown) await sleep(Math.max(0, unknown.until - clock.now()));
    }
  }
}
