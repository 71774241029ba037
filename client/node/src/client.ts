// The entry point of the API, and the loop that makes an acquire outlast sessions and lease keys.

import { AsyncResource } from "node:async_hooks";
import { beginBlock } from "./block.js";
import { detach } from "./context.js";
import {
  ClosedError,
  checkText,
  describeError,
  InvalidArgumentError,
  invalid,
  LockBusyError,
  UnavailableError,
} from "./errors.js";
import { GraceWarnings } from "./grace.js";
import { type Holder, type LockInfo, type TokenInfo, toHolder } from "./holders.js";
import { acquireLease, checkLeaseTtl, type Lease, resumeLease } from "./lease.js";
import { reportAcquire } from "./listener.js";
import type { Hold, Lock } from "./lock.js";
import { explainTimeout, HoldSet, type LockSet } from "./lockset.js";
import { checkPrefix, orderNames, parseName } from "./name.js";
import { type Assignment, followOwners } from "./partitions/assignment.js";
import { parsePoolName } from "./partitions/pool.js";
import type { Partition } from "./partitions/work.js";
import { type PartitionOptions, parseWorker, runWorker } from "./partitions.js";
import {
  type AbortOptions,
  checkAbortOptions,
  LEAD_KEYS,
  type LeaseOptions,
  LOCK_KEYS,
  type LockOptions,
  LockRequest,
  type Miss,
  VERDICT_WAIT_MS,
} from "./request.js";
import { Scope } from "./scope.js";
import { SessionGroup } from "./sessions/group.js";
import { type ClientOptions, resolveSettings } from "./settings.js";
import {
  Alarm,
  CLEANUP_WAIT_MS,
  keepProcessAlive,
  pinProcess,
  sleep,
  unpinProcess,
  waitAtMost,
} from "./time.js";
import { Transport } from "./transport.js";
import { type Batch, followLeader, watch } from "./watch.js";

/** How long a busy error is delayed to name the holders. Within this range, the acquire's own limit applies. */
const HOLDERS_TIMEOUT_MS_MIN = 100;
const HOLDERS_TIMEOUT_MS_MAX = 1_000;
const RESTART_DELAY_MS_MAX = 100;
/** How long a leader's work may take to stop without a warning. */
const OVERDUE_MS = 10_000;

/** The option with which `FakeClient` replaces the network. The package does not export it. */
export const TRANSPORT = Symbol("transport");

export interface InternalOptions extends ClientOptions {
  [TRANSPORT]?: Transport;
}

/** How to check a token. */
export interface CheckOptions extends AbortOptions {
  /** The holder's {@link Lock.session}. Required for shared locks and semaphores, whose holders can share a token. */
  session?: string;
}

/**
 * A connection to a Lockstep cluster through its proxies. Create one per process.
 *
 * Lock names have the form `/ls/NAMESPACE/PATH`. A pending call keeps the process alive, but an idle client does not.
 * Any call can reject with {@link InvalidArgumentError}, {@link PermissionDeniedError} or {@link ClosedError}.
 */
export class Client implements AsyncDisposable {
  readonly #transport: Transport;
  readonly #graceWarnings: GraceWarnings;
  /** The keys are namespaces. */
  readonly #groups = new Map<string, SessionGroup>();
  readonly #closed = new Scope();
  /** From then on, only the work itself keeps the process alive, so work that can never end keeps no lock. */
  readonly #closeReturned = new Scope();
  #closing: Promise<void> | undefined;

  /**
   * Checks the settings. The client connects on first use.
   *
   * @throws `InvalidArgumentError` if a setting is invalid or a file is unreadable.
   */
  constructor(options: ClientOptions = {}) {
    const fake = (options as InternalOptions)?.[TRANSPORT];
    this.#transport = fake ?? detach(() => new Transport(resolveSettings(options)));
    this.#graceWarnings = new GraceWarnings(this.#transport.log);
  }

  /**
   * Acquires a lock, runs `work`, releases the lock, and returns the result of `work`.
   *
   * @throws `LockLostError` if the lock was lost or the client was closed before `work` ended, even if `work` succeeded.
   * @throws The errors of {@link acquire} and of `work`.
   */
  async withLock<T>(
    name: string,
    work: (lock: Lock) => T | PromiseLike<T>,
    options: LockOptions = {},
  ): Promise<T> {
    checkWork(work);
    return await this.#runHolding(await this.#acquireHold(new LockRequest(name, options)), work);
  }

  /** Like {@link withLock}, for the locks of {@link acquireAll}. */
  async withLocks<T>(
    names: readonly string[],
    work: (locks: LockSet) => T | PromiseLike<T>,
    options: LockOptions = {},
  ): Promise<T> {
    checkWork(work);
    return this.#runHolding(await this.#acquireSet(names, options), work);
  }

