// The key that the user has opened: it follows the key with a watch, and sends the writes to it.
//
// Each write has a condition, so it changes only what the user has seen.

import { ask, watch } from "../api.js";
import { storedName } from "./address.js";
import { readable } from "./bytes.js";

// A node ends a write within a few seconds. If it takes much longer, it hangs.
const WRITE_TIMEOUT_MS = 15_000;

export class OpenKey {
  // The encoded key within its database, the name under which the ring stores it, and its name for people.
  key;
  storedName;
  name;
  // The last known item. It is null if the key has no value.
  item = null;
  // Whether the watch has caught up. If it is broken, `warning` says why.
  isCurrent = false;
  warning = "";
  owners = [];
  #changed;
  #stopWatch;

  // Calls `changed` after each change of a field.
  constructor(view, changed) {
    this.key = view.key;
    this.storedName = storedName(view, view.key);
    this.name = readable(view.key) + (view.database && ` in database ${view.database}`);
    this.#changed = changed;
    this.#watch();
    this.#locate();
  }

  close() {
    this.#stopWatch();
    this.#changed = () => {};
  }

  // Writes a value in place of the `replaced` item. Without one, the key must have no value.
  put(replaced, query, contentType, body) {
    const headers = { ...conditionOf(replaced), ...(contentType && { "Content-Type": contentType }) };
    return send(`v1/kv?key=${this.storedName}${query}`, { method: "PUT", headers, body });
  }

  setExpiry(item, ttl) {
    return send(`v1/kv?key=${this.storedName}&touch=${ttl}`, { method: "POST", headers: conditionOf(item) });
  }

  delete(item) {
    return send(`v1/kv?key=${this.storedName}`, { method: "DELETE", headers: conditionOf(item) });
  }

  // The condition is the lock's id, because each renewal changes its version.
  unlock(lock) {
    return send(`keys/unlock?key=${this.storedName}&id=${lock.id}`, { method: "POST" });
  }

  #set(changes) {
    Object.assign(this, changes);
    this.#changed();
  }

  #watch() {
    // The old item stays in view while the watch begins again, so that the user keeps the position in it.
    let isOutdated = false;
    const found = (item) => {
      isOutdated = false;
      this.#set({ item });
    };
    const handlers = {
      reset: () => {
        isOutdated = true;
        this.#set({ isCurrent: false });
      },
      put: found,
      large: found,
      delete: () => found(null),
      synced: () => this.#set({ item: isOutdated ? null : this.item, isCurrent: true, warning: "" }),
    };
    const broken = (why) => this.#set({ isCurrent: false, warning: `What you see may be out of date. ${why}` });
    this.#stopWatch = watch(`v1/kv?key=${this.storedName}`, handlers, broken);
  }

  async #locate() {
    const parse = (answer) => answer.json();
    const located = await ask(`v1/locate?key=${this.storedName}`).then(parse).catch(() => null);
    if (located) this.#set({ owners: located.owners.map((owner) => owner.address) });
  }
}

const conditionOf = (item) => (item ? { "If-Match": `"${item.version}"` } : { "If-None-Match": "*" });

const send = (path, options) => ask(path, { ...options, signal: AbortSignal.timeout(WRITE_TIMEOUT_MS) });
