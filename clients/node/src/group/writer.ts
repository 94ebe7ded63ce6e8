// When a transaction through a shard is sent again, and when it ends. Times are milliseconds.
//
// These are the rules of crates/core/src/group/writer.rs, which has their reasons.

/** How long a transaction is repeated while the ring is overloaded or full. That may last for ever. */
const EXHAUSTED_FOR_MS = 10_000;

export type Attempted = "done" | "unknown" | "unavailable" | "exhausted" | "invalid" | "refused";

export class Writer {
  /** No attempt without a number is made before this. */
  earlierUntil = 0;
  readonly #timeoutMs: number;
  #sequence = 0;
  /** Until when an attempt of unknown outcome may take effect. */
  #openUntil = 0;
  #mode: "numbered" | "oldNode" | "fullDisk" = "numbered";
  #onlyDeletes = false;
  #wasUnknown = false;
  #exhaustedAt: number | undefined;

  constructor(timeoutMs: number) {
    this.#timeoutMs = timeoutMs;
  }

  /** That of the next attempt's number, if it has one. */
  get sequence(): number | undefined {
    return this.#mode === "numbered" ? this.#sequence : undefined;
  }

  /** Not before this do the callers get the result, and does the next transaction begin. */
  get endsAt(): number {
    return this.#mode === "numbered" ? 0 : this.#openUntil;
  }

  /** Begins the next transaction. */
  begin(onlyDeletes: boolean): void {
    this.#sequence++;
    this.#mode = "numbered";
    this.#onlyDeletes = onlyDeletes;
    this.#wasUnknown = false;
    this.#exhaustedAt = undefined;
    this.earlierUntil = this.#openUntil;
  }

  attempted(attempted: Attempted, now: number): "repeat" | "dropNumber" | "end" {
    const isNumbered = this.#mode === "numbered";
    switch (attempted) {
      case "done":
        if (isNumbered) this.#openUntil = 0;
        return "end";
      case "unknown":
        this.#openUntil = now + this.#timeoutMs;
        this.#wasUnknown = true;
        return this.#mode === "fullDisk" ? "end" : "repeat";
      case "invalid":
        return isNumbered ? this.#dropNumber("oldNode") : "end";
      case "exhausted":
        if (isNumbered && this.#onlyDeletes && !this.#wasUnknown) return this.#dropNumber("fullDisk");
        return now < (this.#exhaustedAt ??= now) + EXHAUSTED_FOR_MS ? "repeat" : "end";
      case "unavailable":
        return "repeat";
      case "refused":
        return "end";
    }
  }

  #dropNumber(mode: "oldNode" | "fullDisk"): "dropNumber" {
    this.#mode = mode;
    return "dropNumber";
  }
}
