// A worker's side of a group: when it may work on which shard. These are the rules of crates/core/src/group/worker.rs.
//
// It is pure: the time is an argument, in milliseconds, and effects are appended to `out`.

/**
 * The renewals in one lease. If one has no answer when the next is due, the worker tries another node. So it can try
 * three more nodes before its lease ends.
 */
const RENEWALS = 5;

/**
 * How long a worker without a lease waits for an answer. It has nothing to lose. A join may need a read and two steps,
 * which take four seconds with 200 ms between nodes.
 */
const JOIN_TIMEOUT_MS = 5000;

/** The most characters of an error that a node keeps. Half a character at the end has to become valid UTF-8. */
const MAX_ERROR_LENGTH = 500;

/** See `WorkRequest` in group.proto. */
export interface Renewal {
  sentMs: number;
  revision: number;
  holding: number[];
  leaving: boolean;
  returning: number[];
  error: WorkError | null;
}

/** See `WorkError` in group.proto. */
export interface WorkError {
  shard: number;
  text: string;
}

/** See `WorkResponse` in group.proto. */
export interface Assignment {
  answersMs: number;
  renewed: boolean;
  revision: number;
  grants: { shard: number; token: number; revoked: boolean }[];
}

/** What the driver has to do for a worker. */
export type Order =
  /** Send this to the node. */
  | { type: "send"; renewal: Renewal }
  /** Close the stream, open one to another node, and call `connected`. */
  | { type: "reconnect" }
  /** Begin to work on a shard. */
  | { type: "start"; shard: number; token: number }
  /** Begin no new work on a shard, finish what is running, and then call `finished`. */
  | { type: "handOver"; shard: number }
  /** Stop the work on a shard at once, and then call `finished`. It may have another holder already. */
  | { type: "abandon"; shard: number };

enum Stage {
  Working,
  HandingOver,
  Abandoned,
}

/** What a worker has heard from its node since a renewal. */
enum Heard {
  Nothing,
  /** An assignment that answers an earlier renewal, or none. */
  Acknowledgement,
  Answer,
}

export class Worker {
  readonly #leaseMs: number;
  #until = 0;
  /** The revision of the last assignment that it has followed. It never begins a token that is not higher. */
  #revision = 0;
  readonly #shards = new Map<number, { token: number; stage: Stage }>();
  /** The tokens of the shards whose work has failed, until their claims are gone. */
  readonly #failed = new Map<number, number>();
  #lastError: WorkError | null = null;
  #isLeaving = false;
  /** Whether it has something to tell before the next renewal is due. */
  #hasNews = false;
  /** The last regular renewal; `undefined` while there is no stream. */
  #asked: { at: number; heard: Heard } | undefined;
  /** When the last assignment came. */
  #heardAt = 0;

  constructor(leaseMs: number) {
    this.#leaseMs = leaseMs;
  }

  /** When its lease ends, unless it is renewed. No work may begin from then on. */
  get until(): number {
    return this.#until;
  }

  /** Whether it works on no shard. */
  get isIdle(): boolean {
    return this.#shards.size === 0;
  }

  get isLeaving(): boolean {
    return this.#isLeaving;
  }

  /** A stream was opened. */
  connected(now: number): void {
    this.#asked = { at: now, heard: Heard.Nothing };
    this.#hasNews = true;
  }

  /** The stream has ended. */
  disconnected(): void {
    this.#asked = undefined;
  }

