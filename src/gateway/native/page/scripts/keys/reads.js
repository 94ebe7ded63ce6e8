// The reads of a page of keys, of the values of many keys, and of a part of a large collection.

import { ask } from "../api.js";
import { storedName } from "./address.js";
import { isLarge } from "./item.js";

// See src/gateway/native/list.rs.
export const MAX_PAGE_KEYS = 10_000;
// A node ends a page after 5 s. If it takes much longer, it hangs.
const READ_TIMEOUT_MS = 15_000;
// The most keys of one batch.
const BATCH_KEYS = 200;
// A batch returns up to 4 MiB. The values that don't fit are requested again, in at most this many batches.
const MAX_BATCHES = 8;

async function read(path, signal, options = {}) {
  const limited = AbortSignal.any([signal, AbortSignal.timeout(READ_TIMEOUT_MS)]);
  const answer = await ask(path, { ...options, signal: limited });
  const parsed = await answer.json().catch(() => null);
  signal.throwIfAborted();
  if (!parsed) throw new Error("The answer of this node was broken off.");
  return parsed;
}

// Lists the view's prefix. Returns the `items`, and the token of the `next` page if there is one.
export function readPage(view, query, token, signal) {
  const continued = token ? `&page_token=${token}` : "";
  return read(`v1/kv?prefix=${storedName(view, view.prefix)}&${query}${continued}`, signal);
}

// Returns the `count` of all members, those from this cursor on as a `value`, and the `next` cursor if there is one.
export const readPart = (name, cursor, signal) => read(`keys/members?key=${name}&cursor=${cursor}`, signal);

// Gets these items, and returns a map from each to its result. The status of a result is 200, 404, or 413 if the value
// was not read. A large collection has 409, and its content type.
export async function readValues(items, signal, { countsWaiters = false } = {}) {
  const results = new Map();
  for (let first = 0; first < items.length; first += BATCH_KEYS) {
    let unread = items.slice(first, first + BATCH_KEYS);
    for (let batch = 0; unread.length && batch < MAX_BATCHES; batch++) {
      const answers = await readBatch(unread, signal, countsWaiters);
      for (const [index, item] of unread.entries()) results.set(item, answers[index]);
      unread = unread.filter((item) => results.get(item).status === 413);
    }
  }
  return results;
}

async function readBatch(items, signal, countsWaiters) {
  const body = JSON.stringify({ items: items.map(({ key, key_base64 }) => ({ get: { key, key_base64 } })) });
  const path = countsWaiters ? "v1/batch?waiters=true" : "v1/batch";
  const { results } = await read(path, signal, { method: "POST", body });
  const failed = results.find((result) => ![200, 404, 413].includes(result.status) && !isLarge(result));
  if (failed) throw new Error(failed.error);
  return results;
}
