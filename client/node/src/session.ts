//! A session, which keeps all of a client's locks in one namespace alive.
//!
//! It follows the rules in docs/guide/proxy.md. An ended session is never revived: its waiters start over in a new one.

import { hasCode, UnavailableError } from "./errors.js";
import { Hold } from "./lock.js";
import { type Grant, validUntil } from "./protocol.js";
import { type LockRequest, type Miss, missOf } from "./request.js";
import { abortable, CLEANUP_WAIT_MS, Deadline, Gate, Scope, sleep, waitAtMost } from "./time.js";
import type { Transport } from "./transport.js";

const SESSION_ENDED = ["SESSION_EXPIRED", "SESSION_UNKNOWN", "SESSION_MOVED"];
const ACQUIRE_ENDED = [...SESSION_ENDED, "LOST", "STALE_REQUEST"];
/** How many acquires may be in transit. The cluster remembers only 64 request ids that were overtaken. */
const TRANSIT_MAX = 48;
/** An acquire without a reply counts as queued after this time. */
const TRANSIT_MS = 100;
const NOT_RENEWED = "it was not renewed within ttlMs, because of an outage, a pause or a blocked event loop";

/** An acquire that waits for a lock or holds it. */
interface Claim {
  request: LockRequest;
  /** 0 until the acquire is sent. */
  requestId: number;
  hold?: Hold;
  /** The session's change counter, as last seen before the cluster confirmed this claim's state. */
  changeCounter: string;
}

export class Session {
  readonly #transport: Transport;
  readonly #onEnd: () => void;
  readonly #life = new Scope();
  readonly #opened: Promise<Deadline>;
  readonly #claims = new Set<Claim>();
  readonly #transit = new Gate(TRANSIT_MAX, TRANSIT_MS);
  /** A secret. Empty until the session is open. */
  #handle = "";
  #deadline: Deadline | undefined;
  #lastRequestId = 0;
  #changeCounter = "0";
  #isRefreshing = false;
  #idleTimer: NodeJS.Timeout | undefined;

  constructor(transport: Transport, namespace: string, onEnd: () => void) {
    this.#transport = transport;
    this.#onEnd = onEnd;
    this.#opened = this.#open(namespace);
    this.#opened.catch(() => this.end("its session could not be opened"));
  }

