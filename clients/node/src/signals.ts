// Ends the waits for locks when their callers give up.

import { setMaxListeners } from "node:events";
import type { HeldLock } from "./lock";

/** Releases a lock whose caller has given up. */
export async function unlessAborted(lock: HeldLock, signal: AbortSignal): Promise<HeldLock> {
  if (signal.aborted) await lock.release();
  signal.throwIfAborted();
  return lock;
}

/** Runs `work` with a controller that aborts with the first of these signals. */
export async function withSignal<T>(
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
