import type { Connection, Opened, StreamMethod } from "../wire/connection";
import { Pipeline } from "../wire/pipeline";
import type * as pb from "../wire/protocol";
import { Backoff } from "./backoff";

/** The most streams on one connection. A node takes 256 calls, but ended ones count for a moment. */
const MAX_STREAMS = 128;

interface Shared {
  connection: Promise<Connection>;
  streams: number;
}

/** The connections to one address. */
export class Node {
  /** Opens the connection for the pipeline. */
  readonly connector = new Backoff(async () => {
    if (!this.pipeline) {
      const connection = await this.#open();
      [this.#pipeline, this.#forLocks] = [new Pipeline(connection), new Pipeline(connection)];
    }
    if (this.#isClosed) this.close();
  });
  readonly #open: () => Promise<Connection>;
  /** The connections for long calls. A node closes one that is not read, which must not break writes. */
  readonly #shared = new Set<Shared>();
  #pipeline: Pipeline | undefined;
  #forLocks: Pipeline | undefined;
  #isClosed = false;

  constructor(open: () => Promise<Connection>) {
    this.#open = open;
  }

  /** The pipeline, while the client is connected. */
  get pipeline(): Pipeline | undefined {
    return this.isLost ? undefined : this.#pipeline;
  }

  /** A second pipeline on that connection, so that the requests of locks wait behind no others. */
  get forLocks(): Pipeline | undefined {
    return this.#forLocks;
  }

  /** Whether the client is connected, and the node is not silent. */
  get isResponsive(): boolean {
    return this.pipeline?.isSilent === false;
  }

  /** Whether the connection has ended. A node that was never reached may be well, but in another network. */
  get isLost(): boolean {
    return this.#pipeline?.connection.closed.aborted ?? false;
  }

  /** Whether no attempt to connect has ended yet. */
  get isNew(): boolean {
    return !this.#pipeline && !this.connector.error;
  }

  stream<Q, A>(method: StreamMethod<Q, A>, request: Q, signal?: AbortSignal): AsyncGenerator<A> {
    return this.#onShared((connection) => connection.stream(method, request, signal), signal);
  }

  duplex<Q, A>(method: StreamMethod<Q, A>, opened: Opened<Q>, signal: AbortSignal): AsyncGenerator<A> {
    return this.#onShared((connection) => connection.duplex(method, opened, signal), signal);
  }

  /** A put that waits is a call of its own, because a pipeline takes a late answer for a hang. */
  async putInTurn(put: pb.Request<"put">, timeoutMs: number, signal: AbortSignal): Promise<pb.PutResponse> {
    const responses = this.#onShared((connection) => connection.putInTurn(put, timeoutMs, signal), signal);
    const { value } = await responses.next();
    await responses.return(undefined);
    return value;
  }

  close(): void {
    this.#isClosed = true;
    this.#pipeline?.connection.close();
    for (const { connection } of this.#shared) connection.then((open) => open.close()).catch(() => {});
  }

  async *#onShared<A>(call: (connection: Connection) => AsyncGenerator<A>, signal?: AbortSignal): AsyncGenerator<A> {
    signal?.throwIfAborted();
    const shared = [...this.#shared].find(({ streams }) => streams < MAX_STREAMS) ?? this.#openShared();
    shared.streams++;
    try {
      yield* call(await unlessAborted(shared.connection, signal));
    } finally {
      shared.streams--;
    }
  }

  #openShared(): Shared {
    const shared = { connection: this.#open(), streams: 0 };
    const forget = () => this.#shared.delete(shared);
    shared.connection.then(({ closed }) => closed.addEventListener("abort", forget), forget);
    this.#shared.add(shared);
    return shared;
  }
}

/** A worker can't wait until the attempt to connect to a hanging node has failed. */
function unlessAborted<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal?.reason);
    signal?.addEventListener("abort", abort);
    void promise.then(resolve, reject).then(() => signal?.removeEventListener("abort", abort));
  });
}