  async acquire(request: LockRequest, signal: AbortSignal): Promise<Hold | Miss> {
    const claim: Claim = { request, requestId: 0, changeCounter: this.#changeCounter };
    this.#claims.add(claim);
    clearTimeout(this.#idleTimer);
    const scope = new Scope(signal, this.#life.signal);
    try {
      const deadline = await abortable(this.#opened, signal);
      const { body, sentAtMs } = await this.#send(claim, scope.signal);
      if (!body.grant) return missOf(body.outcome);
      if (deadline.remainingMs === 0) this.#onDeadline();
      scope.signal.throwIfAborted();
      claim.hold = this.#hold(claim, body.grant, sentAtMs, deadline);
      return claim.hold;
    } catch (error) {
      this.#endIfGone(error);
      if (error === this.#life.signal.reason || hasCode(error, ACQUIRE_ENDED)) return "interrupted";
      if (claim.requestId !== 0) {
        // An earlier attempt may be queued, granted or in transit.
        const cancelled = this.#deliver("cancel", { request_id: claim.requestId });
        if (!(error instanceof UnavailableError)) await cancelled;
      }
      throw error;
    } finally {
      scope.close();
      if (!claim.hold) this.#forget(claim);
    }
  }

  /** Loses all locks, and frees them in the cluster unless `shouldClose` is false. */
  end(reason: string, shouldClose = true): void {
    if (this.#life.signal.aborted) return;
    this.#life.abort();
    this.#onEnd();
    this.#deadline?.stop();
    clearTimeout(this.#idleTimer);
    for (const { hold } of this.#claims) hold?.onLost(reason);
    if (this.#handle && shouldClose) {
      // The session expires by itself if this is not delivered.
      const options = { timeoutMs: this.#transport.settings.ttlMs };
      this.#transport.track(this.#transport.call("close-session", { session: this.#handle }, options));
    }
  }

  async #open(namespace: string): Promise<Deadline> {
    const { clientId, ttlMs } = this.#transport.settings;
    const request = { namespace, client_id: clientId, ttl_ms: ttlMs };
    const { body, sentAtMs } = await this.#transport.call("open-session", request, {
      signal: this.#life.signal,
    });
    this.#life.signal.throwIfAborted();
    this.#handle = body.session;
    this.#deadline = new Deadline(validUntil(sentAtMs, body), NOT_RENEWED, () => this.#onDeadline());
    this.#keepAlive(this.#deadline, sentAtMs).catch((error) => {
      this.#endIfGone(error);
      this.end(`it could not be renewed: ${error.message}`);
    });
    return this.#deadline;
  }

  /** Paces a burst, and numbers each request as it is first sent, so that few overtake each other. */
  async #send(claim: Claim, signal: AbortSignal) {
    const identity = () => {
      claim.requestId ||= ++this.#lastRequestId;
      return { session: this.#handle, request_id: claim.requestId };
    };
    const leave = await this.#transit.enter(signal);
    return claim.request.poll(this.#transport, "acquire", identity, signal).finally(leave);
  }

  async #keepAlive(deadline: Deadline, openedAtMs: number): Promise<never> {
    let lastSentAtMs = openedAtMs;
    for (;;) {
      await sleep(lastSentAtMs + this.#transport.settings.ttlMs / 3 - performance.now(), this.#life.signal);
      const { body, sentAtMs } = await this.#call("keep-alive", {});
      lastSentAtMs = sentAtMs;
      deadline.extend(validUntil(sentAtMs, body));
      this.#changeCounter = body.change_counter;
      // After another failure, the next keep-alive repeats the refresh.
      this.#refresh().catch((error) => this.#endIfGone(error));
    }
  }

  /** Finds the holds that were revoked or asked to release. The reply says nothing about later grants. */
  async #refresh(): Promise<void> {
    const changeCounter = this.#changeCounter;
    const outdated = [...this.#claims].filter((claim) => claim.hold && claim.changeCounter !== changeCounter);
    if (outdated.length === 0 || this.#isRefreshing) return;
    this.#isRefreshing = true;
    try {
      const { body } = await this.#call("get-session", {});
      const rows = new Map(body.claims.map((row) => [Number(row.request_id), row]));
      for (const claim of outdated) {
        claim.changeCounter = changeCounter;
        const row = rows.get(claim.requestId);
        if (row?.release_requested) claim.hold?.onReleaseRequested();
        if (!row) {
          claim.hold?.onLost("it was revoked");
          this.#forget(claim);
        }
      }
    } finally {
      this.#isRefreshing = false;
    }
  }

  #hold(claim: Claim, grant: Grant, sentAtMs: number, sessionDeadline: Deadline): Hold {
    const { name } = claim.request;
    const deadlines = [sessionDeadline];
    let maxHold: Deadline | undefined;
    if (grant.valid_ms !== undefined) {
      const reason = "it reached maxHoldMs";
      maxHold = new Deadline(validUntil(sentAtMs, grant), reason, () => hold.onLost(reason));
      deadlines.push(maxHold);
    }
    const hold = new Hold(this.#transport, name, grant, deadlines, async () => {
      maxHold?.stop();
      this.#forget(claim);
      return this.#deliver("release", { name, token: grant.token, request_id: claim.requestId });
    });
    return hold;
  }

  /**
   * Retries for as long as the session lives, but waits only briefly.
   * Resolves to `false` if the hold is known to have ended in another way.
   */
  async #deliver(method: "release" | "cancel", fields: object): Promise<boolean> {
    const delivery = this.#call(method, fields).then(
      // A repeat finds nothing to release if an earlier attempt was executed.
      ({ body, retries }) => retries > 0 || body.released !== false,
      (error) => {
        this.#endIfGone(error);
        // Otherwise the keep-alives would preserve a hold that has no owner.
        this.end(`a ${method} in its session failed: ${error.message}`);
        return !hasCode(error, SESSION_ENDED);
      },
    );
    return (await waitAtMost(CLEANUP_WAIT_MS, delivery)) ?? true;
  }

  #call<M extends "keep-alive" | "get-session" | "release" | "cancel">(method: M, fields: object) {
    const options = { signal: this.#life.signal, outlastsDenial: true };
    return this.#transport.call(method, { session: this.#handle, ...fields }, options);
  }

  #forget(claim: Claim): void {
    if (this.#claims.delete(claim) && this.#claims.size === 0 && !this.#life.signal.aborted) {
      this.#idleTimer = setTimeout(() => this.end("it was idle"), this.#transport.settings.ttlMs).unref();
    }
  }

  #onDeadline(): void {
    // Closing counts as a release, which would skip the lock-delay.
    const hasLockDelay = [...this.#claims].some((it) => it.hold && it.request.options.lockDelayMs);
    this.end(NOT_RENEWED, !hasLockDelay);
  }

  #endIfGone(error: unknown): void {
    if (hasCode(error, SESSION_ENDED)) this.end("it expired, or an operator ended it");
  }
}
