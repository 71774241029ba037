//! Cancellation, deadlines and pacing.
//!
//! No timer or socket of this package keeps the process alive, except the timer of `keepProcessAlive`.

import { setMaxListeners } from "node:events";

/** `setTimeout` fires at once if its delay is longer. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** How long a release or `close` waits for confirmation, and so delays the exit of the process. */
export const CLEANUP_WAIT_MS = 2_000;

/**
 * A controller that also aborts with its parents. Its owner must call `close`.
 *
 * It replaces `AbortSignal.any`, which in Node.js 20 leaks memory for as long as a parent lives.
 */
export class Scope extends AbortController {
  readonly #parents: AbortSignal[];
  readonly #follow = () => this.abort(this.#parents.find((parent) => parent.aborted)?.reason);
  #timer: NodeJS.Timeout | undefined;

  constructor(...parents: (AbortSignal | undefined)[]) {
    super();
    setMaxListeners(0, this.signal);
    this.#parents = parents.filter((parent) => parent !== undefined);
    for (const parent of this.#parents) {
      if (parent.aborted) this.#follow();
      parent.addEventListener("abort", this.#follow);
    }
  }

  abortAfter(ms: number, reason: () => Error): void {
    if (ms <= TIMER_MS_MAX) this.#timer = setTimeout(() => this.abort(reason()), ms).unref();
  }

  close(): void {
    clearTimeout(this.#timer);
    for (const parent of this.#parents) parent.removeEventListener("abort", this.#follow);
  }
}

/** The local end of a session or lease, in `performance.now()` time. Once it has passed, it never moves. */
export class Deadline {
  /** Why a lock is lost at this deadline. */
  readonly reason: string;
  readonly #onPassed: () => void;
  #atMs: number;
  #timer: NodeJS.Timeout;

  constructor(atMs: number, reason: string, onPassed: () => void) {
    this.reason = reason;
    this.#onPassed = onPassed;
    this.#atMs = atMs;
    this.#timer = this.#arm();
  }

  get remainingMs(): number {
    return Math.max(0, this.#atMs - performance.now());
  }

  extend(atMs: number): void {
    if (this.remainingMs > 0) this.#atMs = Math.max(this.#atMs, atMs);
  }

  stop(): void {
    clearTimeout(this.#timer);
  }

  #arm(): NodeJS.Timeout {
    const onTimer = () => {
      if (this.remainingMs > 0) this.#timer = this.#arm();
      else this.#onPassed();
    };
    return setTimeout(onTimer, Math.min(this.remainingMs, TIMER_MS_MAX)).unref();
  }
}

/** Paces a burst: admits `width` callers at a time, in order, each for at most `stayMsMax`. */
export class Gate {
  readonly #stayMsMax: number;
  readonly #queue = new Set<() => void>();
  #vacancies: number;

  constructor(width: number, stayMsMax: number) {
    this.#vacancies = width;
    this.#stayMsMax = stayMsMax;
  }

  /** Resolves to the function that leaves the gate. Calling it again is harmless. */
  enter(signal: AbortSignal): Promise<() => void> {
    const entered = new Promise<() => void>((resolve) => {
      this.#queue.add(() => {
        const stay = new Promise<void>((leave) => (signal.aborted ? leave() : resolve(leave)));
        waitAtMost(this.#stayMsMax, stay).then(() => {
          this.#vacancies++;
          this.#admit();
        });
      });
    });
    this.#admit();
    return abortable(entered, signal);
  }

  #admit(): void {
    const [next] = this.#queue;
    if (!next || this.#vacancies === 0) return;
    this.#queue.delete(next);
    this.#vacancies--;
    next();
  }
}

/** Settles like `promise`, unless `signal` aborts first. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const onAbort = () => reject(signal.reason);
    if (signal.aborted) onAbort();
    signal.addEventListener("abort", onAbort);
    promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", onAbort));
  });
}

export function sleep(ms: number, signal: AbortSignal): Promise<void> {
  return abortable(new Promise((resolve) => setTimeout(resolve, Math.max(0, ms)).unref()), signal);
}

/** Settles like `promise`, or resolves to `undefined` after `ms`. The work behind `promise` continues. */
export function waitAtMost<T>(ms: number, promise: Promise<T>): Promise<T | undefined> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => resolve(undefined), ms).unref();
    promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}

export function keepProcessAlive<T>(promise: Promise<T>): Promise<T> {
  const timer = setInterval(() => {}, TIMER_MS_MAX);
  return promise.finally(() => clearInterval(timer));
}
