//! The application's work on one partition, and its restarts.

import { describeError } from "../errors.js";
import type { Hold, Lock } from "../lock.js";
import type { Log } from "../log.js";
import { Backoff } from "../time.js";

const STOP_WARNING_MS = 2_000;

/** A partition that this worker owns. The client releases it once `signal` has aborted and the work has ended. */
export interface Partition
  extends Pick<Lock, "name" | "fence" | "token" | "session" | "isHeld" | "remainingMs" | "setValue"> {
  /** From 0 to `count - 1`. */
  readonly index: number;
  /** The number of partitions in the group. */
  readonly count: number;
  /** Aborts when the work must stop. Unless the partition is lost, the fence stays valid until the work has ended. */
  readonly signal: AbortSignal;
}

export type Work = (partition: Partition) => unknown;

/** Repeats `work` until `hold.stop` aborts, and then waits for it to end. */
export async function runWork(hold: Hold, count: number, work: Work, log: Log): Promise<void> {
  const partition = toPartition(hold, count);
  const label = `the work on partition ${hold.slot} of ${hold.name}`;
  const backoff = new Backoff();
  let warning: NodeJS.Timeout | undefined;
  hold.stop.subscribe(() => {
    warning = setTimeout(() => log.onStuck(hold.name, hold.slot), STOP_WARNING_MS).unref();
  });
  while (!hold.stop.aborted) {
    try {
      await work(partition);
      if (!hold.stop.aborted) log.warn(`restarting ${label}, which returned before its signal aborted`);
    } catch (error) {
      if (!hold.stop.aborted) log.warn(`restarting ${label}, which failed: ${describeError(error)}`);
      else if (!hold.stop.hasCaused(error) && error !== hold.loss) {
        log.warn(`${label} failed while stopping: ${describeError(error)}`);
      }
    }
    await backoff.wait(hold.stop);
  }
  clearTimeout(warning);
}

/** Hides `release`, with which work could outlast its ownership. */
function toPartition(hold: Hold, count: number): Partition {
  return {
    index: hold.slot,
    count,
    name: hold.name,
    session: hold.session,
    setValue: (value, options) => hold.setValue(value, options),
    get fence() {
      return hold.fence;
    },
    get token() {
      return hold.token;
    },
    get signal() {
      return hold.signal;
    },
    get isHeld() {
      return hold.isHeld;
    },
    get remainingMs() {
      return hold.remainingMs;
    },
  };
}
