// Carries all requests except scans and watches to one node, on one gRPC stream.
//
// A request is first queued and then sent. If it fails while it is queued, nothing was done. Once it is sent, only the
// node's answer to this very request can say so. Requests stay queued until the node has accepted the stream, which
// shows that it is alive, and until they fit into the memory that the node grants to a connection.
//
// While requests wait, one timer checks whether the node is silent. The pipeline only reports that to their callers.
// Any bytes of an answer show that it is alive. During a slow upload, a node sends empty messages for that purpose.
//
// nginx counts a whole stream as one request body, and cuts it at its limit. So behind nginx, the pipeline goes on with
// a new stream before that limit. The old stream stays open until its requests have ended.

import { status, type StatusObject } from "@grpc/grpc-js";
import { randomFillSync } from "node:crypto";
import { ExhaustedError, type ThriftyError, UnavailableError } from "../errors";
import { clearInterval, performance, queueMicrotask, setImmediate, setInterval } from "../timers";
import * as clock from "./clock";
import type { Connection } from "./connection";
import * as pb from "./protocol";
import { Liveness, TICK_MS, type Window, type Windows, WINDOWS_HEADER } from "./repeats";
import { ofFailure, unanswered } from "./status";
import { OldNodeError } from "./tooOld";

/** The most requests that wait to be sent. */
const MAX_QUEUED = 100_000;

/** The most memory that sent requests take on the node. It grants 32 MiB, but the size of answers is only a guess. */
const MAX_SENT_BYTES = 8 << 20;

/** The memory of a request without its value. At most 256 requests are sent at a time. */
const REQUEST_BYTES = 32 << 10;

/** The most bytes of a message with several requests. A larger transaction gets a message of its own. */
const MESSAGE_BYTES = 2 << 20;

/** The most bytes of a stream with several requests behind nginx, whose `client_max_body_size` is 1 MiB by default. */
const NGINX_STREAM_BYTES = 1_000_000;

/** What a request adds to a stream besides its own size, at most: number, times, window, framing and cancellation. */
const OVERHEAD_BYTES = 112;

/** How nginx names itself in the header `server`. A node sends no such header. */
const NGINX = /nginx|openresty/;

/** The least size that is expected of a value that is read, since large ones can follow small ones at any time. */
const MIN_READ_BYTES = 96 << 10;

/** The share of its time that a read spends on one node. The rest is for other nodes. */
const READ_SHARE = 3 / 4;

/** How often the pipeline looks for timeouts. It also ends an idle stream then, which would keep the process alive. */
const SWEEP_MS = 50;

/** A stream counts as alive for this long after its last message. */
const TRUSTED_MS = 1000;

/** The node's steady clock is assumed to run at least at this rate. */
const CLOCK_RATE = 0.999;

export interface Schedule {
  /** When the request times out, by `clock.now()`. The pipeline postpones this while its queue advances. */
  deadline: number;
  /** With less time left, the request is not sent. It would likely time out, and its outcome would be unknown. */
  readonly leastMs: number;
}

/** The pipeline calls these from a microtask, so they may send and withdraw attempts. */
export interface Listener {
  /** The response to a read has no `get` if the key has no value. */
  onResponse(response: pb.Response): void;
  onError(error: ThriftyError): void;
  onSilence(): void;
}

/** One request on one pipeline. */
export class Attempt {
  /** For a first attempt that wants a window. */
  windows: Windows | undefined;
  /** For a repeat: the window of the first attempt. */
  repeats: Window | undefined;

  // The pipeline sets the rest.
  readonly queuedAt = clock.now();
  /** Whether the listener still waits for the result. */
  isOpen = true;
  /** The number and the window with which it was sent. */
  number: number | undefined;
  window: Window | undefined;
  /** The node's answer, if that is a failure. */
  failure: pb.Failure | undefined;

  constructor(
    readonly pipeline: Pipeline,
    readonly request: pb.Request,
    readonly schedule: Schedule,
    readonly listener: Listener,
  ) {}

  get isSent(): boolean {
    return this.number !== undefined;
  }

  resolve(response: pb.Response): void {
    this.#finish(() => this.listener.onResponse(response));
  }

  reject(error: ThriftyError): void {
    this.#finish(() => this.listener.onError(error));
  }

  #finish(report: () => void): void {
    queueMicrotask(() => {
      if (!this.isOpen) return;
      this.isOpen = false;
      report();
    });
  }
}

interface Age {
  us: number;
  /** By `performance.now()`, which goes on while the event loop is blocked, like the node's clock. */
  heardAt: number;
}

