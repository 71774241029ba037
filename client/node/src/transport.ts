// Calls to the proxies, with retries and failover. Every request of the API is safe to repeat.

import { Cleanups } from "./cleanups.js";
import { UnavailableError } from "./errors.js";
import { Holds } from "./holds.js";
import { guardListener, type Listener } from "./listener.js";
import { Log } from "./log.js";
import { METHODS, type Method, type Replies } from "./protocol.js";
import { Scope } from "./scope.js";
import { SessionQuota } from "./sessions/quota.js";
import type { Settings } from "./settings.js";
import { CLEANUP_WAIT_MS, type Instant, keepProcessAlive, now, sleep, waitAtMost } from "./time.js";
import { Attempts, explain, isVerdict } from "./transport/attempts.js";
import { Batcher, type BatchMethod, BatchPause, RepeatAloneError } from "./transport/batcher.js";
import { Candidates, type Endpoint } from "./transport/candidates.js";
import { Exchange, RefusedError, SilenceError } from "./transport/exchange.js";
import { LeaderCheck } from "./transport/leadercheck.js";
import type { Peer } from "./transport/peer.js";
import { events, parseReply, Rejection } from "./transport/response.js";

export interface CallOptions {
  scope?: Scope;
  /** Fails the call with `UnavailableError`. By default it retries forever. */
  timeoutMs?: number;
  /** How long a healthy proxy may stay silent, because the request is a long poll or a stream. */
  pollMs?: number;
  /** Whether to retry all but the end of the session. A new token or policy may repair even a denial. */
  isPersistent?: boolean;
  /** Whether to retry only an outage, and fail silently otherwise. A load balancer may refuse the call. */
  isOptional?: boolean;
  /** Lets the first attempt share a request with other calls. */
  batcher?: Batcher;
  /** The id that orders the call in a batch. An acquire has none yet: it gets the next one as it is encoded. */
  requestId?: number;
  /** Called for each failed attempt that the cluster may have executed. */
  onUnknownOutcome?: () => void;
  /** Called for each failed attempt that will be repeated. */
  onRetry?: (failure: Error) => void;
  /** Called before that if a quota or a full cell refused the attempt. It can throw to end the call. */
  onOverQuota?: (refusal: Error) => void;
}

export interface Reply<T> {
  body: T;
  /** When the attempt that got this reply was sent. */
  sentAt: Instant;
}

/** A function is called again as each attempt is sent. */
export type Body = object | ((isBatched: boolean) => object);

interface Call {
  method: Method;
  body: Body;
  options: CallOptions;
  scope: Scope;
  attempts: Attempts;
  /** Set only until the first attempt fails. */
  batcher?: Batcher;
  wasRefused?: boolean;
  /** Set if the latest failure was a quota's refusal. */
  overQuota?: Error;
}

/** How far one attempt has come. */
interface Attempt {
  endpoint: Endpoint;
  peer?: Peer;
  exchange?: Exchange;
  sentAt?: Instant;
  leaderCheckTimer?: NodeJS.Timeout;
}

export class Transport {
  readonly settings: Settings;
  readonly log: Log;
  readonly listener: Listener;
  readonly holds: Holds;
  readonly cleanups = new Cleanups();
  readonly sessionQuota = new SessionQuota();
  readonly #candidates: Candidates;
  readonly #leaderCheck: LeaderCheck;
  readonly #batchPause = new BatchPause();
  readonly #closed = new Scope();
  readonly #unfinished = new Set<Promise<unknown>>();
  /** For each session with running blocks, their end and a function that lists their locks. */
  readonly #runningBlocks = new Map<Promise<void>, () => string[]>();
  #isClosed = false;
  #lastFailure: string | undefined;
  /** Once true, rejected credentials count as an outage, because they are probably being rotated. */
  #hasAuthenticated = false;

  constructor(settings: Settings) {
    this.settings = settings;
    this.log = new Log(settings.logger);
    this.listener = guardListener(settings.listener, this.log);
    this.holds = new Holds(this.log);
    this.#candidates = new Candidates(settings);
    this.#leaderCheck = new LeaderCheck(settings, this.log);
  }

  /** Whether `close` was called. Calls continue until it has finished. */
  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** Whether an attempt has failed since the latest success. */
  get isFailing(): boolean {
    return this.#lastFailure !== undefined;
  }

