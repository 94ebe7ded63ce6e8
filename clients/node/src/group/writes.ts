// The writes through one shard. They take effect in the order of their calls, and are repeated while it is held.
//
// A shard has one transaction in progress, because all of them lock the key of its claim. The writes that wait for it
// share the next one. The `Writer` decides when a transaction is sent again, and when it ends.

import { ExhaustedError, LockLostError, OutcomeUnknownError, UnavailableError } from "../errors";
import { type Fence, transactUnder } from "../lock";
import type { Ring } from "../ring/ring";
import { sleep } from "../timers";
import * as clock from "../wire/clock";
import * as pb from "../wire/protocol";
import { OverloadError } from "../wire/status";
import { type Attempted, Writer } from "./writer";

/** The most transactions of all shards of a worker at once. Thousands of shards may save their state together. */
const MAX_TRANSACTIONS = 128;

/** The most writes of one transaction. Full disks still accept the receipt of so many deletes. */
const MAX_WRITES = 100;

/** The most bytes of one transaction, unless it has only one write. */
const MAX_BYTES = 1 << 20;

/** The average pause before a repeat. */
const PAUSE_MS = 100;

/** What the writes need of their shard. */
type Shard = Fence & { readonly token: bigint };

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
  readonly #shard: Shard;
  readonly #writer = new Writer();
  readonly #transactions: Transactions;
  readonly #waiting: Waiting[] = [];
  #isSending = false;

  constructor(ring: Ring, shard: Shard, transactions: Transactions) {
    this.#ring = ring;
    this.#shard = shard;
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

  async #send(writes: pb.Operation[]): Promise<pb.TransactResult[]> {
    let unknown: unknown;
    this.#writer.begin();
    for (;;) {
      try {
        return await this.#transactions.run(() => transactUnder(this.#ring, [this.#fence()], [], writes));
      } catch (error) {
        if (error instanceof OutcomeUnknownError) unknown = error;
        if (this.#writer.attempted(failure(error), clock.now()) === "end") throw unknown ?? error;
      }
      await sleep(PAUSE_MS * (0.5 + Math.random()));
    }
  }

  /** The shard, with the number of the next attempt in its condition. */
  #fence(): Fence {
    const shard = this.#shard;
    const { sequence } = this.#writer;
    const condition = { key: shard.condition.key, number: { token: pb.long(shard.token), sequence } };
    return { condition, checkHeld: () => shard.checkHeld(), lose: () => shard.lose() };
  }
}

function failure(error: unknown): Attempted {
  if (error instanceof OutcomeUnknownError) return "unknown";
  if (error instanceof OverloadError) return "unavailable";
  if (error instanceof ExhaustedError) return "exhausted";
  if (error instanceof UnavailableError) return "unavailable";
  return "refused";
}
