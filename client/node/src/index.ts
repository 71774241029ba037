/**
 * Distributed locks, semaphores, leases, leader election and partitions. Start with {@link Client}.
 *
 * @module lockstep-client
 */

/// <reference lib="esnext.disposable" preserve="true" />

export { type CheckOptions, Client } from "./client.js";
export {
  ClosedError,
  InvalidArgumentError,
  LockBusyError,
  LockLostError,
  LockstepError,
  PermissionDeniedError,
  UnavailableError,
} from "./errors.js";
export type { Holder, LockInfo, TokenInfo } from "./holders.js";
export type { Lease } from "./lease.js";
export type { Listener } from "./listener.js";
export type { Lock } from "./lock.js";
export type { LockSet } from "./lockset.js";
export { escapeSegment } from "./name.js";
export { type Assignment, partitionOf } from "./partitions/assignment.js";
export type { Partition } from "./partitions/work.js";
export type { PartitionOptions } from "./partitions.js";
export type { AbortOptions, LeaseOptions, LockOptions } from "./request.js";
export type { ClientOptions, Logger, TlsOptions } from "./settings.js";
export type { Batch, Change, EndReason } from "./watch.js";
