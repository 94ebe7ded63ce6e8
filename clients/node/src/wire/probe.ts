import { once } from "node:events";
import * as net from "node:net";
import * as tls from "node:tls";
import { UnavailableError } from "../errors";
import type { Identity } from "./tls";

/** How a client begins HTTP/2: a fixed text, and an empty SETTINGS frame. */
const PREFACE = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + "\0\0\0\x04\0\0\0\0\0";

/**
 * Checks that a server answers at an address, and returns its IP address and port as a gRPC target.
 *
 * grpc-js can neither limit nor cancel an attempt to connect. Its socket to a host that drops packets, or to a paused
 * node, would keep the process alive for minutes. So it only gets addresses that have just answered.
 */
export async function probe(
  address: string,
  identity: Identity | undefined,
  timeoutMs: number,
  signal: AbortSignal,
): Promise<string> {
  const colon = address.lastIndexOf(":");
  const host = address.slice(0, colon).replace(/^\[|\]$/g, "");
  const port = Number(address.slice(colon + 1));
  const socket = identity ? tls.connect({ host, port, ...identity, ALPNProtocols: ["h2"] }) : net.connect(port, host);
  const timer = setTimeout(() => socket.destroy(new Error("it does not answer")), timeoutMs);
  socket.on("end", () => socket.destroy(new Error("it closed the connection")));
  socket.on("error", () => {}); // `once` reports the errors that matter.
  socket.on(identity ? "secureConnect" : "connect", () => socket.write(PREFACE));
  try {
    const [answer] = await once(socket, "data", { signal });
    if (answer.includes("this port uses TLS")) throw new Error("it uses TLS, so set the option tls or THRIFTY_TLS");
    const ip = socket.remoteAddress;
    return socket.remoteFamily === "IPv6" ? `ipv6:[${ip}]:${port}` : `ipv4:${ip}:${port}`;
  } catch (cause) {
    throw new UnavailableError(`can't connect to ${address}: ${explain(cause as NodeJS.ErrnoException)}`, { cause });
  } finally {
    clearTimeout(timer);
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
    case "UNABLE_TO_VERIFY_LEAF_SIGNATURE":
      return "its certificate is from another authority than the one in ca.crt";
    default:
      return message.trim() || String(code);
  }
}
