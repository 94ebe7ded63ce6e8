// Queues for the keys on which the transaction functions of one client conflict.
//
// Of functions that read and write a key at the same time, only one can commit. The others only load the ring, and some
// lose again and again. So after a conflict, they run one after the other, in the order of their arrival. This only
// saves work: the ring still checks every commit.

import { clearTimeout, setTimeout } from "./timers";
export class Contended {
  /** For each key that has a queue, a promise that resolves when its last function leaves. */
  readonly #last = new Map<string, Promise<void>>();

  hasQueue(keys: string[]): boolean {
    return keys.some((key) => this.#last.has(key));
  }

  /**
   * Calls `work` when it is first in the queues of these keys, or after `timeoutMs`. It joins all of them at once, so
   * it waits only for earlier callers.
   */
  async inOrder<T>(keys: string[], timeoutMs: number, work: () => Promise<T>): Promise<T> {
    const earlier = Promise.all(keys.map((key) => this.#last.get(key)));
    const { promise: left, resolve: leave } = Promise.withResolvers<void>();
    for (const key of keys) this.#last.set(key, left);
    let timer: NodeJS.Timeout | undefined;
    await Promise.race([earlier, new Promise((resolve) => (timer = setTimeout(resolve, timeoutMs)))]);
    clearTimeout(timer);
    try {
      return await work();
    } finally {
      leave();
      for (const key of keys) if (this.#last.get(key) === left) this.#last.delete(key);
    }
  }
}
