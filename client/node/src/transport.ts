//! HTTP requests to the proxies, with retries and failover. Every request of the API is safe to repeat.
//!
//! Each concurrent request needs a connection, and each handshake takes milliseconds on the event loop. Hundreds at once
//! would make a healthy proxy look frozen, and the failover would repeat them. New connections are therefore paced.

import * as http from "node:http";
import * as https from "node:https";
import { text } from "node:stream/consumers";
import { InvalidArgumentError, LockstepError, PermissionDeniedError, UnavailableError } from "./errors.js";
import { Log } from "./log.js";
import type { Problem, Replies } from "./protocol.js";
import type { Settings } from "./settings.js";
import { CLEANUP_WAIT_MS, Gate, Scope, sleep, waitAtMost } from "./time.js";

/** The timeout of a call that does not wait for a lock, including its retries. */
export const CALL_TIMEOUT_MS = 10_000;
const PROBE_INTERVAL_MS = 1_000;
/** How many long polls, and how many other calls, may be connecting at once. */
const CONNECTING_MAX = 8;
/** After this time, a connection to a frozen proxy no longer delays others. */
const CONNECTING_MS_MAX = 1_000;
/** Shorter than the proxy's own limit, so that requests rarely meet a closing connection. */
const IDLE_CONNECTION_MS = 30_000;
/** These are never paced, and have their own connections. An open leaves one ready for the first keep-alive. */
const URGENT_PATHS = ["/v1/open-session", "/v1/keep-alive", "/livez"];
const TLS_ERROR = /CERT|^ERR_(TLS|SSL)_|^UNABLE_TO_|^EPROTO$/;
const SET_CA = "set tls.caFile (LOCKSTEP_TLS_CA) to the cluster's CA certificate";
const TLS_ADVICE = [
  {
    pattern: /wrong version number|packet length too long/,
    advice: "the proxy does not use TLS, so remove the tls option, LOCKSTEP_TLS_* and https://",
  },
  {
    pattern: /alert/,
    advice: "check that tls.certFile (LOCKSTEP_TLS_CERT) is from the cluster's CA and has not expired",
  },
  { pattern: /altnames/, advice: "connect by a name in the proxy's certificate" },
  { pattern: /expired|not yet valid/, advice: "check the proxy's certificate and this host's clock" },
];

export interface CallOptions {
  signal?: AbortSignal;
  /** Fails the call with `UnavailableError`. By default it retries forever. */
  timeoutMs?: number;
  /** How long a healthy proxy may stay silent, because the request is a long poll or a stream. */
  pollMs?: number;
  /** Whether to retry a denial too, which a rotation of the credentials or the policy may repair. */
  outlastsDenial?: boolean;
}

export interface Reply<T> {
  body: T;
  /** When the attempt that got this reply was sent, in `performance.now()` time. */
  sentAtMs: number;
  /** The number of earlier attempts, which may have executed. */
  retries: number;
}

/** A function is called again for each attempt. */
type Body = object | (() => object);

class SilenceError extends Error {}

/** An error response. */
class Rejection extends Error {
  readonly problem: Problem;

  constructor(problem: Problem) {
    super(problem.detail ?? `HTTP status ${problem.status}`);
    this.problem = problem;
  }
}

/** One proxy and its connections. */
class Peer {
  readonly url: URL;
  readonly #settings: Settings;
  readonly #module: typeof http | typeof https;
  readonly #calls: http.Agent;
  readonly #urgentCalls: http.Agent;
  #probe: { atMs: number; isAlive: Promise<boolean> } | undefined;

  constructor(url: URL, settings: Settings) {
    this.url = url;
    this.#settings = settings;
    this.#module = url.protocol === "https:" ? https : http;
    this.#calls = new this.#module.Agent({ keepAlive: true, timeout: IDLE_CONNECTION_MS });
    this.#urgentCalls = new this.#module.Agent({ keepAlive: true, timeout: IDLE_CONNECTION_MS });
  }

  /** Sends a POST, or without a body a GET. Aborts `scope` if the proxy is ever silent for `silenceMs`. */
  send(
    path: string,
    body: object | null,
    silenceMs: number,
    scope: Scope,
    onSent?: () => void,
  ): Promise<http.IncomingMessage> {
    const token = this.#settings.token();
    const request = this.#module.request(new URL(path, this.url), {
      ...this.#settings.tls(),
      method: body ? "POST" : "GET",
      headers: { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) },
      agent: URGENT_PATHS.includes(path) ? this.#urgentCalls : this.#calls,
      signal: scope.signal,
    });
    request.on("socket", (socket) => socket.unref());
    const onSilence = () => scope.abort(new SilenceError(`no response within ${silenceMs} ms`));
    // After a busy event loop, timers run before the responses that have arrived are read.
    let verdict: NodeJS.Immediate | undefined;
    const timer = setTimeout(() => {
      verdict = setImmediate(onSilence);
    }, silenceMs).unref();
    return new Promise<http.IncomingMessage>((resolve, reject) => {
      request
        .on("response", (response) => resolve(response.setTimeout(silenceMs, onSilence)))
        .on("error", reject);
      request.end(body ? JSON.stringify(body) : undefined, onSent);
    }).finally(() => {
      clearTimeout(timer);
      clearImmediate(verdict);
    });
  }

  /** Tells a frozen proxy from one that has nothing to report. Concurrent long polls share one request. */
  isAlive(): Promise<boolean> {
    const atMs = performance.now();
    if (!this.#probe || atMs - this.#probe.atMs >= PROBE_INTERVAL_MS) {
      const probe = async () => text(await this.send("/livez", null, PROBE_INTERVAL_MS, new Scope()));
      this.#probe = {
        atMs,
        isAlive: probe()
          .then(() => true)
          .catch(() => false),
      };
    }
    return this.#probe.isAlive;
  }

  close(): void {
    this.#calls.destroy();
    this.#urgentCalls.destroy();
  }
}

