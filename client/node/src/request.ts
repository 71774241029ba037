// An acquire's options, and the long poll that sessions and leases share.

import { checkKeys, checkRange, checkText, invalid } from "./errors.js";
import { parseName } from "./name.js";
import type { Replies } from "./protocol.js";
import type { Scope } from "./scope.js";
import type { Place } from "./sessions/window.js";
import type { CallOptions, Reply, Transport } from "./transport.js";

/** The options of a call that can be abandoned. */
export interface AbortOptions {
  /** Abandons the call. An acquire rejects at once with the signal's reason, and is cancelled in the background. */
  signal?: AbortSignal;
}

/** How to acquire a lock. */
export interface LockOptions extends AbortOptions {
  /** Admits one holder (the default), up to 1,024 readers, or up to `permits` holders. */
  mode?: "exclusive" | "shared" | "semaphore";
  /** The size of a semaphore, from 1 to 65,535. */
  permits?: number;
  /** Whether to queue if the lock is taken. Default: `true`. */
  wait?: boolean;
  /**
   * Limits the call, also in an outage, when it takes about 250 ms longer. 0 means `wait: false`.
   * Default: no limit, or {@link ClientOptions.callTimeoutMs} with `wait: false`.
   */
  timeoutMs?: number;
  /** Up to 1,024 bytes that observers see, such as a leader's address. */
  value?: string;
  /** Keeps the lock unavailable this long after its grant, even if it is released. At most 24 h. */
  minHoldMs?: number;
  /** Ends the lock this long after its grant, even if the process is alive. From 1 s to 30 days. */
  maxHoldMs?: number;
  /** Keeps the lock unavailable this long after it is lost, so that writes in flight can end. At most 60 s. */
  lockDelayMs?: number;
}

/** How to acquire a lease. */
export interface LeaseOptions extends LockOptions {
  /** How long the lease lasts without a renewal, from 1 s to 24 h. */
  ttlMs: number;
}

export interface PollOptions extends Pick<CallOptions, "onRetry" | "batcher"> {
  place?: Place;
}

export const DAY_MS = 86_400_000;
export const VALUE_BYTES_MAX = 1_024;
export const POLL_MS = 10_000;
/** How long a timed acquire waits for the cluster's verdict, which tells a busy lock from an outage. */
export const VERDICT_WAIT_MS = 250;
/** An acquire that is sent late, as on a new connection, also gets that time, up to this long after its timeout. */
const OVERTIME_MS_MAX = 1_000;
/** The errors of a process that cannot open another connection. */
const NO_SOCKET = ["EMFILE", "ENFILE", "EADDRNOTAVAIL"];
const MODES = ["exclusive", "shared", "semaphore"];
export const LEAD_KEYS = ["signal", "mode", "permits", "value", "minHoldMs", "maxHoldMs", "lockDelayMs"];
export const LOCK_KEYS = ["timeoutMs", "wait", ...LEAD_KEYS];

export function encodeValue(value: string): string {
  checkText("value", value, VALUE_BYTES_MAX);
  return value && Buffer.from(value).toString("base64");
}

export function checkAbortOptions(options: AbortOptions, otherKeys: string[] = []): void {
  checkKeys(options, ["signal", ...otherKeys]);
  checkSignal(options.signal);
}

function checkSignal(signal: AbortSignal | undefined): void {
  if (signal !== undefined && typeof signal?.aborted !== "boolean")
    throw invalid("signal", "an AbortSignal", signal);
}

export class LockRequest {
  readonly name: string;
  readonly namespace: string;
  readonly options: LockOptions;
  readonly isTry: boolean;
  /** The rest of the grace period that made the acquire fail, or 0. */
  graceLeftMs = 0;
  readonly #startedAtMs = performance.now();
  readonly #waitUntilMs: number;
  readonly #fields: object;
  /** The latest refusal for a quota, unless the acquire was accepted since. */
  #overQuota: Error | undefined;
  #isInDoubt = false;
  #firstSentAtMs: number | undefined;

