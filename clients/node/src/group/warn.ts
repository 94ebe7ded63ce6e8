import { inspect } from "node:util";

/** Reports a failure in the background, where no caller can get an error. */
export function warn(message: string, cause?: unknown): void {
  process.emitWarning(message, { type: "ThriftyWarning", detail: cause === undefined ? undefined : inspect(cause) });
}

/** Warns once. A node needs seconds to find that it has no quorum, so its reason may need another warning. */
export class Outage {
  #hasWarned = false;
  #hasReason = false;

  warn(message: string, hasReason: boolean): void {
    if (this.#hasWarned && (this.#hasReason || !hasReason)) return;
    this.#hasWarned = true;
    this.#hasReason = hasReason;
    warn(message);
  }
}
