// A client's view of its ring: the layout, and the nodes that it can reach.
//
// A request goes to the best node that is connected right now, since every node forwards requests. The client connects
// to better ones in the background. So an address that is dead, paused or in another network delays no request.
//
// The first layout decides which ring this is. Each new connection has to show a layout of the same ring.

import { randomInt } from "node:crypto";
import { UnavailableError } from "../errors";
import { sleep } from "../timers";
import { Connection, type Settings } from "../wire/connection";
import type { Pipeline } from "../wire/pipeline";
import type * as pb from "../wire/protocol";
import { Windows } from "../wire/repeats";
import { Backoff } from "./backoff";
import { findLocalRing, LOCAL_PEERS } from "./find";
import { coordinators } from "./layout";
import { Node } from "./node";

/** How often the client asks for news, even while it is idle. It has to know new nodes before the old ones are gone. */
const REFRESH_MS = 1000;

/** How often requests that wait for a connection check their timeouts. */
const RECONNECT_MS = 100;

/** The most nodes whose failures an error message lists. */
const MAX_REASONS = 3;

export interface Route {
  node: Node;
  pipeline: Pipeline;
}

/** A node belongs to another ring than the client, as after a restore. */
class OtherRingError extends UnavailableError {}

export class Ring {
  windows = new Windows();
  readonly #peers: string[];
  readonly #name: string | undefined;
  /** The members and the peers, by address. Without given peers, it is empty until the finder has succeeded. */
  #nodes = new Map<string, Node>();
  readonly #finder = new Backoff(async () => this.#learn(await findLocalRing(this.settings, this.#verify.bind(this))));
  #layout: pb.Layout | undefined;
  #epoch = 0n;
  /** The addresses of members that the ring reports as suspect or down. */
  #unresponsive: string[] = [];
  #isRefreshing = false;
  #reconnecting: Promise<string | undefined> | undefined;

  constructor(
    readonly settings: Settings,
    peers: string[] | undefined,
    name: string | undefined,
  ) {
    this.#peers = peers ?? LOCAL_PEERS;
    this.#name = name;
    this.#setAddresses(peers ?? []);
  }

