// The locks that one client holds or waits for.
//
// Each caller makes its first attempt at once, so that it learns of errors. If the lock is held, it waits in the queue
// of the key's coordinator.
//
// A semaphore consists of the locks `KEY`, `KEY#2`, `KEY#3` and so on. Its waiters queue for the lock `KEY#queue`, so
// only the first of them waits for those.

import { setMaxListeners } from "node:events";
import { UnavailableError } from "./errors";
import { type Claim, type HeldLock, holder, take, Waiter } from "./lock";
import type { Ring } from "./ring/ring";
import { sleep } from "./timers";
import type { Lock } from "./types";

/** The pause after a failure, and after an answer that the lock is held which has no ticket. */
const POLL_MS = 100;

/** The longest `ttlMs` of the lock for which the waiters of a semaphore queue. A dead one blocks them so long. */
const QUEUE_TTL_MS = 5000;

export class Locker {
  readonly #ring: Ring;
  readonly #closing = new AbortController();
  /** The attempts that are in progress, or whose lock is not yet released. They never reject. */
  readonly #attempts = new Set<Promise<Lock | undefined>>();

  constructor(ring: Ring) {
    this.#ring = ring;
    setMaxListeners(0, this.#closing.signal);
  }

  async lock(claim: Claim, holders: number, signal?: AbortSignal): Promise<Lock> {
    return withSignal([this.#closing.signal, signal], async ({ signal: ending }) => {
      if (holders === 1) return this.#wait(claim, new Waiter(ending));
      const queue = { ...named(claim, "queue"), ttlMs: Math.min(claim.ttlMs, QUEUE_TTL_MS) };
      const first = await this.#wait(queue, new Waiter(ending));
      try {
        const free = await this.tryLock(claim, holders).catch((error) => {
          if (!(error instanceof UnavailableError)) throw error;
        });
        const lock = free ?? (await this.#waitForAny(all(claim, holders), ending));
        return await unlessAborted(lock, ending);
      } finally {
        void first.release();
      }
    });
  }

  async tryLock(claim: Claim, holders: number): Promise<Lock | undefined> {
    if (holders === 1) return this.#attempt(claim);
    const claims = all(claim, holders);
    const found = await Promise.all(claims.map(({ key }) => holder(this.#ring, key)));
    for (const free of claims.filter((_, at) => !found[at])) {
      const lock = await this.#attempt(free);
      if (lock) return lock;
    }
    return undefined;
  }

  /** Releases all locks. Waiters and later callers fail with `reason`. */
  async close(reason: Error): Promise<void> {
    this.#closing.abort(reason);
    await Promise.all([...this.#attempts].map(async (attempt) => (await attempt)?.release()));
  }

  async #attempt(claim: Claim, waiter?: Waiter): Promise<HeldLock | undefined> {
    this.#closing.signal.throwIfAborted();
    const taking = take(this.#ring, claim, waiter);
    const attempt = taking.catch(() => undefined);
    const forget = () => this.#attempts.delete(attempt);
    this.#attempts.add(attempt);
    const lock = await attempt;
    if (lock) void lock.ended.then(forget);
    else forget();
    this.#closing.signal.throwIfAborted();
    return taking;
  }

  async #wait(claim: Claim, waiter: Waiter): Promise<Lock> {
    const { signal } = waiter;
    for (; ; waiter.isWaiting = true) {
      signal.throwIfAborted();
      try {
        const lock = await this.#attempt(claim, waiter);
        if (lock) return await unlessAborted(lock, signal);
        if (waiter.mustPause) await sleep(POLL_MS);
      } catch (error) {
        signal.throwIfAborted();
        if (!(error instanceof UnavailableError && waiter.isWaiting)) throw error;
        await sleep(POLL_MS);
      }
    }
  }

  /** Takes the first of these locks that is free. A second one that it gets meanwhile is released. */
  #waitForAny(claims: Claim[], signal: AbortSignal): Promise<Lock> {
    return withSignal([signal], (race) => {
      const wait = async (claim: Claim) => {
        const waiter = Object.assign(new Waiter(race.signal), { isWaiting: true });
        const lock = await this.#wait(claim, waiter);
        if (race.signal.aborted) return unlessAborted(lock, race.signal);
        race.abort();
        return lock;
      };
      // The winner returns before the others have seen its abort.
      return Promise.race(claims.map(wait)).finally(() => race.abort());
    });
  }
}

function named(claim: Claim, name: string | number): Claim {
  return { ...claim, key: Buffer.concat([claim.key, Buffer.from(`#${name}`)]) };
}

/** The locks of a semaphore. */
function all(claim: Claim, holders: number): Claim[] {
  return Array.from({ length: holders }, (_, at) => (at === 0 ? claim : named(claim, at + 1)));
}

/** Releases a lock whose caller has given up. */
async function unlessAborted(lock: Lock, signal: AbortSignal): Promise<Lock> {
  if (signal.aborted) await lock.release();
  signal.throwIfAborted();
  return lock;
}

/** Runs `work` with a controller that aborts with the first of these signals. */
async function withSignal<T>(
  signals: (AbortSignal | undefined)[],
  work: (controller: AbortController) => Promise<T>,
): Promise<T> {
  const controller = new AbortController();
  setMaxListeners(0, controller.signal);
  const abort = () => controller.abort(signals.find((signal) => signal?.aborted)?.reason);
  for (const signal of signals) signal?.throwIfAborted();
  for (const signal of signals) signal?.addEventListener("abort", abort);
  try {
    return await work(controller);
  } finally {
    for (const signal of signals) signal?.removeEventListener("abort", abort);
  }
}
