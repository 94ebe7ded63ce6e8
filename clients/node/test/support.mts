// Rings of real processes. test.sh puts the programs on the PATH.

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { randomInt, randomUUID } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Client, type ClientOptions, type WatchEvent } from "thrifty-kv";

/** The timeout of requests, which is enough on a busy machine. */
export const TIMEOUT_MS = 20_000;

/** The longest wait for a condition or a program. */
const WAIT_MS = 60_000;

type Scope = Pick<TestContext, "after">;

// The test runner ends a file that hangs with this signal. Exiting ends the nodes, too.
process.on("SIGTERM", () => process.exit(1));

export interface Node {
  address: string;
  process: ChildProcess;
}

export class Ring {
  readonly name = `npm-${randomUUID()}`;
  readonly folder = mkdtempSync("ring-");
  readonly nodes: Node[] = [];
  readonly #clients: Client[] = [];

  static async of(scope: Scope, size: number, ...args: string[]): Promise<Ring> {
    const ring = new Ring(scope);
    while (ring.nodes.length < size) await ring.add(...args);
    return ring;
  }

  constructor(scope: Scope) {
    const kill = () => this.nodes.forEach((node) => node.process.kill("SIGKILL"));
    process.on("exit", kill);
    scope.after(async () => {
      await Promise.all(this.#clients.map((client) => client.close())).finally(kill);
      process.off("exit", kill);
      rmSync(this.folder, { recursive: true });
    });
  }

  /** The address of the first node that still runs. */
  get address(): string {
    return this.nodes.find((node) => !node.process.killed)!.address;
  }

  /** Starts a node, and waits until it is a member. */
  async add(...args: string[]): Promise<Node> {
    args.push(...(this.nodes.length > 0 ? ["--peer", this.address] : ["--bootstrap", "--segments=16"]));
    if (!args.includes("--listen")) args.push("--listen", "127.0.0.1:0");
    const child = spawn("storeserver", ["--memory", "--ring", this.name, ...args]);
    const node = { address: "", process: child };
    this.nodes.push(node);
    let log = "";
    createInterface(child.stderr).on("line", (line) => (log += `${line}\n`));
    await until(() => {
      assert.equal(child.exitCode, null, log);
      return /(started|joined) ring/.test(log);
    });
    node.address = /listens on ([\d.:]+)/.exec(log)![1];
    return node;
  }

  client(options: ClientOptions = {}): Client {
    const client = new Client({ peers: this.address, timeoutMs: TIMEOUT_MS, ...options });
    this.#clients.push(client);
    return client;
  }

  storectl(...args: string[]): Promise<string> {
    return run("storectl", "--peer", this.address, `--timeout=${TIMEOUT_MS}ms`, ...args);
  }

  /** The first owner of a key. */
  async owner(key: string): Promise<Node> {
    const address = /owners +(\S+)/.exec(await this.storectl("locate", key))![1];
    return this.nodes.find((node) => node.address === address)!;
  }
}

/** Forwards connections to `target`, like a port mapping. Without a target, it accepts them and never answers. */
export class Relay {
  address = "";
  target: string | undefined;
  /** If set, the relay stops forwarding the answers on a connection once the client has sent this text. */
  muteAfter: string | undefined;
  /** Whether new connections carry only 400 kB of answers a second. */
  isSlow = false;
  readonly #sockets: Socket[] = [];

  static async to(scope: Scope, target?: string): Promise<Relay> {
    const relay = new Relay();
    const server = createServer({ noDelay: true }, (socket) => relay.#forward(socket)).listen(0, "127.0.0.1");
    await once(server, "listening");
    relay.address = `127.0.0.1:${(server.address() as AddressInfo).port}`;
    relay.target = target;
    scope.after(() => {
      server.close();
      relay.cut();
    });
    return relay;
  }

  cut(): void {
    for (const socket of this.#sockets.splice(0)) socket.destroy();
  }

  /** Sends bytes to each client, as a proxy does by itself. */
  send(bytes: Buffer): void {
    for (const socket of this.#sockets) if (this.address.endsWith(`:${socket.localPort}`)) socket.write(bytes);
  }

  /** Leaves all bytes of the present connections in the kernel. */
  stopReading(): void {
    for (const socket of this.#sockets) socket.unpipe().pause();
  }

  /** Holds all bytes of the present connections back, until the returned function is called. */
  hold(): () => void {
    const sockets = [...this.#sockets];
    for (const socket of sockets) socket.cork();
    return () => sockets.forEach((socket) => socket.uncork());
  }

  #forward(near: Socket): void {
    this.#sockets.push(near.on("error", () => {}));
    if (!this.target) return;
    const [host, port] = this.target.split(":");
    const far = connect(Number(port), host).setNoDelay();
    this.#sockets.push(far.on("error", () => near.destroy()));
    near.on("data", (data) => this.muteAfter && data.includes(this.muteAfter) && far.unpipe(near));
    near.pipe(far);
    (this.isSlow ? Readable.from(trickle(far)).on("error", () => {}) : far).pipe(near);
  }
}

async function* trickle(source: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  for await (const data of source) {
    for (let at = 0; at < data.length; at += 4000) yield await sleep(10, data.subarray(at, at + 4000));
  }
}

/** A node that advertises an address which never answers, so that a client has to use the relay. */
export async function behindRelay(scope: Scope, ring: Ring, ...args: string[]): Promise<Relay> {
  const silent = (await Relay.to(scope)).address;
  // The node logs only the advertised address. So it gets the port that the system has just chosen, on another host.
  const address = silent.replace("127.0.0.1", `127.${range(3, () => randomInt(1, 255)).join(".")}`);
  const node = await ring.add("--listen", address, "--advertise", silent, ...args);
  node.address = address;
  return Relay.to(scope, node.address);
}

export async function stop(node: Node, signal: NodeJS.Signals): Promise<void> {
  node.process.kill(signal);
  await once(node.process, "exit");
}

export async function run(program: string, ...args: string[]): Promise<string> {
  return (await promisify(execFile)(program, args, { timeout: WAIT_MS })).stdout;
}

export async function until(condition: () => unknown): Promise<void> {
  const deadline = performance.now() + WAIT_MS;
  while (!(await condition())) {
    assert.ok(performance.now() < deadline, `timed out waiting for ${condition}`);
    await sleep(10);
  }
}

export async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

/** Reads a watch up to an event like "synced", "put KEY VALUE" or "delete KEY". */
export async function readTo(watch: AsyncGenerator<WatchEvent, void>, wanted: string) {
  const seen = [];
  for (;;) {
    const { value: event } = await watch.next();
    assert.ok(event, "the watch has ended");
    seen.push([event.type, "key" in event && event.key, "text" in event && event.text].filter(Boolean).join(" "));
    if (seen.at(-1) === wanted) return { seen, marker: event.marker };
  }
}

export function range<T>(length: number, item: (at: number) => T): T[] {
  return Array.from({ length }, (_, at) => item(at));
}
