import type { Version } from "./types";

/** Why a request failed. Nothing was done, unless it is an {@link OutcomeUnknownError}. */
export class ThriftyError extends Error {
  override name = "ThriftyError";
}

/** The request is invalid. Nothing was done, and trying again won't help. */
export class InvalidError extends ThriftyError {
  override readonly name = "InvalidError";
}

/** No node can be reached, or too few owners of the key are up. Nothing was done. Try again later. */
export class UnavailableError extends ThriftyError {
  override readonly name = "UnavailableError";
}

/** A node is overloaded or full. Nothing was done. Try again after a pause. */
export class ExhaustedError extends ThriftyError {
  override readonly name = "ExhaustedError";
}

/**
 * A write may have been carried out or not. Once its timeout has passed, a read shows whether a conditional write, an
 * increment, a touch or a transaction has happened. A plain put or delete may still take effect later.
 */
export class OutcomeUnknownError extends ThriftyError {
  override readonly name = "OutcomeUnknownError";
}

/** The condition of a write does not hold. Nothing was done. Read the value, and decide again. */
export class ConditionNotMetError extends ThriftyError {
  override readonly name = "ConditionNotMetError";
  /** The version of the key's value; `undefined` if it has none. */
  readonly current: Version | undefined;
  /** The key whose condition does not hold. Use `keyBytes` if your keys are not UTF-8. */
  readonly key: string | undefined;
  readonly keyBytes: Buffer | undefined;

  constructor(message: string, current?: Version, keyBytes?: Buffer) {
    super(message);
    this.current = current;
    this.key = keyBytes?.toString();
    this.keyBytes = keyBytes;
  }
}

/** A write required a lock that this client no longer holds. Nothing was done, and trying again won't help. */
export class LockLostError extends ThriftyError {
  override readonly name = "LockLostError";
}

/** This program has no right to do this. Nothing was done. */
export class DeniedError extends ThriftyError {
  override readonly name = "DeniedError";
}

/** The request was refused for another reason, such as an increment of a value that is no number. Nothing was done. */
export class RefusedError extends ThriftyError {
  override readonly name = "RefusedError";
}

/** The value was damaged on a disk, and no owner that is up has a good copy. A put or a delete of the key works. */
export class ValueLostError extends ThriftyError {
  override readonly name = "ValueLostError";
}
