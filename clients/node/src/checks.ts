// Reads the keys of all locks of a client together, because they may have been deleted or replaced.
//
// A check only confirms values. Each lock that it can't confirm then reads its key with an ordinary request, which also
// gets past a node that hangs.

import type { Ring } from "./ring/ring";
import { clearInterval, setInterval } from "./timers";

/** The time from one check to the next, which is also the timeout of each. */
const CHECK_MS = 1000;

/** The most keys in one call. The longest ones then fill half of a message. */
const MAX_KEYS = 500;

/** A lock that is held. */
export interface Expected {
  readonly key: Buffer;
  readonly value: Buffer;
  /** A check has not found the value under the key. */
  doubt(): void;
}

export class Checks {
  readonly #ring: Ring;
  readonly #locks = new Set<Expected>();
  #timer: NodeJS.Timeout | undefined;

  constructor(ring: Ring) {
    this.#ring = ring;
  }

  /** Checks a lock until the signal aborts. */
  add(lock: Expected, signal: AbortSignal): void {
    this.#locks.add(lock);
    this.#timer ??= setInterval(() => this.#checkAll(), CHECK_MS).unref();
    signal.addEventListener("abort", () => this.#remove(lock));
  }

  #remove(lock: Expected): void {
    this.#locks.delete(lock);
    if (this.#locks.size > 0) return;
    clearInterval(this.#timer);
    this.#timer = undefined;
  }

  #checkAll(): void {
    const locks = [...this.#locks];
    for (let at = 0; at < locks.length; at += MAX_KEYS) void this.#check(locks.slice(at, at + MAX_KEYS));
  }

  async #check(locks: Expected[]): Promise<void> {
    const keys = locks.map(({ key }) => key);
    const connection = this.#ring.route(keys[0]!, [])?.pipeline.connection;
    const found = await connection?.values(keys, CHECK_MS).catch(() => undefined);
    for (const [at, lock] of locks.entries()) {
      if (this.#locks.has(lock) && !found?.[at]?.equals(lock.value)) lock.doubt();
    }
  }
}
