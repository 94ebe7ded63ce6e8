// The errors for nodes before version 0.7.0, which this client does not support.
//
// A node does not tell a client its version. So the client refuses a node whose pipelines take no windows.

import { RefusedError, UnavailableError } from "../errors";

/** A request was not sent to this node, because it is too old. Another member may carry it out. */
export class OldNodeError extends UnavailableError {
  constructor(readonly address: string) {
    super(tooOld(address).message);
  }
}

export function tooOld(node: string): RefusedError {
  return new RefusedError(`${node} is older than thrifty 0.7.0, so nothing was done: upgrade the ring to 0.7.0 first`);
}