  /** The node has sent an assignment. */
  assigned(assignment: Assignment, now: number, out: Order[]): void {
    this.#checkLease(now, out);
    if (this.#isStuck(now) || assignment.revision < this.#revision) return;
    this.#heardAt = now;
    if (this.#asked && this.#asked.heard !== Heard.Answer) {
      this.#asked.heard = assignment.answersMs >= this.#asked.at ? Heard.Answer : Heard.Acknowledgement;
    }
    if (assignment.renewed) this.#until = Math.max(this.#until, assignment.answersMs + this.#leaseMs);
    if (now >= this.#until) return;
    const grants = new Map(assignment.grants.map((grant) => [grant.shard, grant]));
    this.#stop(out, (shard, token) => {
      const grant = grants.get(shard);
      if (grant?.token !== token) return Stage.Abandoned;
      return grant.revoked ? Stage.HandingOver : Stage.Working;
    });
    for (const [shard, token] of this.#failed) if (grants.get(shard)?.token !== token) this.#failed.delete(shard);
    for (const { shard, token, revoked } of assignment.grants) {
      if (token <= this.#revision || this.#shards.has(shard)) continue;
      if (revoked || this.#isLeaving) {
        this.#hasNews = true;
      } else {
        this.#shards.set(shard, { token, stage: Stage.Working });
        out.push({ type: "start", shard, token });
      }
    }
    this.#revision = assignment.revision;
  }

  /** All work on a shard has ended, as it was ordered or by itself. The shard is released. */
  finished(shard: number): void {
    this.#shards.delete(shard);
    this.#hasNews = true;
  }

  /** The work on a shard has failed. If some of it still runs, the node revokes the shard, and so limits that time. */
  giveBack(shard: number, error: string): void {
    this.#failed.set(shard, this.#shards.get(shard)!.token);
    this.#lastError = { shard, text: Buffer.from(error.slice(0, MAX_ERROR_LENGTH)).toString() };
    this.#hasNews = true;
  }

  /** Hands all shards over, and leaves the group. The node ends the stream when that is done. */
  leave(out: Order[]): void {
    this.#isLeaving = true;
    this.#hasNews = true;
    this.#stop(out, () => Stage.HandingOver);
  }

  /** Does what is due. To be called after anything has happened, and at the returned time. */
  advance(now: number, out: Order[]): number {
    this.#checkLease(now, out);
    const leaseEnds = now < this.#until ? this.#until : Infinity;
    if (!this.#asked || this.#isStuck(now)) return leaseEnds;
    if (now >= this.#due(this.#asked.at, this.#asked.heard, now)) {
      if (this.#asked.heard !== Heard.Answer) {
        this.disconnected();
        out.push({ type: "reconnect" });
        return leaseEnds;
      }
      this.#asked = { at: now, heard: Heard.Nothing };
      this.#hasNews = true;
    }
    if (this.#hasNews) {
      this.#hasNews = false;
      const [holding, returning] = [[...this.#shards.keys()], [...this.#failed.keys()]];
      const error = returning.length > 0 ? this.#lastError : null;
      const renewal = { sentMs: now, revision: this.#revision, holding, leaving: this.#isLeaving, returning, error };
      out.push({ type: "send", renewal });
    }
    return Math.min(leaseEnds, this.#due(this.#asked.at, this.#asked.heard, now));
  }

  /**
   * When the regular renewal after this one is due, or when the worker tries another node. An acknowledgement shows
   * that the ring is slow. The worker then waits for half of its lease, and longer while more of them come.
   */
  #due(asked: number, heard: Heard, now: number): number {
    if (heard !== Heard.Answer && now >= this.#until) return asked + JOIN_TIMEOUT_MS;
    const period = this.#leaseMs / RENEWALS;
    if (heard === Heard.Acknowledgement) return Math.max(asked + this.#leaseMs / 2, this.#heardAt + period);
    return asked + period;
  }

  /** Whether work has outlasted the lease. A new lease would keep its shards from others for as long as it hangs. */
  #isStuck(now: number): boolean {
    return now >= this.#until && !this.isIdle;
  }

  #checkLease(now: number, out: Order[]): void {
    if (now >= this.#until) this.#stop(out, () => Stage.Abandoned);
  }

  /** Brings each shard to the stage that `least` gives for it and its token, unless it is further already. */
  #stop(out: Order[], least: (shard: number, token: number) => Stage): void {
    for (const [shard, held] of this.#shards) {
      const stage = least(shard, held.token);
      if (stage <= held.stage) continue;
      held.stage = stage;
      out.push({ type: stage === Stage.Abandoned ? "abandon" : "handOver", shard });
    }
  }
}
