//! Reading and following the holders of a lock.

import type { Change, HolderRow, HoldId } from "./protocol.js";
import { POLL_MS } from "./request.js";
import type { Transport } from "./transport.js";

/** A holder of a lock, such as the leader of an election. */
export interface Holder {
  /** The holder's {@link ClientOptions.clientId}. */
  readonly clientId: string;
  /** The holder's {@link LockOptions.value}, decoded as UTF-8. */
  readonly value: string;
  /** The holder's fence. In an election, it serves as the term. */
  readonly fence: bigint;
  /** The holder's semaphore slot, or 0 in other modes. */
  readonly slot: number;
}

export function toHolder(row: HolderRow): Holder {
  const value = Buffer.from(row.value, "base64").toString();
  return { clientId: row.client_id, value, fence: BigInt(row.fence), slot: row.slot };
}

function keyOf(hold: HoldId): string {
  return `${hold.session_id}/${hold.request_id}`;
}

/** Yields the oldest holder at first, and then whenever it or its value changes. */
export async function* followLeader(
  transport: Transport,
  name: string,
  signal: AbortSignal,
): AsyncGenerator<Holder | null> {
  let reported: string | undefined;
  for await (const row of watchOldest(transport, name, signal)) {
    const state = row ? `${keyOf(row)}/${row.value}` : "vacant";
    if (state !== reported) yield row ? toHolder(row) : null;
    reported = state;
  }
}

async function* watchOldest(
  transport: Transport,
  name: string,
  signal: AbortSignal,
): AsyncGenerator<HolderRow | undefined> {
  // In grant order.
  const holders = new Map<string, HolderRow>();
  let cursor = "";
  let batch: Change[] = [];
  const request = () => {
    // A new stream repeats an incomplete batch.
    batch = [];
    return { name, cursor };
  };
  for await (const { body } of transport.stream("watch", request, { signal, pollMs: POLL_MS })) {
    batch.push(...body.changes);
    if (!body.cursor) continue;
    cursor = body.cursor;
    if (body.resync) holders.clear();
    for (const { held, ended } of batch.splice(0)) {
      if (ended) holders.delete(keyOf(ended));
      if (held) holders.set(keyOf(held), held);
      if (held && !body.resync) yield holders.values().next().value;
    }
    // A vacancy is reported only here, so that a direct handover shows none.
    yield holders.values().next().value;
  }
}
