import { X509Certificate } from "node:crypto";
import { existsSync, readFileSync, statSync } from "node:fs";
import { join, resolve } from "node:path";
import { createSecureContext, type SecureContext } from "node:tls";
import { InvalidError } from "../errors";

export interface Identity {
  secureContext: SecureContext;
  /** The name in the certificates of all nodes of the ring. The client checks it instead of a node's address. */
  servername: string;
  /** A user has a token instead of a certificate. */
  token?: string;
}

/** A folder with the files by which this program proves who it is. */
export class Tls {
  readonly #folder: string;
  #identity: Identity;

  constructor(folder: string) {
    this.#folder = resolve(folder);
    try {
      this.#identity = readIdentity(this.#folder);
    } catch (cause) {
      const advice = "name one like DIR/client of `storectl tls init DIR`, or one that `storectl user add` has saved";
      throw new InvalidError(`the folder "${folder}" can't be used for TLS (${(cause as Error).message}): ${advice}`);
    }
  }

  /** Reads the files again, because they may have been renewed. */
  reload(): Identity {
    try {
      this.#identity = readIdentity(this.#folder);
    } catch {
      // They may be half copied. The old ones stay in use.
    }
    return this.#identity;
  }
}

function readIdentity(folder: string): Identity {
  // ca.crt may be an intermediate CA, as for nodes. By default, OpenSSL trusts only a root.
  const trust = { ca: readFileSync(join(folder, "ca.crt")), allowPartialTrustChain: true };
  if (existsSync(join(folder, "token")) && !existsSync(join(folder, "tls.crt"))) {
    const token = readSecret(join(folder, "token"));
    const ring = /^([!-}]+)~[!-}]+~[!-}]+$/.exec(token)?.[1];
    if (!ring) throw new Error("the token does not have the form RING~USER~SECRET");
    return { secureContext: createSecureContext(trust), servername: `node.${ring}.ring.internal`, token };
  }
  const cert = readFileSync(join(folder, "tls.crt"));
  const key = readSecret(join(folder, "tls.key"));
  const names = new X509Certificate(cert).subjectAltName ?? "";
  const ring = /DNS:(?:client|admin|node)\.([^,]+)\.ring\.internal(?:,|$)/.exec(names)?.[1];
  if (!ring) throw new Error("tls.crt lists no host name like client.RING.ring.internal");
  return { secureContext: createSecureContext({ ...trust, cert, key }), servername: `node.${ring}.ring.internal` };
}

function readSecret(path: string): string {
  if (process.platform !== "win32" && statSync(path).mode & 0o004) {
    throw new Error(`every user of this machine can read ${path}: run chmod o-r on it`);
  }
  return readFileSync(path, "utf8").trim();
}
