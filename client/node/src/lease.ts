// Leases: locks that last for a fixed time and are identified by a secret key, without a session.

import { randomUUID } from "node:crypto";
import { checkRange, hasCode, InvalidArgumentError, LockLostError } from "./errors.js";
import { Hold, type Lock } from "./lock.js";
import { type Grant, validUntil } from "./protocol.js";
import { type AbortOptions, DAY_MS, type LockRequest, type Miss, missOf } from "./request.js";
import type { Scope } from "./scope.js";
import { Deadline, type Instant, waitAtMost } from "./time.js";
import type { Transport } from "./transport.js";

/** A lock that lasts for a fixed time, even after its process exits. Nothing renews it automatically. */
export interface Lease extends Lock {
  /** The secret with which any process can continue the lease; see {@link Client.resumeLease}. */
  readonly key: string;
  /**
   * Makes the lease last at least `ttlMs` from now, from 1 s to 24 h. The fence stays the same.
   *
   * @throws {@link LockLostError} if the lease has ended.
   * @throws {@link UnavailableError} after `callTimeoutMs` without an answer. The lease keeps its previous deadline.
   */
  renew(ttlMs: number, options?: AbortOptions): Promise<void>;
  /**
   * Releases the lease, as does the end of an `await using` block. Calling it again is harmless.
   *
   * @returns `false` if the lease had been lost.
   * @throws {@link UnavailableError} after `callTimeoutMs` without an answer. The release continues in the background.
   */
  release(): Promise<boolean>;
}

interface LeaseId {
  name: string;
  key: string;
}

/** How long to retry a release beyond the lease's TTL. A queued lease can still be granted for part of this time. */
const RELEASE_MARGIN_MS = 60_000;
const EXPIRED = "its lease expired";

export function checkLeaseTtl(ttlMs: number): void {
  checkRange("ttlMs", ttlMs, 1_000, DAY_MS);
}

class LeaseHold extends Hold implements Lease {
  readonly #transport: Transport;
  readonly #id: LeaseId;
  readonly #deadline: Deadline;
  readonly #hasLockDelay: boolean;
  #isConfirming = false;

  constructor(transport: Transport, id: LeaseId, grant: Grant, sentAt: Instant, hasLockDelay: boolean) {
    const deadline = new Deadline(validUntil(sentAt, grant), EXPIRED, () => this.onLost(EXPIRED));
    super(transport, id.name, grant, {
      session: "",
      deadlines: [deadline],
      confirm: () => this.#confirm(),
      setValue: () =>
        Promise.reject(new InvalidArgumentError("a lease's value is fixed when it is acquired")),
      release: () => this.#release(),
    });
    this.#transport = transport;
    this.#id = id;
    this.#deadline = deadline;
    this.#hasLockDelay = hasLockDelay;
  }

  get key(): string {
    return this.#id.key;
  }

  async renew(ttlMs: number, options: AbortOptions = {}): Promise<void> {
    checkLeaseTtl(ttlMs);
    await this.update(options, (scope) => this.#renew(ttlMs, scope));
  }

  /** Resolves to `false` if the lease has ended. */
  async #renew(ttlMs: number, scope: Scope): Promise<boolean> {
    const reply = await sendRenewal(this.#transport, this.#id, ttlMs, scope);
    if (!reply) return false;
    this.#deadline.extend(validUntil(reply.sentAt, reply.body.grant));
    if (reply.body.grant.release_requested) this.onReleaseRequested();
    return true;
  }

  async #confirm(): Promise<void> {
    if (this.#isConfirming) return;
    this.#isConfirming = true;
    try {
      if (!(await this.#renew(0, this.stop))) this.onLost(EXPIRED);
    } catch {
      // The doubt remains, so the next read of the fence asks again.
    } finally {
      this.#isConfirming = false;
    }
  }

  async #release(): Promise<boolean> {
    this.#deadline.stop();
    // The cluster may still have the lease, and a release would cancel its lock-delay.
    if (this.#hasLockDelay && this.#deadline.hasPassed) return false;
    const delivery = sendRelease(this.#transport, this.#id, this.#deadline.remainingMs);
    const wasHeld = await waitAtMost(this.#transport.settings.callTimeoutMs, delivery);
    if (wasHeld === undefined) throw this.#transport.unavailable(`releasing ${this.name}`);
    return wasHeld;
  }
}

/** Makes one attempt with a new key, because the cluster ends a key whose acquire fails. */
export async function acquireLease(
  transport: Transport,
  request: LockRequest,
  ttlMs: number,
  scope: Scope,
): Promise<Lease | Miss> {
  const id = { name: request.name, key: randomUUID() };
  const identity = () => ({ key: id.key, ttl_ms: ttlMs, owner: transport.settings.clientId });
  try {
    const { body, sentAt } = await request.poll(transport, "acquire-lease", identity, scope);
    if (!body.grant) return missOf(body.outcome);
    if (isValid(body.grant, sentAt)) {
      return new LeaseHold(transport, id, body.grant, sentAt, Boolean(request.options.lockDelayMs));
    }
    abandon(transport, id, ttlMs);
    return "interrupted";
  } catch (error) {
    if (hasCode(error, ["LOST"])) return "interrupted";
    if (request.isRefusedTry) throw error;
    // An earlier attempt may be queued, granted or in transit.
    abandon(transport, id, ttlMs);
    throw error;
  }
}

export async function resumeLease(transport: Transport, id: LeaseId, scope: Scope): Promise<Lease> {
  const reply = await sendRenewal(transport, id, 0, scope);
  if (!reply || !isValid(reply.body.grant, reply.sentAt)) {
    throw new LockLostError(`lost ${id.name}: its lease has ended, or the key is wrong`);
  }
  // The reply does not say whether the lease has a lock-delay, so assume one.
  return new LeaseHold(transport, id, reply.body.grant, reply.sentAt, true);
}

function isValid(grant: Grant, sentAt: Instant): boolean {
  return validUntil(sentAt, grant).monotonicMs > performance.now();
}

/** A TTL of 0 only reads the lease. Resolves to `undefined` if the lease has ended, or the key is unknown. */
async function sendRenewal(transport: Transport, id: LeaseId, ttlMs: number, scope: Scope) {
  const timeoutMs = transport.settings.callTimeoutMs;
  try {
    return await transport.call("renew-lease", { ...id, ttl_ms: ttlMs }, { scope, timeoutMs });
  } catch (error) {
    if (hasCode(error, ["LOST", "STALE_TOKEN"])) return undefined;
    throw error;
  }
}

/** Resolves to `false` if the lease is known to have ended in another way. */
async function sendRelease(transport: Transport, id: LeaseId, ttlMs: number): Promise<boolean> {
  let mayHaveExecuted = false;
  const onUnknownOutcome = () => {
    mayHaveExecuted = true;
  };
  const options = { timeoutMs: ttlMs + RELEASE_MARGIN_MS, onUnknownOutcome };
  const { body } = await transport.track(transport.call("release-lease", id, options));
  return body.released || mayHaveExecuted;
}

function abandon(transport: Transport, id: LeaseId, ttlMs: number): void {
  transport.cleanups.add(id.name, sendRelease(transport, id, ttlMs));
}
