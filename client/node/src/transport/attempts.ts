//! Decides whether and when to repeat a call, and explains its failures.

import { InvalidArgumentError, LockstepError, PermissionDeniedError } from "../errors.js";
import { type Problem, SESSION_ENDED } from "../protocol.js";
import type { Settings } from "../settings.js";
import type { Candidates } from "./candidates.js";
import { SilenceError } from "./exchange.js";
import { PlaintextError, Rejection } from "./response.js";

const ATTEMPT_TIMEOUT_MS_MAX = 5_000;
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
    const isTlsFailure = failure instanceof PlaintextError || TLS_ERROR.test(failure.code ?? "");
    this.#tlsFailures = isTlsFailure ? this.#tlsFailures + 1 : 0;
    // One proxy with a bad certificate is an outage. If all fail, the client's settings are probably wrong.
    if (this.#tlsFailures >= this.#candidates.count && !hasAuthenticated) {
      throw new PermissionDeniedError(explain(failure), { cause: failure });
    }
    const problem = failure instanceof Rejection ? failure.problem : undefined;
    if (problem && this.#isFinal(problem, hasAuthenticated)) throw toError(explain(failure), problem);
    const backoffMs = Math.min(20 * 2 ** this.#failures++, this.#settings.ttlMs / 20, 1_000);
    return Math.max(backoffMs * (0.5 + Math.random() / 2), problem?.retry_after_ms ?? 0);
  }

  #isFinal({ status, reason }: Problem, hasAuthenticated: boolean): boolean {
    if (this.#isPersistent) return SESSION_ENDED.includes(reason);
    if (status === 401) return !hasAuthenticated;
    return status < 500 && status !== 408 && status !== 429;
  }
}

/** Describes a failed attempt. If a setting may be wrong, names it. */
export function explain(failure: NodeJS.ErrnoException): string {
  const { message, code = "" } = failure;
  if (failure instanceof Rejection && failure.problem.status === 401) {
    return `${message}; check the token (LOCKSTEP_TOKEN_FILE) or the certificate (LOCKSTEP_TLS_CERT)`;
  }
  if (failure instanceof PlaintextError) {
    return `${message}; if the proxy uses TLS, ${SET_CA}, and use no http:// address`;
  }
  if (!TLS_ERROR.test(code)) return message;
  // OpenSSL surrounds its reason with addresses and source locations.
  const reason = /SSL routines:[^:]*:([^:]+)/.exec(message)?.[1] ?? message.trim();
  return `TLS failed: ${reason}; ${TLS_ADVICE.find(({ pattern }) => pattern.test(reason))?.advice ?? SET_CA}`;
}

function toError(message: string, { status, reason: code }: Problem): LockstepError {
  if (status === 401 || status === 403) return new PermissionDeniedError(message, { code });
  if (code === "INVALID") return new InvalidArgumentError(message, { code });
  return new LockstepError(message, { code });
}
