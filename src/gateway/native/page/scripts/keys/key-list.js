// The list of the keys and folders with a prefix. It grows by a page at a time.

import { $, setText } from "../dom.js";
import { addressOf, delimiterOf, folderOf, parentFolderOf } from "./address.js";
import { compareKeys, readable } from "./bytes.js";
import { detailsOf, isLarge, keyOf } from "./item.js";
import { MAX_PAGE_KEYS, readPage, readValues } from "./reads.js";
import { markOpenKey, restorePosition, row, rowOf, savePosition, savedPosition } from "./rows.js";

const PAGE_ROWS = 200;
// A list reads up to this many further pages to reach the row that it has to show first.
const MAX_SEEK_PAGES = 10;

export class KeyList {
  #view;
  #stopped = new AbortController();
  // The number of pages that the list has, or is loading.
  #pages;
  #rowCount = 0;
  #lastKey = "";
  // The token of the next page. It is undefined at the start and at the end.
  #token;
  #isLoading = false;
  // The saved position. Until the list has reached it, scrolling does not overwrite it.
  #position;
  #isRestored = false;
  // A listing has no types and sizes. So the list reads the values of the rows that come near the view.
  #observer = new IntersectionObserver((entries) => this.#addDetails(entries), { root: $("keys"), rootMargin: "50%" });
  // The item of each row that the observer watches.
  #items = new WeakMap();

  constructor(view) {
    this.#view = view;
    this.#position = savedPosition(view);
    this.#pages = this.#position?.pages ?? 1;
    $("keys").replaceChildren();
    $("more").hidden = true;
    if (view.prefix) $("keys").append(row("", "..", addressOf(view, { prefix: parentFolderOf(view), key: "" })));
    this.#load();
  }

  stop() {
    this.#stopped.abort();
    this.#observer.disconnect();
  }

  // Adds a page, or repeats the request that has failed.
  more() {
    if (this.#isLoading) return;
    if (this.#isRestored) this.#pages = Math.floor(this.#rowCount / PAGE_ROWS) + 1;
    this.#load();
  }

  savePosition() {
    if (this.#isRestored) savePosition(this.#view, this.#pages);
  }

  // Shows what the watch of the open key has found. A key without a value has no item.
  showItem(key, item) {
    const details = rowOf(key)?.lastChild;
    if (details) setText(details, item ? detailsOf(item) : "no value");
  }

  showDeleted(key) {
    rowOf(key)?.remove();
  }

  async #load() {
    this.#isLoading = true;
    setText($("listed"), "Listing…");
    try {
      do {
        await this.#addPage();
      } while (this.#token && this.#needsRows());
    } catch (error) {
      if (!this.#stopped.signal.aborted) this.#showEnd(`The list is incomplete. ${error.message}`, "Try again");
      return;
    } finally {
      this.#isLoading = false;
    }
    const result = this.#rowCount ? "Listed" : "No such keys";
    this.#showEnd(`${result} at ${new Date().toLocaleTimeString()}.`, this.#token ? "More" : "");
    if (!this.#isRestored) restorePosition(this.#position);
    this.#isRestored = true;
    this.#pages = Math.max(this.#pages, Math.ceil(this.#rowCount / PAGE_ROWS));
    this.savePosition();
  }

  #needsRows() {
    if (this.#rowCount < this.#pages * PAGE_ROWS) return true;
    if (this.#isRestored || this.#rowCount >= (this.#pages + MAX_SEEK_PAGES) * PAGE_ROWS) return false;
    const sought = this.#position?.key ?? this.#view.key;
    return sought.startsWith(this.#view.prefix) && compareKeys(this.#lastKey, sought) < 0;
  }

  async #addPage() {
    const missing = this.#pages * PAGE_ROWS - this.#rowCount;
    const limit = missing > 0 ? Math.min(missing, MAX_PAGE_KEYS) : PAGE_ROWS;
    const query = `delimiter=${delimiterOf(this.#view)}&limit=${limit}`;
    const { items, next } = await readPage(this.#view, query, this.#token, this.#stopped.signal);
    for (const item of items) this.#addRow(item);
    this.#token = next;
    markOpenKey();
  }

  #addRow(item) {
    const key = keyOf(item, this.#view);
    const name = readable(key.slice(folderOf(this.#view).length));
    this.#rowCount++;
    this.#lastKey = key;
    if (item.folder) {
      $("keys").append(row(key, name, addressOf(this.#view, { prefix: key, key: "" })));
      return;
    }
    const address = addressOf(this.#view, { key });
    const made = row(key, name || "(the key with the name of this folder)", address, detailsOf(item));
    $("keys").append(made);
    this.#items.set(made, item);
    this.#observer.observe(made);
  }

  async #addDetails(entries) {
    const rows = entries.filter((entry) => entry.isIntersecting).map((entry) => entry.target);
    const items = rows.map((each) => this.#items.get(each));
    try {
      const results = await readValues(items, this.#stopped.signal);
      for (const each of rows) {
        const result = results.get(this.#items.get(each));
        if (result.status === 200 || isLarge(result)) setText(each.lastChild, detailsOf(result));
        this.#observer.unobserve(each);
      }
    } catch (error) {
      if (!this.#stopped.signal.aborted) setText($("listed"), `Some keys lack their details. ${error.message}`);
    }
  }

  // Without a label, there is no button.
  #showEnd(status, label) {
    setText($("listed"), status);
    setText($("more"), label);
    $("more").hidden = !label;
  }
}
