// Reads a collection that is too large for one value, a part at a time.

import { CHECK_EVERY_MS } from "../api.js";
import { readPart } from "./reads.js";

export class Parts {
  // The part in view, as `readPart` returns it. It is null until it has arrived.
  current = null;
  // Why the last read has failed, if it has.
  error = "";
  #storedName;
  #changed;
  // The cursors of the parts up to the one in view.
  #cursors = ["0"];
  // Ends the loop of reads. It is null while none runs.
  #reading = null;
  #isOutdated = false;

  // Calls `changed` after each change of a field.
  constructor(storedName, changed) {
    this.#storedName = storedName;
    this.#changed = changed;
  }

  get number() {
    return this.#cursors.length;
  }

  // Where the part in view begins. In a list, that is the index of its first element.
  get cursor() {
    return this.#cursors.at(-1);
  }

  // Reads the part again, because the collection has changed.
  refresh() {
    this.#isOutdated = true;
    if (!this.#reading) this.#keepReading();
  }

  next() {
    this.#show([...this.#cursors, this.current.next]);
  }

  previous() {
    this.#show(this.#cursors.slice(0, -1));
  }

  // Ends the reads, and goes back to the first part.
  stop() {
    this.#reading?.abort();
    this.#reading = null;
    this.#cursors = ["0"];
    this.current = null;
    this.error = "";
  }

  #show(cursors) {
    this.stop();
    this.#cursors = cursors;
    this.refresh();
    this.#changed();
  }

  // It pauses after each read, because a collection may change thousands of times a second.
  async #keepReading() {
    const { signal } = (this.#reading = new AbortController());
    while (this.#isOutdated) {
      this.#isOutdated = false;
      const changes = await readPart(this.#storedName, this.cursor, signal).then(
        (current) => ({ current, error: "" }),
        (error) => ({ error: error.message }),
      );
      if (signal.aborted) return;
      Object.assign(this, changes);
      if (this.error) this.#isOutdated = true;
      this.#changed();
      await new Promise((resolve) => setTimeout(resolve, CHECK_EVERY_MS));
      if (signal.aborted) return;
    }
    this.#reading = null;
  }
}
