// One connection to a node.
//
// A connection never reconnects, because a node of another ring may have taken over the address. Its owner opens a new
// one, and checks the ring again. A connection also closes itself if the node hangs.

import * as grpc from "@grpc/grpc-js";
import { setMaxListeners } from "node:events";
import type { Socket } from "node:net";
import { ConditionNotMetError, type ThriftyError, UnavailableError } from "../errors";
import { clearInterval, clearTimeout, setImmediate, setInterval, setTimeout } from "../timers";
import * as clock from "./clock";
import * as names from "./names";
import { probe } from "./probe";
import * as pb from "./protocol";
import { CallError, type CallStatus, NotYetError, refusal, unanswered } from "./status";
import type { Identity, Tls } from "./tls";

/** A node counts as hanging if it is silent for half of the request timeout, within these bounds. */
const MIN_HANG_MS = 1000;
const MAX_HANG_MS = 5000;

/** That time is counted in ticks of a timer. A busy event loop delays them, so the node is not blamed for it. */
const HANG_TICKS = 4;

/** After this many silent ticks, the client pings the node. */
const PING_TICKS = 2;

/**
 * The least bytes between two checks that count as a part of an answer. That is less than a full packet, and more than
 * the window updates that a proxy sends by itself, also while its node hangs.
 */
const MIN_DOWNLOAD_BYTES = 512;

/** A scan or watch has failed after this time without a message or a part of one. Three heartbeats are missing then. */
const STREAM_TIMEOUT_MS = 15_000;

/** A node sends no layout to a client that claims this epoch. */
const LAST_EPOCH = 2n ** 64n - 1n;

const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  "grpc.enable_retries": 0,
  "grpc.enable_http_proxy": 0,
  "grpc.enable_channelz": 0,
  "grpc.use_local_subchannel_pool": 1,
  "grpc.max_receive_message_length": 2 * pb.MAX_MESSAGE_BYTES, // The values of a transaction alone may fill a message.
  "grpc-node.flow_control_window": 2 * pb.MAX_VALUE_BYTES,
};

export interface Settings {
  readonly tls: Tls | undefined;
  readonly timeoutMs: number;
  /** Aborts when the client is closed. */
  readonly closed: AbortSignal;
}

/** Only the handle counts the writes of HTTP/2, which bypass the socket's stream. */
type SocketWithHandle = Socket & { _handle?: { bytesWritten?: number; writeQueueSize?: number } | null };

export class Connection {
  readonly #closing = new AbortController();
  /** Aborts when the connection takes no more calls. Its reason is an `UnavailableError`. */
  readonly closed: AbortSignal = this.#closing.signal;
  readonly #grpc: grpc.Client;
  readonly #metadata = new grpc.Metadata();
  readonly #token: string | undefined;
  readonly #listeners: (() => void)[] = [];
  #socket: Socket | undefined;
  #checkedBytes = 0;
  #flushedBytes = 0;
  #isTransferring = false;
  #transferredAt = -Infinity;
  #roundTripMs = Infinity;
  #ringId = "";
  #calls = 0;
  #silentTicks = 0;
  #ticker: NodeJS.Timeout | undefined;

  /** Connects, and passes the node's view of its ring to `accept`, which throws to reject the node. */
  static async open(address: string, settings: Settings, accept: (view: pb.View) => void): Promise<Connection> {
    const connection = await Connection.#connect(address, settings);
    try {
      settings.closed.throwIfAborted();
      const view = await connection.view(0n);
      accept(view);
      connection.#ringId = view.layout!.ringId.toString("hex");
      const channel = connection.#grpc.getChannel();
      const { READY } = grpc.connectivityState;
      const broke = () => connection.close(`the connection to ${address} broke`);
      if (channel.getConnectivityState(false) === READY) channel.watchConnectivityState(READY, Infinity, broke);
      else broke();
      connection.closed.throwIfAborted();
      return connection;
    } catch (error) {
      connection.close();
      throw error;
    }
  }

