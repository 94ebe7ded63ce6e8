import { once, setMaxListeners } from "node:events";
import * as net from "node:net";
import * as tls from "node:tls";
import { UnavailableError } from "../errors";
import { clearTimeout, setTimeout, sleep } from "../timers";
import { resolve } from "./names";
import type { Identity } from "./tls";

/** How a client begins HTTP/2: a fixed text, and an empty SETTINGS frame. */
const PREFACE = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + "\0\0\0\x04\0\0\0\0\0";

/** If one address of a name takes longer than this, the next one is tried as well. */
const NEXT_AFTER_MS = 200;

/**
 * Checks that a server answers at an address, and returns its IP address and port as a gRPC target.
 *
 * grpc-js can neither limit nor cancel an attempt to connect. Its socket to a host that drops packets would keep the
 * process alive for minutes. So it only gets targets that have just accepted a connection. `reached` reports those at
 * once, so that the handshakes of grpc-js overlap with this one.
 *
 * Of the addresses of a name, it takes the first one that answers. A node that hangs still accepts connections.
 *
 * The timeout begins when the name is resolved, and again when a connection is accepted.
 */
export async function probe(
  address: string,
  identity: Identity | undefined,
  timeoutMs: number,
  signal: AbortSignal,
  reached: (target: string) => void,
): Promise<string> {
  const port = Number(address.slice(address.lastIndexOf(":") + 1));
  const ending = new AbortController();
  const end = () => ending.abort(new Error("it does not answer"));
  let timer: NodeJS.Timeout | undefined;
  signal.addEventListener("abort", end);
  setMaxListeners(0, ending.signal);
  try {
    signal.throwIfAborted();
    const timedOut = once(ending.signal, "abort").then(() => Promise.reject(ending.signal.reason));
    const ips = await Promise.race([resolve(address), timedOut]);
    timer = setTimeout(end, timeoutMs);
    const attempt = async (ip: string) => {
      const target = net.isIPv6(ip) ? `ipv6:[${ip}]:${port}` : `ipv4:${ip}:${port}`;
      await greet(ip, port, identity, ending.signal, () => {
        timer?.refresh();
        reached(target);
      });
      return target;
    };
    return await Promise.race([firstAnswering(ips, attempt, ending.signal), timedOut]);
  } catch (cause) {
    throw new UnavailableError(`can't connect to ${address}: ${explain(cause as NodeJS.ErrnoException)}`, { cause });
  } finally {
    clearTimeout(timer);
    signal.removeEventListener("abort", end);
    end();
  }
}

async function firstAnswering(
  ips: string[],
  ask: (ip: string) => Promise<string>,
  signal: AbortSignal,
): Promise<string> {
  let turn: Promise<unknown> = Promise.resolve();
  const attempts = ips.map((ip) => {
    const attempt = turn.then(() => ask(ip));
    const headStart = () => sleep(NEXT_AFTER_MS, undefined, { signal });
    turn = turn.then(() => Promise.race([attempt, headStart()])).catch(() => {});
    return attempt;
  });
  // A refusal says the least: for `localhost`, one of the two addresses always refuses.
  return Promise.any(attempts).catch(({ errors }: AggregateError) => {
    throw errors.find(({ code }) => code !== "ECONNREFUSED") ?? errors[0];
  });
}

async function greet(
  host: string,
  port: number,
  identity: Identity | undefined,
  signal: AbortSignal,
  connected: () => void,
): Promise<void> {
  signal.throwIfAborted();
  const socket = identity ? tls.connect({ host, port, ...identity, ALPNProtocols: ["h2"] }) : net.connect(port, host);
  socket.on("end", () => socket.destroy(new Error("it closed the connection")));
  socket.on("error", () => {}); // `once` reports the errors that matter.
  socket.on("connect", connected);
  socket.on(identity ? "secureConnect" : "connect", () => socket.write(PREFACE));
  try {
    const [answer] = await once(socket, "data", { signal });
    if (answer.includes("this port uses TLS")) throw new Error("it uses TLS, so set the option tls or THRIFTY_TLS");
  } finally {
    socket.destroy();
  }
}

function explain({ code, message }: NodeJS.ErrnoException): string {
  switch (code) {
    case "ECONNREFUSED":
      return "nothing listens there, so start a node or correct the address";
    case "ENOTFOUND":
    case "EAI_AGAIN":
      return "the host name can't be resolved";
    case "ERR_SSL_WRONG_VERSION_NUMBER":
      return "it doesn't use TLS, so leave out the option tls and THRIFTY_TLS";
    case "CERT_SIGNATURE_FAILURE":
    case "UNABLE_TO_GET_ISSUER_CERT_LOCALLY":
    case "UNABLE_TO_VERIFY_LEAF_SIGNATURE":
      return "its certificate is from another CA than the one in ca.crt";
    default:
      return message.trim() || String(code);
  }
}
