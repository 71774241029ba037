// Cancellation.

import { setMaxListeners } from "node:events";

/** `setTimeout` fires at once if its delay is longer. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

type AbortListener = (reason: unknown) => void;

/** The scopes that follow a signal share one event listener, because Node.js warns about more than 10. */
const followers = new WeakMap<AbortSignal, { callbacks: Set<() => void>; notify: () => void }>();

/**
 * Like an `AbortController` that also aborts with its parents. If it has parents or a timer, its owner must `close` it.
 *
 * An `AbortSignal` is too slow to create for each call, and `AbortSignal.any` leaks memory in Node.js 20.
 */
export class Scope {
  readonly #parents: (Scope | AbortSignal | undefined)[];
  /** Most scopes have at most one listener, which then needs no set. */
  #firstListener: AbortListener | undefined;
  #laterListeners: Set<AbortListener> | undefined;
  readonly #follow = () => this.abort(this.#parents.find((parent) => parent?.aborted)?.reason);
  #abort: { reason: unknown } | undefined;
  #controller: AbortController | undefined;
  #timer: NodeJS.Timeout | undefined;

  constructor(...parents: (Scope | AbortSignal | undefined)[]) {
    this.#parents = parents;
    for (const parent of parents) {
      if (parent?.aborted) this.#follow();
      else if (parent instanceof Scope) parent.subscribe(this.#follow);
      else if (parent) follow(parent, this.#follow);
    }
  }

  get aborted(): boolean {
    return this.#abort !== undefined;
  }

  get reason(): unknown {
    return this.#abort?.reason;
  }

  /** The scope's form in the public API. */
  get signal(): AbortSignal {
    if (!this.#controller) {
      this.#controller = new AbortController();
      setMaxListeners(0, this.#controller.signal);
      if (this.aborted) this.#controller.abort(this.reason);
    }
    return this.#controller.signal;
  }

  abort(reason: unknown): void {
    if (this.#abort) return;
    this.#abort = { reason };
    this.#firstListener?.(reason);
    if (this.#laterListeners) for (const listener of this.#laterListeners) listener(reason);
    this.#controller?.abort(reason);
  }

  abortAfter(ms: number, reason: () => Error): void {
    if (ms <= TIMER_MS_MAX) this.#timer = setTimeout(() => this.abort(reason()), ms).unref();
  }

  /** Like `abortAfter`, for a limit that can grow. */
  abortWhenDue(remainingMs: () => number, reason: () => Error): void {
    const onTimer = () => {
      if (remainingMs() > 0) this.abortWhenDue(remainingMs, reason);
      else this.abort(reason());
    };
    const ms = remainingMs();
    if (ms <= TIMER_MS_MAX) this.#timer = setTimeout(onTimer, ms).unref();
  }

  throwIfAborted(): void {
    if (this.aborted) throw this.reason;
  }

  /** Calls `listener` when the scope aborts, or at once if it has. */
  subscribe(listener: AbortListener): void {
    if (this.aborted) listener(this.reason);
    else if (this.#laterListeners) this.#laterListeners.add(listener);
    else if (this.#firstListener) this.#laterListeners = new Set([listener]);
    else this.#firstListener = listener;
  }

  unsubscribe(listener: AbortListener): void {
    if (this.#firstListener === listener) this.#firstListener = undefined;
    else this.#laterListeners?.delete(listener);
  }

  /** Settles like `promise`, unless the scope aborts first. */
  race<T>(promise: Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      this.subscribe(reject);
      promise.then(resolve, reject).then(() => this.unsubscribe(reject));
    });
  }

  /** `fetch` rejects with a signal's reason, and the APIs of Node.js with an error that it caused. */
  hasCaused(error: unknown): boolean {
    return this.aborted && (error === this.reason || (error as Error | undefined)?.cause === this.reason);
  }

  close(): void {
    clearTimeout(this.#timer);
    for (const parent of this.#parents) {
      if (parent instanceof Scope) parent.unsubscribe(this.#follow);
      else if (parent) unfollow(parent, this.#follow);
    }
  }
}

/** Resolves when any of the scopes has aborted. */
export async function untilAborted(...scopes: Scope[]): Promise<void> {
  const any = new Scope(...scopes);
  await new Promise<void>((resolve) => any.subscribe(() => resolve()));
  any.close();
}

function follow(signal: AbortSignal, callback: () => void): void {
  const existing = followers.get(signal);
  if (existing) {
    existing.callbacks.add(callback);
    return;
  }
  const callbacks = new Set([callback]);
  const notify = () => {
    for (const each of callbacks) each();
  };
  followers.set(signal, { callbacks, notify });
  signal.addEventListener("abort", notify);
}

function unfollow(signal: AbortSignal, callback: () => void): void {
  const existing = followers.get(signal);
  existing?.callbacks.delete(callback);
  if (existing?.callbacks.size !== 0) return;
  followers.delete(signal);
  signal.removeEventListener("abort", existing.notify);
}
