// Deadlines and pacing.
//
// No timer or socket of this package keeps the process alive, except the timer of `pinProcess`.

import { detach } from "./context.js";
import { type Scope, TIMER_MS_MAX } from "./scope.js";

/** How long a release or `close` waits for confirmation, and so delays the exit of the process. */
export const CLEANUP_WAIT_MS = 2_000;
const BACKOFF_MS_MIN = 50;
const BACKOFF_MS_MAX = 5_000;

/** A time on both clocks. The monotonic one may stop while the machine is suspended, and the wall clock may be set. */
export interface Instant {
  monotonicMs: number;
  wallMs: number;
}

export function now(): Instant {
  return { monotonicMs: performance.now(), wallMs: Date.now() };
}

export function after(start: Instant, ms: number): Instant {
  return { monotonicMs: start.monotonicMs + ms, wallMs: start.wallMs + ms };
}

/** How often any deadline has moved back on the wall clock, which happens after that clock was set back. */
let setbacks = 0;

/** The local end of a session, lease or hold. Only the monotonic clock makes it pass, and then it never moves. */
export class Deadline {
  /** Why a lock is lost at this deadline. */
  readonly reason: string;
  readonly #onPassed: () => void;
  #at: Instant;
  #timer: NodeJS.Timeout;

  constructor(at: Instant, reason: string, onPassed: () => void) {
    this.reason = reason;
    this.#onPassed = onPassed;
    this.#at = at;
    this.#timer = this.#arm();
  }

  get at(): Readonly<Instant> {
    return this.#at;
  }

  get hasPassed(): boolean {
    return performance.now() >= this.#at.monotonicMs;
  }

  /** Whether it has passed by the wall clock. Only the cluster can tell a suspend from a step of that clock. */
  get isInDoubt(): boolean {
    return Date.now() > this.#at.wallMs;
  }

  get remainingMs(): number {
    return Math.max(0, Math.min(this.#at.monotonicMs - performance.now(), this.#at.wallMs - Date.now()));
  }

  extend(at: Instant): void {
    if (this.hasPassed) return;
    if (at.wallMs < this.#at.wallMs) setbacks++;
    this.#at = { monotonicMs: Math.max(this.#at.monotonicMs, at.monotonicMs), wallMs: at.wallMs };
  }

  stop(): void {
    clearTimeout(this.#timer);
  }

  #arm(): NodeJS.Timeout {
    const onTimer = () => {
      if (this.hasPassed) this.#onPassed();
      else this.#timer = this.#arm();
    };
    const delayMs = Math.max(0, this.#at.monotonicMs - performance.now());
    return setTimeout(onTimer, Math.min(delayMs, TIMER_MS_MAX)).unref();
  }
}

/** The earliest of many deadlines on each clock, when it was created. Until then, none has passed or is in doubt. */
export class Horizon {
  readonly #at: Instant = { monotonicMs: Infinity, wallMs: Infinity };
  readonly #setbacks = setbacks;

  constructor(deadlines: readonly Deadline[]) {
    for (const { at } of deadlines) {
      this.#at.monotonicMs = Math.min(this.#at.monotonicMs, at.monotonicMs);
      this.#at.wallMs = Math.min(this.#at.wallMs, at.wallMs);
    }
  }

  get mayHavePassed(): boolean {
    return performance.now() >= this.#at.monotonicMs;
  }

  get mayBeInDoubt(): boolean {
    return Date.now() > this.#at.wallMs || this.#setbacks !== setbacks;
  }
}

/** Spaces the runs of a task. The delay doubles, and starts over after a run as long as the longest delay. */
export class Backoff {
  #delayMs = BACKOFF_MS_MIN;
  #startedAtMs = performance.now();

  /** Resolves when the next run is due, or `scope` aborts. */
  async wait(scope: Scope): Promise<void> {
    if (performance.now() - this.#startedAtMs >= BACKOFF_MS_MAX) this.#delayMs = BACKOFF_MS_MIN;
    await pause(this.#delayMs, scope);
    this.#delayMs = Math.min(this.#delayMs * 2, BACKOFF_MS_MAX);
    this.#startedAtMs = performance.now();
  }
}

/** Fires once, `delayMs` after the first `set` since the last `clear`. */
export class Alarm {
  readonly #delayMs: number;
  readonly #onFired: () => void;
  #timer: NodeJS.Timeout | undefined;
  hasFired = false;

  constructor(delayMs: number, onFired: () => void) {
    this.#delayMs = delayMs;
    this.#onFired = onFired;
  }

  readonly set = (): void => {
    this.#timer ??= setTimeout(() => {
      this.hasFired = true;
      this.#onFired();
    }, this.#delayMs).unref();
  };

  readonly clear = (): void => {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.hasFired = false;
  };
}

/** Like `sleep`, but resolves if `scope` aborts. */
export async function pause(ms: number, scope: Scope): Promise<void> {
  if (!scope.aborted) await sleep(ms, scope).catch(() => {});
}

export async function sleep(ms: number, scope: Scope): Promise<void> {
  let timer: NodeJS.Timeout | undefined;
  const elapsed = new Promise((resolve) => {
    timer = setTimeout(resolve, ms).unref();
  });
  try {
    await scope.race(elapsed);
  } finally {
    clearTimeout(timer);
  }
}

/** Settles like `promise`, or resolves to `undefined` after `ms`. The work behind `promise` continues. */
export function waitAtMost<T>(ms: number, promise: Promise<T>): Promise<T | undefined> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => resolve(undefined), Math.max(0, ms)).unref();
    promise.then(
      (value) => {
        clearTimeout(timer);
        resolve(value);
      },
      (error) => {
        clearTimeout(timer);
        reject(error);
      },
    );
  });
}

let pinCount = 0;
let pinTimer: NodeJS.Timeout | undefined;

/** Keeps the process alive until the matching `unpinProcess`. All calls share one timer. */
export function pinProcess(): void {
  if (pinCount++ === 0) pinTimer = detach(() => setInterval(() => {}, TIMER_MS_MAX));
}

export function unpinProcess(): void {
  if (--pinCount === 0) clearInterval(pinTimer);
}

/** Keeps the process alive until `result` settles, or `limit` aborts. */
export async function keepProcessAlive<T>(result: T | PromiseLike<T>, limit?: Scope): Promise<T> {
  let isPinned = true;
  const stop = () => {
    if (isPinned) unpinProcess();
    isPinned = false;
  };
  pinProcess();
  limit?.subscribe(stop);
  try {
    return await result;
  } finally {
    limit?.unsubscribe(stop);
    stop();
  }
}
