// When a transaction through a shard is sent again, and when it ends. Times are milliseconds.
//
// These are the rules of crates/core/src/group/writer.rs, which has their reasons.

/** How long a transaction is repeated while the ring is full. Unlike overload, that may last for ever. */
const EXHAUSTED_FOR_MS = 10_000;

export type Attempted = "done" | "unknown" | "unavailable" | "exhausted" | "refused";

export class Writer {
  /** That of the transaction in progress. */
  sequence = 0;
  #exhaustedAt: number | undefined;

  /** Begins the next transaction. */
  begin(): void {
    this.sequence++;
    this.#exhaustedAt = undefined;
  }

  attempted(attempted: Attempted, now: number): "repeat" | "end" {
    switch (attempted) {
      case "unknown":
      case "unavailable":
        return "repeat";
      case "exhausted":
        this.#exhaustedAt ??= now;
        return now < this.#exhaustedAt + EXHAUSTED_FOR_MS ? "repeat" : "end";
      case "done":
      case "refused":
        return "end";
    }
  }
}
