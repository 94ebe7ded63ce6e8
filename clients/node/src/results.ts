// Converts responses of the protocol to the results of the client's methods.

import { isUtf8 } from "node:buffer";
import { InvalidError, RefusedError } from "./errors";
import type { Deleted, Found, Large, Scanned, Value as ApiValue, Written } from "./types";
import * as pb from "./wire/protocol";

/** How the content type of a collection begins that is too large for one value. */
const LARGE = "x-thrifty-e6015909b65650bfe1dc58a7/large-";

/** What gets, scans and watches say of a key. */
type Item = Omit<pb.ScanItem, "lost" | "folder">;

type Content = Pick<Item, "value" | "contentType"> & { expiresAtMs?: string | number };

/** The answer to a request for one key, or to an operation of a transaction. */
type Result = pb.Response | pb.TransactResult;

export function written(response: Result): Written {
  const { version } = (response.put ?? response.delete ?? response.touch)!;
  return { version: pb.formatVersion(version!) };
}

export function got(key: Buffer, response: Result): Found | undefined {
  return response.get ? found({ key, ...response.get }) : undefined;
}

export function found(item: Item): Found {
  return new Entry(item);
}

export function scanned(item: pb.ScanItem): Scanned {
  if (item.folder) return new Folder(item.key, item);
  return isLarge(item) ? new LargeCollection(item) : new Entry(item);
}

/** Whether a scan or a watch has left out the members of a collection. */
export function isLarge({ contentType }: Pick<Item, "contentType">): boolean {
  return contentType.startsWith(LARGE);
}

export function large({ key, version }: Item): Large {
  return { key: key.toString(), keyBytes: Buffer.from(key), version: pb.formatVersion(version!) };
}

export function deleted({ key, version, expiresAtMs }: Item): Deleted {
  return {
    key: key.toString(),
    keyBytes: Buffer.from(key),
    version: version ? pb.formatVersion(version) : undefined,
    expiredAtMs: expiresAtMs ? Number(expiresAtMs) : undefined,
  };
}

export class Value implements ApiValue {
  readonly key;
  readonly keyBytes: Buffer;
  readonly value: Buffer;
  readonly contentType;
  readonly expiresAtMs;

  constructor(key: Buffer, { value, contentType, expiresAtMs }: Content) {
    this.key = key.toString();
    // Callers keep these for long, and the originals would keep their whole message in memory.
    this.keyBytes = Buffer.from(key);
    this.value = Buffer.from(value);
    this.contentType = contentType;
    this.expiresAtMs = expiresAtMs ? Number(expiresAtMs) : undefined;
  }

  get text(): string {
    if (!isUtf8(this.value)) throw new InvalidError(`the value of "${this.key}" is not UTF-8: use .value, not .text`);
    return this.value.toString();
  }
}

class Entry extends Value implements Scanned {
  readonly version;

  constructor(item: Item) {
    super(item.key, item);
    this.version = pb.formatVersion(item.version!);
  }

  get isFolder(): boolean {
    return false;
  }

  get isLargeCollection(): boolean {
    return isLarge(this);
  }
}

class LargeCollection extends Entry {
  constructor(item: Item) {
    super(item);
    const get = () => {
      throw new RefusedError(
        `the key "${this.key}" has a collection of more than 1 MiB, which is too large for one value: ` +
          "check isLargeCollection, and read it with a client of Redis",
      );
    };
    // It stays enumerable, so that a copy fails instead of lacking its value.
    Object.defineProperty(this, "value", { get });
  }
}

class Folder extends Value implements Scanned {
  readonly version = "0-0";
  readonly isFolder = true;
  readonly isLargeCollection = false;
}
