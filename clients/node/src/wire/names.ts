// Resolves host names for all clients of this process.
//
// A resolver can take longer than any request, for example while its first name server is dead. So a lookup runs to its
// end, all attempts to connect share it, and its result serves the next ones.

import { ADDRCONFIG } from "node:dns";
import { lookup } from "node:dns/promises";
import { isIP } from "node:net";
import { performance, sleep } from "../timers";

/** How long an attempt waits for a new lookup if it has an earlier result. */
const FRESH_WAIT_MS = 100;

/** How long a result may serve after its lookup, or after its node's last answer to a ping. */
const MAX_AGE_MS = 60_000;

interface Result {
  readonly ips: string[];
  /**
   * No new lookup begins until as much time has passed as this one took. Node can't cancel a lookup, so a short program
   * would have to wait for a second one at its exit.
   */
  readonly freshUntil: number;
  expiresAt: number;
}

const lookups = new Map<string, Promise<string[]>>();
const results = new Map<string, Result>();

/** The IP addresses of `HOST:PORT`. Without an earlier result, it waits as long as the resolver takes. */
export async function resolve(address: string): Promise<string[]> {
  const host = hostOf(address);
  if (isIP(host)) return [host];
  const now = performance.now();
  for (const [each, { expiresAt }] of results) if (expiresAt <= now) results.delete(each);
  const last = results.get(host);
  if (last && now < last.freshUntil) return last.ips;
  const running = lookups.get(host) ?? lookUp(host).finally(() => lookups.delete(host));
  lookups.set(host, running);
  return last ? Promise.race([running, sleep(FRESH_WAIT_MS, last.ips)]) : running;
}

/** A node still answers at this address. So a further connection, as for a watch, need not wait for the resolver. */
export function confirm(address: string): void {
  const last = results.get(hostOf(address));
  if (last) last.expiresAt = performance.now() + MAX_AGE_MS;
}

async function lookUp(host: string): Promise<string[]> {
  const beganAt = performance.now();
  try {
    const ips = (await lookup(host, { all: true, hints: ADDRCONFIG })).map(({ address }) => address);
    const now = performance.now();
    results.set(host, { ips, freshUntil: now + (now - beganAt), expiresAt: now + MAX_AGE_MS });
    return ips;
  } catch (error) {
    results.delete(host);
    throw error;
  }
}

function hostOf(address: string): string {
  return address.slice(0, address.lastIndexOf(":")).replace(/^\[|\]$/g, "");
}
