//! A worker of a group that divides partitions: its arguments, and the loop that joins again.

import { checkText, checkUnicode } from "./errors.js";
import { checkCount, parseGroupName } from "./partitions/group.js";
import { Membership, type Worker } from "./partitions/membership.js";
import type { Work } from "./partitions/work.js";
import { type AbortOptions, checkAbortOptions, LockRequest, VALUE_BYTES_MAX } from "./request.js";
import { Scope } from "./scope.js";
import { Backoff, pause } from "./time.js";
import type { Transport } from "./transport.js";

/** How to run a worker. */
export interface PartitionOptions extends AbortOptions {
  /** Up to 1,024 bytes that {@link Client.observePartitions} shows as the `value` of this owner. */
  address?: string;
  /** Starts a graceful shutdown. */
  signal?: AbortSignal;
}

export function parseWorker(name: string, count: number, work: Work, options: PartitionOptions): Worker {
  const { members, slots } = parseGroupName(name);
  checkCount(count);
  checkAbortOptions(options, ["address"]);
  const { address = "" } = options;
  checkText("address", address, VALUE_BYTES_MAX);
  checkUnicode("address", address);
  const memberRequest = new LockRequest(members, { mode: "shared", value: `count=${count}` });
  const slotRequest = new LockRequest(slots, { mode: "semaphore", permits: count, value: address });
  return { name, count, memberRequest, slotRequest, work };
}

export async function runWorker(
  transport: Transport,
  worker: Worker,
  closed: Scope,
  signal?: AbortSignal,
): Promise<void> {
  const shutdown = new Scope(signal, closed);
  const backoff = new Backoff();
  try {
    while (!shutdown.aborted) {
      const { isStalled } = await new Membership(transport, worker).run(shutdown, closed);
      if (isStalled) await pause(transport.settings.ttlMs, shutdown);
      else await backoff.wait(shutdown);
    }
    if (!signal?.aborted) closed.throwIfAborted();
  } finally {
    shutdown.close();
  }
}
