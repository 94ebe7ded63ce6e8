// The locks that one client holds or waits for.
//
// Each caller makes its first attempt at once, so that it learns of errors. If the lock is held, it waits in the queue
// of the key's coordinator.

import { setMaxListeners } from "node:events";
import { Checks } from "./checks";
import { UnavailableError } from "./errors";
import { type Claim, countCallers, type HeldLock, take, Waiter } from "./lock";
import type { Ring } from "./ring/ring";
import { type Locks, Semaphore } from "./semaphore";
import { unlessAborted, withSignal } from "./signals";
import { sleep } from "./timers";
import type { Lock } from "./types";

/** The pause after a failure, and after an answer that the lock is held which has no ticket. */
const POLL_MS = 100;

export class Locker implements Locks {
  readonly #ring: Ring;
  readonly #checks: Checks;
  readonly #closing = new AbortController();
  /** The attempts that are in progress, or whose lock is not yet released. They never reject. */
  readonly #attempts = new Set<Promise<Lock | undefined>>();

  constructor(ring: Ring) {
    this.#ring = ring;
    this.#checks = new Checks(ring);
    setMaxListeners(0, this.#closing.signal);
  }

  async lock(claim: Claim, holders: number, signal?: AbortSignal): Promise<Lock> {
    return withSignal([this.#closing.signal, signal], ({ signal: ending }) =>
      holders === 1 ? this.wait(claim, new Waiter(ending)) : new Semaphore(this, claim, holders).lock(ending),
    );
  }

  async tryLock(claim: Claim, holders: number): Promise<Lock | undefined> {
    return holders === 1 ? this.attempt(claim) : new Semaphore(this, claim, holders).tryLock();
  }

  /** Releases all locks. Waiters and later callers fail with `reason`. */
  async close(reason: Error): Promise<void> {
    this.#closing.abort(reason);
    await Promise.all([...this.#attempts].map(async (attempt) => (await attempt)?.release()));
  }

  countCallers(key: Buffer): Promise<number> {
    return countCallers(this.#ring, key);
  }

  async attempt(claim: Claim, waiter?: Waiter): Promise<HeldLock | undefined> {
    this.#closing.signal.throwIfAborted();
    const taking = take(this.#ring, claim, waiter);
    const attempt = taking.catch(() => undefined);
    const forget = () => this.#attempts.delete(attempt);
    this.#attempts.add(attempt);
    const lock = await attempt;
    if (lock) {
      lock.checkWith(this.#checks);
      void lock.ended.then(forget);
    } else forget();
    this.#closing.signal.throwIfAborted();
    return taking;
  }

  async wait(claim: Claim, waiter: Waiter): Promise<HeldLock> {
    const { signal } = waiter;
    for (; ; waiter.isWaiting = true) {
      signal.throwIfAborted();
      try {
        const lock = await this.attempt(claim, waiter);
        if (lock) return await unlessAborted(lock, signal);
        if (waiter.mustPause) await sleep(POLL_MS);
      } catch (error) {
        signal.throwIfAborted();
        if (!(error instanceof UnavailableError && waiter.isWaiting)) throw error;
        await sleep(POLL_MS);
      }
    }
  }
}
