// A session, which keeps a client's locks in one namespace alive.
//
// It follows the rules in docs/guide/proxy.md. An ended session is never revived: its waiters start over in a new one.

import { hasCode } from "./errors.js";
import { CLIENT_CLOSED, Hold } from "./lock.js";
import { type Ending, LostSession } from "./loss.js";
import { type Grant, SESSION_ENDED, validUntil } from "./protocol.js";
import { type LockRequest, type Miss, missOf, type PollOptions } from "./request.js";
import { Scope, untilAborted } from "./scope.js";
import { Window } from "./sessions/window.js";
import { CLEANUP_WAIT_MS, Deadline, type Instant, pause, waitAtMost } from "./time.js";
import type { Batcher } from "./transport/batcher.js";
import type { Transport } from "./transport.js";

const ACQUIRE_ENDED = [...SESSION_ENDED, "LOST", "STALE_REQUEST"];
/** The cluster allows 1,024 holds and waits per session. */
const CLAIMS_MAX = 1_000;
const IDLE_MS_MAX = 60_000;
const CLOSE_RETRY_MS_MAX = 3_600_000;
const GONE = "it expired, or an operator ended it";
const NOT_RENEWED = "it was not renewed within ttlMs, because of an outage, a pause or a blocked event loop";

/** An acquire that waits for a lock or holds it. */
interface Claim {
  request: LockRequest;
  /** 0 until the acquire is sent. */
  requestId: number;
  hold?: Hold;
  /** Identifies the grant in its release. */
  token?: string;
  maxHold?: Deadline;
  /** Whether a repeat of the acquire is asking for the rest of the max-hold. */
  isConfirming?: boolean;
  /** The session's change counter, as last seen before the cluster confirmed this claim's state. */
  changeCounter: string;
}

/** Counts the acquires of one lock. */
interface Pending {
  all: number;
  shared: number;
}

interface OpenWaiter {
  request: LockRequest;
  scope: Scope;
  resolve: (opened: Promise<Deadline>) => void;
}

export interface SessionOwner {
  onEnd(): void;
  /** An acquire has left the window. */
  onVacancy?(wasAnswered: boolean): void;
  /** A quota has refused the open, which is repeated unless this throws. */
  onOverQuota?(refusal: Error): void;
}

/** Whether a hold must keep its lock-delay because its set is lost. */
function owesSetDelay({ hold, request }: Claim): boolean {
  return Boolean(request.options.lockDelayMs && hold?.isInLostSet);
}

