// One stay of a worker in its pool, with one watch and one private session.
//
// `members` is never released. Closing the session ends it atomically with any slot or wait that is still in flight.

import { describeError, hasCode } from "../errors.js";
import type { Holder } from "../holders.js";
import { reportAcquire } from "../listener.js";
import { type Hold, POOL_LEFT } from "../lock.js";
import type { LockRequest } from "../request.js";
import { Scope, untilAborted } from "../scope.js";
import { Session } from "../session.js";
import { Alarm, Backoff, CLEANUP_WAIT_MS, waitAtMost } from "../time.js";
import type { Transport } from "../transport.js";
import { applyBatch, watch } from "../watch.js";
import { formatMember, type Member, quotaOf, toMembers } from "./pool.js";
import type { Runner, Work } from "./work.js";

const WAITS_MAX = 32;
const STUCK_UPDATE_MS = 1_000;
const MEMBERSHIP_LOST = "the worker's membership was lost";

export interface Worker {
  name: string;
  count: number;
  id: string;
  memberRequest: LockRequest;
  slotRequest: LockRequest;
  work: Work;
}

export class Membership {
  readonly #transport: Transport;
  readonly #worker: Worker;
  readonly #runner: Runner;
  /** Each claim is in one of these sets, oldest first. Aborting its scope cancels its wait or stops its work. */
  readonly #waiting = new Set<Scope>();
  readonly #running = new Set<Scope>();
  readonly #stopping = new Set<Scope>();
  /** Aborts when the worker is leaving and has no claim left. */
  readonly #left = new Scope();
  readonly #watchAlarm: Alarm;
  readonly #acquireAlarm: Alarm;
  #session: Session | undefined;
  #memberHold: Hold | undefined;
  #members: Member[] = [];
  #quota = 0;
  #stuckIndexes: number[] = [];
  /** Unknown after a failed update, which may have taken effect. */
  #publishedValue: string | undefined;
  #permanentError: unknown;
  #hasSeenOwnHold = false;
  #hasLoggedOtherCount = false;
  #hasLoggedSameId = false;
  #isPublishing = false;
  #isLeaving = false;
  #isStalled = false;
  #isBalanceDue = false;

  constructor(transport: Transport, worker: Worker, runner: Runner) {
    this.#transport = transport;
    this.#worker = worker;
    this.#runner = runner;
    this.#publishedValue = worker.memberRequest.options.value;
    const { ttlMs } = transport.settings;
    this.#watchAlarm = new Alarm(ttlMs, () => this.#onStalled("watch its members"));
    this.#acquireAlarm = new Alarm(ttlMs, () => this.#onAcquireAlarm());
  }

