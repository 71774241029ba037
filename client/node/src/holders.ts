// The results of reads.

import type { HolderRow } from "./protocol.js";

/** A holder of a lock, such as the leader of an election. */
export interface Holder {
  /** The holder's {@link ClientOptions.clientId}. */
  readonly clientId: string;
  /** The public id of the holder's session or lease. */
  readonly session: string;
  /** Tells apart the holds of one session. 0 for a lease. */
  readonly requestId: bigint;
  /** The holder's {@link Lock.token}. */
  readonly token: bigint;
  /** The holder's {@link LockOptions.value}, decoded as UTF-8. */
  readonly value: string;
  /** The holder's fence. In an election, it serves as the term. */
  readonly fence: bigint;
  /** The holder's semaphore slot, or 0 in other modes. */
  readonly slot: number;
}

/** The state of a lock. */
export interface LockInfo {
  /** The first 128 holders, oldest first. */
  readonly holders: readonly Holder[];
  /** The number of all holders. */
  readonly holderCount: number;
  /** The number of queued acquires. */
  readonly waiterCount: number;
  /** The milliseconds until a restored cluster grants locks in this namespace again. Otherwise 0. */
  readonly graceLeftMs: number;
}

/** The result of checking a token. */
export interface TokenInfo {
  /** Whether a current hold has the token. */
  readonly isCurrent: boolean;
  /** The highest token of a current hold, or 0. */
  readonly latestToken: bigint;
  /** If the lock has no holder, all past tokens are at most this, and all future ones are greater. Otherwise 0. */
  readonly fenceFloor: bigint;
}

export function toHolder(row: HolderRow): Holder {
  return {
    clientId: row.client_id,
    session: row.session_id,
    requestId: BigInt(row.request_id),
    token: BigInt(row.token),
    value: Buffer.from(row.value, "base64").toString(),
    fence: BigInt(row.fence),
    slot: row.slot,
  };
}
