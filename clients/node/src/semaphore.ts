// Semaphores, by the same rules as in the Rust client: the locks `KEY`, `KEY#2`, `KEY#3` and so on are their places.
//
// A caller takes a free place at once if nobody waits, and before it gives up. Otherwise it queues for the lock
// `KEY#queue`, and with the same ticket for the place that has the fewest waiters. The holder of `KEY#queue` is the
// first waiter, and waits for all places.
//
// So the next free place goes to the first waiter, and nobody starves behind a slow holder. Places that become free
// while that role passes on go to their own waiters, so several are admitted together.

import { randomInt } from "node:crypto";
import { type Claim, type HeldLock, Waiter } from "./lock";
import { unlessAborted, withSignal } from "./signals";
import { sleep } from "./timers";
import { COUNTER_BITS } from "./wire/repeats";

/** The longest `ttlMs` of `KEY#queue`. If the first waiter dies, the next one gets its role after this time. */
const QUEUE_TTL_MS = 5000;

/** How many free places a caller tries before it reads them again, because others are taking them, too. */
const TRIES_PER_READ = 3;

/**
 * The time that the next first waiter gets to queue for all places, before its predecessor may release one. Otherwise a
 * very short job would pass its place to a later waiter.
 */
const HANDOVER_MS = 10;

/** How long before its token a caller may have arrived that got `KEY#queue` at once. */
const ARRIVAL_MARGIN_MS = 1000;

/** What a semaphore does with its single locks. */
export interface Locks {
  /** How many callers hold a lock or wait for it. A free one has none. */
  countCallers(key: Buffer): Promise<number>;
  /** Takes a lock if it is free. */
  attempt(claim: Claim): Promise<HeldLock | undefined>;
  /** Waits for a lock. It leaves nothing behind if the waiter's signal aborts. */
  wait(claim: Claim, waiter: Waiter): Promise<HeldLock>;
}

/** One caller's claim for a place. */
export class Semaphore {
  readonly #locks: Locks;
  readonly #places: Claim[];
  readonly #queue: Claim;

  constructor(locks: Locks, claim: Claim, holders: number) {
    this.#locks = locks;
    this.#places = Array.from({ length: holders }, (_, at) => (at === 0 ? claim : named(claim, at + 1)));
    this.#queue = { ...named(claim, "queue"), ttlMs: Math.min(claim.ttlMs, QUEUE_TTL_MS) };
  }

  /** Takes a free place, whether or not others wait. */
  async tryLock(): Promise<HeldLock | undefined> {
    return this.#takeFree(await this.#count(this.#places));
  }

  /** Waits for a place. If the signal is a timeout, the caller still gets a place that is free at its end. */
  async lock(signal: AbortSignal): Promise<HeldLock> {
    const hasTimedOut = () => signal.reason?.name === "TimeoutError";
    const [inQueue, ...callers] = await this.#count([this.#queue, ...this.#places]);
    if (!hasTimedOut()) signal.throwIfAborted();
    const free = inQueue === 0 || hasTimedOut() ? await this.#takeFree(callers) : undefined;
    if (free) return hasTimedOut() ? free : unlessAborted(free, signal);
    signal.throwIfAborted();
    try {
      return await this.#wait(shortestQueue(callers), signal);
    } catch (error) {
      const last = hasTimedOut() ? await this.tryLock().catch(() => undefined) : undefined;
      if (last) return last;
      throw error;
    }
  }

  #count(claims: Claim[]): Promise<number[]> {
    return Promise.all(claims.map(({ key }) => this.#locks.countCallers(key)));
  }

  /** Takes the first free place. If another caller is quicker, it tries random ones, so that a burst spreads out. */
  async #takeFree(callers: number[]): Promise<HeldLock | undefined> {
    let hasCollided = false;
    for (;;) {
      const free = this.#places.filter((_, at) => callers[at] === 0);
      for (let tries = 0; tries < TRIES_PER_READ && free.length > 0; tries++) {
        const [place] = free.splice(hasCollided ? randomInt(free.length) : 0, 1);
        const lock = await this.#locks.attempt(place!);
        if (lock) return lock;
        hasCollided = true;
      }
      if (free.length === 0) return undefined;
      callers = await this.#count(this.#places);
    }
  }

  #wait(ownPlace: number, signal: AbortSignal): Promise<HeldLock> {
    return withSignal([signal], async (ending) => {
      const waits: Promise<HeldLock>[] = [];
      let taken: HeldLock | undefined;
      let wasFirst = false;
      const begin = (claim: Claim, waiter: Waiter) => {
        const wait = this.#locks.wait(claim, waiter);
        waits.push(wait);
        return wait;
      };
      const release = async (wait: Promise<HeldLock>) => {
        const lock = await wait.catch(() => undefined);
        if (lock !== taken) await lock?.release();
      };
      try {
        const inQueue = new Waiter(ending.signal);
        inQueue.isWaiting = true;
        const first = begin(this.#queue, inQueue);
        const ticket = await Promise.race([inQueue.firstTicket, first.then(({ token }) => ticketBefore(token))]);
        const waitFor = (place: Claim) => begin(place, Waiter.joining(ending.signal, ticket));
        const own = waitFor(this.#places[ownPlace]!);
        taken = await Promise.race([own, first.then(() => undefined)]);
        if (taken) return taken;
        wasFirst = true;
        taken = await Promise.race([own, ...this.#places.filter((_, at) => at !== ownPlace).map(waitFor)]);
        return taken;
      } finally {
        ending.abort();
        const cleanup = Promise.all(waits.map(release));
        if (taken) taken.releaseAfter(cleanup.then(() => (wasFirst ? sleep(HANDOVER_MS) : undefined)));
        else await cleanup;
      }
    });
  }
}

function named(claim: Claim, name: string | number): Claim {
  return { ...claim, key: Buffer.concat([claim.key, Buffer.from(`#${name}`)]) };
}

/** The ticket of a first waiter that got none. Tickets are times in microseconds, so it precedes those of its burst. */
function ticketBefore(token: bigint): string {
  return String(Math.max(1, (Number(token >> COUNTER_BITS) - ARRIVAL_MARGIN_MS) * 1000));
}

/** One of the places with the fewest callers. It is a random one, because the callers of a burst all find the same. */
function shortestQueue(callers: number[]): number {
  const fewest = Math.min(...callers);
  const places = [...callers.keys()].filter((place) => callers[place] === fewest);
  return places[randomInt(places.length)]!;
}
