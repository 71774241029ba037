// The events from which an application derives its metrics.

import { describeError, invalid, LockBusyError, type LockLostError, type LockstepError } from "./errors.js";
import type { Log } from "./log.js";

/**
 * Receives a client's events. The methods are called synchronously, and must not block. Their errors are logged.
 *
 * The number of lock names is unbounded, so do not use a name as a metric's label.
 */
export interface Listener {
  /**
   * The acquire of one lock or lease has ended, or a call of `resumeLease`.
   * `error` is `undefined` for a grant, and a {@link LockBusyError} also for a failed try.
   */
  onAcquire?(name: string, waitedMs: number, error: Error | undefined): void;
  /** A hold has ended for any reason, including a loss. Called exactly once per grant. */
  onRelease?(name: string, heldMs: number): void;
  /** A hold was lost, even if only its release has shown that. Closing the client does not count. */
  onLoss?(name: string, error: LockLostError): void;
  /** An attempt has failed, and will be repeated. `operation` is a method of the HTTP API, such as `keep-alive`. */
  onRetry?(operation: string, error: LockstepError): void;
}

const EVENTS = ["onAcquire", "onRelease", "onLoss", "onRetry"] as const;
const WARNING_INTERVAL_MS = 10_000;

export function checkListener(listener: Listener): void {
  const isValid = (event: keyof Listener) => ["undefined", "function"].includes(typeof listener[event]);
  if (typeof listener !== "object" || listener === null || !EVENTS.every(isValid)) {
    throw invalid("listener", `an object with any of the methods ${EVENTS.join(", ")}`, listener);
  }
}

/** Returns a listener that neither throws nor rejects. */
export function guardListener(listener: Listener, log: Log): Listener {
  const guarded: Listener = {};
  for (const event of EVENTS) {
    const method = listener[event];
    if (!method) continue;
    let warnedAtMs = -Infinity;
    guarded[event] = async (...args: unknown[]) => {
      try {
        await Reflect.apply(method, listener, args);
      } catch (error) {
        if (performance.now() - warnedAtMs < WARNING_INTERVAL_MS) return;
        warnedAtMs = performance.now();
        log.warn(`the listener's ${event} failed: ${describeError(error)}`);
      }
    };
  }
  return guarded;
}

/** Tells the listener how an acquire has ended. */
export async function reportAcquire<T extends object | null>(
  listener: Listener,
  name: string,
  acquired: Promise<T>,
): Promise<T> {
  const startedAtMs = performance.now();
  try {
    const lock = await acquired;
    listener.onAcquire?.(
      name,
      performance.now() - startedAtMs,
      lock ? undefined : new LockBusyError(name, []),
    );
    return lock;
  } catch (cause) {
    const error = cause instanceof Error ? cause : new Error("the acquire was aborted", { cause });
    listener.onAcquire?.(name, performance.now() - startedAtMs, error);
    throw cause;
  }
}
