// The rules by which a write of one key survives the failure of its node, and takes effect at most once.
//
// Such a write carries a window: a random id, and two stamps between which its version must lie. If its stream breaks
// or its node hangs, the client sends a repeat with the same window to another node. The owners then find out whether
// the write has happened. See `Window` in store.proto.
//
// This module only decides. Time and randomness are arguments, and ring/exchange.ts sends the attempts.

import { status } from "@grpc/grpc-js";
import type * as pb from "./protocol";

/** The response header of a stream whose node knows windows. Other nodes would carry out a repeat a second time. */
export const WINDOWS_HEADER = "thrifty-windows";

/** How far a window reaches to each side of the estimated time of the ring. */
const MARGIN_MS = 1000;

/** The bits of a stamp below its milliseconds. */
const COUNTER_BITS = 16n;

/** How long writes get no window after one was refused. Otherwise a ring with an old node would get many twice. */
const REFUSED_PAUSE_MS = 1000;

/** A node counts as silent after this multiple of its slowest recent answer, within these bounds. */
const SILENCE_FACTOR = 2;
const MIN_SILENCE_MS = 150;
const MAX_SILENCE_MS = 1000;

/** An answer counts as recent for one to two such periods. */
const PERIOD_MS = 1000;

/** How often a pipeline with waiting requests calls `Liveness.tick`. */
export const TICK_MS = 25;

/** Whether a request may have a window. */
export function isRepeatable({ kind, options }: pb.Request): boolean {
  if (kind === "get" || kind === "transact" || options?.fallbackToOne) return false;
  return (options?.consistency ?? "CONSISTENCY_QUORUM") === "CONSISTENCY_QUORUM";
}

export interface Window {
  id: bigint;
  epoch: bigint;
  floor: bigint;
  ceiling: bigint;
}

/** Estimates the clock of a ring from the version of the last write. Its times must go on while the client is busy. */
export class Windows {
  #epoch = 0n;
  #hlc: bigint | undefined;
  #readAt = 0;
  #pausedUntil = -Infinity;

  /** The window for a first attempt that is sent now. */
  create(id: bigint, now: number): Window | undefined {
    if (this.#hlc === undefined || now < this.#pausedUntil) return undefined;
    const elapsedMs = Math.floor(now - this.#readAt);
    const floor = this.#hlc + (BigInt(Math.max(0, elapsedMs - MARGIN_MS)) << COUNTER_BITS);
    const ceiling = this.#hlc + (BigInt(elapsedMs + MARGIN_MS) << COUNTER_BITS);
    return { id, epoch: this.#epoch, floor, ceiling };
  }

  sawEpoch(epoch: bigint): void {
    if (epoch > this.#epoch) this.#epoch = epoch;
  }

  sawWrite(hlc: bigint, now: number): void {
    this.#hlc = hlc;
    this.#readAt = now;
  }

  refused(now: number): void {
    this.#hlc = undefined;
    this.#pausedUntil = now + REFUSED_PAUSE_MS;
  }
}

/**
 * What follows from the failure of an attempt with a window.
 *
 * - `counts`: the failure is the result, as for a write without a window.
 * - `resend`: nothing was done. Send the write again at once, without a window.
 * - `repeat`: the write may have happened. Send a repeat, unless another attempt can still answer.
 * - `stop`: send no more repeats. Unless an open attempt brings the result, the outcome is unknown.
 */
export type Verdict = "counts" | "resend" | "repeat" | "stop";

/** `failure` is undefined if the attempt has no answer. `wasRepeated` says whether any repeat was sent. */
export function judge(
  failure: pb.Failure | undefined,
  { isRepeat, wasRepeated }: { isRepeat: boolean; wasRepeated: boolean },
): Verdict {
  if (!failure) return "repeat";
  if (!isRepeat && !wasRepeated) {
    return failure.reason === "REASON_WINDOW_REFUSED" && !failure.outcomeUnknown ? "resend" : "counts";
  }
  if (failure.outcomeUnknown) return "stop";
  // Only a repeat looks for the other attempts. The first one may have failed because a repeat has changed the key.
  return isRepeat && (failure.conditionNotMet || failure.code === status.FAILED_PRECONDITION) ? "counts" : "repeat";
}

/** Finds out that a node is silent: requests wait, and it has sent nothing for much longer than usual. */
export class Liveness {
  isSilent = false;
  /** A ping tells a slow request from a node that hangs. */
  needsPing = false;
  #quietMs = 0;
  #countedAt = 0;
  #period = 0;
  #slowestMs = 0;
  #slowestBeforeMs = 0;

  limitMs(now: number): number {
    this.#advance(now);
    const slowestMs = Math.max(this.#slowestMs, this.#slowestBeforeMs);
    return Math.min(Math.max(MIN_SILENCE_MS, SILENCE_FACTOR * slowestMs), MAX_SILENCE_MS);
  }

  /** A request begins to wait, and no other one does. */
  begin(now: number): void {
    this.#quietMs = 0;
    this.#countedAt = now;
  }

  heard(now: number): void {
    this.isSilent = this.needsPing = false;
    this.begin(now);
  }

  answered(sentAt: number, now: number): void {
    this.#advance(now);
    this.#slowestMs = Math.max(this.#slowestMs, now - sentAt);
  }

  tick(now: number): void {
    // A late tick means that the client itself was blocked, so it could not have heard the node.
    this.#quietMs += Math.min(now - this.#countedAt, 2 * TICK_MS);
    this.#countedAt = now;
    const limitMs = this.limitMs(now);
    this.needsPing ||= this.#quietMs >= limitMs / 2;
    this.isSilent ||= this.#quietMs >= limitMs;
  }

  #advance(now: number): void {
    const period = Math.floor(now / PERIOD_MS);
    if (period === this.#period) return;
    this.#slowestBeforeMs = period === this.#period + 1 ? this.#slowestMs : 0;
    this.#slowestMs = 0;
    this.#period = period;
  }
}
