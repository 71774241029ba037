// A granted lock. Every read checks the deadlines itself, because timers do not fire in a blocked event loop.

import { detach } from "./context.js";
import { LockLostError, tracelessLoss, UnavailableError } from "./errors.js";
import type { Grant } from "./protocol.js";
import { type AbortOptions, checkAbortOptions, encodeValue } from "./request.js";
import { Scope } from "./scope.js";
import { type Deadline, keepProcessAlive, pinProcess, unpinProcess } from "./time.js";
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
   * @throws {@link UnavailableError} after a suspend or a step of the wall clock, until the cluster confirms the lock.
   */
  readonly fence: bigint;
  /** Identifies this grant, for {@link Client.check}. It equals {@link fence} unless shared, and throws like it. */
  readonly token: bigint;
  /** The public id of the lock's session, for {@link Client.check}. Empty for a lease. */
  readonly session: string;
  /** The permit of a semaphore, from 0. A resource keeps one fence per slot. 0 in other modes. */
  readonly slot: number;
  /**
   * Aborts with a {@link LockLostError} when the lock is lost or the client is closed, which is final. A release does
   * not abort it. Under {@link Client.lead}, it also aborts when the leader should resign.
   */
  readonly signal: AbortSignal;
  /** Aborts when an operator asks for the lock, which stays held. A lease learns this when it is renewed. */
  readonly releaseRequested: AbortSignal;
  /** Whether {@link fence} can be read. */
  readonly isHeld: boolean;
  /** How long the lock lasts if it is never renewed again, or 0. */
  readonly remainingMs: number;
  /**
   * Replaces the value that readers and watchers see, with up to 1,024 bytes. Of concurrent calls, the last one wins.
   *
   * @throws {@link LockLostError} if the lock has ended.
   * @throws {@link UnavailableError} after `callTimeoutMs` without an answer. The update may still take effect.
   * @throws {@link InvalidArgumentError} for a lease, whose value is fixed.
   */
  setValue(value: string, options?: AbortOptions): Promise<void>;
  /**
   * Releases the lock, as does the end of an `await using` block. Calling it again is harmless.
   * In an outage it resolves after 2 s, and the release continues in the background.
   *
   * @returns `false` if the lock had been lost.
   */
  release(): Promise<boolean>;
}

/** The reasons for a loss that is intended, and needs no warning. */
export const CLIENT_CLOSED = "the client was closed";
export const POOL_LEFT = "the worker has left its pool";

/** What a hold needs from its session or lease. */
export interface Backing {
  session: string;
  deadlines: Deadline[];
  /** Asks the cluster about a deadline that is in doubt. */
  confirm(): void;
  /** Resolves to `false` if the cluster had already ended the hold. */
  setValue(encoded: string, scope: Scope): Promise<boolean>;
  /** Resolves to `false` if the cluster had already ended the hold. */
  release(): Promise<boolean>;
}

/** What a hold needs from its lock set. */
interface ParentSet {
  readonly isLost: boolean;
  /** The hold was lost in another way than by a timely close of the client, which counts as a release. */
  onFailed(): void;
}

export class Hold implements Lock {
  readonly name: string;
  readonly slot: number;
  readonly #grant: Grant;
  readonly #grantedAtMs = performance.now();
  readonly #transport: Transport;
  readonly #backing: Backing;
  readonly #stop = new Scope();
  readonly #ended = new Scope();
  readonly #lost = new Scope();
  readonly #releaseRequested = new Scope();
  #loss: LockLostError | undefined;
  #set: ParentSet | undefined;
  #doubt: UnavailableError | undefined;
  #wasLastReadInDoubt = false;
  #release: Promise<boolean> | undefined;
  #isInBlock = false;
  #isKept = false;
  #outlastsLoss = false;
  #released: Scope | undefined;

  constructor(transport: Transport, name: string, grant: Grant, backing: Backing) {
    this.name = name;
    this.slot = grant.slot;
    this.#grant = grant;
    this.#transport = transport;
    this.#backing = backing;
    if (grant.release_requested) this.onReleaseRequested();
  }

