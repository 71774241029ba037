//! The entry point of the API, and the loop that makes an acquire outlast sessions and lease keys.

import { ClosedError, checkKeys, InvalidArgumentError, invalid, LockBusyError } from "./errors.js";
import { followLeader, type Holder, toHolder } from "./holders.js";
import { acquireLease, checkLeaseTtl, type Lease, resumeLease } from "./lease.js";
import { CLIENT_CLOSED, type Hold, type Lock } from "./lock.js";
import {
  type AbortOptions,
  checkSignal,
  LEAD_KEYS,
  type LeaseOptions,
  LOCK_KEYS,
  type LockOptions,
  LockRequest,
  type Miss,
  parseName,
} from "./request.js";
import { Session } from "./session.js";
import { type ClientOptions, resolveSettings } from "./settings.js";
import { keepProcessAlive, Scope, sleep } from "./time.js";
import { CALL_TIMEOUT_MS, Transport } from "./transport.js";

/** How long a busy error is delayed to name the holders. */
const HOLDERS_TIMEOUT_MS = 1_000;
const RESTART_DELAY_MS_MAX = 100;

/**
 * A connection to a Lockstep cluster through its proxies. Create one per process.
 *
 * Lock names have the form `/ls/NAMESPACE/PATH`. A pending call keeps the process alive, but an idle client does not.
 * Any call can reject with {@link InvalidArgumentError}, {@link PermissionDeniedError} or {@link ClosedError}.
 */
export class Client implements AsyncDisposable {
  readonly #transport: Transport;
  /** The keys are namespaces. */
  readonly #sessions = new Map<string, Session>();
  readonly #closed = new Scope();
  #closing: Promise<void> | undefined;

  /**
   * Checks the settings. The client connects on first use.
   *
   * @throws {@link InvalidArgumentError} if a setting is invalid or a file is unreadable.
   */
  constructor(options: ClientOptions = {}) {
    this.#transport = new Transport(resolveSettings(options));
  }

  /**
   * Acquires a lock, runs `work`, releases the lock, and returns the result of `work`.
   *
   * @throws {@link LockLostError} if the lock was lost before `work` ended, even if `work` succeeded.
   * @throws The errors of {@link acquire} and of `work`.
   */
  async withLock<T>(
    name: string,
    work: (lock: Lock) => T | PromiseLike<T>,
    options: LockOptions = {},
  ): Promise<T> {
    checkWork(work);
    const hold = await this.#acquireHold(new LockRequest(name, options));
    try {
      const result = await keepProcessAlive(Promise.resolve(work(hold)));
      if (!(await hold.release())) throw hold.loss;
      return result;
    } catch (error) {
      throw isAbortOf(hold.signal, error) ? hold.signal.reason : error;
    } finally {
      await hold.release();
    }
  }

  /**
   * Acquires a lock, which the client renews until you release it. By default the wait continues through outages.
   *
   * @throws {@link LockBusyError} if the lock stays taken until `timeoutMs`, or is taken with `wait: false`.
   * @throws {@link UnavailableError} if the cluster does not answer within `timeoutMs`.
   */
  async acquire(name: string, options: LockOptions = {}): Promise<Lock> {
    return this.#acquireHold(new LockRequest(name, options));
  }

  /** Like {@link acquire} with `wait: false`, but returns `null` if the lock is taken. */
  async tryAcquire(name: string, options: Omit<LockOptions, "wait"> = {}): Promise<Lock | null> {
    const request = new LockRequest(name, { ...options, wait: false });
    return this.#acquire(request, (signal) => this.#session(request).acquire(request, signal));
  }

  /** Like {@link acquire}, but for a lease, which outlives this client and lasts for `ttlMs` unless renewed. */
  async acquireLease(name: string, options: LeaseOptions): Promise<Lease> {
    checkLeaseTtl(options?.ttlMs);
    const { ttlMs } = options;
    const request = new LockRequest(name, options, ["ttlMs", ...LOCK_KEYS]);
    const lease = await this.#acquire(request, (signal) =>
      acquireLease(this.#transport, request, ttlMs, signal),
    );
    return lease ?? this.#throwBusy(name);
  }

  /**
   * Continues the lease that has this {@link Lease.key}, usually in another process. It does not renew the lease.
   *
   * @throws {@link LockLostError} if the lease has ended, or the key is wrong.
   * @throws {@link UnavailableError} after 10 s without an answer.
   */
  async resumeLease(name: string, key: string, options: AbortOptions = {}): Promise<Lease> {
    checkRead(name, options);
    if (typeof key !== "string") throw new InvalidArgumentError("key must be the string from lease.key");
    return this.#run(options, ({ signal }) => resumeLease(this.#transport, { name, key }, signal));
  }

