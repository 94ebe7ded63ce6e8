// The parts of the protocol that the client uses. prepare.sh writes the folder `generated`. Numbers of 64 bits are
// decimal strings in all messages, so they lose no precision.

import { fromJSON, type Long } from "@grpc/proto-loader";
import schema from "./generated/schema.json";
import type { GroupServiceDefinition } from "./generated/thrifty/group/v1/GroupService";
import type { LocationServiceDefinition } from "./generated/thrifty/location/v1/LocationService";
import type { KeyCondition as AnyKeyCondition } from "./generated/thrifty/store/v1/KeyCondition";
import type { PipelinedRequest } from "./generated/thrifty/store/v1/PipelinedRequest";
import type { StoreServiceDefinition } from "./generated/thrifty/store/v1/StoreService";
import type { Version__Output as Version } from "./generated/thrifty/store/v1/Version";

export type { Group__Output as Group } from "./generated/thrifty/group/v1/Group";
export type { Holder__Output as Holder } from "./generated/thrifty/group/v1/Holder";
export type { Join } from "./generated/thrifty/group/v1/Join";
export type { WorkRequest } from "./generated/thrifty/group/v1/WorkRequest";
export type { WorkResponse__Output as WorkResponse } from "./generated/thrifty/group/v1/WorkResponse";
export type { GetLayoutResponse__Output as View } from "./generated/thrifty/location/v1/GetLayoutResponse";
export type { Layout__Output as Layout } from "./generated/thrifty/location/v1/Layout";
export type { Table__Output as Table } from "./generated/thrifty/location/v1/Table";
export type { Condition } from "./generated/thrifty/store/v1/Condition";
export type { Failure__Output as Failure } from "./generated/thrifty/store/v1/Failure";
export type { Options } from "./generated/thrifty/store/v1/Options";
export type { PipelinedResponse__Output as Response } from "./generated/thrifty/store/v1/PipelinedResponse";
export type { PipelineRequest } from "./generated/thrifty/store/v1/PipelineRequest";
export type { PipelineResponse__Output as PipelineResponse } from "./generated/thrifty/store/v1/PipelineResponse";
export type { PutResponse__Output as PutResponse } from "./generated/thrifty/store/v1/PutResponse";
export type { ScanItem__Output as ScanItem } from "./generated/thrifty/store/v1/ScanItem";
export type { ScanRequest } from "./generated/thrifty/store/v1/ScanRequest";
export type { TransactResult__Output as TransactResult } from "./generated/thrifty/store/v1/TransactResult";
export type { WatchRequest } from "./generated/thrifty/store/v1/WatchRequest";
export type { WatchResponse__Output as WatchResponse } from "./generated/thrifty/store/v1/WatchResponse";
export type { PipelinedRequest };

type Kind = "get" | "put" | "delete" | "increment" | "touch" | "transact";

/** A request for the owners of `key`. `kind` names the field of a `PipelinedRequest` that carries it. */
export type Request<K extends Kind = Kind> = K extends Kind
  ? { kind: K; key: Buffer } & PipelinedRequest[K] & (K extends "transact" ? Summary : unknown)
  : never;

/** What the client needs to know of a transaction. It is not sent. */
interface Summary {
  /** The keys of the conditions, and then those of the operations. */
  keys: Buffer[];
  gets: number;
  bytes: number;
}

export type Operation = Request<Exclude<Kind, "transact">>;
export type KeyCondition = AnyKeyCondition & { key: Buffer };

export const DEFAULT_PORT = 9900;
export const MAX_KEY_BYTES = 4096;
export const MAX_VALUE_BYTES = 1 << 20;
export const MAX_CONTENT_TYPE_BYTES = 255;
export const MAX_MESSAGE_BYTES = 4 << 20;
/** The rest of a message is for the fields around a transaction. */
export const MAX_TRANSACTION_BYTES = MAX_MESSAGE_BYTES - 1024;
export const MAX_TTL_MS = 3_153_600_000_000;
export const MAX_TIMEOUT_MS = 60_000;

const definitions: Record<string, unknown> = fromJSON(schema as object, {
  longs: String,
  enums: String,
  defaults: true,
});
export const group = definitions["thrifty.group.v1.GroupService"] as GroupServiceDefinition;
export const location = definitions["thrifty.location.v1.LocationService"] as LocationServiceDefinition;
export const store = definitions["thrifty.store.v1.StoreService"] as StoreServiceDefinition;

/** Whether a request changes nothing, so that it can always be sent again. */
export function isRead(request: Request): boolean {
  return request.kind === "transact" ? request.gets === request.operations!.length : request.kind === "get";
}

/** A number of 64 bits for a request. The encoder takes these halves much faster than a decimal string. */
export function long(number: bigint): Long {
  return {
    low: Number(BigInt.asIntN(32, number)),
    high: Number(BigInt.asIntN(32, number >> 32n)),
    unsigned: true,
  } as Long;
}

export function formatVersion({ hlc, node }: Version): string {
  return `${BigInt(hlc).toString(16)}-${BigInt(node).toString(16)}`;
}

export function parseVersion(text: string): Version | undefined {
  const [, hlc, node] = /^([\da-f]{1,16})-([\da-f]{1,16})$/i.exec(text) ?? [];
  return hlc && node ? { hlc: String(BigInt(`0x${hlc}`)), node: String(BigInt(`0x${node}`)) } : undefined;
}
