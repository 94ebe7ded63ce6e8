// Drives a worker: carries its messages, and starts and stops shards as it orders.

import { inspect } from "node:util";
import { CleanupError, ExhaustedError, UnavailableError } from "../errors";
import type { Node } from "../ring/node";
import type { Ring } from "../ring/ring";
import { clearTimeout, setImmediate, setTimeout } from "../timers";
import type { ShardFunction } from "../types";
import * as pb from "../wire/protocol";
import { keepCalling } from "./calls";
import * as clock from "./clock";
import { Failures } from "./failures";
import { HeldShard, type Holder } from "./shard";
import { Outage, warn } from "./warn";
import { type Order, type Renewal, Worker } from "./worker";
import { Transactions } from "./writes";

/** Timers stand still while the machine is suspended, so the driver looks at its clock at least this often. */
const LONGEST_SLEEP_MS = 1000;

/** The checked settings of a worker. */
export interface Profile {
  readonly join: pb.Join & { group: string; name: string; leaseMs: number };
  readonly run: ShardFunction<unknown> | undefined;
}

interface Call {
  /** Set when the connection is open. */
  send?(renewal: Renewal): void;
  cancel(reason: Error): void;
}

export class Working implements Holder {
  readonly #ending = new AbortController();
  /** Aborts when the worker has left, or will get no lease. */
  readonly ended: AbortSignal = this.#ending.signal;
  /** Resolves with the first lease. */
  readonly joined: Promise<void>;
  /** See `Group.ended`. It never rejects before the worker has joined. */
  readonly left: Promise<void>;
  readonly transactions = new Transactions();
  readonly group: string;
  readonly name: string;
  /** The shards whose work has not ended, by number. */
  readonly shards = new Map<number, HeldShard>();
  shardCount = 0;
  readonly #profile: Profile;
  readonly #worker: Worker;
  readonly #orders: Order[] = [];
  readonly #failures = new Failures();
  readonly #leaving = Promise.withResolvers<void>();
  /** Why the ring refuses the worker for good, after it had joined. */
  refusal: Error | undefined;
  #failedCleanups: { count: number; shard: number; error: unknown } | undefined;
  /** Settles `joined`; `undefined` after the first lease. */
  #joining: PromiseWithResolvers<void> | undefined;
  #call: Call | undefined;
  /** What the keys of the group's claims begin with. */
  #claims = "";
  /** It also keeps the process alive. */
  #timer: NodeJS.Timeout | undefined;
  #isAdvancingSoon = false;
  /** Why the last call has failed, unless a node has answered since. */
  #failure: Error | undefined;
  #outage = new Outage();

  constructor(
    readonly ring: Ring,
    profile: Profile,
  ) {
    this.group = profile.join.group;
    this.name = profile.join.name;
    this.#profile = profile;
    this.#worker = new Worker(profile.join.leaseMs);
    this.#joining = Promise.withResolvers();
    this.joined = this.#joining.promise;
    this.left = this.#leaving.promise;
    void keepCalling(ring, this.group, {
      signal: this.ended,
      call: (node, answered) => this.#callNode(node, answered),
      isWorker: true,
      interrupted: (error, hasReason) => this.#interrupted(error, hasReason),
    });
  }

  hasLease(): boolean {
    return clock.now() < this.#worker.until;
  }