  get fence(): bigint {
    this.throwUnlessHeld();
    return BigInt(this.#grant.fence);
  }

  get token(): bigint {
    this.throwUnlessHeld();
    return BigInt(this.#grant.token);
  }

  get session(): string {
    return this.#backing.session;
  }

  /** Aborts when the work should stop. */
  get stop(): Scope {
    this.checkDeadlines();
    return this.#stop;
  }

  /** Aborts when the hold is released or lost. */
  get ended(): Scope {
    return this.#ended;
  }

  get heldMs(): number {
    return performance.now() - this.#grantedAtMs;
  }

  get lost(): Scope {
    return this.#lost;
  }

  get signal(): AbortSignal {
    return this.stop.signal;
  }

  get releaseRequest(): Scope {
    return this.#releaseRequested;
  }

  get releaseRequested(): AbortSignal {
    return this.#releaseRequested.signal;
  }

  get hasEnded(): boolean {
    this.checkDeadlines();
    return Boolean(this.#loss || this.#release);
  }

  get isHeld(): boolean {
    if (this.hasEnded) return false;
    this.#wasLastReadInDoubt = this.#checkDoubt();
    return !this.#wasLastReadInDoubt;
  }

  /** Like `isHeld`, for a reader other than the work, which must not affect `hasDoubtStopped`. */
  get isValid(): boolean {
    return !this.hasEnded && !this.#checkDoubt();
  }

  get remainingMs(): number {
    return this.isHeld ? Math.min(...this.#backing.deadlines.map((deadline) => deadline.remainingMs)) : 0;
  }

  /** Why the lock was lost, if it was. */
  get loss(): LockLostError | undefined {
    return this.#loss;
  }

  get isInLostSet(): boolean {
    return this.#set?.isLost ?? false;
  }

  /** The deadlines that can still make it fail. */
  get pendingDeadlines(): readonly Deadline[] {
    return this.#release ? [] : this.#backing.deadlines;
  }

  /** Unlike `checkDeadlines`, this runs none of the application's listeners. */
  get #isOverdue(): boolean {
    return this.pendingDeadlines.some((deadline) => deadline.hasPassed);
  }

  /** Whether a close has ended the hold for its block, while the cluster keeps it until the block's release. */
  get isKept(): boolean {
    return this.#isKept && !this.#release;
  }

  /** Whether a block keeps the hold in the cluster even after its session is lost, and has yet to release it. */
  get outlastsLoss(): boolean {
    return this.#outlastsLoss && !this.#release;
  }

  /** Aborts when the release starts. Only a close needs it, so it is created on demand. */
  get released(): Scope {
    this.#released ??= new Scope();
    if (this.#release) this.#released.abort(undefined);
    return this.#released;
  }

  /** Leaves the release to the caller even if the client is closed, because work is about to run under the hold. */
  enterBlock({ outlastsLoss = false } = {}): void {
    this.#isInBlock = true;
    this.#outlastsLoss = outlastsLoss;
  }

  joinSet(set: ParentSet): void {
    this.#set = set;
  }

  /** Whether work that has returned, or has thrown `error`, did so because a deadline was in doubt. */
  hasDoubtStopped(error?: unknown): boolean {
    return this.#wasLastReadInDoubt || (this.#doubt !== undefined && error === this.#doubt);
  }

  throwIfEnded(): void {
    if (this.hasEnded) throw this.#loss ?? new LockLostError(`${this.name} was released`);
  }

  throwUnlessHeld(): void {
    if (this.isHeld) return;
    this.throwIfEnded();
    this.#doubt ??= new UnavailableError(
      `${this.name} has expired by the wall clock, after a suspend or a clock step; retry once the cluster has confirmed it`,
    );
    throw this.#doubt;
  }

  async setValue(value: string, options: AbortOptions = {}): Promise<void> {
    const encoded = encodeValue(value);
    await this.update(options, (scope) => this.#backing.setValue(encoded, scope));
  }

  release(): Promise<boolean> {
    if (this.#release) return this.#release;
    const hadEnded = this.hasEnded;
    // That check runs the application's abort listeners, which may have released the lock.
    this.#release ??= detach(() => this.#sendRelease());
    if (!hadEnded) this.#reportEnd();
    this.#released?.abort(undefined);
    return this.#release;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.release();
  }

  onLost(reason: string): void {
    if (this.#release) return;
    // A hold can still fail after a close, and its set then owes the lock-delay.
    if (this.#set && (reason !== CLIENT_CLOSED || this.#isOverdue)) this.#set.onFailed();
    if (this.#loss) return;
    this.#isKept = this.#isInBlock && reason === CLIENT_CLOSED;
    this.#recordLoss(reason);
    this.#reportEnd();
    this.#lost.abort(this.#loss);
    this.#stop.abort(this.#loss);
  }

  onReleaseRequested(): void {
    if (!this.#release) this.#releaseRequested.abort(new Error(`the release of ${this.name} was requested`));
  }

  /** Runs a call that a loss abandons. `send` resolves to `false` if the cluster has ended the hold. */
  protected async update(options: AbortOptions, send: (scope: Scope) => Promise<boolean>): Promise<void> {
    checkAbortOptions(options);
    this.throwIfEnded();
    const scope = new Scope(this.#lost, options.signal);
    try {
      if (!(await keepProcessAlive(detach(() => send(scope)))))
        this.onLost("it expired, or was revoked or released");
    } finally {
      scope.close();
    }
    this.throwIfEnded();
  }

  async #sendRelease(): Promise<boolean> {
    pinProcess();
    try {
      const wasHeld = await this.#backing.release();
      if (!wasHeld && !this.#loss) this.#recordLoss("it had ended before its release");
      return !this.#loss;
    } finally {
      unpinProcess();
    }
  }

  /** Returns whether a deadline is in doubt, and if so asks the cluster. */
  #checkDoubt(): boolean {
    const isInDoubt = this.#backing.deadlines.some((deadline) => deadline.isInDoubt);
    if (isInDoubt) detach(() => this.#backing.confirm());
    return isInDoubt;
  }

  #recordLoss(reason: string): void {
    const message = `lost ${this.name}: ${reason}`;
    // Capturing the same stack trace for each lock would take most of a close's time.
    this.#loss = reason === CLIENT_CLOSED ? tracelessLoss(message) : new LockLostError(message);
    if (reason === CLIENT_CLOSED || reason === POOL_LEFT) return;
    // A lease outlives its client, but its reports do not.
    if (this.#transport.isClosed) return;
    this.#transport.log.onLost(this.name, reason);
    this.#transport.listener.onLoss?.(this.name, this.#loss);
  }

  #reportEnd(): void {
    this.#ended.abort(this.#loss);
    this.#transport.listener.onRelease?.(this.name, this.heldMs);
  }

  checkDeadlines(): void {
    const passed = this.#backing.deadlines.find((deadline) => deadline.hasPassed);
    if (passed) detach(() => this.onLost(passed.reason));
  }
}