  /**
   * Acquires a lock, which the client renews until you release it. By default the wait continues through outages.
   * If the result is garbage-collected before its release, the client logs a warning, and the lock stays held.
   *
   * @throws `LockBusyError` if the lock stays taken until `timeoutMs`, or is taken with `wait: false`.
   * @throws `UnavailableError` if the cluster does not answer within `timeoutMs`.
   */
  async acquire(name: string, options: LockOptions = {}): Promise<Lock> {
    const hold = await this.#acquireHold(new LockRequest(name, options));
    return this.#transport.holds.handOut(hold);
  }

  /**
   * Like {@link acquire} with `wait: false`, but returns `null` if the lock is taken. It also returns `null` in the
   * grace period after a restore, and then logs a warning once per namespace and minute.
   */
  async tryAcquire(name: string, options: Omit<LockOptions, "wait"> = {}): Promise<Lock | null> {
    const request = new LockRequest(name, { ...options, wait: false });
    const hold = await this.#acquire(request, (scope) => this.#group(request).acquire(request, scope));
    if (!hold) this.#graceWarnings.onBusy(request);
    return hold && this.#transport.holds.handOut(hold);
  }

  /**
   * Acquires all of several locks, or none. Every Lockstep library takes them one at a time in the same order, so
   * such calls cannot deadlock with each other. `timeoutMs` limits the whole call, and `minHoldMs` is not allowed.
   *
   * @throws The errors of {@link acquire}.
   */
  async acquireAll(names: readonly string[], options: LockOptions = {}): Promise<LockSet> {
    return this.#acquireSet(names, options);
  }

  /** Like {@link acquire}, but for a lease, which outlives this client and lasts for `ttlMs` unless renewed. */
  async acquireLease(name: string, options: LeaseOptions): Promise<Lease> {
    checkLeaseTtl(options?.ttlMs);
    const { ttlMs } = options;
    const request = new LockRequest(name, options, ["ttlMs", ...LOCK_KEYS]);
    const lease = await this.#acquire(request, (scope) =>
      acquireLease(this.#transport, request, ttlMs, scope),
    );
    return lease ?? this.#throwBusy(request);
  }

  /**
   * Continues the lease that has this {@link Lease.key}, usually in another process. It does not renew the lease.
   *
   * @throws `LockLostError` if the lease has ended, or the key is wrong.
   * @throws `UnavailableError` after `callTimeoutMs` without an answer.
   */
  async resumeLease(name: string, key: string, options: AbortOptions = {}): Promise<Lease> {
    checkRead(name, options);
    // The key is a secret, so the error does not quote it.
    if (typeof key !== "string" || !key.isWellFormed()) {
      throw new InvalidArgumentError("key must be the string from lease.key, without lone surrogates");
    }
    return reportAcquire(
      this.#transport.listener,
      name,
      this.#run(options, (scope) => resumeLease(this.#transport, { name, key }, scope)),
    );
  }

