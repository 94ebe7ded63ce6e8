// Converts responses of the protocol to the results of the client's methods.

import { isUtf8 } from "node:buffer";
import { InvalidError } from "./errors";
import type { Deleted, Found, Written } from "./types";
import * as pb from "./wire/protocol";

/** What gets, scans and watches say of a key. */
type Item = Omit<pb.ScanItem, "lost">;

export function written(response: pb.Response): Written {
  const { version } = (response.put ?? response.delete ?? response.touch)!;
  return { version: pb.formatVersion(version!) };
}

export function got(key: Buffer, response: pb.Response): Found | undefined {
  return response.get ? found({ key, ...response.get }) : undefined;
}

export function found(item: Item): Found {
  return new Entry(item);
}

export function deleted({ key, version, expiresAtMs }: Item): Deleted {
  return {
    key: key.toString(),
    keyBytes: Buffer.from(key),
    version: version ? pb.formatVersion(version) : undefined,
    expiredAtMs: expiresAtMs ? Number(expiresAtMs) : undefined,
  };
}

class Entry implements Found {
  readonly key;
  readonly keyBytes: Buffer;
  readonly value: Buffer;
  readonly version;
  readonly contentType;
  readonly expiresAtMs;

  constructor({ key, value, version, contentType, expiresAtMs }: Item) {
    this.key = key.toString();
    // Callers keep these for long, and the originals would keep their whole message in memory.
    this.keyBytes = Buffer.from(key);
    this.value = Buffer.from(value);
    this.version = pb.formatVersion(version!);
    this.contentType = contentType;
    this.expiresAtMs = expiresAtMs ? Number(expiresAtMs) : undefined;
  }

  get text(): string {
    if (!isUtf8(this.value)) throw new InvalidError(`the value of "${this.key}" is not UTF-8: use .value, not .text`);
    return this.value.toString();
  }
}