  /** Settles when the worker has left. Work on lost partitions may continue. Rejects only with a permanent error. */
  async run(shutdown: Scope, closed: Scope): Promise<{ isStalled: boolean }> {
    // A close also aborts `shutdown`, which cancels the waits.
    const onClosed = () => this.#session?.close(this.#memberHold);
    shutdown.subscribe(this.#leave);
    closed.subscribe(onClosed);
    void this.#watchMembers();
    const stuckTimer = setInterval(() => {
      this.#stuckIndexes = this.#runner.stuckIndexes;
      void this.#publish();
    }, STUCK_UPDATE_MS).unref();
    await untilAborted(this.#left);
    clearInterval(stuckTimer);
    shutdown.unsubscribe(this.#leave);
    closed.unsubscribe(onClosed);
    this.#watchAlarm.clear();
    if (this.#session) {
      this.#session.end(POOL_LEFT);
      await waitAtMost(CLEANUP_WAIT_MS, this.#session.closed);
    }
    if (this.#permanentError) throw this.#permanentError;
    return { isStalled: this.#isStalled };
  }

  /** Continues while the worker leaves, so that slow work still learns of a loss at once. */
  async #watchMembers(): Promise<void> {
    const { name, namespace } = this.#worker.memberRequest;
    const holders = new Map<string, Holder>();
    const health = { onRetry: () => this.#onWatchFailed(), onMessage: this.#watchAlarm.clear };
    const backoff = new Backoff();
    while (!this.#left.aborted) {
      try {
        for await (const batch of watch(this.#transport, { name }, this.#left, health)) {
          applyBatch(batch, name, holders);
          this.#members = toMembers(holders.values());
          this.#updateQuota();
          if (this.#session || this.#isLeaving) continue;
          this.#session = new Session(this.#transport, namespace, { onEnd() {} });
          void this.#join(this.#session);
        }
      } catch (error) {
        if (this.#isLeaving) return;
        this.#onWatchFailed();
        this.#onError("watch", error);
        await backoff.wait(this.#left);
      }
    }
  }

  async #join(session: Session): Promise<void> {
    // Only the session's end abandons this acquire, because a cancel would release `members`.
    const hold = await this.#acquire(session, this.#worker.memberRequest, new Scope());
    if (!hold) return this.#leave();
    this.#memberHold = hold;
    hold.stop.subscribe(() => this.#lose(MEMBERSHIP_LOST));
    hold.releaseRequest.subscribe(this.#leave);
    this.#updateQuota();
  }

  #updateQuota(): void {
    const own = this.#members.find((member) => member.session === this.#memberHold?.session);
    if (!own) {
      if (this.#hasSeenOwnHold) this.#lose(MEMBERSHIP_LOST);
      return;
    }
    this.#hasSeenOwnHold = true;
    this.#logConflicts(own);
    this.#quota = quotaOf(own, this.#members);
    this.#scheduleBalance();
  }

  #logConflicts(own: Member): void {
    const earlier = this.#members.slice(0, this.#members.indexOf(own));
    const other = earlier.find((member) => member.count !== own.count);
    if (other && !this.#hasLoggedOtherCount) {
      this.#hasLoggedOtherCount = true;
      this.#transport.log.warn(
        `${this.#worker.name} has workers with another count, ${other.count}; this one has ${own.count}, and waits until they have left`,
      );
    }
    if (own.id && !this.#hasLoggedSameId && earlier.some((member) => member.id === own.id)) {
      this.#hasLoggedSameId = true;
      this.#transport.log.warn(
        `${this.#worker.name} has an earlier worker with the same id, ${own.id}; this one waits until it has left or expired`,
      );
    }
  }

  /** Defers it, so that a loss has invalidated every fence first, and abort listeners cannot re-enter it. */
  #scheduleBalance(): void {
    if (!this.#isBalanceDue) queueMicrotask(() => this.#balance());
    this.#isBalanceDue = true;
  }

  #balance(): void {
    this.#isBalanceDue = false;
    const quota = this.#isLeaving ? 0 : this.#quota;
    if (this.#running.size + this.#waiting.size > quota) {
      const reason = new Error(`the worker is handing over a partition of ${this.#worker.name}`);
      const surplus = [...this.#running, ...this.#waiting].slice(quota);
      for (const claim of surplus.reverse()) claim.abort(reason);
    }
    while (this.#session && this.#claimCount < quota && this.#waiting.size < WAITS_MAX) {
      void this.#runClaim(this.#session);
    }
    if (this.#waiting.size === 0) this.#acquireAlarm.clear();
    if (this.#isLeaving && this.#claimCount === 0) this.#left.abort(new Error(POOL_LEFT));
  }

  get #claimCount(): number {
    return this.#waiting.size + this.#running.size + this.#stopping.size;
  }

  async #runClaim(session: Session): Promise<void> {
    const claim = new Scope();
    this.#move(claim, this.#waiting);
    claim.subscribe(() => this.#move(claim, this.#stopping));
    const hold = await this.#awaitSlot(session, claim);
    if (hold && !claim.aborted) {
      this.#acquireAlarm.clear();
      this.#move(claim, this.#running);
      hold.stop.subscribe((reason) => claim.abort(reason));
      hold.releaseRequest.subscribe((reason) => claim.abort(reason));
      claim.subscribe((reason) => hold.stop.abort(reason));
      hold.enterBlock();
      await this.#runner.run(hold);
    }
    if (hold && (!hold.hasEnded || hold.isKept)) await hold.release();
    this.#stopping.delete(claim);
    this.#scheduleBalance();
  }

  #move(claim: Scope, state: Set<Scope>): void {
    this.#waiting.delete(claim);
    this.#running.delete(claim);
    state.add(claim);
    this.#scheduleBalance();
  }

  /** Returns `null` only if the claim is cancelled. */
  async #awaitSlot(session: Session, claim: Scope): Promise<Hold | null> {
    const backoff = new Backoff();
    while (!claim.aborted) {
      const hold = await this.#acquire(session, this.#worker.slotRequest, claim, this.#acquireAlarm.set);
      if (hold || claim.aborted) return hold;
      this.#acquireAlarm.set();
      await backoff.wait(claim);
    }
    return null;
  }

  async #acquire(
    session: Session,
    request: LockRequest,
    scope: Scope,
    onRetry?: () => void,
  ): Promise<Hold | null> {
    const acquired = session
      .acquire(request, scope, onRetry)
      .then((it) => (typeof it === "object" ? it : null));
    try {
      return await reportAcquire(this.#transport.listener, request.name, acquired);
    } catch (error) {
      // The claim counts against the quota until it is cancelled.
      await this.#transport.cleanups.pending(request.name);
      if (!scope.hasCaused(error)) this.#onError("acquire", error);
      return null;
    }
  }

  /** The transport retries every temporary error except a limit. */
  #onError(method: string, error: unknown): void {
    if (hasCode(error, ["LIMIT"])) {
      this.#transport.log.onRetry(method, describeError(error));
    } else {
      this.#permanentError ??= error;
      this.#leave();
    }
  }

  #onWatchFailed(): void {
    if (this.#session) this.#watchAlarm.set();
  }

  /** A long poll confirms a wait only after 10 s, so this asks the cluster whether a retry has been queued. */
  async #onAcquireAlarm(): Promise<void> {
    if (await this.#session?.hasAcceptedAcquire()) this.#acquireAlarm.clear();
    else if (this.#acquireAlarm.hasFired) this.#onStalled("acquire partitions");
  }

  /** The quotas add up to exactly the count, so a stalled member would strand its share. */
  #onStalled(action: string): void {
    if (this.#isLeaving) return;
    this.#transport.log.warn(
      `leaving ${this.#worker.name} to join again later: could not ${action} for ttlMs`,
    );
    this.#isStalled = true;
    this.#leave();
  }

  #lose(reason: string): void {
    this.#session?.end(reason);
    this.#leave();
  }

  readonly #leave = (): void => {
    if (this.#isLeaving) return;
    this.#isLeaving = true;
    void this.#publish();
    this.#scheduleBalance();
  };

  /** Brings the value of `members` up to date, with one update in flight. */
  async #publish(): Promise<void> {
    const hold = this.#memberHold;
    if (!hold || this.#isPublishing) return;
    this.#isPublishing = true;
    const { count, id } = this.#worker;
    const backoff = new Backoff();
    while (!hold.hasEnded) {
      const value = formatMember({ count, id, isLeaving: this.#isLeaving }, this.#stuckIndexes);
      if (value === this.#publishedValue) break;
      try {
        await hold.setValue(value);
        this.#publishedValue = value;
      } catch {
        this.#publishedValue = undefined;
        await backoff.wait(hold.stop);
      }
    }
    this.#isPublishing = false;
  }
}