  constructor(name: string, options: LockOptions, validKeys = LOCK_KEYS) {
    this.name = name;
    this.namespace = parseName(name);
    checkKeys(options, validKeys);
    this.options = { ...options };
    const { mode = "exclusive", permits, wait = true, timeoutMs, value = "" } = options;
    const { minHoldMs = 0, maxHoldMs = 0, lockDelayMs = 0 } = options;
    if (!MODES.includes(mode)) throw invalid("mode", `one of ${MODES.join(", ")}`, mode);
    if (mode === "semaphore") checkRange("permits", permits, 1, 65_535);
    else if (permits !== undefined) throw invalid("mode", "semaphore if permits is set", mode);
    if (typeof wait !== "boolean") throw invalid("wait", "true or false", wait);
    if (timeoutMs !== undefined && !(typeof timeoutMs === "number" && timeoutMs >= 0)) {
      throw invalid("timeoutMs", "a number of at least 0", timeoutMs);
    }
    checkSignal(options.signal);
    checkRange("minHoldMs", minHoldMs, 0, DAY_MS);
    if (maxHoldMs !== 0) checkRange("maxHoldMs", maxHoldMs, 1_000, 30 * DAY_MS);
    checkRange("lockDelayMs", lockDelayMs, 0, 60_000);

    this.isTry = !wait || timeoutMs === 0;
    const waitMs = this.isTry ? 0 : (timeoutMs ?? Infinity);
    this.#waitUntilMs = this.#startedAtMs + waitMs;
    // Defaults are omitted, because they would cost both ends CPU time, and 64 calls would not fit in a batch.
    const fields: Record<string, unknown> = { name };
    if (mode !== "exclusive") fields.mode = `MODE_${mode.toUpperCase()}`;
    if (permits) fields.permits = permits;
    if (value !== "") fields.value = encodeValue(value);
    if (minHoldMs || maxHoldMs || lockDelayMs) {
      fields.options = { min_hold_ms: minHoldMs, max_hold_ms: maxHoldMs, lock_delay_ms: lockDelayMs };
    }
    this.#fields = fields;
  }

  /** Returns the time left until the acquire gives up on the cluster. It can grow when the acquire is sent. */
  limitMs(callTimeoutMs: number): number {
    const verdictDueAtMs = Math.max(this.#waitUntilMs, this.#firstSentAtMs ?? 0) + VERDICT_WAIT_MS;
    const untilMs = this.isTry
      ? this.#startedAtMs + (this.options.timeoutMs || callTimeoutMs)
      : Math.min(verdictDueAtMs, this.#waitUntilMs + OVERTIME_MS_MAX);
    return Math.max(0, Math.ceil(untilMs - performance.now()));
  }

  get isWaitOver(): boolean {
    return performance.now() >= this.#waitUntilMs;
  }

  /** Whether this is a try that a quota has refused, and that certainly left nothing to cancel. */
  get isRefusedTry(): boolean {
    return this.isTry && this.#overQuota !== undefined && !this.#isInDoubt;
  }

  /** Returns the error for an acquire that got no verdict on its lock. */
  unavailable(transport: Transport): Error {
    return transport.unavailable(`acquiring ${this.name}`, this.#overQuota);
  }

  /** Records a refusal of the acquire or its session. Once the wait is over, it aborts `scope`. */
  onOverQuota(transport: Transport, refusal: Error, scope: Scope): void {
    this.#overQuota = refusal;
    if (this.isWaitOver) scope.abort(this.unavailable(transport));
  }

  /** Repeats an acquire, which keeps its place in the queue, until it has an outcome. */
  async poll(
    transport: Transport,
    method: "acquire" | "acquire-lease",
    identity: () => object,
    scope: Scope,
    { place, onRetry, batcher }: PollOptions = {},
  ): Promise<Reply<Replies["acquire"]>> {
    const body = (isBatched: boolean) => {
      if (!isBatched && !this.isTry) place?.leaveSoon();
      this.#firstSentAtMs ??= performance.now();
      return Object.assign({ wait_ms: this.#waitMs() }, this.#fields, identity());
    };
    const onOverQuota = (refusal: Error) => {
      this.onOverQuota(transport, refusal, scope);
      scope.throwIfAborted();
    };
    const onUnknownOutcome = () => {
      this.#isInDoubt = true;
    };
    const onFailedAttempt = (failure: NodeJS.ErrnoException) => {
      // It may be waiting for the release of a holder whose next acquire is behind it.
      if (this.#overQuota || NO_SOCKET.includes(failure.code ?? "")) place?.leaveSoon();
      onRetry?.(failure);
    };
    for (;;) {
      const pollMs = Math.min(this.#waitMs(), POLL_MS);
      const reply = await transport.call(method, body, {
        scope,
        pollMs,
        batcher,
        onRetry: onFailedAttempt,
        onOverQuota,
        onUnknownOutcome,
      });
      place?.leave(true);
      this.#overQuota = undefined;
      this.graceLeftMs = reply.body.grace_left_ms ?? 0;
      scope.throwIfAborted();
      if (reply.body.outcome !== "OUTCOME_QUEUED") return reply;
      // Only a request of its own can wait for the lock.
      batcher = undefined;
    }
  }

  #waitMs(): number {
    if (this.isTry) return 0;
    return Math.min(Math.max(Math.ceil(this.#waitUntilMs - performance.now()), 1), DAY_MS);
  }
}

/** Why one attempt to acquire ended without the lock. After `interrupted`, the lock may well be free. */
export type Miss = "busy" | "interrupted";

export function missOf(outcome: string): Miss {
  return outcome === "OUTCOME_TIMED_OUT" ? "busy" : "interrupted";
}
