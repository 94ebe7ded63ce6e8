import { inspect } from "node:util";

/** Reports a failure in the background, where no caller can get an error. */
export function warn(message: string, cause?: unknown): void {
  process.emitWarning(message, { type: "ThriftyWarning", detail: cause === undefined ? undefined : inspect(cause) });
}