  get isConnected(): boolean {
    for (const node of this.#nodes.values()) if (node.pipeline) return true;
    return false;
  }

  /** Whether no node of the client's ring can be reached, and one of another ring has taken an address. */
  get isReplaced(): boolean {
    const nodes = [...this.#nodes.values()];
    return !this.isConnected && nodes.some(({ connector }) => connector.error instanceof OtherRingError);
  }

  /**
   * The best connected node for a key, except those in `tried`. Starts to connect to all better ones. It takes a silent
   * node only if all connected ones are silent.
   */
  route(key: Uint8Array, tried: Node[]): Route | undefined {
    const isUsable = (node: Node) => node.isResponsive || ![...this.#nodes.values()].some((each) => each.isResponsive);
    return this.#best(key, (node) => !tried.includes(node) && isUsable(node), { eager: false });
  }

  /** The same for a request whose node has failed. It never takes a silent node. */
  spare(key: Uint8Array, tried: Node[]): Route | undefined {
    return this.#best(key, (node) => !tried.includes(node) && node.isResponsive, { eager: true });
  }

  /** Waits until the best node for a key, except those in `tried`, is connected. Nodes that have failed don't count. */
  async connectBest(key: Uint8Array, tried: Node[], timeoutMs: number): Promise<void> {
    const addresses = [...this.#candidates(this.#layout ? coordinators(this.#layout, key) : [])];
    const nodes = addresses.map((address) => this.#nodes.get(address)!);
    const best = nodes.find((node) => !tried.includes(node) && (node.pipeline || node.isNew));
    if (best?.isNew) await Promise.race([best.connector.start(), sleep(timeoutMs, undefined, { ref: false })]);
  }

  /**
   * Starts to connect to all nodes, and waits a moment for the first one. Returns the reason if there is none yet, and
   * throws if waiting would not help. All requests share this wait, so that many of them don't slow it down.
   */
  reconnect(): Promise<string | undefined> {
    return (this.#reconnecting ??= this.#reconnect().finally(() => (this.#reconnecting = undefined)));
  }

  /** Handles the epoch of a node's response. If it is newer than the client's, this fetches the node's layout. */
  seen(epoch: string, { pipeline }: Route): void {
    if (BigInt(epoch) <= this.#epoch) return;
    this.windows.sawEpoch(BigInt(epoch));
    if (this.#isRefreshing) return;
    this.#isRefreshing = true;
    void this.#refresh(pipeline.connection).then(() => (this.#isRefreshing = false));
  }

  /** Whether each member has one of these addresses. */
  hasOnly(addresses: Set<string>): boolean {
    return this.#layout?.members.every(({ address }) => addresses.has(address)) ?? false;
  }

  #best(key: Uint8Array, accepts: (node: Node) => boolean, connecting: { eager: boolean }): Route | undefined {
    const owners = this.#layout ? coordinators(this.#layout, key) : [];
    for (const address of this.#candidates(owners)) {
      const node = this.#nodes.get(address)!;
      if (!node.pipeline) void node.connector.start(connecting);
      else if (accepts(node)) return { node, pipeline: node.pipeline };
    }
    return undefined;
  }

  *#candidates(owners: string[]): Generator<string> {
    for (const address of owners) if (!this.#unresponsive.includes(address)) yield address;
    for (const address of this.#nodes.keys()) if (!this.#unresponsive.includes(address)) yield address;
    yield* this.#unresponsive;
  }

  async #reconnect(): Promise<string | undefined> {
    const connectors = this.#nodes.size > 0 ? [...this.#nodes.values()].map((node) => node.connector) : [this.#finder];
    const successes = connectors.map(async (connector) => {
      await connector.start({ eager: true });
      if (connector.error) throw connector.error;
    });
    await Promise.any([...successes, sleep(RECONNECT_MS)]);
    if (this.isConnected) return undefined;
    for (const { error } of connectors) if (error && !(error instanceof UnavailableError)) throw error;
    const reasons = connectors.slice(0, MAX_REASONS).flatMap(({ error }) => error?.message ?? []);
    return reasons.join("; ") || "no node has answered in time";
  }

  async #follow(): Promise<void> {
    for (;;) {
      await sleep(REFRESH_MS, undefined, { ref: false });
      if (this.settings.closed.aborted) return;
      const nodes = [...this.#nodes.values()];
      const connections = nodes.flatMap((node) => node.pipeline?.connection ?? []);
      if (connections.length > 0) await this.#refresh(connections[randomInt(connections.length)]!);
      else await Promise.all(nodes.map((node) => node.connector.start()));
    }
  }

  async #refresh(connection: Connection): Promise<void> {
    // Only the whole layout shows that a member has moved back to the address that it had at the start of the epoch.
    const missesMember = this.#layout?.members.some(({ address }) => this.#nodes.get(address)!.isLost);
    try {
      this.#accept(connection.address, await connection.view(missesMember ? 0n : this.#epoch));
    } catch {
      // The next attempt to connect shows whether the node can still be used.
      connection.close();
    }
  }

  #accept(address: string, view: pb.View): void {
    if (view.layout) this.#verify(address, view.layout);
    this.#learn(view);
  }

  #verify(address: string, { kind, ringName, ringId, formerRingIds }: pb.Layout): void {
    if (kind !== "KIND_STORE") throw new UnavailableError(`${address} stores no keys: name a node of \`storeserver\``);
    if (this.#name && this.#name !== ringName) {
      throw new UnavailableError(`${address} belongs to the ring ${ringName}, but THRIFTY_RING is ${this.#name}`);
    }
    const known = this.#layout?.ringId;
    if (known && ![ringId, ...formerRingIds].some((id) => id.equals(known))) {
      throw new OtherRingError(`${address} belongs to another ring than this client: make a new Client to use it`);
    }
  }

  #learn(view: pb.View): void {
    const known = this.#layout;
    const layout = view.layout ?? known;
    if (!layout) return;
    // A forced removal gives the ring a new id. The removed nodes may still run, so all nodes are verified again.
    if (known && !layout.ringId.equals(known.ringId)) {
      this.#setAddresses([]);
      this.windows = new Windows();
    } else if (BigInt(view.epoch) < this.#epoch) return;
    if (!known) void this.#follow();
    this.#layout = layout;
    this.#epoch = BigInt(layout.epoch);
    this.windows.sawEpoch(this.#epoch);

    const { members } = layout;
    for (const member of members) {
      member.address = view.moved.find(({ id }) => id.equals(member.id))?.address ?? member.address;
    }
    this.#setAddresses([...members.map(({ address }) => address), ...this.#peers]);
    // A node that misses most of the others is probably cut off itself, so its report is ignored.
    const missed = members.filter((member) => view.unresponsive.some((id) => id.equals(member.id)));
    this.#unresponsive = missed.length * 2 <= members.length ? missed.map(({ address }) => address) : [];
  }

  #setAddresses(addresses: string[]): void {
    const before = this.#nodes;
    const open = (address: string) => Connection.open(address, this.settings, (view) => this.#accept(address, view));
    this.#nodes = new Map(addresses.map((address) => [address, before.get(address) ?? new Node(() => open(address))]));
    for (const [address, node] of before) if (!this.#nodes.has(address)) node.close();
  }
}
