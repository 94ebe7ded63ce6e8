// Decides whether, when and where a request is tried again. A new exchange begins only if nothing was done.

import { ExhaustedError, UnavailableError } from "../errors";
import { sleep } from "../timers";
import * as clock from "../wire/clock";
import * as pb from "../wire/protocol";
import { isRepeatable } from "../wire/repeats";
import { OverloadError } from "../wire/status";
import { OldNodeError, tooOld } from "../wire/tooOld";
import { Exchange, type Plan, WindowRefusedError } from "./exchange";
import type { Node } from "./node";
import type { Ring, Route } from "./ring";

/** The average pause before the first retry. It doubles with each further one, up to the limit. */
const FIRST_PAUSE_MS = 5;
const MAX_PAUSE_MS = 150;

/** The share of its timeout that a request must have left to be sent. */
const LEAST_SHARE = 1 / 8;

/** The same after overload. The node lets a request wait for half of its time, and is slow for the rest. */
const OVERLOAD_SHARE = 1 / 3;

/**
 * The longest wait for the connection to the best node, and the share of the timeout that it may take. A connection
 * takes three or four round trips.
 */
const BEST_NODE_MS = 1000;
const BEST_NODE_SHARE = 1 / 2;

export interface AttemptOptions {
  timeoutMs?: number;
  isOfLock?: boolean;
  signal?: AbortSignal;
  /** Whether to wait a moment for a better node than those that are connected. That pays for a stream that lasts. */
  waitsForBest?: boolean;
  /** False for a write that must not get a window. */
  mayRepeat?: boolean;
}

/** Carries out a request. */
export async function send(ring: Ring, request: pb.Request, options?: AttemptOptions): Promise<pb.Response> {
  const attempts = new Attempts(ring, request.key, options);
  let wantsWindow = (options?.mayRepeat ?? true) && isRepeatable(request);
  let oldNodes: Set<string> | undefined;
  for (;;) {
    const route = await attempts.next();
    try {
      return await new Exchange(ring, request, attempts).run(route, wantsWindow);
    } catch (error) {
      // A full ring stays full. But a read's answer may only have been larger than the pipeline expected.
      if (error instanceof ExhaustedError && !(error instanceof OverloadError || pb.isRead(request))) throw error;
      if (error instanceof OldNodeError) {
        oldNodes ??= new Set();
        oldNodes.add(error.address);
        if (ring.hasOnly(oldNodes)) throw tooOld(error.address);
      }
      if (error instanceof WindowRefusedError) {
        wantsWindow = false;
        attempts.again();
      } else attempts.failed(error);
    }
  }
}

/** The attempts of one request. No node is asked twice before all others were asked. */
export class Attempts implements Plan {
  deadline: number;
  readonly leastMs: number;
  readonly isOfLock: boolean;
  readonly #timeoutMs: number;
  readonly #ring: Ring;
  readonly #key: Uint8Array;
  readonly #signal: AbortSignal | undefined;
  readonly #bestNodeMs: number;
  #tried: Node[] = [];
  #pauseMs = FIRST_PAUSE_MS;
  #error: Error | undefined;

  constructor(ring: Ring, key: Uint8Array, options: AttemptOptions = {}) {
    const { timeoutMs, isOfLock = false, signal, waitsForBest } = options;
    this.#timeoutMs = timeoutMs ?? ring.settings.timeoutMs;
    this.deadline = clock.now() + this.#timeoutMs;
    this.leastMs = this.#timeoutMs * LEAST_SHARE;
    this.isOfLock = isOfLock;
    this.#ring = ring;
    this.#key = key;
    this.#signal = signal;
    this.#bestNodeMs = waitsForBest ? Math.min(BEST_NODE_MS, this.#timeoutMs * BEST_NODE_SHARE) : 0;
  }

  /** Waits for the node to ask next. Throws the last error when the time is up. */
  async next(): Promise<Route> {
    if (this.#error) await this.#pause(this.#error);
    for (;;) {
      this.#ring.settings.closed.throwIfAborted();
      this.#signal?.throwIfAborted();
      if (!this.#ring.isConnected) {
        const why = await this.#ring.reconnect();
        if (why && this.#spareMs() <= 0) throw unavailable(why);
        continue;
      }
      if (this.#bestNodeMs) await this.#ring.connectBest(this.#key, this.#tried, this.#bestNodeMs);
      const route = this.#ring.route(this.#key, this.#tried);
      if (route) {
        this.#tried.push(route.node);
        return route;
      }
      this.#tried = [];
    }
  }

  get hasTime(): boolean {
    return this.#spareMs() > 0;
  }

  spare(): Route | undefined {
    let route = this.#ring.spare(this.#key, this.#tried);
    if (!route && (route = this.#ring.spare(this.#key, []))) this.#tried = [];
    return route;
  }

  /** Records that an attempt goes to a spare node. */
  use({ node }: Route): void {
    this.#tried.push(node);
  }

  nextPauseMs(): number {
    const pauseMs = Math.round(this.#pauseMs * (0.5 + Math.random()));
    this.#pauseMs = Math.min(this.#pauseMs * 2, MAX_PAUSE_MS);
    return pauseMs;
  }

  /** The last node gets another attempt, without a pause. */
  again(): void {
    this.#tried.pop();
    this.#error = undefined;
  }

  /** Records why an attempt has failed. Throws the error unless a retry is safe and may succeed. */
  failed(error: unknown): void {
    if (!(error instanceof UnavailableError || error instanceof ExhaustedError)) throw error;
    // An earlier error says more than that of a retry which ran out of time.
    if (!this.#error || this.#spareMs() > 0) this.#error = error;
  }

  /** Starts the timeout again. */
  restart(): void {
    this.deadline = clock.now() + this.#timeoutMs;
    this.#pauseMs = FIRST_PAUSE_MS;
  }

  /** The last node has worked for a while. Starts the timeout again, and gives the nodes before it another chance. */
  succeeded(): void {
    this.restart();
    this.#tried = this.#tried.slice(-1);
  }

  #spareMs(leastMs = this.leastMs): number {
    return this.deadline - leastMs - clock.now();
  }

  async #pause(error: Error): Promise<void> {
    const pauseMs = this.nextPauseMs();
    const spareMs = this.#spareMs(error instanceof OverloadError ? this.#timeoutMs * OVERLOAD_SHARE : this.leastMs);
    if (pauseMs >= spareMs) throw error instanceof ExhaustedError ? error : unavailable(error.message);
    await sleep(pauseMs);
  }
}

function unavailable(why: string): UnavailableError {
  return new UnavailableError(why.includes("nothing was done") ? why : `${why}; nothing was done`);
}
