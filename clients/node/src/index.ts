/// <reference types="node" preserve="true" />

export { Client } from "./client";
export * from "./errors";
export type * from "./types";
