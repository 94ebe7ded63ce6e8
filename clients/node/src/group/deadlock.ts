// A worker that leaves waits for its `run` and its holds. If one of those awaits the leaving, each waits for the other.
//
// V8's async stack trace shows that: it lists the functions that await the current one. `AsyncLocalStorage` would also
// count a timer that `run` has started, whose `close` must wait for the cleanup. It would slow down all promises, too.

import type { Shard, ShardFunction } from "../types";

let count = 0;

/** Marks the functions of one shard in stack traces. */
export class Marker {
  readonly #name = `thriftyShard${++count}Work`;
  readonly #settling = Promise.withResolvers<void>();
  /** Resolves when the work on the shard has ended, or awaits the leaving. */
  readonly settled = this.#settling.promise;

  /** Calls a function of the user. */
  readonly call = async <T>(work: ShardFunction<T>, shard: Shard): Promise<T> => await work(shard);

  constructor() {
    Object.defineProperty(this.call, "name", { value: this.#name });
  }

  settle(): void {
    this.#settling.resolve();
  }

  /** Returns whether the work on one of these shards awaits this call. If so, it first waits for the other shards. */
  static async isAwaitedBy(markers: Marker[]): Promise<boolean> {
    if (markers.length === 0) return false;
    // This waits for all microtasks, in which the callers link their promises. No rejection counts as unhandled yet.
    await Promise.resolve();
    await new Promise((resolve) => process.nextTick(resolve));
    const limit = Error.stackTraceLimit;
    Reflect.set(Error, "stackTraceLimit", Infinity); // Unlike an assignment, this doesn't throw if `Error` is frozen.
    const stack = String(new Error().stack);
    Reflect.set(Error, "stackTraceLimit", limit);
    const awaiting = markers.filter((marker) => stack.includes(marker.#name));
    if (awaiting.length === 0) return false;
    for (const marker of awaiting) marker.settle();
    await Promise.all(markers.map(({ settled }) => settled));
    return true;
  }
}