  async call<M extends Method>(method: M, body: Body, options: CallOptions): Promise<Reply<Replies[M]>> {
    const call = this.#begin(method, body, options);
    try {
      for (;;) {
        const attempt: Attempt = { endpoint: this.#candidates.current };
        try {
          const peer = this.#findPeer(attempt) ?? (await this.#awaitPeer(call, attempt));
          const exchange = this.#send(call, attempt, peer);
          const reply = parseReply(method, exchange, await exchange.read());
          this.#onSuccess(call);
          return { body: reply, sentAt: attempt.sentAt as Instant };
        } catch (failure) {
          await this.#onFailure(call, attempt, failure as Error);
        }
      }
    } finally {
      call.scope.close();
    }
  }

  /** Yields the messages of a response, and repeats the request whenever that fails or ends. */
  async *stream<M extends Method>(method: M, body: Body, options: CallOptions): AsyncGenerator<Replies[M]> {
    const call = this.#begin(method, body, options);
    try {
      for (;;) {
        const attempt: Attempt = { endpoint: this.#candidates.current };
        try {
          const peer = this.#findPeer(attempt) ?? (await this.#awaitPeer(call, attempt));
          const exchange = this.#send(call, attempt, peer);
          for await (const data of events(exchange)) {
            const message = parseReply(method, exchange, data);
            this.#onSuccess(call);
            yield message;
          }
          throw new Error("the response ended");
        } catch (failure) {
          await this.#onFailure(call, attempt, failure as Error);
        }
      }
    } finally {
      call.scope.abort(new Error("the stream is no longer read"));
      call.scope.close();
    }
  }

  createBatcher(method: BatchMethod): Batcher {
    return new Batcher(method, this.#batchPause, this.#closed);
  }

  /** Explains a call that ran out of time, with the quota's refusal if it got one. */
  unavailable(operation: string, overQuota?: Error): UnavailableError {
    if (overQuota) {
      const options = { code: "QUOTA_EXCEEDED", cause: overQuota };
      return new UnavailableError(`${operation} was refused: ${overQuota.message}`, options);
    }
    const cause = this.#lastFailure ?? `no response from proxy ${this.#candidates.current.url.host}`;
    return new UnavailableError(`${operation} timed out (${cause}); check that the proxy and cluster are up`);
  }

  /** Lets `work` continue in the background, and makes `close` wait for it. Its failure may go unobserved. */
  track<T>(work: Promise<T>): Promise<T> {
    const forget = () => this.#unfinished.delete(work);
    this.#unfinished.add(work);
    work.then(forget, forget);
    return work;
  }

  /** Makes `close` wait without a limit, because a session must be renewed until its blocks have ended. */
  keepOpen(blocksEnded: Promise<void>, listNames: () => string[]): void {
    this.#runningBlocks.set(blocksEnded, listNames);
    void blocksEnded.then(() => this.#runningBlocks.delete(blocksEnded));
  }

  /** The locks that running blocks keep after a close or a loss. */
  get keptNames(): string[] {
    return [...this.#runningBlocks.values()].flatMap((listNames) => listNames());
  }

  async close(reason: Error): Promise<void> {
    this.#isClosed = true;
    // The loop also reaches a session that is lost meanwhile.
    for (const blocksEnded of this.#runningBlocks.keys()) await blocksEnded;
    await keepProcessAlive(waitAtMost(CLEANUP_WAIT_MS, this.#finish()));
    this.#closed.abort(reason);
    this.#candidates.close(reason);
  }

  /** An acquire that `close` has aborted adds its cancel as it ends. */
  async #finish(): Promise<void> {
    while (this.#unfinished.size > 0) await Promise.allSettled(this.#unfinished);
  }

  #begin(method: Method, body: Body, options: CallOptions): Call {
    const scope = new Scope(this.#closed, options.scope);
    const attempts = new Attempts(this.settings, this.#candidates, options.isPersistent);
    const call: Call = { method, body, options, scope, attempts, batcher: options.batcher };
    scope.abortAfter(options.timeoutMs ?? Infinity, () => this.unavailable(method, call.overQuota));
    return call;
  }

  #findPeer({ endpoint }: Attempt): Peer | undefined {
    this.#candidates.resolveUnknown();
    return endpoint.peers[0];
  }

  #awaitPeer({ scope, attempts }: Call, { endpoint }: Attempt): Promise<Peer> {
    return scope.race(endpoint.firstPeer(attempts.timeoutMs));
  }

  #send({ method, body, options, scope, attempts, batcher }: Call, attempt: Attempt, peer: Peer): Exchange {
    const { timeoutMs } = attempts;
    attempt.peer = peer;
    scope.throwIfAborted();
    const { credentials, clusterId } = this.settings;
    credentials.refresh();
    const { isControl, isUrgent, mayBorrow } = METHODS[method];
    attempt.exchange = new Exchange({
      path: `/v1/${method}`,
      token: credentials.token,
      clusterId,
      body: (isBatched = false) => {
        attempt.sentAt = now();
        return JSON.stringify(typeof body === "function" ? body(isBatched) : body);
      },
      isControl,
      isUrgent,
      mayBorrow,
      pollMs: options.pollMs ?? 0,
      timeoutMs,
    });
    scope.subscribe(attempt.exchange.fail);
    if (batcher) batcher.submit(attempt.peer, attempt.exchange, options.requestId);
    else attempt.peer.submit(attempt.exchange);
    if (options.pollMs && !this.#hasAuthenticated) {
      attempt.leaderCheckTimer = this.#scheduleLeaderCheck(attempt.peer, timeoutMs);
    }
    return attempt.exchange;
  }

  /**
   * A new client's first call may be a long poll, which is not overdue for 10 s. The check starts just before the first
   * ping is due, so on a healthy proxy it takes the place of that ping.
   */
  #scheduleLeaderCheck(peer: Peer, pingAfterMs: number): NodeJS.Timeout {
    const check = () => {
      if (!this.#hasAuthenticated) this.#leaderCheck.start(peer);
    };
    return setTimeout(check, pingAfterMs * 0.75).unref();
  }

  #onSuccess({ attempts }: Call): void {
    attempts.onSuccess();
    this.#hasAuthenticated = true;
    this.#lastFailure = undefined;
    this.#leaderCheck.flush();
    this.log.onSuccess();
  }

  /** Waits until the next attempt is due, or throws the call's error. */
  async #onFailure(call: Call, attempt: Attempt, failure: Error): Promise<void> {
    const { endpoint, peer, exchange, sentAt } = attempt;
    clearTimeout(attempt.leaderCheckTimer);
    if (exchange) {
      exchange.fail(failure);
      call.scope.unsubscribe(exchange.fail);
    }
    call.scope.throwIfAborted();
    if (call.options.isOptional && isVerdict(failure, exchange?.status ?? 0)) throw failure;
    call.batcher = undefined;
    const response = failure instanceof RepeatAloneError ? failure.cause : failure;
    const problem = response instanceof Rejection ? response.problem : undefined;
    const code = problem?.reason;
    if (sentAt && (code === undefined || code === "OUTCOME_UNKNOWN")) call.options.onUnknownOutcome?.();
    if (failure instanceof RefusedError && !call.wasRefused) {
      call.wasRefused = true;
      return;
    }
    if (failure instanceof RepeatAloneError) {
      if (problem?.retry_after_ms) await sleep(problem.retry_after_ms, call.scope);
      return;
    }
    if (code === "UNAUTHENTICATED" || code === "DENIED") this.settings.credentials.invalidate();
    const delayMs = call.attempts.onFailure(failure, this.#hasAuthenticated);
    call.overQuota = code === "QUOTA_EXCEEDED" ? failure : undefined;
    if (call.overQuota) call.options.onOverQuota?.(failure);
    else this.#candidates.onFailure(endpoint, peer);
    const cause = `proxy ${peer?.label ?? endpoint.url.host}: ${explain(failure, this.#hasAuthenticated)}`;
    this.#lastFailure = cause;
    const logRetry = () => this.log.onRetry(call.method, cause);
    if (peer && failure instanceof SilenceError) this.#leaderCheck.start(peer, logRetry);
    else logRetry();
    this.listener.onRetry?.(call.method, new UnavailableError(this.#lastFailure, { code, cause: failure }));
    call.options.onRetry?.(failure);
    await sleep(delayMs, call.scope);
  }
}