  logFailure(shard: number, error: unknown): void {
    if (!this.#failures.add(described(error), clock.now())) return;
    warn(`the work on shard ${shard} of the group "${this.group}" has failed, so the worker releases it`, error);
  }

  giveBack(shard: number, error: unknown): void {
    this.#worker.giveBack(shard, described(error));
    this.#advanceSoon();
  }

  cleanupFailed(shard: number, error: unknown): void {
    (this.#failedCleanups ??= { count: 0, shard, error }).count++;
  }

  /** Settles when the node confirms it, or when the lease has ended. If it has not joined yet, that fails. */
  leave(reason?: Error): Promise<void> {
    if (this.#joining) {
      this.#end(reason);
    } else if (!this.#worker.isLeaving) {
      this.#worker.leave(this.#orders);
      this.#carryOutOrders();
      this.#advanceSoon();
    }
    return this.left;
  }

  #interrupted(error: Error, hasReason: boolean): void {
    const mayPass = (error instanceof UnavailableError || error instanceof ExhaustedError) && !this.ring.isReplaced;
    if (this.#joining) return this.#end(error);
    if (mayPass || this.hasLease() || this.#worker.isLeaving) return this.#warn(error.message, hasReason);
    this.refusal = error;
    this.#end(error);
  }

  async #callNode(node: Node, answered: () => void): Promise<void> {
    this.ended.throwIfAborted();
    const cancelling = new AbortController();
    const call: Call = (this.#call = { cancel: (reason) => cancelling.abort(reason) });
    const opened = (send: (request: pb.WorkRequest) => void) => {
      // The group may be made again. Its keys must stay in their shards then.
      let join: pb.Join | undefined = { ...this.#profile.join, ...(this.shardCount && { shards: this.shardCount }) };
      call.send = (renewal) => {
        send({ join, ...renewal });
        join = undefined;
      };
      this.#connected();
    };
    // A worker with a lease to lose waits no longer for the connection than for an answer.
    if (this.hasLease()) this.#connected();
    try {
      for await (const response of node.duplex(pb.group.Work, opened, cancelling.signal)) {
        cancelling.signal.throwIfAborted();
        answered();
        this.#assigned(response);
      }
      if (!this.#worker.isLeaving || !this.#worker.isIdle) throw new UnavailableError("the node has ended the call");
      this.#end();
    } catch (error) {
      this.#failure = error as Error;
      throw error;
    } finally {
      this.#call = undefined;
      this.#worker.disconnected();
    }
  }

  #connected(): void {
    this.#worker.connected(clock.now());
    this.#advanceSoon();
  }

  #assigned({ answersMs, renewed, revision, shards, grants, claims }: pb.WorkResponse): void {
    this.shardCount = shards;
    this.#claims = claims;
    this.#failure = undefined;
    const assignment = {
      answersMs: Number(answersMs),
      renewed,
      revision: Number(revision),
      grants: grants.map((grant) => ({ ...grant, token: Number(grant.token) })),
    };
    this.#worker.assigned(assignment, clock.now(), this.#orders);
    if (renewed && this.hasLease()) {
      this.#outage = new Outage();
      this.#joining?.resolve();
      this.#joining = undefined;
    }
    this.#carryOutOrders();
    this.#advance();
  }

  /** Lets the event loop read the responses that wait, and lets shards that end together be released together. */
  #advanceSoon(): void {
    if (this.#isAdvancingSoon) return;
    this.#isAdvancingSoon = true;
    setImmediate(() => {
      this.#isAdvancingSoon = false;
      this.#advance();
    });
  }

  #advance(): void {
    if (this.ended.aborted) return;
    this.#logOmittedFailures(clock.now());
    const due = this.#worker.advance(clock.now(), this.#orders);
    this.#carryOutOrders();
    if (!this.#joining && !this.hasLease()) {
      // Work that ignores its signal can't be stopped, so a worker that leaves waits no longer for it.
      if (this.#worker.isLeaving) return this.#end();
      this.#warn(this.#failure?.message ?? "it has ended, perhaps after a pause or a handover that took too long");
    }
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#advanceSoon(), Math.max(0, Math.min(due - clock.now(), LONGEST_SLEEP_MS)));
  }

  /** A `run` that starts here may call `leave`, whose orders then join the same queue. */
  #carryOutOrders(): void {
    for (let order; (order = this.#orders.shift());) {
      if (order.type === "send") this.#call?.send?.(order.renewal);
      else if (order.type === "reconnect") this.#call?.cancel(new UnavailableError("the node did not answer in time"));
      else if (order.type === "start") void this.#work(new HeldShard(this, order.shard, order.token, this.#claims));
      else if (order.type === "handOver") this.shards.get(order.shard)?.revoke();
      else this.shards.get(order.shard)?.lose();
    }
  }

  async #work(shard: HeldShard): Promise<void> {
    this.shards.set(shard.number, shard);
    await shard.work(this.#profile.run);
    this.shards.delete(shard.number);
    this.#worker.finished(shard.number);
    this.#advanceSoon();
  }

  #warn(why: string, hasReason = false): void {
    this.#outage.warn(`no node renews the lease of "${this.name}" in the group "${this.group}": ${why}`, hasReason);
  }

  #logOmittedFailures(now: number): void {
    const count = this.#failures.takeOmitted(now);
    if (count > 0) warn(`the work on shards of the group "${this.group}" has failed ${count} more times`);
  }

  #end(reason?: Error): void {
    this.#logOmittedFailures(Infinity);
    clearTimeout(this.#timer);
    this.#ending.abort(reason);
    this.#call?.cancel(this.ended.reason);
    this.#joining?.reject(this.ended.reason);
    for (const shard of this.shards.values()) shard.lose();
    const error = this.refusal ?? this.#cleanupError();
    if (error) this.#leaving.reject(error);
    else this.#leaving.resolve();
  }

  #cleanupError(): CleanupError | undefined {
    if (!this.#failedCleanups) return undefined;
    const { count, shard, error } = this.#failedCleanups;
    return new CleanupError(
      `the cleanup of "${this.name}" in the group "${this.group}" has failed at ${count} of its handovers, so their ` +
        `state may not be saved; first for shard ${shard}: ${described(error)}`,
      { cause: error },
    );
  }
}

function described(error: unknown): string {
  return error instanceof Error ? `${error.name}: ${error.message}` : inspect(error);
}
