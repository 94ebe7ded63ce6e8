import { createHash } from "node:crypto";
import type * as pb from "../wire/protocol";

/** The segment of a key: the top bits of its MD5. `segments` is a power of two. */
export function segmentOf(key: Uint8Array, segments: number): number {
  return Math.floor((createHash("md5").update(key).digest().readUInt32BE() * segments) / 2 ** 32);
}

/** The addresses of the owners that serve reads of a key, the best coordinator first. */
export function coordinators(layout: pb.Layout, key: Uint8Array): string[] {
  const segment = segmentOf(key, layout.segments);
  const row = ({ owners, stride }: pb.Table, at: number) =>
    owners.slice(at * stride, (at + 1) * stride).flatMap((member) => layout.members[member]?.address ?? []);
  const current = row(layout.current!, segment);
  const changed = layout.next?.segments.indexOf(segment) ?? -1;
  if (changed < 0) return current;
  // While a segment moves, the owners that keep it come first.
  const next = row(layout.next!.rows!, changed);
  const stays = (owner: string) => Number(current.includes(owner) && next.includes(owner));
  return (layout.phase === "PHASE_READ_NEW" ? next : current).toSorted((a, b) => stays(b) - stays(a));
}