  /** Begins a connection to each IP address that the probe reaches, and keeps the one that it chooses. */
  static async #connect(address: string, settings: Settings): Promise<Connection> {
    const identity = settings.tls?.reload();
    const begun: [target: string, Connection][] = [];
    const begin = (target: string) => begun.push([target, new Connection(address, settings, target, identity)]);
    let chosen: Connection | undefined;
    try {
      const answering = await probe(address, identity, hangMs(settings), settings.closed, begin);
      return (chosen = begun.find(([target]) => target === answering)![1]);
    } finally {
      for (const [, connection] of begun) if (connection !== chosen) connection.close();
    }
  }

  private constructor(
    readonly address: string,
    readonly settings: Settings,
    target: string,
    identity: Identity | undefined,
  ) {
    const { createFromSecureContext, createInsecure } = grpc.credentials;
    const credentials = identity ? createFromSecureContext(identity.secureContext) : createInsecure();
    const observed = observeSocket(credentials, (socket) => {
      this.closed.throwIfAborted(); // Then grpc-js destroys the socket.
      this.#socket = socket;
    });
    this.#grpc = new grpc.Client(target, observed, {
      ...CHANNEL_OPTIONS,
      "grpc.default_authority": address,
      "grpc.ssl_target_name_override": identity?.servername,
    });
    this.#grpc.getChannel().getConnectivityState(true); // Begins to connect.
    this.#token = identity?.token;
    if (this.#token) this.#metadata.set("authorization", `Bearer ${this.#token}`);
    setMaxListeners(0, this.closed);
    settings.closed.addEventListener("abort", this.#closeWithClient);
  }

  /** Whether a message has arrived or left only in part, as of the last `checkTransfer`. */
  get isTransferring(): boolean {
    return this.#isTransferring;
  }

  /** The shortest time in which the node has accepted a call, so that load doesn't count. */
  get roundTripMs(): number {
    return this.#roundTripMs;
  }

  /** Calls `listener` at each sign that the node is alive. */
  onHeard(listener: () => void): void {
    this.#listeners.push(listener);
  }

  /** Looks for progress within a message. grpc-js reports only whole ones, and the socket has no event for that. */
  checkTransfer(): void {
    const [hasDownloaded, hasUploaded] = [this.#checkDownload(), this.#checkUpload()];
    if (!hasDownloaded && !hasUploaded) return;
    this.#heard();
    this.#isTransferring = true;
    this.#transferredAt = clock.now();
  }

  /** Cancels all calls except the pipeline, whose writes may still get their answers. */
  close(why = `the client closed its connection to ${this.address}`): void {
    if (this.closed.aborted) return;
    this.settings.closed.removeEventListener("abort", this.#closeWithClient);
    this.#closing.abort(new UnavailableError(why));
    if (this.#calls === 0) this.#disconnect();
  }

  /** The node's view of its ring. It has a layout only if that is newer than `haveEpoch`. */
  view(haveEpoch: bigint): Promise<pb.View> {
    return new Promise((resolve, reject) => {
      this.closed.throwIfAborted();
      const { path, requestSerialize: encode, responseDeserialize: decode } = pb.location.GetLayout;
      const request = { haveEpoch: String(haveEpoch) };
      const call = this.#grpc.makeUnaryRequest(path, encode, decode, request, this.#metadata, (error, view) => {
        if (error) return reject(this.errorOf(error));
        names.confirm(this.address);
        resolve(view!);
      });
      this.#track(call, [this.closed]);
    });
  }

  /** Resolves when the node has answered, even with an error, or when the connection has closed. */
  ping(): Promise<void> {
    const ended = () => (this.closed.aborted ? undefined : this.#heard());
    return this.view(LAST_EPOCH).then(ended, ended);
  }

  /** The values of these keys, as far as the node could read them. */
  values(keys: Buffer[], timeoutMs: number): Promise<(Buffer | undefined)[]> {
    return new Promise((resolve, reject) => {
      this.closed.throwIfAborted();
      const { path, requestSerialize: encode, responseDeserialize: decode } = pb.store.Batch;
      const request = { items: keys.map((key) => ({ get: { key } })) };
      const call = this.#grpc.makeUnaryRequest(path, encode, decode, request, this.#metadata, (error, response) => {
        clearTimeout(timer);
        if (error) reject(this.errorOf(error));
        else resolve(response!.results.map(({ get }) => get?.value));
      });
      const timer = setTimeout(() => call.cancel(), timeoutMs);
      this.#track(call, [this.closed]);
    });
  }

  /** Starts a pipeline. The caller has to end it after the connection has closed. */
  pipeline(): grpc.ClientDuplexStream<pb.PipelineRequest, pb.PipelineResponse> {
    const { path, requestSerialize: encode, responseDeserialize: decode } = pb.store.Pipeline;
    // Behind a proxy, each stream may reach another node. With the ring's id, a node of another ring refuses it.
    const metadata = this.#metadata.clone();
    metadata.set("thrifty-ring-id", this.#ringId);
    const call = this.#grpc.makeBidiStreamRequest(path, encode, decode, metadata);
    this.#track(call, []);
    return call.on("data", this.#heard);
  }

  /** The messages of a scan or watch. The caller knows the last one, so the end of the stream is a failure. */
  async *stream<Q, A>(method: StreamMethod<Q, A>, request: Q, signal?: AbortSignal): AsyncGenerator<A, never> {
    const { path, requestSerialize: encode, responseDeserialize: decode } = method;
    const start = () => this.#grpc.makeServerStreamRequest(path, encode, decode, request, this.#metadata);
    yield* this.#messages(start, signal, STREAM_TIMEOUT_MS);
    throw new UnavailableError(`${this.address} ended the stream early`);
  }

  /** Sends a put that waits for its turn, and yields its response. The signal makes its outcome unknown. */
  async *putInTurn(put: pb.Request<"put">, timeoutMs: number, signal: AbortSignal): AsyncGenerator<pb.PutResponse> {
    const { path, requestSerialize: encode, responseDeserialize: decode } = pb.store.Put;
    for (const each of [this.closed, signal]) each.throwIfAborted();
    const metadata = this.#metadata.clone();
    metadata.set("grpc-timeout", `${timeoutMs}m`);
    metadata.set("thrifty-keepalive", "1"); // The pings of `#tick` do that.
    yield await new Promise<pb.PutResponse>((resolve, reject) => {
      const call = this.#grpc.makeUnaryRequest(path, encode, decode, put, metadata, (error, response) => {
        clearTimeout(timer);
        if (error) reject(this.#errorOfWait(put, error));
        else resolve(response!);
      });
      const timer = setTimeout(() => call.cancel(), timeoutMs);
      this.#track(call, [this.closed, signal]);
    });
  }

  #errorOfWait(put: pb.Request<"put">, { code, details, metadata }: grpc.ServiceError): ThriftyError {
    const [ticket] = metadata.get("thrifty-ticket");
    if (ticket) return new NotYetError(details, String(ticket), metadata.get("thrifty-never-expires").length > 0);
    if (code === grpc.status.FAILED_PRECONDITION) return new ConditionNotMetError(details);
    return refusal(code, details) ? this.errorOf({ code, details }) : unanswered(put, `${this.address}: ${details}`);
  }

  /** The responses to a stream of requests. The caller decides how long the node may take. */
  duplex<Q, A>(method: StreamMethod<Q, A>, opened: Opened<Q>, signal: AbortSignal): AsyncGenerator<A, void> {
    const { path, requestSerialize: encode, responseDeserialize: decode } = method;
    const start = () => {
      const call = this.#grpc.makeBidiStreamRequest(path, encode, decode, this.#metadata);
      opened((request) => call.write(request));
      return call;
    };
    return this.#messages(start, signal);
  }

  /** The error of a call that has changed nothing. If the token was replaced, this closes the connection. */
  errorOf({ code, details }: CallStatus): ThriftyError {
    if (code === grpc.status.UNAUTHENTICATED && !this.closed.aborted) {
      if (this.settings.tls?.reload().token !== this.#token) this.close("the token was replaced");
    }
    if (this.closed.aborted) return this.closed.reason;
    return refusal(code, details) ?? new CallError(this.address, { code, details });
  }

  /** Starts a call, and reads it. It fails after `timeoutMs` without progress, or with the reason of the signal. */
  async *#messages<A>(
    start: () => grpc.ClientReadableStream<A>,
    signal: AbortSignal | undefined,
    timeoutMs?: number,
  ): AsyncGenerator<A, void> {
    const signals = signal ? [this.closed, signal] : [this.closed];
    for (const each of signals) each.throwIfAborted();
    const call = start();
    this.#track(call, signals);
    const expire = () => (clock.now() - this.#transferredAt < hangMs(this.settings) ? timer?.refresh() : call.cancel());
    const startTimer = (): NodeJS.Timeout | undefined => (timeoutMs ? setTimeout(expire, timeoutMs) : undefined);
    let timer = startTimer();
    try {
      for await (const message of call) {
        clearTimeout(timer);
        this.#heard();
        yield message;
        timer = startTimer();
      }
    } catch (error) {
      signal?.throwIfAborted();
      throw this.errorOf(error as grpc.ServiceError);
    } finally {
      clearTimeout(timer);
      call.cancel();
    }
  }

  /** Checks that the node is alive while a call lasts, and cancels the call when one of the signals aborts. */
  #track(call: grpc.ClientUnaryCall, signals: AbortSignal[]): void {
    const cancel = () => call.cancel();
    for (const signal of signals) signal.addEventListener("abort", cancel);
    if (this.#calls++ === 0) {
      this.#silentTicks = 0;
      this.#ticker = setInterval(() => this.#tick(), hangMs(this.settings) / HANG_TICKS);
    }
    const beganAt = clock.now();
    call.on("metadata", () => {
      this.#roundTripMs = Math.min(this.#roundTripMs, clock.now() - beganAt);
      this.#heard();
    });
    call.on("error", () => {}); // The status has the same information.
    call.on("status", () => {
      for (const signal of signals) signal.removeEventListener("abort", cancel);
      if (--this.#calls > 0) return;
      clearInterval(this.#ticker);
      if (this.closed.aborted) this.#disconnect();
    });
  }

  /** Lets the cancellations leave first. If the last one were lost, HAProxy would keep the connection. */
  #disconnect(): void {
    setImmediate(() => {
      this.#grpc.close();
      // grpc-js would go on with its handshake, which never ends if the node is paused.
      if (!this.#ringId) this.#socket?.destroy();
    });
  }

  #checkDownload(): boolean {
    const before = this.#checkedBytes;
    this.#checkedBytes = this.#socket?.bytesRead ?? 0;
    return this.#checkedBytes - before >= MIN_DOWNLOAD_BYTES;
  }

  /**
   * Node's HTTP/2 reads nothing while a write waits for the kernel, so the node's empty messages can't arrive then. But
   * the kernel takes more of that write only after the other side has acknowledged earlier bytes.
   */
  #checkUpload(): boolean {
    const { bytesWritten = 0, writeQueueSize = 0 } = (this.#socket as SocketWithHandle | undefined)?._handle ?? {};
    const before = this.#flushedBytes;
    this.#flushedBytes = bytesWritten - writeQueueSize;
    return writeQueueSize > 0 && this.#flushedBytes > before;
  }

  #tick(): void {
    this.#silentTicks++;
    this.checkTransfer();
    if (this.#silentTicks === PING_TICKS) void this.ping();
    if (this.#silentTicks === HANG_TICKS) this.close(`${this.address} does not answer`);
  }

  readonly #heard = () => {
    this.#silentTicks = 0;
    this.#checkedBytes = this.#socket?.bytesRead ?? 0;
    this.#isTransferring = false;
    for (const listener of this.#listeners) listener();
  };

  readonly #closeWithClient = () => this.close();
}

/** Gets the function that sends a request, when the call begins. */
export type Opened<Q> = (send: (request: Q) => void) => void;

export type StreamMethod<Q, A> = Pick<grpc.MethodDefinition<Q, A>, "path" | "requestSerialize" | "responseDeserialize">;

/** The same credentials, which also pass each TCP socket to `opened`. grpc-js offers no other access to it. */
function observeSocket(
  credentials: grpc.ChannelCredentials,
  opened: (socket: Socket) => void,
): grpc.ChannelCredentials {
  const observed: grpc.ChannelCredentials = Object.create(credentials);
  observed._createSecureConnector = (...args) => {
    const connector = credentials._createSecureConnector(...args);
    const connect = connector.connect.bind(connector);
    connector.connect = (socket) => {
      opened(socket);
      return connect(socket);
    };
    return connector;
  };
  return observed;
}

function hangMs({ timeoutMs }: Settings): number {
  return Math.min(Math.max(timeoutMs / 2, MIN_HANG_MS), MAX_HANG_MS);
}