interface Stream {
  readonly call: ReturnType<Connection["pipeline"]>;
  /** Its age by the node's clock, and when that reading arrived. Set once the node has accepted the stream. */
  age?: Age;
  /** Whether its node is. Such a stream carries no request. */
  isTooOld?: boolean;
  /** Counted only behind nginx. */
  writtenBytes?: number;
  /** How many of its requests wait for their answers. */
  waiting: number;
}

interface Sent {
  attempt: Attempt;
  sentAt: number;
  stream: Stream;
  bytes: number;
  expiresAt: number;
}

export class Pipeline {
  /** The stream for new requests. */
  #stream: Stream | undefined;
  #queued: Attempt[] = [];
  readonly #sent = new Map<number, Sent>();
  #sentBytes = 0;
  #nextNumber = 0;
  /** The expected size of a value that is read. It grows at once and shrinks slowly. */
  #readBytes = pb.MAX_VALUE_BYTES;
  /** When the node last carried out a request. */
  #progressAt = 0;
  #flushing: NodeJS.Immediate | undefined;
  #sweeper: NodeJS.Timeout | undefined;
  #ticker: NodeJS.Timeout | undefined;
  readonly #liveness = new Liveness(() => this.connection.roundTripMs);
  #isPinging = false;

  constructor(readonly connection: Connection) {
    connection.closed.addEventListener("abort", () => this.#drain(connection.closed.reason));
    connection.onHeard(() => this.#liveness.heard(clock.now()));
  }

  get isSilent(): boolean {
    return this.#liveness.isSilent;
  }

  /** Sends a request once. */
  send(attempt: Attempt): void {
    const { closed, address } = this.connection;
    if (closed.aborted) return attempt.reject(closed.reason);
    if (this.#isIdle) this.#liveness.begin(attempt.queuedAt);
    if (this.#queued.length < MAX_QUEUED) this.#queued.push(attempt);
    else
      return attempt.reject(
        new ExhaustedError(`${MAX_QUEUED} requests wait for ${address}; nothing was done: use batch`),
      );
    if (!this.#stream || (this.#queued.length === 1 && isStale(this.#stream))) this.#open();
    this.#flushSoon();
  }

  /** Gives up an attempt. If it is still queued, it will never be sent. */
  withdraw(attempt: Attempt): void {
    attempt.isOpen = false;
    if (attempt.number === undefined) attempt.schedule.deadline = this.#deadline(attempt);
    else this.#cancel(attempt.number);
  }

  get #isIdle(): boolean {
    return this.#queued.length + this.#sent.size === 0;
  }

  #open(): void {
    this.#retire();
    const stream: Stream = (this.#stream = { call: this.connection.pipeline(), waiting: 0 });
    stream.call.on("metadata", (metadata) => {
      // The error page of a proxy opens no stream. Its status follows.
      if (!String(metadata.get("content-type")).startsWith("application/grpc")) return;
      stream.age = { us: 0, heardAt: performance.now() };
      stream.isTooOld = metadata.get(WINDOWS_HEADER).length === 0;
      if (NGINX.test(String(metadata.get("server")))) stream.writtenBytes = 0;
      this.#flushSoon();
    });
    stream.call.on("data", ({ responses, ageUs }: pb.PipelineResponse) => {
      stream.age = { us: Number(ageUs), heardAt: performance.now() };
      const now = clock.now();
      responses.forEach((response) => this.#receive(response, now));
    });
    stream.call.on("status", (ended: StatusObject) => {
      if (this.#stream === stream || stream.waiting > 0) this.#fail(stream, this.connection.errorOf(ended));
    });
    // `setImmediate` lets the event loop read the answers that have arrived while it was busy.
    this.#sweeper ??= setInterval(() => setImmediate(() => this.#sweep()), SWEEP_MS);
    this.#ticker ??= setInterval(() => setImmediate(() => this.#tick()), TICK_MS);
  }

  /** Sends no more requests on the present stream. It ends with the last one that it carries. */
  #retire(): void {
    if (this.#stream?.waiting === 0) this.#stream.call.cancel();
    this.#stream = undefined;
  }

  #end(): void {
    clearInterval(this.#sweeper);
    clearInterval(this.#ticker);
    this.#sweeper = this.#ticker = undefined;
    this.#retire();
  }

  /** Requests of the same turn of the event loop share a message. */
  #flushSoon(): void {
    this.#flushing ??= setImmediate(() => {
      this.#flushing = undefined;
      while (this.#stream?.age && this.#queued.length > 0 && this.#sentBytes < MAX_SENT_BYTES) {
        this.#sendMessage(this.#stream, this.#stream.age);
      }
    });
  }

  #sendMessage(stream: Stream, age: Age): void {
    const now = clock.now();
    const limit = this.#sentBytes + MESSAGE_BYTES;
    const requests: pb.PipelinedRequest[] = [];
    let taken = 0;
    let isFull = false;
    for (const attempt of this.#queued) {
      const { request, schedule } = attempt;
      const bytes = REQUEST_BYTES + this.#valueBytes(request);
      if (this.#sentBytes >= MAX_SENT_BYTES || (requests.length > 0 && this.#sentBytes + bytes > limit)) break;
      isFull = !reserve(stream, request);
      if (isFull) break;
      taken++;
      if (!attempt.isOpen || this.#rejectIfLate(attempt, now)) continue;
      if (stream.isTooOld) {
        attempt.reject(new OldNodeError(this.connection.address));
        continue;
      }
      schedule.deadline = this.#deadline(attempt);
      const timeoutMs = Math.floor((schedule.deadline - now) * (pb.isRead(request) ? READ_SHARE : 1));
      const number = (attempt.number = this.#nextNumber++);
      this.#sent.set(number, { attempt, stream, bytes, sentAt: now, expiresAt: now + timeoutMs });
      stream.waiting++;
      this.#sentBytes += bytes;
      this.#liveness.sent(uploadBytes(request));
      const time = performance.now();
      const deadlineUs = age.us + Math.floor((time - age.heardAt + timeoutMs) * CLOCK_RATE * 1000);
      // nginx would cut the stream of each repeat of a request that is too large for it.
      const mayGetWindow = (stream.writtenBytes ?? 0) <= NGINX_STREAM_BYTES;
      const windows = mayGetWindow ? attempt.windows : undefined;
      attempt.window = attempt.repeats ?? windows?.create(randomId(), time, uploadBytes(request), timeoutMs);
      requests.push({ number, timeoutMs, deadlineUs, window: windowOf(attempt), [request.kind]: request });
    }
    this.#queued.splice(0, taken);
    if (requests.length > 0) stream.call.write({ requests });
    if (isFull) this.#open();
  }

  #valueBytes(request: pb.Request): number {
    const readBytes = Math.max(this.#readBytes, MIN_READ_BYTES);
    if (request.kind === "transact") return Math.min(request.bytes + request.gets * readBytes, pb.MAX_MESSAGE_BYTES);
    return request.kind === "get" ? readBytes : uploadBytes(request);
  }

  /** Time in the queue doesn't count while the node makes progress. So a burst of requests doesn't time out. */
  #deadline({ schedule, queuedAt }: Attempt): number {
    return schedule.deadline + Math.max(0, this.#progressAt - queuedAt);
  }

  #rejectIfLate(attempt: Attempt, now: number): boolean {
    const isLate = this.#deadline(attempt) - now < attempt.schedule.leastMs;
    if (isLate) attempt.reject(new UnavailableError(`the request timed out before ${this.connection.address} took it`));
    return isLate;
  }

  #receive(response: pb.Response, now: number): void {
    const { failure } = response;
    if (failure?.nodeStops) this.connection.close(`${this.connection.address} is stopping`);
    const sent = this.#take(Number(response.number));
    if (!sent) return;
    const { attempt } = sent;
    this.#liveness.answered(sent.sentAt, now);
    attempt.failure = failure ?? undefined;
    if (!failure || (attempt.request.kind === "get" && failure.code === status.NOT_FOUND)) {
      for (const { get } of pb.isRead(attempt.request) ? (response.transact?.results ?? [response]) : []) {
        this.#readBytes = Math.max(get?.value.length ?? 0, Math.floor((this.#readBytes * 15) / 16));
      }
      this.#progressAt = now;
      attempt.resolve(response);
    } else if (failure.code === status.UNAUTHENTICATED) {
      attempt.reject(this.connection.errorOf({ code: failure.code, details: failure.message }));
    } else {
      if (failure.conditionNotMet) this.#progressAt = now;
      attempt.reject(ofFailure(attempt.request, failure));
    }
  }

  /** Removes a sent request, which makes room for others. */
  #take(number: number): Sent | undefined {
    const sent = this.#sent.get(number);
    this.#sent.delete(number);
    this.#sentBytes -= sent?.bytes ?? 0;
    if (sent) this.#liveness.ended(uploadBytes(sent.attempt.request));
    if (sent && --sent.stream.waiting === 0 && sent.stream !== this.#stream) sent.stream.call.cancel();
    this.#flushSoon();
    return sent;
  }

  /** After a pause, the node must not begin a write that the client has given up. */
  #cancel(number: number): void {
    this.#sent.get(number)?.stream.call.write({ cancelled: [number] });
    this.#take(number);
  }

  #sweep(): void {
    // After a pause of this process, the last look at a transfer is old.
    this.#tick();
    const now = clock.now();
    // While a large answer arrives, a read may take all its time. Another node would have to begin again.
    const hasTransferred = this.#liveness.hasTransferredLately(now);
    for (const [number, { attempt, expiresAt }] of this.#sent) {
      if (now < (hasTransferred ? attempt.schedule.deadline : expiresAt)) continue;
      this.#cancel(number);
      attempt.reject(unanswered(attempt.request, `${this.connection.address} did not answer in time`));
    }
    this.#queued = this.#queued.filter((attempt) => attempt.isOpen && !this.#rejectIfLate(attempt, now));
    if (this.#isIdle && now - this.#progressAt >= SWEEP_MS) this.#end();
  }

  #tick(): void {
    if (this.#isIdle) return;
    const wasSilent = this.isSilent;
    this.connection.checkTransfer();
    this.#liveness.tick(clock.now(), { isTransferring: this.connection.isTransferring });
    if (this.#liveness.needsPing && !this.#isPinging) void this.#ping();
    if (wasSilent || !this.isSilent) return;
    const attempts = [...this.#queued, ...Array.from(this.#sent.values(), ({ attempt }) => attempt)];
    queueMicrotask(() => attempts.forEach(({ listener }) => listener.onSilence()));
  }

  async #ping(): Promise<void> {
    this.#isPinging = true;
    await this.connection.ping();
    if (!this.connection.closed.aborted) this.#isPinging = false;
  }

  /** Fails the requests that may go to another node. Writes that were sent keep waiting for their answers. */
  #drain(error: ThriftyError): void {
    for (const attempt of this.#queued.splice(0)) {
      if (attempt.isOpen) attempt.schedule.deadline = this.#deadline(attempt);
      attempt.reject(error);
    }
    for (const [number, { attempt }] of this.#sent) {
      if (pb.isRead(attempt.request)) this.#take(number)?.attempt.reject(error);
    }
    if (this.#sent.size === 0) this.#end();
  }

  /** Fails the requests of a stream that has ended. Its status says nothing about the writes that were sent. */
  #fail(stream: Stream, error: ThriftyError): void {
    for (const [number, sent] of this.#sent) {
      if (sent.stream === stream) this.#take(number)?.attempt.reject(unanswered(sent.attempt.request, error.message));
    }
    if (this.#stream !== stream) return;
    this.#retire();
    this.#drain(error);
  }
}

/** An idle stream ends soon, unless the process is suspended. A NAT may forget the connection meanwhile. */
function isStale({ age }: Stream): boolean {
  return age !== undefined && performance.now() - age.heardAt > TRUSTED_MS;
}

function uploadBytes(request: pb.Request): number {
  if (request.kind === "put") return request.value?.length ?? 0;
  return request.kind === "transact" ? request.bytes : 0;
}

function windowOf({ window, repeats }: Attempt): pb.PipelinedRequest["window"] {
  if (!window) return undefined;
  const { id, epoch, floor, ceiling } = window;
  return {
    id: pb.long(id),
    epoch: pb.long(epoch),
    floor: pb.long(floor),
    ceiling: pb.long(ceiling),
    isRepeat: !!repeats,
  };
}

/** Random numbers are fetched many at a time, which is much faster. */
const randomIds = new BigUint64Array(512);
let unusedIds = 0;

function randomId(): bigint {
  if (unusedIds === 0) unusedIds = randomFillSync(randomIds).length;
  return randomIds[--unusedIds]!;
}

/** Counts a request towards the limit of a stream, unless it would pass it. The first request always fits. */
function reserve(stream: Stream, request: pb.Request): boolean {
  if (stream.writtenBytes === undefined) return true;
  const size = pb.store.Pipeline.requestSerialize({ requests: [{ [request.kind]: request }] }).length + OVERHEAD_BYTES;
  if (stream.writtenBytes > 0 && stream.writtenBytes + size > NGINX_STREAM_BYTES) return false;
  stream.writtenBytes += size;
  return true;
}
