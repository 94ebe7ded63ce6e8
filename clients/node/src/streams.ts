// Scans and watches. Each message says where another node can continue, so both survive the failure of their node.

import { randomBytes } from "node:crypto";
import { UnavailableError } from "./errors";
import { deleted, found, isLarge, large, scanned } from "./results";
import { Attempts } from "./ring/attempts";
import type { Ring } from "./ring/ring";
import { sleep } from "./timers";
import type { Scanned, WatchEvent } from "./types";
import * as pb from "./wire/protocol";

/** The pause of a watch after no node could serve it for a whole timeout. */
const INTERRUPTED_PAUSE_MS = 250;

/** Routing by a random key spreads streams over all nodes. */
const anyKey = () => randomBytes(8);

export async function* scan(ring: Ring, request: pb.ScanRequest & { limit?: number }): AsyncGenerator<Scanned, void> {
  const attempts = new Attempts(ring, anyKey());
  for (;;) {
    const route = await attempts.next();
    let hasAdvanced = false;
    try {
      for await (const { items, pageToken } of route.node.stream(pb.store.Scan, request)) {
        for (const item of items) yield scanned(item);
        if (request.limit !== undefined) request.limit -= items.length;
        if (pageToken.length === 0 || request.limit === 0) return;
        hasAdvanced ||= !pageToken.equals(Buffer.from(request.pageToken ?? ""));
        request.pageToken = pageToken;
      }
    } catch (error) {
      if (hasAdvanced) attempts.restart();
      attempts.failed(error);
    }
  }
}

type WatchRequest = pb.WatchRequest & { key?: Buffer; marker: string };

/** Ends without an error when the signal aborts or the client is closed. */
export async function* watch(
  ring: Ring,
  request: WatchRequest,
  signal?: AbortSignal,
): AsyncGenerator<WatchEvent, void> {
  ring.settings.closed.throwIfAborted();
  const hasEnded = () => signal?.aborted || ring.settings.closed.aborted;
  const attempts = new Attempts(ring, request.key ?? anyKey(), { signal });
  let isInterrupted = false;
  while (!hasEnded()) {
    try {
      for await (const event of watchWhileAvailable(attempts, request, signal)) {
        if (hasEnded()) return;
        if (event.type === "synced") isInterrupted = false;
        yield event;
      }
    } catch (error) {
      if (hasEnded()) return;
      if (!(error instanceof UnavailableError)) throw error;
      if (!isInterrupted) yield { type: "interrupted", reason: error.message, marker: request.marker };
      isInterrupted = true;
      await sleep(INTERRUPTED_PAUSE_MS);
      attempts.restart();
    }
  }
}

/** Keeps the marker of the request up to date. Throws if no node catches up within the timeout. */
async function* watchWhileAvailable(attempts: Attempts, request: WatchRequest, signal?: AbortSignal) {
  for (;;) {
    const route = await attempts.next();
    let hasSynced = false;
    try {
      for await (const message of route.node.stream(pb.store.Watch, request, signal)) {
        yield* events(message, request.marker);
        request.marker = message.marker;
        hasSynced ||= message.synced;
      }
    } catch (error) {
      if (hasSynced) attempts.restart();
      attempts.failed(error);
    }
  }
}

/** Only the last event gets the marker of the message. A watch from an earlier one must not skip the rest. */
function events(message: pb.WatchResponse, marker: string): WatchEvent[] {
  const all: WatchEvent[] = message.reset ? [{ type: "reset", marker }] : [];
  for (const change of message.changes) {
    if (change.deleted) all.push({ type: "delete", marker, ...deleted(change) });
    else if (isLarge(change)) all.push({ type: "large", marker, ...large(change) });
    else all.push(Object.assign(found(change), { type: "put" as const, marker }));
  }
  if (message.synced) all.push({ type: "synced", marker });
  const last = all.at(-1);
  if (last) Object.assign(last, { marker: message.marker });
  return all;
}
