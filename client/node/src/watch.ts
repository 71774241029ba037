// Following the holds of a lock or a subtree.

import { type Holder, toHolder } from "./holders.js";
import type { ChangeRow, HoldId } from "./protocol.js";
import { POLL_MS } from "./request.js";
import type { Scope } from "./scope.js";
import type { Transport } from "./transport.js";

/** Changes to apply together, in order. */
export interface Batch {
  /** Whether it lists all current holds, and replaces everything before it. The first batch does, and any other may. */
  readonly isInitialState: boolean;
  /** Empty only in an initial state. */
  readonly changes: readonly Change[];
}

/** A change to one hold. Exactly one of `held` and `ended` is set. */
export interface Change {
  /** The lock's name. */
  readonly name: string;
  /** Identifies the hold in all its changes. */
  readonly holdId: string;
  /** The hold was granted, or its value changed. */
  readonly held?: Holder;
  /** The hold ended. */
  readonly ended?: EndReason;
}

/** Why a hold ended. */
export type EndReason = "released" | "cancelled" | "expired" | "closed" | "revoked" | "max-hold";

/**
 * Follows the outages of a watch. Such a watch starts over after a failure, because an initial state arrives at once,
 * whereas a resumed stream can be silent for 5 s.
 */
export interface WatchHealth {
  onRetry(): void;
  onMessage(): void;
}

export async function* watch(
  transport: Transport,
  target: { name: string; prefix?: boolean },
  scope: Scope,
  health?: WatchHealth,
): AsyncGenerator<Batch> {
  let cursor = "";
  let rows: ChangeRow[] = [];
  const request = () => {
    // A new stream repeats an incomplete batch.
    rows = [];
    return { ...target, cursor: health ? "" : cursor };
  };
  const options = { scope, pollMs: POLL_MS, onRetry: health?.onRetry };
  for await (const message of transport.stream("watch", request, options)) {
    health?.onMessage();
    rows.push(...message.changes);
    if (!message.cursor) continue;
    cursor = message.cursor;
    const changes = rows.splice(0).map(toChange);
    if (message.resync || changes.length > 0) yield { isInitialState: message.resync, changes };
  }
}

/** Updates the holders of the lock `name`, whose keys are hold ids. */
export function applyBatch(batch: Batch, name: string, holders: Map<string, Holder>): void {
  if (batch.isInitialState) holders.clear();
  for (const { holdId, held } of batch.changes.filter((change) => change.name === name)) {
    if (held) holders.set(holdId, held);
    else holders.delete(holdId);
  }
}

function toChange({ name, held, ended }: ChangeRow): Change {
  const { session_id, request_id } = (held ?? ended) as HoldId;
  const holdId = `${session_id}/${request_id}`;
  if (held) return { name, holdId, held: toHolder(held) };
  const reason = ended?.reason.replace("END_REASON_", "").replaceAll("_", "-").toLowerCase();
  return { name, holdId, ended: reason as EndReason };
}

/** Yields the oldest holder at first, and then whenever it or its value changes. */
export async function* followLeader(batches: AsyncIterable<Batch>): AsyncGenerator<Holder | null> {
  let reported: string | undefined;
  for await (const holder of oldestHolders(batches)) {
    const state = holder ? `${holder.session}/${holder.requestId}/${holder.value}` : "vacant";
    if (state !== reported) yield holder ?? null;
    reported = state;
  }
}

async function* oldestHolders(batches: AsyncIterable<Batch>): AsyncGenerator<Holder | undefined> {
  // In grant order.
  const holders = new Map<string, Holder>();
  for await (const { isInitialState, changes } of batches) {
    if (isInitialState) holders.clear();
    for (const { holdId, held } of changes) {
      if (held) holders.set(holdId, held);
      else holders.delete(holdId);
      if (held && !isInitialState) yield holders.values().next().value;
    }
    // A vacancy is reported only here, so that a direct handover shows none.
    yield holders.values().next().value;
  }
}
