// The client's warnings. Their number does not grow with the number of locks or waiters.

import type { Logger } from "./settings.js";

const RETRY_INTERVAL_MS_MIN = 10_000;
const RETRY_INTERVAL_MS_MAX = 60_000;
const NAMES_MAX = 3;
const STUCK_BATCH_MS = 100;
const SUMMARY_INTERVAL_MS = 10_000;

/** Allows a warning less and less often while an outage lasts. */
class OutageThrottle {
  #loggedAtMs = -Infinity;
  #intervalMs = RETRY_INTERVAL_MS_MIN;

  takeTurn(): boolean {
    if (performance.now() - this.#loggedAtMs < this.#intervalMs) return false;
    this.#loggedAtMs = performance.now();
    this.#intervalMs = Math.min(this.#intervalMs * 2, RETRY_INTERVAL_MS_MAX);
    return true;
  }

  reset(): void {
    this.#intervalMs = RETRY_INTERVAL_MS_MIN;
  }
}

export class Log {
  readonly #logger: Logger;
  /** The names of the lost locks that are not logged yet, by reason. */
  readonly #losses = new Map<string, string[]>();
  /** The indexes of the stuck partitions that are not logged yet, by lock. */
  readonly #stuck = new Map<string, number[]>();
  readonly #retries = new OutageThrottle();
  readonly #missingLeaders = new OutageThrottle();

  constructor(logger: Logger) {
    this.#logger = logger;
  }

  warn(message: string): void {
    this.#logger.warn(`lockstep: ${message}`);
  }

  onRetry(method: string, cause: string): void {
    if (this.#retries.takeTurn()) this.warn(`retrying ${method}: ${cause}`);
  }

  onNoLeader(proxy: string): void {
    if (!this.#missingLeaders.takeTurn()) return;
    this.warn(`proxy ${proxy} responds, but reaches no leader; check the nodes with \`lockstep health\``);
  }

  onSuccess(): void {
    this.#retries.reset();
    this.#missingLeaders.reset();
  }

  onClosePending(names: string[]): void {
    this.warn(
      `close is still pending, because the work under ${listSome(names)} has not ended; end the work when its signal aborts`,
    );
  }

  onLostLockKept(names: string[]): void {
    this.warn(
      `the work under ${listSome(names)} has not ended, so its lost lock is still kept unless the cluster has expired it; end the work when its signal aborts`,
    );
  }

  onElectionEnded(name: string, cause: string): void {
    this.warn(`election ended, because the work of the leader of ${name} failed: ${cause}`);
  }

  onLeaderOverdue(name: string): void {
    this.warn(
      `${name}: the leader's work is still running 10 s after it was asked to stop; if it hangs, kill and restart this process`,
    );
  }

  /** Partitions that were told to stop together share one line. */
  onStuck(name: string, index: number): void {
    const indexes = this.#stuck.get(name) ?? [];
    this.#stuck.set(name, indexes);
    indexes.push(index);
    if (indexes.length > 1) return;
    setTimeout(() => {
      this.#stuck.delete(name);
      this.warn(
        `the work on partition ${index}${andOthers(indexes)} of ${name} is still running; it must end when partition.signal aborts`,
      );
    }, STUCK_BATCH_MS).unref();
  }

  /** Locks that are lost together share one line. */
  onLost(name: string, reason: string): void {
    const names = this.#losses.get(reason) ?? [];
    this.#losses.set(reason, names);
    names.push(name);
    if (names.length > 1) return;
    queueMicrotask(() => {
      this.#losses.delete(reason);
      this.warn(`lost ${name}${andOthers(names)}: ${reason}`);
    });
  }
}

/** Logs the first failure at once, and then one summary per interval for as long as failures continue. */
export class FailureLog {
  readonly #log: Log;
  #timer: NodeJS.Timeout | undefined;
  #count = 0;
  #latest = "";

  constructor(log: Log) {
    this.#log = log;
  }

  onFailure(message: string): void {
    if (this.#timer) {
      this.#count++;
      this.#latest = message;
    } else {
      this.#timer = setInterval(() => this.#onInterval(), SUMMARY_INTERVAL_MS).unref();
      this.#log.warn(message);
    }
  }

  /** Ends the interval, and logs its summary if it had failures. */
  flush(): void {
    clearInterval(this.#timer);
    this.#timer = undefined;
    if (this.#count > 0) this.#summarize();
  }

  #onInterval(): void {
    if (this.#count > 0) this.#summarize();
    else this.flush();
  }

  #summarize(): void {
    this.#log.warn(`${this.#latest} (the latest of ${this.#count} since the previous warning)`);
    this.#count = 0;
  }
}

function andOthers({ length }: unknown[], shown = 1): string {
  return length > shown ? ` (and ${length - shown} more)` : "";
}

function listSome(names: string[]): string {
  const distinct = [...new Set(names)];
  return distinct.slice(0, NAMES_MAX).join(", ") + andOthers(distinct, NAMES_MAX);
}