export class Session {
  readonly window = new Window((wasAnswered) => this.#owner.onVacancy?.(wasAnswered));
  /** Resolves when the open has succeeded or failed. */
  readonly opened: Promise<void>;
  readonly #transport: Transport;
  readonly #owner: SessionOwner;
  readonly #life = new Scope();
  /**
   * Lasts while blocks keep a lost session. It also outlasts a session that the cluster has ended, so that each pending
   * release learns whether it was in time.
   */
  readonly #calls = new Scope();
  /** The acquires that wait for the open. A shared promise would retain abandoned ones throughout an outage. */
  readonly #openWaiters = new Set<OpenWaiter>();
  readonly #claims = new Set<Claim>();
  /** The claims with an unconfirmed release or cancel, which the cluster may still have. */
  readonly #deliveries = new Set<Claim>();
  /** The acquires that have no outcome yet, by name. */
  readonly #pending = new Map<string, Pending>();
  readonly #acquires: Batcher;
  readonly #releases: Batcher;
  readonly #idleTimer = setTimeout(() => this.#endIfIdle(), IDLE_MS_MAX).unref();
  /** A secret. Empty until the session is open. */
  #handle = "";
  #publicId = "";
  #deadline: Deadline | undefined;
  #lastRequestId = 0;
  #changeCounter = "0";
  #isRefreshing = false;
  #isDraining = false;
  /** Whether the client was closed before the deadline. */
  #wasClosedInTime = false;
  /** Set if the deadline has passed under running blocks. */
  #lost: LostSession<Claim> | undefined;
  #closed: Promise<unknown> = Promise.resolve();
  /** Ends the pause before the next keep-alive. */
  #wake: (() => void) | undefined;

  constructor(transport: Transport, namespace: string, owner: SessionOwner) {
    this.#transport = transport;
    this.#owner = owner;
    this.#acquires = transport.createBatcher("acquire-batch");
    this.#releases = transport.createBatcher("release-batch");
    const opened = this.#open(namespace);
    const notify = () => {
      for (const { resolve } of this.#openWaiters) resolve(opened);
      this.#openWaiters.clear();
    };
    this.opened = opened.then(notify, () => {
      notify();
      this.end("its session could not be opened");
    });
  }

  /** Whether the open has succeeded. The session may have ended since. */
  get isOpen(): boolean {
    return this.#deadline !== undefined;
  }

  get hasRoom(): boolean {
    return this.#claims.size + this.#deliveries.size < CLAIMS_MAX;
  }

  /** After `end`, resolves when the attempt to close the session is over. */
  get closed(): Promise<unknown> {
    return this.#closed;
  }

  async acquire(request: LockRequest, caller: Scope, onRetry?: () => void): Promise<Hold | Miss> {
    const claim: Claim = { request, requestId: 0, changeCounter: this.#changeCounter };
    this.#claims.add(claim);
    const { all, shared } = this.#countPending(request, 1);
    const isContended = all > 1 && shared < all;
    // A contended acquire that can wait is sent alone. In a batch, it would need a second request.
    const batcher = isContended && !request.isTry ? undefined : this.#acquires;
    const scope = new Scope(caller, this.#life);
    const place = this.window.enter();
    let cancelled: Promise<unknown> | undefined;
    try {
      const deadline = this.#deadline ?? (await this.#awaitOpen(request, scope));
      const { body, sentAt } = await this.#send(claim, scope, { place, onRetry, batcher });
      if (!body.grant) return missOf(body.outcome);
      if (deadline.hasPassed) this.end(NOT_RENEWED);
      scope.throwIfAborted();
      claim.hold = this.#hold(claim, body.grant, sentAt, deadline);
      this.#transport.holds.add(claim.hold, request);
      return claim.hold;
    } catch (error) {
      this.#endIfGone(error);
      if (this.#life.hasCaused(error) || hasCode(error, ACQUIRE_ENDED)) return "interrupted";
      if (claim.requestId !== 0 && !request.isRefusedTry) {
        // An earlier attempt may be queued, granted or in transit.
        cancelled = this.#deliver(claim);
        this.#transport.cleanups.add(request.name, cancelled);
      }
      throw error;
    } finally {
      scope.close();
      this.#countPending(request, -1);
      // A lost session has yet to cancel the wait.
      if (!claim.hold && !this.#lost) this.#forget(claim);
      // Until the acquire or its cancel arrives, later ones can overtake its id.
      if (cancelled) void cancelled.then(() => place.leave());
      else place.leave();
    }
  }

  /** Asks whether the cluster has queued or granted any pending acquire. Returns `false` if it does not answer in a TTL. */
  async hasAcceptedAcquire(): Promise<boolean> {
    const options = { scope: this.#life, timeoutMs: this.#transport.settings.ttlMs };
    try {
      const { body } = await this.#transport.call("get-session", { session: this.#handle }, options);
      const accepted = new Set(body.claims.map((row) => Number(row.request_id)));
      return [...this.#claims].some((claim) => !claim.hold && accepted.has(claim.requestId));
    } catch (error) {
      this.#endIfGone(error);
      return false;
    }
  }

  /**
   * Ends all holds for the application. The cluster keeps those of running blocks, so the session lasts until their
   * releases. The caller cancels the waits. `spared` is left alone until the session ends.
   */
  close(spared?: Hold): void {
    this.#wasClosedInTime = !this.#deadline?.hasPassed;
    const holds = [...this.#claims].flatMap(({ hold }) => (hold && hold !== spared ? hold : []));
    for (const hold of holds) hold.onLost(CLIENT_CLOSED);
    const keptNames = () => holds.filter((hold) => hold.isKept).map((hold) => hold.name);
    if (this.#deadline?.hasPassed || keptNames().length === 0) this.end(CLIENT_CLOSED);
    else this.#transport.keepOpen(this.#endAfterBlocks(holds), keptNames);
  }

  /** Ends the session as soon as it has no hold, wait, or unconfirmed release or cancel. */
  drain(): void {
    this.#isDraining = true;
    this.#endIfDrained();
  }

  /** Loses all locks, and frees them in the cluster unless that would cancel a lock-delay, or blocks keep them. */
  end(reason: string): void {
    if (this.#life.aborted) return;
    this.#life.abort(new Error(`the session has ended: ${reason}`));
    const ending = { isGone: reason === GONE, wasRenewed: false };
    if (!ending.isGone && this.#deadline?.hasPassed) this.#keepForBlocks();
    if (!this.#lost) this.#stopCalls(ending);
    this.#owner.onEnd();
    this.#deadline?.stop();
    clearTimeout(this.#idleTimer);
    for (const { hold } of this.#claims) hold?.onLost(reason);
    if (!this.#lost) this.#endInCluster(ending);
  }

  #keepForBlocks(): void {
    const kept = [...this.#claims].filter(({ hold, maxHold }) => hold?.outlastsLoss && !maxHold?.hasPassed);
    if (kept.length === 0) return;
    const sent = [...this.#claims].filter((claim) => claim.requestId !== 0);
    const lost = new LostSession(sent, kept, this.#transport.log, {
      free: (claim) => this.#free(claim),
      end: (ending) => {
        this.#stopCalls(ending);
        this.#endInCluster(ending);
        return this.#closed;
      },
    });
    this.#lost = lost;
    this.#transport.keepOpen(untilAborted(lost.ended), () => lost.keptNames);
  }

  /** Releases a hold, or cancels a wait. */
  #free(claim: Claim): Promise<boolean> {
    const delivery = this.#deliver(claim);
    this.#forget(claim);
    return delivery;
  }

  #stopCalls({ isGone }: Ending): void {
    if (isGone) this.#calls.abortAfter(CLEANUP_WAIT_MS, () => new Error(GONE));
    else this.#calls.abort(this.#life.reason);
    this.#wake?.();
    for (const { maxHold } of this.#claims) maxHold?.stop();
  }

  #endInCluster({ isGone, wasRenewed }: Ending): void {
    if (!this.#handle) return;
    if (!this.#owesDelay) {
      const isExpired = !isGone && !this.#wasClosedInTime && this.#deadline?.hasPassed;
      this.#closed = this.#transport.track(this.#sendEnd(Boolean(isExpired) && !this.#mayStartDelay));
    } else if (wasRenewed && !isGone) {
      // The renewals have postponed the expiry that starts the lock-delay.
      this.#closed = this.#transport.track(this.#sendEnding("expire-session"));
    }
  }

  /** Whether closing the session would cancel a lock-delay. */
  get #owesDelay(): boolean {
    return [...this.#claims].some((claim) => this.#mustExpire(claim) || owesSetDelay(claim));
  }

  /** Whether an expiry could start the lock-delay of a hold that no work uses: a released one, or an unreported grant. */
  get #mayStartDelay(): boolean {
    const claims = [...this.#claims, ...this.#deliveries];
    return claims.some(({ request, requestId }) => requestId !== 0 && request.options.lockDelayMs);
  }

  /** Sessions do not expire while the cluster is down, so this one would keep its locks after an outage. */
  async #sendEnd(recordsExpiry: boolean): Promise<void> {
    if (recordsExpiry) await this.#sendEnding("expire-session");
    await this.#sendEnding("close-session");
  }

  async #sendEnding(method: "expire-session" | "close-session"): Promise<void> {
    const options = { timeoutMs: CLOSE_RETRY_MS_MAX, isOptional: method === "expire-session" };
    await this.#transport.call(method, { session: this.#handle }, options).catch(() => {});
  }

  /** Resolves when the last block has started its release, or the session is lost. */
  async #endAfterBlocks(holds: Hold[]): Promise<void> {
    for (const hold of holds) {
      if (!hold.isKept) void hold.release();
    }
    for (const hold of holds) await untilAborted(hold.released, this.#life);
    if (this.#life.aborted) return;
    // One close is faster than many releases, and replaces them.
    if (!this.#owesDelay) return this.end(CLIENT_CLOSED);
    const released = Promise.all(holds.map((hold) => hold.release()));
    this.#transport.track(released.then(() => this.end(CLIENT_CLOSED)));
  }

  async #open(namespace: string): Promise<Deadline> {
    const { clientId, ttlMs } = this.#transport.settings;
    const request = { namespace, client_id: clientId, ttl_ms: ttlMs };
    const onOverQuota = (refusal: Error) => {
      this.#transport.sessionQuota.onRefused();
      this.#owner.onOverQuota?.(refusal);
      for (const waiter of this.#openWaiters)
        waiter.request.onOverQuota(this.#transport, refusal, waiter.scope);
    };
    const options = { scope: this.#life, onOverQuota };
    const { body, sentAt } = await this.#transport.call("open-session", request, options);
    this.#life.throwIfAborted();
    this.#handle = body.session;
    this.#publicId = body.session_id;
    this.#deadline = new Deadline(validUntil(sentAt, body), NOT_RENEWED, () => this.end(NOT_RENEWED));
    this.#keepAlive(this.#deadline, sentAt).catch((error) => {
      this.#endIfGone(error);
      this.end(`it could not be renewed: ${error.message}`);
    });
    return this.#deadline;
  }

  #awaitOpen(request: LockRequest, scope: Scope): Promise<Deadline> {
    return new Promise((resolve, reject) => {
      const waiter = { request, scope, resolve };
      this.#openWaiters.add(waiter);
      scope.subscribe((reason) => {
        this.#openWaiters.delete(waiter);
        reject(reason);
      });
    });
  }

  #countPending({ name, options }: LockRequest, change: number): Pending {
    const pending = this.#pending.get(name) ?? { all: 0, shared: 0 };
    pending.all += change;
    if (options.mode === "shared") pending.shared += change;
    if (pending.all > 0) this.#pending.set(name, pending);
    else this.#pending.delete(name);
    return pending;
  }

  /** Numbers each request as it is first sent, so that few overtake each other. */
  #send(claim: Claim, scope: Scope, options?: PollOptions) {
    const identity = () => {
      claim.requestId ||= ++this.#lastRequestId;
      return { session: this.#handle, request_id: claim.requestId };
    };
    return claim.request.poll(this.#transport, "acquire", identity, scope, options);
  }

  async #keepAlive(deadline: Deadline, openedAt: Instant): Promise<never> {
    let lastSentAt = openedAt;
    for (;;) {
      const woken = new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
      const dueAtMs = lastSentAt.monotonicMs + this.#transport.settings.ttlMs / 3;
      if (this.#lost || !deadline.isInDoubt) await waitAtMost(dueAtMs - performance.now(), woken);
      (this.#lost?.ended ?? this.#life).throwIfAborted();
      const { body, sentAt } = await this.#call("keep-alive");
      lastSentAt = sentAt;
      deadline.extend(validUntil(sentAt, body));
      this.#lost?.onRenewed();
      this.#changeCounter = body.change_counter;
      for (const claim of this.#claims) {
        if (claim.maxHold?.isInDoubt) void this.#confirmMaxHold(claim, claim.maxHold);
      }
      // After another failure, the next keep-alive repeats the refresh.
      this.#refresh().catch((error) => this.#endIfGone(error));
    }
  }

  /** A keep-alive does not say how much of a max-hold is left, but a repeat of the acquire does. */
  async #confirmMaxHold(claim: Claim, maxHold: Deadline): Promise<void> {
    if (claim.isConfirming || !claim.hold || maxHold.hasPassed) return;
    claim.isConfirming = true;
    const scope = new Scope(claim.hold.ended);
    try {
      // It is sent alone, because the request ids in a batch must increase.
      const { body, sentAt } = await this.#send(claim, scope);
      if (body.grant) maxHold.extend(validUntil(sentAt, body.grant));
    } catch {
      // The doubt remains. If the hold or session has ended, a keep-alive finds that out.
    } finally {
      scope.close();
      claim.isConfirming = false;
    }
  }

  /** Finds the holds that were revoked or asked to release. The reply says nothing about later grants. */
  async #refresh(): Promise<void> {
    const changeCounter = this.#changeCounter;
    const outdated = [...this.#claims].filter((claim) => claim.hold && claim.changeCounter !== changeCounter);
    if (outdated.length === 0 || this.#isRefreshing) return;
    this.#isRefreshing = true;
    try {
      const { body } = await this.#call("get-session");
      const rows = new Map(body.claims.map((row) => [Number(row.request_id), row]));
      for (const claim of outdated) {
        claim.changeCounter = changeCounter;
        const row = rows.get(claim.requestId);
        if (row?.release_requested) claim.hold?.onReleaseRequested();
        if (!row) {
          claim.hold?.onLost(claim.maxHold?.isInDoubt ? claim.maxHold.reason : "it was revoked");
          this.#forget(claim);
          void this.#lost?.drop(claim);
        }
      }
    } finally {
      this.#isRefreshing = false;
    }
  }

  #hold(claim: Claim, grant: Grant, sentAt: Instant, sessionDeadline: Deadline): Hold {
    const { name } = claim.request;
    const deadlines = [sessionDeadline];
    if (grant.valid_ms !== undefined) {
      const reason = "it reached maxHoldMs";
      claim.maxHold = new Deadline(validUntil(sentAt, grant), reason, () => {
        claim.hold?.onLost(reason);
        void this.#lost?.drop(claim);
      });
      deadlines.push(claim.maxHold);
    }
    claim.token = grant.token;
    let version = 0;
    return new Hold(this.#transport, name, grant, {
      session: this.#publicId,
      deadlines,
      confirm: () => this.#wake?.(),
      setValue: (value, scope) => this.#setValue(claim, { version: ++version, value }, scope),
      release: async () => {
        if (this.#lost) return this.#lost.drop(claim).then(() => false);
        // The claim stays until the cluster ends it, so that `end` does not close the session either.
        if (this.#mustExpire(claim)) return false;
        // The deadline's timer is about to end the session. A release would overtake it, and hide the loss.
        if (sessionDeadline.hasPassed) return false;
        if (!owesSetDelay(claim)) return await this.#free(claim);
        void pause(claim.request.options.lockDelayMs ?? 0, this.#life).then(() => {
          if (!this.#life.aborted) void this.#free(claim);
        });
        return true;
      },
    });
  }

  async #setValue(claim: Claim, fields: object, scope: Scope): Promise<boolean> {
    const request = { session: this.#handle, request_id: claim.requestId, ...fields };
    const timeoutMs = this.#transport.settings.callTimeoutMs;
    try {
      return (await this.#transport.call("set-value", request, { scope, timeoutMs })).body.found;
    } catch (error) {
      if (!hasCode(error, SESSION_ENDED)) throw error;
      this.#endIfGone(error);
      return false;
    }
  }

  /**
   * Releases a claim that has a token, and cancels any other. Retries for as long as the session lives, but waits only
   * briefly. Resolves to `false` if the hold is known to have ended in another way.
   */
  #deliver(claim: Claim): Promise<boolean> {
    const { request, requestId, token } = claim;
    // A repeat finds nothing to release if an earlier attempt was executed.
    let mayHaveExecuted = false;
    const onUnknownOutcome = () => {
      mayHaveExecuted = true;
    };
    this.#deliveries.add(claim);
    const fields = { session: this.#handle, request_id: requestId, name: token && request.name, token };
    const batcher = token ? this.#releases : undefined;
    const options = { scope: this.#calls, isPersistent: true, onUnknownOutcome, batcher, requestId };
    const delivery = this.#transport.call(token ? "release" : "cancel", fields, options).then(
      ({ body }) => {
        this.#deliveries.delete(claim);
        this.#endIfDrained();
        return mayHaveExecuted || body.released !== false;
      },
      async (error) => {
        this.#endIfGone(error);
        // The session's close has replaced this call, and the process may exit as soon as the caller returns.
        if (this.#transport.isClosed || this.#lost) await this.#closed;
        return mayHaveExecuted || !hasCode(error, SESSION_ENDED);
      },
    );
    return waitAtMost(CLEANUP_WAIT_MS, delivery).then((wasHeld) => wasHeld ?? true);
  }

  /** Fails only if the session ends. */
  #call<M extends "keep-alive" | "get-session">(method: M) {
    const options = { scope: this.#calls, isPersistent: true };
    return this.#transport.call(method, { session: this.#handle }, options);
  }

  #forget(claim: Claim): void {
    claim.maxHold?.stop();
    if (this.#claims.delete(claim) && this.#claims.size === 0) this.#idleTimer.refresh();
    this.#endIfDrained();
  }

  #endIfDrained(): void {
    if (this.#isDraining && this.#claims.size + this.#deliveries.size === 0) this.end("it was drained");
  }

  #endIfIdle(): void {
    if (this.#claims.size === 0) this.end("it was idle");
  }

  /** The cluster may still have a hold that is past its deadline. A release or close would cancel its lock-delay. */
  #mustExpire({ hold, request, maxHold }: Claim): boolean {
    if (!hold || !request.options.lockDelayMs) return false;
    return Boolean(this.#deadline?.hasPassed || maxHold?.hasPassed);
  }

  #endIfGone(error: unknown): void {
    if (!hasCode(error, SESSION_ENDED)) return;
    this.end(GONE);
    this.#lost?.onGone();
  }
}
