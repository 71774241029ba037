// A worker of a pool that divides partitions: its arguments, and the loop that joins again.

import { checkText } from "./errors.js";
import { Membership, type Worker } from "./partitions/membership.js";
import { checkCount, checkId, formatMember, parsePoolName } from "./partitions/pool.js";
import { Runner, type Work } from "./partitions/work.js";
import { type AbortOptions, checkAbortOptions, LockRequest, VALUE_BYTES_MAX } from "./request.js";
import { Scope } from "./scope.js";
import { Backoff, pause } from "./time.js";
import type { Transport } from "./transport.js";

/** How to run a worker. */
export interface PartitionOptions extends AbortOptions {
  /**
   * A name that is unique in the pool and survives a restart, such as the pod's: up to 255 printable ASCII characters,
   * without spaces. A worker owns nothing while an earlier one has its id, so a crash loop takes only one share.
   */
  id?: string;
  /** Up to 1,024 bytes that {@link Client.observePartitions} shows as the `value` of this owner. */
  address?: string;
  /** Starts a graceful shutdown. */
  signal?: AbortSignal;
}

export function parseWorker(name: string, count: number, work: Work, options: PartitionOptions): Worker {
  const { members, slots } = parsePoolName(name);
  checkCount(count);
  checkAbortOptions(options, ["id", "address"]);
  const { id = "", address = "" } = options;
  checkId(id);
  checkText("address", address, VALUE_BYTES_MAX);
  const value = formatMember({ count, id, isLeaving: false });
  const memberRequest = new LockRequest(members, { mode: "shared", value });
  const slotRequest = new LockRequest(slots, { mode: "semaphore", permits: count, value: address });
  return { name, count, id, memberRequest, slotRequest, work };
}

export async function runWorker(
  transport: Transport,
  worker: Worker,
  closed: Scope,
  signal?: AbortSignal,
): Promise<void> {
  const shutdown = new Scope(signal, closed);
  const backoff = new Backoff();
  const runner = new Runner(worker.work, worker.count, transport.log);
  try {
    while (!shutdown.aborted) {
      const { isStalled } = await new Membership(transport, worker, runner).run(shutdown, closed);
      if (isStalled) await pause(transport.settings.ttlMs, shutdown);
      else await backoff.wait(shutdown);
    }
    if (!signal?.aborted) closed.throwIfAborted();
  } finally {
    shutdown.close();
    await runner.finish();
  }
}
