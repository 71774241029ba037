//! A granted lock. Every read checks the deadlines itself, because timers do not fire in a blocked event loop.

import { LockLostError } from "./errors.js";
import type { Grant } from "./protocol.js";
import { type Deadline, keepProcessAlive, Scope } from "./time.js";
import type { Transport } from "./transport.js";

/** One acquisition of a lock. It belongs to this object, so a second acquire in the same process waits for it. */
export interface Lock extends AsyncDisposable {
  /** The lock's name. */
  readonly name: string;
  /**
   * A number that is higher than that of every earlier conflicting holder. Read it again for each write, and send it
   * to the protected resource. It can exceed 2^53, so never convert it to a `number`.
   *
   * @throws {@link LockLostError} once the lock is lost or released.
   */
  readonly fence: bigint;
  /** The permit of a semaphore, from 0. A resource keeps one fence per slot. 0 in other modes. */
  readonly slot: number;
  /**
   * Aborts with a {@link LockLostError} when the lock is lost, which is final. A release does not abort it.
   * Under {@link Client.lead}, it also aborts when the leader should resign.
   */
  readonly signal: AbortSignal;
  /** Aborts when an operator asks for the lock, which stays held. A lease learns this when it is renewed. */
  readonly releaseRequested: AbortSignal;
  /** Whether {@link fence} can be read. */
  readonly isHeld: boolean;
  /** How long the lock lasts if it is never renewed again, or 0. */
  readonly remainingMs: number;
  /**
   * Releases the lock, as does the end of an `await using` block. Calling it again is harmless.
   * In an outage it resolves after 2 s, and the release continues in the background.
   *
   * @returns `false` if the lock had been lost.
   */
  release(): Promise<boolean>;
}

/** The one reason for a loss that the application has asked for, and that needs no warning. */
export const CLIENT_CLOSED = "the client was closed";

export class Hold implements Lock {
  readonly name: string;
  readonly slot: number;
  readonly #fence: bigint;
  readonly #transport: Transport;
  readonly #deadlines: Deadline[];
  readonly #sendRelease: () => Promise<boolean>;
  readonly #stop = new Scope();
  readonly #releaseRequested = new Scope();
  #loss: LockLostError | undefined;
  #release: Promise<boolean> | undefined;

  /** `sendRelease` resolves to `false` if the cluster had already ended the hold. */
  constructor(
    transport: Transport,
    name: string,
    grant: Grant,
    deadlines: Deadline[],
    sendRelease: () => Promise<boolean>,
  ) {
    this.name = name;
    this.slot = grant.slot;
    this.#fence = BigInt(grant.fence);
    this.#transport = transport;
    this.#deadlines = deadlines;
    this.#sendRelease = sendRelease;
    if (grant.release_requested) this.onReleaseRequested();
  }

  get fence(): bigint {
    this.throwIfEnded();
    return this.#fence;
  }

  get signal(): AbortSignal {
    this.#checkDeadlines();
    return this.#stop.signal;
  }

  get releaseRequested(): AbortSignal {
    return this.#releaseRequested.signal;
  }

  get isHeld(): boolean {
    this.#checkDeadlines();
    return !this.#loss && !this.#release;
  }

  get remainingMs(): number {
    return this.isHeld ? Math.min(...this.#deadlines.map((deadline) => deadline.remainingMs)) : 0;
  }

  /** The error for a lock that is no longer held. */
  get loss(): LockLostError {
    return this.#loss ?? new LockLostError(`${this.name} was released`);
  }

  throwIfEnded(): void {
    if (!this.isHeld) throw this.loss;
  }

  release(): Promise<boolean> {
    this.#checkDeadlines();
    this.#release ??= keepProcessAlive(this.#sendRelease()).then((wasHeld) => {
      if (!wasHeld) this.#loss ??= new LockLostError(`lost ${this.name}: it had ended before its release`);
      return !this.#loss;
    });
    return this.#release;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.release();
  }

  onLost(reason: string): void {
    if (this.#loss || this.#release) return;
    this.#loss = new LockLostError(`lost ${this.name}: ${reason}`);
    this.#stop.abort(this.#loss);
    if (reason !== CLIENT_CLOSED) this.#transport.log.onLost(this.name, reason);
  }

  onReleaseRequested(): void {
    if (!this.#release) this.#releaseRequested.abort(new Error(`the release of ${this.name} was requested`));
  }

  /** Tells the work to stop. The lock stays held, so that the work can finish its writes. */
  stopWork(reason: unknown): void {
    this.#stop.abort(reason);
  }

  #checkDeadlines(): void {
    const passed = this.#deadlines.find((deadline) => deadline.remainingMs === 0);
    if (passed) this.onLost(passed.reason);
  }
}
