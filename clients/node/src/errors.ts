import type { Owner, Version } from "./types";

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

/** A write required a lock or shard that is no longer held. Nothing was done, and trying again won't help. */
export class LockLostError extends ThriftyError {
  override readonly name = "LockLostError";
}

/** A worker's `run` has failed while its shard was handed over, so the state of that shard may not be saved. */
export class CleanupError extends ThriftyError {
  override readonly name = "CleanupError";
}

/** A key of a group is not this worker's now. Nothing was done. Send the work to its owner, or try again. */
export class NotMineError extends ThriftyError {
  override readonly name = "NotMineError";
  /** The worker that has the key; `undefined` while its shard moves, if no node answers, and after `leave`. */
  readonly owner: Owner | undefined;

  constructor(owner?: Owner) {
    const at = owner?.address ? ` at ${owner.address}` : "";
    super(owner ? `the key belongs to ${owner.name}${at}` : "no worker is known to have the key now: try again");
    this.owner = owner;
  }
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
