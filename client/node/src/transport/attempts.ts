// Decides whether and when to repeat a call, and explains its failures.

import { InvalidArgumentError, LockstepError, PermissionDeniedError } from "../errors.js";
import { type Problem, SESSION_ENDED } from "../protocol.js";
import { DEFAULT_PROXY, type Settings } from "../settings.js";
import type { Candidates } from "./candidates.js";
import { SilenceError } from "./exchange.js";
import { PlaintextError, Rejection } from "./response.js";

const ATTEMPT_TIMEOUT_MS_MAX = 5_000;
/** Counts as a failed proxy, because another one may serve the client's cluster. */
const WRONG_CLUSTER = "WRONG_CLUSTER";
const TLS_PROTOCOL_ERROR = /^ERR_SSL_|^EPROTO$/;
const TLS_VERIFY_ERROR = /CERT|^ERR_TLS_|^UNABLE_TO_|^INVALID_(CA|PURPOSE)$|^PATH_LENGTH_EXCEEDED$/;
/** A server sends `decrypt error` for a certificate's bad signature, and in TLS 1.2 `handshake failure` for a missing one. */
const CERTIFICATE_ALERT = /alert .*(certificate|unknown ca|access denied|decrypt error|handshake failure)/;
/** A node's client port closes the connection, or replies in its own protocol. */
const NOT_HTTP = /^(HPE_|ECONNRESET$|EPIPE$)/;
const CHECK_PORT = "check that proxy (LOCKSTEP_PROXY) is a proxy's address, not a node's client port";
const SET_CA = "set tls.caFile (LOCKSTEP_TLS_CA) to the cluster's CA certificate";
const TLS_ADVICE = [
  {
    pattern: /wrong version number|packet length too long/,
    advice: `${CHECK_PORT}; if the proxy does not use TLS, remove the tls option, LOCKSTEP_TLS_* and https://`,
  },
  {
    pattern: CERTIFICATE_ALERT,
    advice:
      "check that tls.certFile (LOCKSTEP_TLS_CERT) is from the cluster's CA, has not expired, and has a subject alternative name",
  },
  { pattern: /altnames/, advice: "connect by a name in the proxy's certificate" },
  { pattern: /expired|not yet valid/, advice: "check the proxy's certificate and this host's clock" },
];

export class Attempts {
  readonly #settings: Settings;
  readonly #candidates: Candidates;
  readonly #isPersistent: boolean;
  #failures = 0;
  #silences = 0;
  #tlsFailures = 0;

  constructor(settings: Settings, candidates: Candidates, isPersistent = false) {
    this.#settings = settings;
    this.#candidates = candidates;
    this.#isPersistent = isPersistent;
  }

  /** Starts low, to leave a frozen proxy well within the TTL. Doubles once every candidate has been too slow. */
  get timeoutMs(): number {
    const rounds = Math.floor(this.#silences / this.#candidates.count);
    return Math.min(this.#settings.attemptTimeoutMs * 2 ** rounds, ATTEMPT_TIMEOUT_MS_MAX);
  }

  onSuccess(): void {
    this.#failures = 0;
    this.#silences = 0;
  }

  /** Returns the delay before the next attempt in ms, or throws the call's error. */
  onFailure(failure: NodeJS.ErrnoException, hasAuthenticated: boolean): number {
    if (failure instanceof SilenceError) this.#silences++;
    const isTlsMismatch = failure instanceof PlaintextError || parseTlsFailure(failure)?.advice !== undefined;
    this.#tlsFailures = isTlsMismatch ? this.#tlsFailures + 1 : 0;
    // One proxy with a bad certificate is an outage. If all fail, the client's settings are probably wrong.
    if (this.#tlsFailures >= this.#candidates.count && !hasAuthenticated) {
      throw new PermissionDeniedError(explain(failure, hasAuthenticated), { cause: failure });
    }
    const problem = failure instanceof Rejection ? failure.problem : undefined;
    if (problem && this.#isFinal(problem, hasAuthenticated)) {
      throw toError(explain(failure, hasAuthenticated), problem);
    }
    const backoffMs = Math.min(20 * 2 ** this.#failures++, this.#settings.ttlMs / 20, 1_000);
    return Math.max(backoffMs * (0.5 + Math.random() / 2), problem?.retry_after_ms ?? 0);
  }

  #isFinal({ status, reason }: Problem, hasAuthenticated: boolean): boolean {
    if (this.#isPersistent) return SESSION_ENDED.includes(reason);
    if (status === 401) return !hasAuthenticated;
    return !isTemporary(status) && reason !== WRONG_CLUSTER;
  }
}

/** Whether a failure shows that a call is unknown or refused. The status is 0 without a response. */
export function isVerdict(failure: Error, status: number): boolean {
  if (failure instanceof Rejection && failure.problem.reason === WRONG_CLUSTER) return false;
  return status === 501 || (status !== 0 && !isTemporary(status));
}

function isTemporary(status: number): boolean {
  return status >= 500 || status === 408 || status === 429;
}

/** Describes a failed attempt. If a setting may be wrong, names it. */
export function explain(failure: NodeJS.ErrnoException, hasAuthenticated: boolean): string {
  const { message, code = "" } = failure;
  if (failure instanceof Rejection && failure.problem.status === 401) {
    return `${message}; check the token (LOCKSTEP_TOKEN_FILE) or the certificate (LOCKSTEP_TLS_CERT)`;
  }
  if (failure instanceof PlaintextError) {
    return `${message}; if the proxy uses TLS, ${SET_CA}, and use no http:// address`;
  }
  if (code === "ECONNREFUSED" && message.split(" ").includes(DEFAULT_PROXY)) {
    return `${message}; for local development, start a cluster with \`lockstep dev\``;
  }
  if (NOT_HTTP.test(code) && !hasAuthenticated) return `${message}; ${CHECK_PORT}`;
  const tls = parseTlsFailure(failure);
  if (!tls) return message;
  return tls.advice ? `TLS failed: ${tls.reason}; ${tls.advice}` : `TLS failed: ${tls.reason}`;
}

/** Gives no advice if no setting causes the failure, as with a server's internal error or a damaged record. */
function parseTlsFailure(failure: NodeJS.ErrnoException): { reason: string; advice?: string } | undefined {
  const { message, code = "" } = failure;
  const isUnverified = TLS_VERIFY_ERROR.test(code);
  if (!isUnverified && !TLS_PROTOCOL_ERROR.test(code)) return undefined;
  // OpenSSL surrounds its reason with addresses and source locations.
  const reason = /SSL routines:[^:]*:([^:]+)/.exec(message)?.[1] ?? message.trim();
  const advice = TLS_ADVICE.find(({ pattern }) => pattern.test(reason))?.advice;
  return { reason, advice: advice ?? (isUnverified ? SET_CA : undefined) };
}

function toError(message: string, { status, reason: code }: Problem): LockstepError {
  if (status === 401 || status === 403) return new PermissionDeniedError(message, { code });
  if (code === "INVALID") return new InvalidArgumentError(message, { code });
  return new LockstepError(message, { code });
}