export class Transport {
  readonly settings: Settings;
  readonly log: Log;
  readonly #peers: Peer[];
  /** Two gates, so that a release or a renewal does not queue behind a crowd of waiters. */
  readonly #pollGate = new Gate(CONNECTING_MAX, CONNECTING_MS_MAX);
  readonly #callGate = new Gate(CONNECTING_MAX, CONNECTING_MS_MAX);
  readonly #closed = new Scope();
  readonly #unfinished = new Set<Promise<unknown>>();
  /** The index of the proxy that gets new requests. */
  #current = 0;
  #lastFailure: string | undefined;
  /** Once true, rejected credentials count as an outage, because they are probably being rotated. */
  #hasAuthenticated = false;

  constructor(settings: Settings) {
    this.settings = settings;
    this.log = new Log(settings.logger);
    this.#peers = settings.proxies.map((url) => new Peer(url, settings));
  }

  async call<M extends keyof Replies>(
    method: M,
    body: Body,
    options: CallOptions,
  ): Promise<Reply<Replies[M]>> {
    for await (const reply of this.stream(method, body, options)) return reply;
    throw new Error("a stream ends only with an error");
  }

  /** Yields the messages of a response, and repeats the request whenever that fails or ends. */
  async *stream<M extends keyof Replies>(
    method: M,
    body: Body,
    options: CallOptions,
  ): AsyncGenerator<Reply<Replies[M]>> {
    const scope = new Scope(this.#closed.signal, options.signal);
    scope.abortAfter(options.timeoutMs ?? Infinity, () => this.unavailable(method));
    const attempts = new Attempts(this.settings, options);
    const path = `/v1/${method}`;
    const gate = options.pollMs ? this.#pollGate : this.#callGate;
    try {
      for (let retries = 0; ; retries++) {
        scope.signal.throwIfAborted();
        const leave = URGENT_PATHS.includes(path) ? undefined : await gate.enter(scope.signal);
        const index = this.#current;
        const peer = this.#peers[index] as Peer;
        const attempt = new Scope(scope.signal);
        const probes = options.pollMs && this.#peers.length > 1 ? startProbes(peer, attempt) : undefined;
        let failure: Error;
        try {
          const sentAtMs = performance.now();
          const request = typeof body === "function" ? body() : body;
          const response = await peer.send(path, request, attempts.silenceMs, attempt, leave);
          for await (const message of messages(response)) {
            attempts.onSuccess();
            this.#onSuccess();
            yield { body: message as Replies[M], sentAtMs, retries };
          }
          failure = new Error("the response ended");
        } catch (error) {
          failure = attempt.signal.aborted ? attempt.signal.reason : error;
        } finally {
          leave?.();
          clearInterval(probes);
          attempt.close();
        }
        scope.signal.throwIfAborted();
        const delayMs = attempts.onFailure(failure, this.#hasAuthenticated);
        this.#onRetry(method, index, failure);
        await sleep(delayMs, scope.signal);
      }
    } finally {
      scope.close();
    }
  }

  #onSuccess(): void {
    this.#hasAuthenticated = true;
    this.#lastFailure = undefined;
    this.log.onSuccess();
  }

  #onRetry(method: string, index: number, failure: Error): void {
    const isOverQuota = failure instanceof Rejection && failure.problem.reason === "QUOTA_EXCEEDED";
    if (this.#current === index && !isOverQuota) this.#current = (index + 1) % this.#peers.length;
    this.#lastFailure = `proxy ${this.#peers[index]?.url.host}: ${explain(failure)}`;
    this.log.onRetry(method, this.#lastFailure);
  }

  unavailable(operation: string): UnavailableError {
    const cause = this.#lastFailure ?? `no response from proxy ${this.#peers[this.#current]?.url.host}`;
    return new UnavailableError(`${operation} timed out (${cause}); check that the proxy and cluster are up`);
  }

  /** Lets `work` continue in the background, and makes `close` wait for it. Its failure may go unobserved. */
  track<T>(work: Promise<T>): Promise<T> {
    const forget = () => this.#unfinished.delete(work);
    this.#unfinished.add(work);
    work.then(forget, forget);
    return work;
  }

  async close(reason: Error): Promise<void> {
    await waitAtMost(CLEANUP_WAIT_MS, Promise.allSettled(this.#unfinished));
    this.#closed.abort(reason);
    for (const peer of this.#peers) peer.close();
  }
}

/** Decides whether and when to repeat one call. */
class Attempts {
  readonly #settings: Settings;
  readonly #options: CallOptions;
  #failures = 0;
  #silences = 0;
  #tlsFailures = 0;

  constructor(settings: Settings, options: CallOptions) {
    this.#settings = settings;
    this.#options = options;
  }

  /** Starts low, to leave a frozen proxy well within the TTL. Doubles once every proxy has been too slow. */
  get silenceMs(): number {
    const firstMs = Math.min(Math.max(this.#settings.ttlMs / 6, 250), 1_000);
    const rounds = Math.floor(this.#silences / this.#settings.proxies.length);
    return Math.ceil((this.#options.pollMs ?? 0) + Math.min(firstMs * 2 ** rounds, CALL_TIMEOUT_MS));
  }

  onSuccess(): void {
    this.#failures = 0;
    this.#silences = 0;
  }

  /** Returns the delay before the next attempt in ms, or throws the call's error. */
  onFailure(failure: NodeJS.ErrnoException, hasAuthenticated: boolean): number {
    const problem = failure instanceof Rejection ? failure.problem : undefined;
    if (failure instanceof SilenceError) this.#silences++;
    this.#tlsFailures = TLS_ERROR.test(failure.code ?? "") ? this.#tlsFailures + 1 : 0;
    const error = problem ? permanentError(explain(failure), problem) : this.#tlsError(failure);
    const mayBeRotation = problem?.status === 403 ? this.#options.outlastsDenial : hasAuthenticated;
    if (error && !(error instanceof PermissionDeniedError && mayBeRotation)) throw error;
    const backoffMs = Math.min(20 * 2 ** this.#failures++, this.#settings.ttlMs / 20, 1_000);
    return Math.max(backoffMs * (0.5 + Math.random() / 2), problem?.retry_after_ms ?? 0);
  }

  /** One proxy with a bad certificate is an outage. If all fail, the client's settings are probably wrong. */
  #tlsError(cause: Error): LockstepError | undefined {
    if (this.#tlsFailures < this.#settings.proxies.length) return undefined;
    return new PermissionDeniedError(explain(cause), { cause });
  }
}

/** Describes a failed attempt. If a setting may be wrong, names it. */
function explain(failure: NodeJS.ErrnoException): string {
  const { message, code = "" } = failure;
  if (failure instanceof Rejection) {
    const { status, reason } = failure.problem;
    if (status === 401)
      return `${message}; check the token (LOCKSTEP_TOKEN_FILE) or the certificate (LOCKSTEP_TLS_CERT)`;
    if (status === 400 && !reason)
      return `${message}; if the proxy uses TLS, ${SET_CA}, and use no http:// address`;
  }
  // A failed connection to a name with several addresses has a code, but no message.
  if (!TLS_ERROR.test(code)) return message || code;
  // OpenSSL surrounds its reason with addresses and source locations.
  const reason = /SSL routines:[^:]*:([^:]+)/.exec(message)?.[1] ?? message.trim();
  return `TLS failed: ${reason}; ${TLS_ADVICE.find(({ pattern }) => pattern.test(reason))?.advice ?? SET_CA}`;
}

function permanentError(message: string, { status, reason: code }: Problem): LockstepError | undefined {
  if (status >= 500 || status === 408 || status === 429) return undefined;
  if (status === 401 || status === 403) return new PermissionDeniedError(message, { code });
  if (code === "INVALID") return new InvalidArgumentError(message, { code });
  return new LockstepError(message, { code });
}

function startProbes(peer: Peer, attempt: Scope): NodeJS.Timeout {
  const probe = async () => {
    if (!(await peer.isAlive())) attempt.abort(new Error("no response to a health check"));
  };
  return setInterval(probe, PROBE_INTERVAL_MS).unref();
}

/** Yields a JSON body, or each server-sent event. Throws a `Rejection` for an error in either form. */
async function* messages(response: http.IncomingMessage): AsyncGenerator<unknown> {
  const { statusCode: status = 0, headers } = response;
  // 423 is an acquire's usual reply if it has no grant.
  if (status !== 200 && status !== 423) {
    const body = await text(response);
    const isFromProxy = headers["content-type"] === "application/problem+json";
    throw new Rejection(isFromProxy ? JSON.parse(body) : { status });
  }
  if (!headers["content-type"]?.startsWith("text/event-stream")) {
    yield JSON.parse(await text(response));
    return;
  }
  let partial = "";
  for await (const chunk of response.setEncoding("utf8")) {
    const events = (partial + chunk).split("\n\n");
    partial = events.pop() ?? "";
    for (const event of events) {
      const message = JSON.parse(event.slice(event.indexOf("data:") + "data:".length));
      if (event.startsWith("event: error")) throw new Rejection(message);
      yield message;
    }
  }
}
