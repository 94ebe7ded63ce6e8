// Converts failures to errors that say whether anything was done.

import { status } from "@grpc/grpc-js";
import * as errors from "../errors";
import * as pb from "./protocol";

/** A node's message about an unknown outcome has these words, followed by its advice. */
const MAYBE = "the write may or may not have happened";

/** A node is overloaded. Unlike a full disk, that passes soon. */
export class OverloadError extends errors.ExhaustedError {}

/** A transaction has failed at `position`. Its conditions count from 0, and then its operations. */
export class UnmetError extends errors.ConditionNotMetError {
  readonly position: number;

  constructor(keys: Buffer[], position: number, current: string | undefined) {
    const has = current ? `a value of version ${current}` : "no value";
    super(`the key "${keys[position]}" has ${has}; nothing was done`, current, keys[position]);
    this.position = position;
  }
}

/** A put that may wait has not had its turn. It keeps its place if it asks again with `ticket`. */
export class NotYetError extends errors.ConditionNotMetError {
  constructor(
    message: string,
    readonly ticket: string,
    /** Whether the key's value does. */
    readonly neverExpires: boolean,
  ) {
    super(message);
  }
}

/** A call has ended with a status that is no refusal. Some callers know what it means. */
export class CallError extends errors.UnavailableError {
  readonly #status: CallStatus;

  constructor(address: string, { code, details }: CallStatus) {
    super(`${address}: ${details || status[code]}`);
    this.#status = { code, details };
  }

  get status(): CallStatus {
    return this.#status;
  }
}

export interface CallStatus {
  code: status;
  details: string;
}

/** The error for a node's answer to one request. */
export function ofFailure(request: pb.Request, failure: pb.Failure): errors.ThriftyError {
  const { code, message, current } = failure;
  if (failure.outcomeUnknown) return unanswered(request, message);
  if (failure.conditionNotMet) {
    if (failure.ticket !== "0")
      return new NotYetError(message, failure.ticket, failure.reason === "REASON_NEVER_EXPIRES");
    const version = current ? pb.formatVersion(current) : undefined;
    if (request.kind === "transact") return new UnmetError(request.keys, failure.position ?? 0, version);
    return new errors.ConditionNotMetError(message, version, request.key);
  }
  if (failure.reason === "REASON_OVERLOADED") return new OverloadError(message);
  if (code === status.UNIMPLEMENTED) return new errors.RefusedError(message);
  if (code === status.UNAVAILABLE) return new errors.UnavailableError(message);
  return refusal(code, message) ?? unanswered(request, message);
}

/** The error for a request that was sent, and of which the client knows no more. */
export function unanswered(request: pb.Request, why: string): errors.ThriftyError {
  if (pb.isRead(request)) return new errors.UnavailableError(why);
  const isPlain = (request.kind === "put" || request.kind === "delete") && !request.condition;
  const advice = isPlain ? ", and may still take effect later" : ": once its timeout has passed, read the key";
  return new errors.OutcomeUnknownError(`outcome unknown: ${why}${why.includes(MAYBE) ? "" : `; ${MAYBE}${advice}`}`);
}

/** The error for a status code with which a node refuses a request before it does anything. */
export function refusal(code: status, message: string): errors.ThriftyError | undefined {
  switch (code) {
    case status.INVALID_ARGUMENT:
    case status.OUT_OF_RANGE:
      return new errors.InvalidError(message);
    case status.RESOURCE_EXHAUSTED:
      return new errors.ExhaustedError(message);
    case status.PERMISSION_DENIED:
    case status.UNAUTHENTICATED:
      return new errors.DeniedError(message);
    case status.FAILED_PRECONDITION:
      return new errors.RefusedError(message);
    case status.DATA_LOSS:
      return new errors.ValueLostError(message);
    default:
      return undefined;
  }
}
