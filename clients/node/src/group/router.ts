// Routers: a copy of a group's table in memory, which a stream keeps current.

import { EventEmitter, once } from "node:events";
import { isDeepStrictEqual } from "node:util";
import * as check from "../check";
import { InvalidError } from "../errors";
import type { Node } from "../ring/node";
import type { Ring } from "../ring/ring";
import type * as api from "../types";
import * as pb from "../wire/protocol";
import { keepCalling } from "./calls";
import { Table } from "./table";
import { Outage } from "./warn";

export class Router implements api.Router {
  readonly #closing = new AbortController();
  /** Emits "change" when the active workers have changed, and when the router is closed. */
  readonly #events = new EventEmitter().setMaxListeners(0);
  readonly #group: string;
  #table = new Table();
  #workers: readonly api.GroupWorker[] = Object.freeze([]);
  /** Settles the start; `undefined` after the first table. */
  #starting: { resolve(router: Router): void; reject(error: Error): void } | undefined;
  #outage = new Outage();

  /** Resolves when the router knows the current table. The router is closed when `ended` aborts. */
  static start(ring: Ring, group: string, ended: AbortSignal): Promise<Router> {
    return new Promise((resolve, reject) => {
      ended.throwIfAborted();
      const router = new Router(group);
      const { signal } = router.#closing;
      router.#starting = { resolve, reject };
      ended.addEventListener("abort", () => router.#end(ended.reason), { signal });
      void keepCalling(ring, group, {
        signal,
        call: (node, answered) => router.#follow(node, answered),
        interrupted: (error, hasReason) => router.#interrupted(error, hasReason),
      });
    });
  }

  private constructor(group: string) {
    this.#group = group;
  }

  get workers(): readonly api.GroupWorker[] {
    return this.#workers;
  }

  owner(key: api.Bytes): api.Owner | undefined {
    return this.#table.owner(check.groupKey(key));
  }

  watch(options: api.RouterWatchOptions = {}): AsyncGenerator<readonly api.GroupWorker[], void> {
    return this.#watch(check.signal(check.options(options, ["signal"]).signal));
  }

  close(): void {
    this.#end(new InvalidError("the router is closed"));
  }

  [Symbol.dispose](): void {
    this.close();
  }

  async *#watch(signal: AbortSignal | undefined): AsyncGenerator<readonly api.GroupWorker[], void> {
    let known: readonly api.GroupWorker[] | undefined;
    while (!signal?.aborted && !this.#closing.signal.aborted) {
      if (known === this.#workers) await once(this.#events, "change", { signal }).catch(() => {});
      else yield (known = this.#workers);
    }
  }

  async #follow(node: Node, answered: () => void): Promise<void> {
    let table: Table | undefined;
    for await (const { changes } of node.stream(pb.group.WatchGroup, { group: this.#group }, this.#closing.signal)) {
      answered();
      const isFirst = !table;
      this.#table = table ??= new Table();
      if (changes) table.apply(changes);
      if (isFirst || changes?.workers.length || changes?.gone.length) this.#setWorkers(table.active());
      this.#outage = new Outage();
      this.#starting?.resolve(this);
      this.#starting = undefined;
    }
  }

  #setWorkers(workers: api.GroupWorker[]): void {
    if (isDeepStrictEqual(workers, this.#workers)) return;
    this.#workers = Object.freeze(workers);
    this.#events.emit("change");
  }

  #interrupted(error: Error, hasReason: boolean): void {
    if (this.#starting) return this.#end(error);
    this.#outage.warn(`a router of the group "${this.#group}" keeps its last table: ${error.message}`, hasReason);
  }

  #end(reason: Error): void {
    this.#closing.abort(reason);
    this.#starting?.reject(reason);
    this.#events.emit("change");
  }
}
