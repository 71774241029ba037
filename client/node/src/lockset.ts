// Several locks that are acquired and released together.

import { beginBlock } from "./block.js";
import { invalid, type LockLostError, UnavailableError } from "./errors.js";
import type { Hold, Lock } from "./lock.js";
import { Scope } from "./scope.js";
import { SetState } from "./setstate.js";
import type { Transport } from "./transport.js";

/**
 * The locks of {@link Client.acquireAll}. If one is lost, the others stay held until the release, and then keep
 * their lock-delay.
 */
export interface LockSet extends AsyncDisposable {
  /** The single locks, in the order in which they were acquired. */
  readonly locks: readonly Lock[];
  /** Aborts with a {@link LockLostError} when any of the locks is lost. */
  readonly signal: AbortSignal;
  /** Aborts when an operator asks for any of the locks. */
  readonly releaseRequested: AbortSignal;
  /** Whether the fences can be read. */
  readonly isHeld: boolean;
  /**
   * Returns the {@link Lock.fence} of one lock, and throws as that does if any of the locks is not held.
   *
   * @throws {@link InvalidArgumentError} if the set has no such lock.
   */
  fenceOf(name: string): bigint;
  /**
   * Calls {@link Lock.release} for all the locks, as does the end of an `await using` block.
   *
   * @returns `false` if any had been lost.
   */
  release(): Promise<boolean>;
}

export class HoldSet implements LockSet {
  readonly locks: readonly Lock[];
  readonly #holds: readonly Hold[];
  readonly #byName: ReadonlyMap<string, Hold>;
  readonly #state: SetState;
  #releaseRequested: Scope | undefined;

  /** `locks` are the application's references to `holds`. */
  constructor(holds: Hold[], locks: Lock[]) {
    this.locks = Object.freeze(locks);
    this.#holds = holds;
    this.#byName = new Map(holds.map((hold) => [hold.name, hold]));
    this.#state = new SetState(holds);
  }

  get stop(): Scope {
    return this.#state.stop;
  }

  get signal(): AbortSignal {
    return this.stop.signal;
  }

  get releaseRequested(): AbortSignal {
    if (!this.#releaseRequested) {
      const any = new Scope();
      for (const hold of this.#holds) hold.releaseRequest.subscribe((reason) => any.abort(reason));
      this.#releaseRequested = any;
    }
    return this.#releaseRequested.signal;
  }

  get isHeld(): boolean {
    return this.#state.findUnheld() === undefined;
  }

  get loss(): LockLostError | undefined {
    return this.#holds.find((lock) => lock.loss)?.loss;
  }

  beginBlock(): void {
    beginBlock(this.#holds);
  }

  fenceOf(name: string): bigint {
    const named = this.#byName.get(name);
    if (!named) throw invalid("name", "one of the set's locks", name);
    this.#state.findUnheld()?.throwUnlessHeld();
    return named.fence;
  }

  async release(): Promise<boolean> {
    return (await Promise.all(this.#holds.map((lock) => lock.release()))).every(Boolean);
  }

  /** `await using` reads this at its declaration, which is the only sign that a block has begun. */
  get [Symbol.asyncDispose](): () => Promise<void> {
    this.beginBlock();
    return async () => {
      await this.release();
    };
  }
}

/** Adds a set's progress to the timeout of its next acquire, and omits that error if the cluster was answering. */
export function explainTimeout(
  transport: Transport,
  timeout: UnavailableError,
  holds: readonly Hold[],
  count: number,
): UnavailableError {
  const progress = `acquired ${holds.length} of ${count} locks before the timeout`;
  const sinceGrantMs = holds.at(-1)?.heldMs ?? Infinity;
  const wasAnswering = !transport.isFailing && sinceGrantMs < transport.settings.attemptTimeoutMs;
  return new UnavailableError(
    wasAnswering ? `${progress}; raise timeoutMs, or take fewer locks` : `${progress}: ${timeout.message}`,
  );
}
