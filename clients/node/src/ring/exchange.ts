// Sends a request to one node, and to others as well if that node fails.
//
// Usually the first attempt gets its answer, and that is all. If its node is silent, a read or a write with a window
// also goes to another node, and the earlier attempts stay open. A write with a window also goes there if its stream
// breaks. wire/repeats.ts decides which answers count. Any other write can only move while it has not been sent.

import { ExhaustedError, OutcomeUnknownError, UnavailableError } from "../errors";
import { clearTimeout, performance, setTimeout } from "../timers";
import { Attempt, type Schedule } from "../wire/pipeline";
import * as pb from "../wire/protocol";
import { Attempts, outcomeOf, type Step } from "../wire/repeats";
import { unanswered } from "../wire/status";
import type { Ring, Route } from "./ring";

/** Nothing was done. The write can be sent again at once, without a window. */
export class WindowRefusedError extends UnavailableError {}

/** When and where further attempts may be sent. */
export interface Plan extends Schedule {
  readonly hasTime: boolean;
  /** Whether the request takes the pipeline for locks. */
  readonly isOfLock: boolean;
  /** Another node that is connected and not silent. */
  spare(): Route | undefined;
  use(route: Route): void;
  nextPauseMs(): number;
}

export class Exchange {
  readonly #ring: Ring;
  readonly #request: pb.Request;
  readonly #plan: Plan;
  readonly #attempts: Attempt[] = [];
  readonly #rules = new Attempts();
  #resolve!: (response: pb.Response) => void;
  #reject!: (error: Error) => void;
  #isOver = false;
  #firstError: Error | undefined;
  #pause: NodeJS.Timeout | undefined;
  /** The error of the last attempt whose outcome is unknown. */
  #unknown: OutcomeUnknownError | undefined;

  constructor(ring: Ring, request: pb.Request, plan: Plan) {
    this.#ring = ring;
    this.#request = request;
    this.#plan = plan;
  }

  /** Rejects with an `UnavailableError` only if no attempt has done anything. */
  run(route: Route, wantsWindow: boolean): Promise<pb.Response> {
    return new Promise((resolve, reject) => {
      this.#resolve = resolve;
      this.#reject = reject;
      this.#send(route, wantsWindow);
      if (this.#attempts[0]!.pipeline.isSilent) this.#failOver();
    });
  }

  get #open(): Attempt[] {
    return this.#attempts.filter((attempt) => attempt.isOpen);
  }

  #send(route: Route, wantsWindow: boolean): void {
    const pipeline = this.#plan.isOfLock ? route.node.forLocks! : route.pipeline;
    const attempt = new Attempt(pipeline, this.#request, this.#plan, {
      onResponse: (response) => this.#succeed(response, route),
      onError: (error) => this.#failed(attempt, error),
      onSilence: () => this.#failOver(),
    });
    attempt.repeats = this.#attempts[0]?.window;
    if (wantsWindow) attempt.windows = this.#ring.windows;
    this.#attempts.push(attempt);
    pipeline.send(attempt);
  }

  /** Turns to another node if no open attempt is likely to answer. */
  #failOver(): void {
    if (this.#isOver || !this.#open.every(({ pipeline }) => pipeline.isSilent)) return;
    const first = this.#attempts[0]!;
    const step = this.#nextStep();
    if (step === "take_first") return this.#takeFirst();
    if (step === "give_up") {
      const why = "a node was too slow, and no other one has confirmed the write";
      return this.#fail(this.#unknown ?? unanswered(this.#request, why));
    }
    if (step === "wait" || this.#pause) return;
    const route = this.#plan.spare();
    if (!route) return this.#failOverLater();
    if (!first.isSent) return this.#fail(new UnavailableError(`${first.pipeline.connection.address} does not answer`));
    this.#plan.use(route);
    this.#rules.begin();
    this.#send(route, false);
  }

  /** What to do now that the nodes of all open attempts are silent. */
  #nextStep(): Step {
    const first = this.#attempts[0]!;
    const hasTime = !this.#ring.settings.closed.aborted && this.#plan.hasTime;
    if (first.window) {
      this.#rules.silent(this.#attempts.length - 1);
      return this.#rules.step(hasTime);
    }
    if (hasTime && (pb.isRead(this.#request) || !first.isSent)) return "repeat";
    return this.#open.length > 0 ? "wait" : "give_up";
  }

  #takeFirst(): void {
    const error = this.#firstError!;
    if (this.#attempts[0]!.failure?.reason !== "REASON_WINDOW_REFUSED" || this.#unknown) return this.#fail(error);
    this.#ring.windows.refused(performance.now());
    this.#fail(new WindowRefusedError(error.message));
  }

  #failOverLater(): void {
    this.#pause ??= setTimeout(() => {
      this.#pause = undefined;
      this.#failOver();
    }, this.#plan.nextPauseMs());
  }

  #succeed(response: pb.Response, route: Route): void {
    if (this.#isOver) return;
    this.#end();
    this.#ring.seen(response[this.#request.kind]?.epoch ?? "0", route);
    const version = (response.put ?? response.delete ?? response.increment ?? response.touch)?.version;
    if (version) this.#ring.windows.sawWrite(BigInt(version.hlc), performance.now());
    this.#resolve(response);
  }

  #failed(attempt: Attempt, error: Error): void {
    if (this.#isOver) return;
    const number = this.#attempts.indexOf(attempt);
    if (this.#attempts[0]!.window) {
      if (this.#rules.ended(number, outcomeOf(attempt.failure, attempt.isSent))) return this.#fail(error);
      if (number === 0) this.#firstError = error;
      if (error instanceof OutcomeUnknownError) this.#unknown = error;
    } else if (this.#open.length === 0 || !(error instanceof UnavailableError || error instanceof ExhaustedError)) {
      return this.#fail(error);
    }
    if (number > 0) this.#failOverLater();
    this.#failOver();
  }

  #fail(error: Error): void {
    this.#end();
    this.#reject(error);
  }

  #end(): void {
    this.#isOver = true;
    clearTimeout(this.#pause);
    for (const attempt of this.#attempts) if (attempt.isOpen) attempt.pipeline.withdraw(attempt);
  }
}