  /**
   * Campaigns in an election, and calls `work` each time this client becomes the leader.
   *
   * `lock.signal` tells `work` to stop. After a loss or a release request, the client logs any error of `work`, and
   * campaigns again once `work` has ended. After `options.signal` aborts, it resigns once `work` has ended, or waits
   * up to 2 s to leave the queue, and the promise resolves.
   * Unless the lock is lost, it stays held until `work` ends, so that `work` can finish its writes.
   * The client logs a warning if `work` is still running 10 s after `lock.signal` has aborted.
   *
   * If `work` returns or throws by itself, the client resigns, and the promise resolves or rejects. An error is
   * also logged.
   */
  async lead(
    name: string,
    work: (lock: Lock) => unknown,
    options: Omit<LockOptions, "wait" | "timeoutMs"> = {},
  ): Promise<void> {
    checkWork(work);
    const request = new LockRequest(name, options, LEAD_KEYS);
    const shutdown = new Scope(options.signal);
    try {
      while (!shutdown.aborted) {
        const hold = await this.#acquireHold(request);
        if (!(await keepProcessAlive(this.#leadOnce(hold, work, shutdown), this.#closeReturned))) return;
      }
    } catch (error) {
      if (!shutdown.hasCaused(error)) throw error;
    } finally {
      shutdown.close();
      // The process may exit next, and a wait that it left behind would win an election.
      await this.#transport.cleanups.pending(name);
    }
  }

  /**
   * Returns whether this client holds an election's lock, through {@link lead} or an acquire. Shared holds and leases
   * do not count. It does not wait, and checks the clock as {@link Lock.fence} does, so it is `false` directly after a
   * long pause. Use it for a health check or a gauge, and the fence for writes.
   *
   * @throws `InvalidArgumentError` if the name is invalid.
   */
  isLeader(name: string): boolean {
    parseName(name);
    return this.#transport.holds.isLeader(name);
  }

  /**
   * Yields the leader of an election, or `null` if it has none: at first, and then on each change.
   *
   * It continues through outages, during which the last result may be out of date. It ends when `options.signal`
   * aborts or the client is closed.
   */
  async *observe(name: string, options: AbortOptions = {}): AsyncGenerator<Holder | null, void> {
    checkRead(name, options);
    yield* this.#follow(options, (scope) => followLeader(watch(this.#transport, { name }, scope)));
  }

  /**
   * Joins a pool of workers that divide `count` partitions evenly, from 1 to 1,000, and calls `work` for each
   * partition that this worker owns.
   *
   * `partition.signal` tells `work` to stop. Unless the partition is lost, it stays owned until `work` ends.
   * If `work` returns or throws by itself, the client calls it again after 50 ms to 5 s. It logs the first failure,
   * and then a summary every 10 s. This worker never runs `work` twice at once for one index.
   *
   * The worker continues through outages, and joins again after a loss. After `options.signal` aborts, it hands
   * over its partitions, and the promise resolves. The promise never settles before all work has ended.
   *
   * @throws `InvalidArgumentError`, `PermissionDeniedError` or `ClosedError`.
   */
  async partitions(
    name: string,
    count: number,
    work: (partition: Partition) => unknown,
    options: PartitionOptions = {},
  ): Promise<void> {
    const worker = parseWorker(name, count, work, options);
    checkWork(work, "third");
    // Only the work belongs to the caller's context.
    worker.work = AsyncResource.bind(work);
    const running = detach(() => runWorker(this.#transport, worker, this.#closed, options.signal));
    await keepProcessAlive(running, this.#closeReturned);
  }

  /**
   * Yields the owners of a pool's {@link partitions}: at first, and then after each change.
   *
   * It continues through outages, during which the last result may be out of date. It ends when `options.signal`
   * aborts or the client is closed.
   */
  async *observePartitions(name: string, options: AbortOptions = {}): AsyncGenerator<Assignment, void> {
    yield* followOwners(parsePoolName(name), this.watchPrefix(name, options));
  }

  /**
   * Yields the holds of a lock, and then their changes, in order and without gaps.
   *
   * It continues through outages. It ends when `options.signal` aborts or the client is closed.
   */
  async *watch(name: string, options: AbortOptions = {}): AsyncGenerator<Batch, void> {
    checkRead(name, options);
    yield* this.#follow(options, (scope) => watch(this.#transport, { name }, scope));
  }

  /**
   * Like {@link watch}, for all locks at or below a path or a namespace.
   * `/ls/a/b` covers `/ls/a/b/1`, but not `/ls/a/b-old`.
   */
  async *watchPrefix(path: string, options: AbortOptions = {}): AsyncGenerator<Batch, void> {
    checkPrefix(path);
    checkAbortOptions(options);
    yield* this.#follow(options, (scope) => watch(this.#transport, { name: path, prefix: true }, scope));
  }

  /**
   * Reads a lock's holders, and counts its waiters. Linearizable.
   *
   * @throws `UnavailableError` after `callTimeoutMs` without an answer.
   */
  async get(name: string, options: AbortOptions = {}): Promise<LockInfo> {
    checkRead(name, options);
    return this.#get(name, options, this.#transport.settings.callTimeoutMs);
  }

  /**
   * Checks whether a {@link Lock.token} belongs to a current hold. Linearizable, but the hold can end directly
   * afterwards, so a resource that can store the fence should do that instead.
   *
   * @throws `UnavailableError` after `callTimeoutMs` without an answer.
   */
  async check(name: string, token: bigint, options: CheckOptions = {}): Promise<TokenInfo> {
    parseName(name);
    checkAbortOptions(options, ["session"]);
    if (typeof token !== "bigint" || BigInt.asUintN(64, token) !== token) {
      throw invalid("token", "an unsigned 64-bit bigint", token);
    }
    const { session = "" } = options;
    checkText("session", session, 128);
    const request = { name, token: String(token), session_id: session };
    const timeoutMs = this.#transport.settings.callTimeoutMs;
    const { body } = await this.#run(options, (scope) =>
      this.#transport.call("check-token", request, { scope, timeoutMs }),
    );
    return {
      isCurrent: body.current,
      latestToken: BigInt(body.latest_token),
      fenceFloor: BigInt(body.fence_floor),
    };
  }

  /**
   * Abandons pending calls, and ends all locks except leases: their signals abort, and their fences become invalid.
   * A lock under {@link withLock}, {@link withLocks}, `await using`, {@link lead} or {@link partitions} stays held until
   * its work has ended. Any other lock is released at once.
   *
   * It waits at most 2 s for that work and the releases, and the close then continues in the background. In an
   * outage, the locks expire with their session. Calling it again is harmless.
   */
  close(): Promise<void> {
    if (!this.#closed.aborted) this.#closing = detach(() => this.#close());
    return Promise.resolve(this.#closing);
  }

  /** Calls {@link close} at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #close(): Promise<void> {
    const error = new ClosedError("the client is closed");
    this.#closed.abort(error);
    for (const group of this.#groups.values()) group.close();
    await keepProcessAlive(waitAtMost(CLEANUP_WAIT_MS, this.#transport.close(error)));
    const { keptNames, log } = this.#transport;
    if (keptNames.length > 0) log.onClosePending(keptNames);
    this.#closeReturned.abort(error);
  }

  async #runHolding<H extends Hold | HoldSet, T>(held: H, work: (held: H) => T | PromiseLike<T>): Promise<T> {
    // A close directly after the grant has already released the lock.
    this.#closed.throwIfAborted();
    try {
      if (held instanceof HoldSet) held.beginBlock();
      else beginBlock([held]);
      const result = await keepProcessAlive(work(held), this.#closeReturned);
      if (!(await held.release())) throw held.loss;
      return result;
    } catch (error) {
      await held.release();
      throw held.stop.hasCaused(error) ? held.stop.reason : error;
    }
  }

  /** Returns whether `work` was asked to stop, rather than ending by itself. */
  async #leadOnce(hold: Hold, work: (lock: Lock) => unknown, shutdown: Scope): Promise<boolean> {
    const resign = new Scope(shutdown, hold.releaseRequested);
    // The lock stays held, so that the work can finish its writes.
    resign.subscribe((reason) => hold.stop.abort(reason));
    try {
      if (resign.aborted || this.#closed.aborted) return true;
      hold.enterBlock();
      await this.#runTerm(hold, work);
      return hold.stop.aborted || hold.hasDoubtStopped();
    } catch (error) {
      if (hold.stop.hasCaused(error)) return true;
      const wasStopped = hold.releaseRequest.aborted || hold.hasDoubtStopped(error);
      const wasShutDown = shutdown.aborted;
      // The resource can learn of a forced revoke before a keep-alive does, so the release must rule out a loss.
      if (!wasStopped && !hold.loss && (await hold.release())) {
        if (!wasShutDown) this.#transport.log.onElectionEnded(hold.name, describeError(error));
        throw error;
      }
      // For example, the resource has rejected the old fence.
      this.#transport.log.warn(`the former leader of ${hold.name} failed: ${describeError(error)}`);
      return true;
    } finally {
      resign.close();
      await hold.release();
    }
  }

  async #runTerm(hold: Hold, work: (lock: Lock) => unknown): Promise<void> {
    const overdue = new Alarm(OVERDUE_MS, () => this.#transport.log.onLeaderOverdue(hold.name));
    const { stop } = hold;
    stop.subscribe(overdue.set);
    try {
      await work(hold);
    } finally {
      stop.unsubscribe(overdue.set);
      overdue.clear();
    }
  }

  async #acquireHold(request: LockRequest): Promise<Hold> {
    const hold = await this.#acquire(request, (scope) => this.#group(request).acquire(request, scope));
    return hold ?? this.#throwBusy(request);
  }

  async #acquireSet(names: readonly string[], options: LockOptions): Promise<HoldSet> {
    // Each request's timeout starts here.
    const requests = orderNames(names).map((name) => new LockRequest(name, options));
    if (requests.length > 1 && options.minHoldMs) {
      throw new InvalidArgumentError(
        "minHoldMs needs a single lock, because a failed call could not free the others",
      );
    }
    for (;;) {
      const holds: Hold[] = [];
      try {
        for (const request of requests) holds.push(await this.#acquireHold(request));
      } catch (error) {
        const released = this.#releaseAll(holds);
        // The cluster has just answered, so the caller can expect the other locks to be free.
        if (error instanceof LockBusyError) await waitAtMost(VERDICT_WAIT_MS, released);
        const isTimeout =
          error instanceof UnavailableError && !error.code && error !== options.signal?.reason;
        throw isTimeout ? explainTimeout(this.#transport, error, holds, requests.length) : error;
      }
      // An earlier lock may have been lost during the wait for a later one.
      if (!holds.some((hold) => hold.hasEnded)) {
        const locks = holds.map((hold) => this.#transport.holds.handOut(hold));
        return new HoldSet(holds, locks);
      }
      void this.#releaseAll(holds);
    }
  }

  async #releaseAll(holds: Hold[]): Promise<void> {
    const { cleanups } = this.#transport;
    for (const hold of holds) cleanups.add(hold.name, hold.release());
    await Promise.all(holds.map((hold) => cleanups.pending(hold.name)));
  }

  /** Returns `null` if the lock is busy. */
  #acquire<T extends Lock>(
    request: LockRequest,
    attempt: (scope: Scope) => Promise<T | Miss>,
  ): Promise<T | null> {
    const { cleanups, holds, listener, settings } = this.#transport;
    const acquired = this.#run(request.options, async (scope) => {
      const limitMs = () => request.limitMs(settings.callTimeoutMs);
      scope.abortWhenDue(limitMs, () => request.unavailable(this.#transport));
      const onWaitEnded = holds.monitorWait(request);
      try {
        for (;;) {
          // An acquire that cannot queue would find the lock busy with an abandoned one.
          const cleanup = cleanups.pending(request.name);
          if (cleanup && request.isWaitOver) await scope.race(cleanup);
          const result = await attempt(scope);
          if (typeof result === "object") return result;
          if (result === "busy" && request.isWaitOver) return null;
          await sleep(Math.random() * RESTART_DELAY_MS_MAX, scope);
        }
      } finally {
        onWaitEnded();
      }
    });
    return listener.onAcquire ? reportAcquire(listener, request.name, acquired) : acquired;
  }

  async #throwBusy(request: LockRequest): Promise<never> {
    const { name, options } = request;
    const isOwnHold = this.#transport.holds.isBlocking(request);
    const limitMs = request.limitMs(this.#transport.settings.callTimeoutMs);
    const timeoutMs = Math.min(Math.max(limitMs, HOLDERS_TIMEOUT_MS_MIN), HOLDERS_TIMEOUT_MS_MAX);
    // The caller may lack the permission to read the lock.
    const info = await this.#get(name, options, timeoutMs).catch(() => undefined);
    throw new LockBusyError(name, info?.holders ?? [], request.graceLeftMs, isOwnHold);
  }

  async #get(name: string, options: AbortOptions, timeoutMs: number): Promise<LockInfo> {
    const { body } = await this.#run(options, (scope) =>
      this.#transport.call("get-lock", { name }, { scope, timeoutMs }),
    );
    return {
      holders: body.holders.map(toHolder),
      holderCount: body.holders_total,
      waiterCount: body.waiters_total,
      graceLeftMs: body.grace_left_ms,
    };
  }

  /** Yields from an endless source, until the caller's signal aborts or the client is closed. */
  async *#follow<T>(
    options: AbortOptions,
    open: (scope: Scope) => AsyncGenerator<T>,
  ): AsyncGenerator<T, void> {
    this.#closed.throwIfAborted();
    const scope = new Scope(this.#closed, options.signal);
    const source = open(scope);
    try {
      while (!scope.aborted) yield (await keepProcessAlive(detach(() => source.next()))).value;
    } catch (error) {
      if (!scope.hasCaused(error)) throw error;
    } finally {
      await source.return(undefined);
      scope.close();
    }
  }

  /** Runs a call that `close` aborts, and then waits for. */
  async #run<T>(options: AbortOptions, call: (scope: Scope) => Promise<T>): Promise<T> {
    const scope = new Scope(options.signal, this.#closed);
    pinProcess();
    try {
      scope.throwIfAborted();
      return await detach(() => this.#transport.track(call(scope)));
    } finally {
      unpinProcess();
      scope.close();
    }
  }

  #group({ namespace }: LockRequest): SessionGroup {
    let group = this.#groups.get(namespace);
    if (!group) {
      group = new SessionGroup(this.#transport, namespace, () => this.#groups.delete(namespace));
      this.#groups.set(namespace, group);
    }
    return group;
  }
}

function checkWork(work: unknown, position = "second"): void {
  if (typeof work !== "function") throw invalid(`the ${position} argument`, "a function", work);
  // Unlike `util.types`, the tag also identifies a bound generator function.
  if (/GeneratorFunction/.test(Object.prototype.toString.call(work))) {
    throw new InvalidArgumentError("a generator would run without the lock; call acquire inside it instead");
  }
}

function checkRead(name: string, options: AbortOptions): void {
  parseName(name);
  checkAbortOptions(options);
}
