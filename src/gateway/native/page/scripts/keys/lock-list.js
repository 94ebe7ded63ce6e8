// The list of the locks with a prefix, with their holders and waiters. It keeps itself up to date.
//
// Locks have no index, and a watch of the prefix would get every write. So two loops poll: one searches the prefix for
// new locks, and the other one reads the listed locks. Neither runs while the page is hidden.

import { CHECK_EVERY_MS, CHECK_TIMEOUT_MS } from "../api.js";
import { $, counted, setText, update } from "../dom.js";
import { addressOf, currentView } from "./address.js";
import { compareKeys, readable } from "./bytes.js";
import { keyOf, lockOf } from "./item.js";
import { MAX_PAGE_KEYS, readPage, readValues } from "./reads.js";
import { markOpenKey, restorePosition, row, savePosition, savedPosition } from "./rows.js";

// A page of the list ends after this many locks or keys.
const PAGE_LOCKS = 200;
const PAGE_KEYS = 100_000;
// The pause after a search grows with its work, so that an open list reads at most 10,000 keys a second.
const PAUSE_PER_KEY_MS = 0.1;
// A free lock stays listed for this long. Otherwise, the rows would jump whenever a lock changes hands.
const FREE_LOCK_STAYS_MS = 10_000;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// These three take the result of a get, which is missing if the request has failed.
const isKnown = (result) => Boolean(result) && result.status !== 413;
const isFree = (result) => isKnown(result) && !lockOf(result);

function stateOf(result) {
  if (!isKnown(result)) return "unknown";
  if (isFree(result)) return "free";
  const { holder } = lockOf(result);
  return result.waiters ? `${holder} · ${result.waiters} waiting` : holder;
}

export class LockList {
  #view;
  #stopped = new AbortController();
  // Ends the loop of searches, which "More" begins anew.
  #searching = new AbortController();
  // The number of pages that the user has asked for.
  #pages;
  // The saved position. Until the list has reached it, scrolling does not overwrite it.
  #position;
  #isRestored = false;
  // For each listed key: its `item`, the `result` of its last get, and the time at which it was last `seenHeld`.
  #locks = new Map();
  // The version of each expiring value that the last search found to be no lock. The next one skips these.
  #otherValues = new Map();
  // What the last search has found: `searchedKeys` and `hasMore`, or an `error`.
  #outcome = null;

  constructor(view) {
    this.#view = view;
    this.#position = savedPosition(view);
    this.#pages = this.#position?.pages ?? 1;
    this.#draw();
    this.#keepSearching(this.#searching.signal);
    this.#keepChecking(this.#stopped.signal);
  }

  stop() {
    this.#stopped.abort();
    this.#searching.abort();
  }

  more() {
    this.#pages++;
    this.#outcome = null;
    this.#searching.abort();
    this.#searching = new AbortController();
    this.#draw();
    this.#keepSearching(this.#searching.signal);
  }

  savePosition() {
    if (this.#isRestored) savePosition(this.#view, this.#pages);
  }

  async #keepSearching(signal) {
    while (!signal.aborted) {
      const work = { keys: 0 };
      if (!document.hidden) {
        const outcome = await this.#search(work, signal).catch((error) => ({ error }));
        if (signal.aborted) return;
        this.#showOutcome(outcome);
      }
      await sleep(Math.max(CHECK_EVERY_MS, work.keys * PAUSE_PER_KEY_MS));
    }
  }

  #showOutcome(outcome) {
    this.#outcome = outcome;
    this.#draw();
    if (outcome.error) return;
    if (!this.#isRestored) restorePosition(this.#position);
    this.#isRestored = true;
    this.savePosition();
  }

  // Adds the locks that are not listed yet. It counts the keys that it lists and reads in `work`.
  async #search(work, signal) {
    const otherValues = new Map();
    let searchedKeys = 0;
    let foundLocks = 0;
    let token;
    do {
      const { items, next } = await readPage(this.#view, `order=ascending&limit=${MAX_PAGE_KEYS}`, token, signal);
      const expiring = new Map(items.filter((item) => item.expires_at_ms).map((item) => [this.#keyOf(item), item]));
      const unknown = [...expiring].filter(([key, item]) => this.#mayBeNewLock(key, item)).map(([, item]) => item);
      work.keys += items.length + unknown.length;
      const results = await readValues(unknown, signal, { countsWaiters: true });
      for (const [key, item] of expiring) {
        const result = results.get(item);
        if (lockOf(result)) this.#locks.set(key, { item, result, seenHeld: performance.now() });
        const isExamined = isKnown(result) || this.#otherValues.get(key) === item.version;
        if (this.#locks.has(key)) foundLocks++;
        else if (isExamined) otherValues.set(key, item.version);
      }
      searchedKeys += items.length;
      token = next;
      this.#draw();
    } while (token && searchedKeys < this.#pages * PAGE_KEYS && foundLocks < this.#pages * PAGE_LOCKS);
    this.#otherValues = otherValues;
    return { searchedKeys, hasMore: Boolean(token) };
  }

  #keyOf(item) {
    return keyOf(item, this.#view);
  }

  #mayBeNewLock(key, item) {
    return !this.#locks.has(key) && this.#otherValues.get(key) !== item.version;
  }

  async #keepChecking(signal) {
    while (!signal.aborted) {
      await sleep(CHECK_EVERY_MS);
      const keys = [...this.#locks.keys()];
      for (let first = 0; first < keys.length && !document.hidden; first += PAGE_LOCKS) {
        await this.#check(keys.slice(first, first + PAGE_LOCKS), signal);
        if (signal.aborted) return;
      }
      if (!signal.aborted) this.#draw();
    }
  }

  // Reads these locks again, because each may expire or change hands.
  async #check(keys, signal) {
    const items = keys.map((key) => this.#locks.get(key).item);
    const limited = AbortSignal.any([signal, AbortSignal.timeout(CHECK_TIMEOUT_MS)]);
    const results = await readValues(items, limited, { countsWaiters: true }).catch(() => new Map());
    const openKey = currentView().key;
    for (const key of keys) {
      const lock = this.#locks.get(key);
      lock.result = results.get(lock.item);
      if (!isFree(lock.result)) lock.seenHeld = performance.now();
      else if (key !== openKey && performance.now() - lock.seenHeld > FREE_LOCK_STAYS_MS) this.#locks.delete(key);
    }
  }

  #draw() {
    const rows = [];
    for (const key of [...this.#locks.keys()].sort(compareKeys)) {
      const { result } = this.#locks.get(key);
      rows.push(row(key, readable(key), addressOf(this.#view, { key }), stateOf(result)));
    }
    update($("keys"), rows);
    markOpenKey();
    setText($("listed"), this.#status());
    setText($("more"), "More");
    $("more").hidden = !this.#outcome?.hasMore;
  }

  #status() {
    if (!this.#outcome) return "Searching…";
    const { error, searchedKeys } = this.#outcome;
    if (error) return `New locks may be missing. ${error.message} The page tries again.`;
    const held = [...this.#locks.values()].filter((lock) => !isFree(lock.result));
    return `Locks: ${held.length} among ${counted(searchedKeys, "key")}. The list updates itself.`;
  }
}
