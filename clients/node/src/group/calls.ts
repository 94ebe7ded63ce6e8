// Which node to call for a group. All clients begin with the same one, and go on to the next when a call fails.

import { status } from "@grpc/grpc-js";
import { RefusedError, UnavailableError } from "../errors";
import { Attempts } from "../ring/attempts";
import type { Node } from "../ring/node";
import type { Ring } from "../ring/ring";
import { sleep } from "../timers";
import { CallError } from "../wire/status";

/** The pause after a final error, or a whole timeout without an answer. It is short beside the shortest lease. */
const PAUSE_MS = 200;

/** A node ends its reason with this. The errors that gRPC makes itself have the same code, but not these words. */
const NOTHING_DONE = "; nothing was done";

export interface Caller {
  /** Ends the calls. */
  signal: AbortSignal;
  /** Makes one call, and throws why it has failed. It reports each message with `answered`. */
  call(node: Node, answered: () => void): Promise<void>;
  /** Whether the caller is a worker. Each node then gets a try, however long that takes. */
  isWorker?: boolean;
  /** Gets the errors for which a request would give up. The calls go on, unless this aborts the signal. */
  interrupted(error: Error, hasReason: boolean): void;
}

/** Calls one node after the other, until the signal aborts. */
export async function keepCalling(ring: Ring, group: string, caller: Caller): Promise<void> {
  const { signal, call, isWorker, interrupted } = caller;
  const attempts = new Attempts(ring, Buffer.from(group), { signal, waitsForBest: true });
  let reason: string | undefined;
  const failed = new Set<Node>();
  while (!signal.aborted) {
    try {
      const { node } = await attempts.next();
      let hasAnswered = false;
      await call(node, () => (hasAnswered = true)).catch((error) => {
        if (hasAnswered) {
          attempts.succeeded();
          failed.clear();
        } else if (isWorker && !failed.has(node)) {
          // On a slow ring, only the node that is moving shards may get a write through.
          failed.add(node);
          attempts.restart();
        }
        reason = reasonOf(error) ?? (hasAnswered ? undefined : reason);
        attempts.failed(explained(error));
      });
    } catch (error) {
      if (!signal.aborted) interrupted(withReason(error as Error, reason), reason !== undefined);
      await sleep(PAUSE_MS, undefined, { signal }).catch(() => {});
      attempts.restart();
    }
  }
}

/** Why a node has ended a call, if it has said so. That says more than a later timeout or a failed connection. */
export function reasonOf(error: unknown): string | undefined {
  const isReason = error instanceof CallError && error.message.endsWith(NOTHING_DONE);
  return isReason ? error.message.slice(0, -NOTHING_DONE.length) : undefined;
}

/** Adds the reason of a node to an error that lacks it. */
export function withReason(error: Error, reason: string | undefined): Error {
  if (!reason || !(error instanceof UnavailableError) || error.message.includes(reason)) return error;
  return new UnavailableError(`${error.message} (the last answer was from ${reason})`);
}

/** Makes the error final if the ring has no groups. */
export function explained(error: unknown): unknown {
  if (!(error instanceof CallError) || error.status.code !== status.UNIMPLEMENTED) return error;
  return new RefusedError(error.status.details || "the node has no groups: give the address of a store");
}
