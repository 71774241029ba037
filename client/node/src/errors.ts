// The errors of the public API, and the argument checks that throw them.
//
// Each error states its name, because a bundler may rename its class.

import { inspect } from "node:util";
import type { Holder } from "./holders.js";

export const OWN_HOLD = "this client holds it";

/** The base class of all errors, except the reason of an `AbortSignal` that you passed. */
export class LockstepError extends Error {
  /** The name of the error's class. */
  override name = "LockstepError";
  /** The proxy's reason for rejecting a request, such as `LIMIT`, if it gave one. */
  readonly code: string | undefined;

  constructor(message: string, options: ErrorOptions & { code?: string } = {}) {
    super(message, options);
    this.code = options.code;
  }
}

/** The lock was taken, and stayed taken for as long as the call could wait. */
export class LockBusyError extends LockstepError {
  /** The name of the error's class. */
  override name = "LockBusyError";
  /**
   * The holders just after the call failed. Empty if the client could not read them.
   * `JSON.stringify` writes their `bigint` fields as strings.
   */
  readonly holders: readonly Holder[];

  constructor(lock: string, holders: readonly Holder[], graceLeftMs = 0, isOwnHold = false) {
    const labels = holders.slice(0, 3).map((holder) => holder.clientId);
    const others = holders.length > labels.length ? " and others" : "";
    let state = labels.length > 0 ? `held by ${labels.join(", ")}${others}` : "busy";
    if (graceLeftMs > 0) state = `in a post-restore grace period (${Math.ceil(graceLeftMs / 1000)} s left)`;
    if (isOwnHold) state += `: ${OWN_HOLD}`;
    super(`${lock} is ${state}`);
    this.holders = holders.map(withJsonForm);
  }
}

/** A `toJSON` method on the error would not be enough, because loggers copy an error's properties. */
function withJsonForm(holder: Holder): Holder {
  return Object.defineProperty({ ...holder }, "toJSON", { value: holderToJson });
}

/** Reads the current fields, which a logger may have redacted. */
function holderToJson(this: Holder): object {
  const toJson = (value: unknown) => (typeof value === "bigint" ? String(value) : value);
  return Object.fromEntries(Object.entries(this).map(([key, value]) => [key, toJson(value)]));
}

/** The lock or lease has ended. Stop the work, because another process may hold it. */
export class LockLostError extends LockstepError {
  /** The name of the error's class. */
  override name = "LockLostError";
}

/** The cluster did not answer in time, or has no room (`code` is `QUOTA_EXCEEDED`). The call is safe to repeat. */
export class UnavailableError extends LockstepError {
  /** The name of the error's class. */
  override name = "UnavailableError";
}

/** A name, option or setting is invalid. Nothing was changed. */
export class InvalidArgumentError extends LockstepError {
  /** The name of the error's class. */
  override name = "InvalidArgumentError";
}

/** TLS verification failed, the credentials are invalid, or the policy does not permit the request. */
export class PermissionDeniedError extends LockstepError {
  /** The name of the error's class. */
  override name = "PermissionDeniedError";
}

/** The client is closed. */
export class ClosedError extends LockstepError {
  /** The name of the error's class. */
  override name = "ClosedError";
}

/** Returns an error without a stack trace. */
export function tracelessLoss(message: string): LockLostError {
  const { stackTraceLimit } = Error;
  // Unlike an assignment, this does not throw under `--frozen-intrinsics`.
  Reflect.set(Error, "stackTraceLimit", 0);
  const error = new LockLostError(message);
  Reflect.set(Error, "stackTraceLimit", stackTraceLimit);
  return error;
}

export function invalid(name: string, expected: string, value: unknown): InvalidArgumentError {
  return new InvalidArgumentError(`${name} must be ${expected}; got ${quote(value)}`);
}

/** Shows a user's value on one line, with its control characters escaped. */
export function quote(value: unknown): string {
  return escapeControls(inspect(value, { breakLength: Infinity, compact: true }));
}

function escapeControls(text: string): string {
  return text.replace(/\p{Cc}/gu, (character) => inspect(character).slice(1, -1));
}

export function checkRange(name: string, value: unknown, min: number, max: number): void {
  if (typeof value !== "number" || !Number.isInteger(value) || value < min || value > max) {
    throw invalid(name, `an integer from ${min} to ${max}`, value);
  }
}

export function checkText(name: string, value: unknown, bytesMax: number): void {
  if (typeof value !== "string" || Buffer.byteLength(value) > bytesMax) {
    throw invalid(name, `a string of at most ${bytesMax} bytes`, value);
  }
  checkUnicode(name, value);
}

/** A lone surrogate has no UTF-8 form. */
export function checkUnicode(name: string, value: unknown): void {
  if (typeof value !== "string" || /\p{Cs}/u.test(value)) {
    throw invalid(name, "a string without lone surrogates", value);
  }
}

/** Rejects unknown options: a misspelled `timeoutMs` would otherwise wait forever. */
export function checkKeys(options: object, valid: readonly string[]): void {
  if (typeof options !== "object" || options === null) {
    throw new InvalidArgumentError(`options must be an object with any of: ${valid.join(", ")}`);
  }
  const unknown = Object.keys(options).find((key) => !valid.includes(key));
  if (unknown !== undefined) {
    throw new InvalidArgumentError(
      `unknown option ${quote(unknown)}; valid options are: ${valid.join(", ")}`,
    );
  }
}

export function hasCode(error: unknown, codes: string[]): boolean {
  return error instanceof LockstepError && codes.includes(error.code ?? "");
}

/** An application can throw any value, even one without a string form. */
export function describeError(error: unknown): string {
  return error instanceof Error ? escapeControls(String(error)) : quote(error);
}