  /**
   * Campaigns in an election, and calls `work` each time this client becomes the leader.
   *
   * `lock.signal` tells `work` to stop. After a loss or a release request, the client campaigns again once `work`
   * has ended. After `options.signal` aborts, it resigns once `work` has ended, and the promise resolves.
   * Unless the lock is lost, it stays held until `work` ends, so that `work` can finish its writes.
   *
   * If `work` returns or throws by itself, the client resigns, and the promise resolves or rejects.
   */
  async lead(
    name: string,
    work: (lock: Lock) => unknown,
    options: Omit<LockOptions, "wait" | "timeoutMs"> = {},
  ): Promise<void> {
    checkWork(work);
    const request = new LockRequest(name, options, LEAD_KEYS);
    const { signal } = options;
    try {
      for (;;) {
        const hold = await this.#acquireHold(request);
        if (!(await keepProcessAlive(this.#leadOnce(hold, work, signal)))) return;
      }
    } catch (error) {
      if (!isAbortOf(signal, error)) throw error;
    }
  }

  /**
   * Yields the leader of an election, or `null` if it has none: at first, and then on each change.
   *
   * It continues through outages, during which the last result may be out of date. It ends when `options.signal`
   * aborts or the client is closed.
   */
  async *observe(name: string, options: AbortOptions = {}): AsyncGenerator<Holder | null, void> {
    checkRead(name, options);
    this.#closed.signal.throwIfAborted();
    const scope = new Scope(this.#closed.signal, options.signal);
    const leaders = followLeader(this.#transport, name, scope.signal);
    try {
      while (!scope.signal.aborted) yield (await keepProcessAlive(leaders.next())).value;
    } catch (error) {
      if (!isAbortOf(scope.signal, error)) throw error;
    } finally {
      await leaders.return(undefined);
      scope.close();
    }
  }

  /**
   * Returns the first 128 holders of a lock, oldest first.
   *
   * @throws {@link UnavailableError} after 10 s without an answer.
   */
  async holders(name: string, options: AbortOptions = {}): Promise<Holder[]> {
    checkRead(name, options);
    return this.#holders(name, options, CALL_TIMEOUT_MS);
  }

  /**
   * Abandons pending calls, and releases all locks except leases. The signals of locks that are still in use abort.
   * In an outage it resolves after 2 s, and the locks expire with their TTL.
   */
  close(): Promise<void> {
    if (!this.#closed.signal.aborted) {
      const error = new ClosedError("the client is closed");
      this.#closed.abort(error);
      for (const session of this.#sessions.values()) session.end(CLIENT_CLOSED);
      this.#closing = keepProcessAlive(this.#transport.close(error));
    }
    return Promise.resolve(this.#closing);
  }

  /** Calls {@link close} at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Returns whether `work` was asked to stop, rather than ending by itself. */
  async #leadOnce(hold: Hold, work: (lock: Lock) => unknown, signal?: AbortSignal): Promise<boolean> {
    const resign = new Scope(signal, hold.releaseRequested);
    resign.signal.addEventListener("abort", () => hold.stopWork(resign.signal.reason));
    try {
      if (resign.signal.aborted) return true;
      await work(hold);
      return hold.signal.aborted;
    } catch (error) {
      if (isAbortOf(hold.signal, error)) return true;
      if (!hold.signal.aborted || hold.isHeld) throw error;
      // For example, the resource has rejected the old fence.
      this.#transport.log.warn(`the former leader of ${hold.name} failed: ${error}`);
      return true;
    } finally {
      resign.close();
      await hold.release();
    }
  }

  async #acquireHold(request: LockRequest): Promise<Hold> {
    const hold = await this.#acquire(request, (signal) => this.#session(request).acquire(request, signal));
    return hold ?? this.#throwBusy(request.name);
  }

  /** Returns `null` if the lock is busy. */
  #acquire<T extends Lock>(
    request: LockRequest,
    attempt: (signal: AbortSignal) => Promise<T | Miss>,
  ): Promise<T | null> {
    return this.#run(request.options, async (scope) => {
      scope.abortAfter(request.limitMs, () => this.#transport.unavailable(`acquiring ${request.name}`));
      for (;;) {
        const result = await attempt(scope.signal);
        if (typeof result === "object") return result;
        if (result === "busy" && request.isWaitOver) return null;
        await sleep(Math.random() * RESTART_DELAY_MS_MAX, scope.signal);
      }
    });
  }

  async #throwBusy(name: string): Promise<never> {
    // The caller may lack the permission to read the lock.
    throw new LockBusyError(name, await this.#holders(name, {}, HOLDERS_TIMEOUT_MS).catch(() => []));
  }

  #holders(name: string, options: AbortOptions, timeoutMs: number): Promise<Holder[]> {
    return this.#run(options, async ({ signal }) => {
      const { body } = await this.#transport.call("get-lock", { name }, { signal, timeoutMs });
      return body.holders.map(toHolder);
    });
  }

  /** Runs a call that `close` aborts, and then waits for. */
  async #run<T>(options: AbortOptions, call: (scope: Scope) => Promise<T>): Promise<T> {
    const scope = new Scope(options.signal, this.#closed.signal);
    try {
      scope.signal.throwIfAborted();
      return await keepProcessAlive(this.#transport.track(call(scope)));
    } finally {
      scope.close();
    }
  }

  #session({ namespace }: LockRequest): Session {
    let session = this.#sessions.get(namespace);
    if (!session) {
      session = new Session(this.#transport, namespace, () => this.#sessions.delete(namespace));
      this.#sessions.set(namespace, session);
    }
    return session;
  }
}

function checkWork(work: unknown): void {
  if (typeof work !== "function") throw invalid("the second argument", "a function", work);
}

function checkRead(name: string, options: AbortOptions): void {
  parseName(name);
  checkKeys(options, ["signal"]);
  checkSignal(options.signal);
}

/** `fetch` rejects with a signal's reason, and the APIs of Node.js with an error that it caused. */
function isAbortOf(signal: AbortSignal | undefined, error: unknown): boolean {
  if (!signal?.aborted) return false;
  return error === signal.reason || (error as Error | undefined)?.cause === signal.reason;
}
