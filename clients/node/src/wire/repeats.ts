// The rules by which a write of one key survives the failure of its node, and takes effect at most once.
//
// Such a write carries a window: a random id, and two stamps between which its version must lie. If its stream breaks
// or its node hangs, the client sends a repeat with the same window to another node. The owners then find out whether
// the write has happened. See `Window` in store.proto.
//
// This module only decides. Time and randomness are arguments, and ring/exchange.ts sends the attempts.

import { status } from "@grpc/grpc-js";
import type * as pb from "./protocol";

/** The response header of a node that knows windows. Other nodes would carry out a repeat twice, and get nothing. */
export const WINDOWS_HEADER = "thrifty-windows";

/** How far a window reaches to each side of the estimated time of the ring. */
const MARGIN_MS = 1000;

/**
 * A write gets its stamp after its upload. So its ceiling is later by the time that this takes at 1 Mbit/s, within the
 * timeout. That is not for all writes, because a repeat moves the ring's clock to the ceiling.
 */
const UPLOAD_BYTES_PER_MS = 125;

/** The bits of a stamp below its milliseconds. */
export const COUNTER_BITS = 16n;

/** How long writes get no window after one was refused. Otherwise the client might send many of them twice. */
const REFUSED_PAUSE_MS = 1000;

/**
 * A node counts as silent after this multiple of its slowest recent answer, within these bounds. The lower one grows by
 * two round trips, because a ping begins halfway and needs one.
 */
const SILENCE_FACTOR = 2;
const MIN_SILENCE_MS = 150;
const MAX_SILENCE_MS = 1000;

/**
 * While a larger request or a part of an answer is under way, the upper bound applies. Such transfers fill the queue of
 * a slow link, and TCP stalls for a moment when that queue drops a packet.
 */
const LARGE_REQUEST_BYTES = 32 << 10;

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
  create(id: bigint, now: number, requestBytes = 0, timeoutMs = 0): Window | undefined {
    if (this.#hlc === undefined || now < this.#pausedUntil) return undefined;
    const elapsedMs = Math.floor(now - this.#readAt);
    const floor = this.#hlc + (BigInt(Math.max(0, elapsedMs - MARGIN_MS)) << COUNTER_BITS);
    const uploadMs = Math.min(Math.floor(requestBytes / UPLOAD_BYTES_PER_MS), timeoutMs);
    const ceiling = this.#hlc + (BigInt(elapsedMs + uploadMs + MARGIN_MS) << COUNTER_BITS);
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
 * How an attempt has ended.
 *
 * - `rejected`: the key's value does not allow the write.
 * - `unknown`: the node says that the outcome is unknown.
 * - `overloaded`: the node has not begun it.
 * - `refused`: any other failure that a node has sent.
 * - `lost`: it was sent, and got no answer.
 * - `unsent`: it never left this process.
 */
export type Outcome = "succeeded" | "rejected" | "unknown" | "overloaded" | "refused" | "lost" | "unsent";

/** The outcome of an attempt that has failed. `failure` is undefined if it has no answer. */
export function outcomeOf(failure: pb.Failure | undefined, isSent: boolean): Outcome {
  if (!failure) return isSent ? "lost" : "unsent";
  if (failure.outcomeUnknown) return "unknown";
  if (failure.conditionNotMet || failure.code === status.FAILED_PRECONDITION) return "rejected";
  return failure.reason === "REASON_OVERLOADED" ? "overloaded" : "refused";
}

/**
 * What to do while no answer counts.
 *
 * - `repeat`: send a repeat, and go on waiting for the open attempts.
 * - `wait`: wait for the open attempts.
 * - `take_first`: no repeat has begun, so the failure of the first attempt is true of the whole write.
 * - `give_up`: end with an unknown outcome.
 */
export type Step = "repeat" | "wait" | "take_first" | "give_up";

/**
 * The attempts of a write with a window. The first one has the number 0.
 *
 * The Rust and Python clients have the same rules, and all three replay `testdata/repeat_cases.txt`.
 */
export class Attempts {
  #first: Outcome | undefined;
  #repeats = 0;
  /** The repeats that have not ended. */
  #open = 0;
  /** The newest repeat, until it ends or its node is silent. */
  #awaited: number | undefined;
  /** Whether a repeat that has ended may have begun at its node. */
  #wasRepeated = false;
  /** Whether a node has tried a repeat, and could not find out what has happened. */
  #isUndecidable = false;

  /** `hasTime` says whether a repeat could still be answered before the deadline. */
  step(hasTime: boolean): Step {
    if (this.#awaited !== undefined) return "wait";
    if (this.#first && this.#first !== "lost" && this.#open === 0 && !this.#wasRepeated) return "take_first";
    if (hasTime && !this.#isUndecidable) return "repeat";
    return !this.#first || this.#open > 0 ? "wait" : "give_up";
  }

  /** Begins a repeat, which gets the next number. */
  begin(): void {
    this.#open += 1;
    this.#awaited = ++this.#repeats;
  }

  /** The node of an attempt is silent. */
  silent(number: number): void {
    if (this.#awaited === number) this.#awaited = undefined;
  }

  /** Returns whether the answer counts. A rejection of the first attempt may be the work of a repeat. */
  ended(number: number, outcome: Outcome): boolean {
    if (number === 0) {
      this.#first = outcome;
      return outcome === "succeeded";
    }
    this.#open -= 1;
    if (this.#awaited === number) this.#awaited = undefined;
    this.#wasRepeated ||= outcome !== "unsent" && outcome !== "overloaded";
    this.#isUndecidable ||= outcome === "unknown";
    return outcome === "succeeded" || outcome === "rejected";
  }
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
  #largeRequests = 0;
  #transferredAt = -Infinity;
  readonly #roundTripMs: () => number;

  constructor(roundTripMs: () => number) {
    this.#roundTripMs = roundTripMs;
  }

  limitMs(now: number): number {
    this.#advance(now);
    if (this.#largeRequests > 0) return MAX_SILENCE_MS;
    const slowestMs = Math.max(this.#slowestMs, this.#slowestBeforeMs);
    const leastMs = MIN_SILENCE_MS + 2 * this.#roundTripMs();
    return Math.min(Math.max(leastMs, SILENCE_FACTOR * slowestMs), MAX_SILENCE_MS);
  }

  hasTransferredLately(now: number): boolean {
    return now - this.#transferredAt < MAX_SILENCE_MS;
  }

  /** A request begins to wait, and no other one does. */
  begin(now: number): void {
    this.#quietMs = 0;
    this.#countedAt = now;
  }

  sent(requestBytes: number): void {
    if (requestBytes > LARGE_REQUEST_BYTES) this.#largeRequests++;
  }

  /** A request that was sent no longer waits. */
  ended(requestBytes: number): void {
    if (requestBytes > LARGE_REQUEST_BYTES) this.#largeRequests--;
  }

  heard(now: number): void {
    this.isSilent = this.needsPing = false;
    this.begin(now);
  }

  answered(sentAt: number, now: number): void {
    this.#advance(now);
    this.#slowestMs = Math.max(this.#slowestMs, now - sentAt);
  }

  tick(now: number, { isTransferring = false } = {}): void {
    if (isTransferring) this.#transferredAt = now;
    // A late tick means that the client itself was blocked, so it could not have heard the node.
    this.#quietMs += Math.min(now - this.#countedAt, 2 * TICK_MS);
    this.#countedAt = now;
    const limitMs = isTransferring ? MAX_SILENCE_MS : this.limitMs(now);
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
