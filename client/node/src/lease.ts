//! Leases: locks that last for a fixed time and are identified by a secret key, without a session.

import { randomUUID } from "node:crypto";
import { checkKeys, checkRange, hasCode, LockLostError, UnavailableError } from "./errors.js";
import { Hold, type Lock } from "./lock.js";
import { type Grant, validUntil } from "./protocol.js";
import { type AbortOptions, checkSignal, DAY_MS, type LockRequest, type Miss, missOf } from "./request.js";
import { CLEANUP_WAIT_MS, Deadline, keepProcessAlive, Scope, waitAtMost } from "./time.js";
import { CALL_TIMEOUT_MS, type Transport } from "./transport.js";

/** A lock that lasts for a fixed time, even after its process exits. Nothing renews it automatically. */
export interface Lease extends Lock {
  /** The secret with which any process can continue the lease; see {@link Client.resumeLease}. */
  readonly key: string;
  /**
   * Makes the lease last at least `ttlMs` from now, from 1 s to 24 h. The fence stays the same.
   *
   * @throws {@link LockLostError} if the lease has ended.
   * @throws {@link UnavailableError} after 10 s without an answer. The lease keeps its previous deadline.
   */
  renew(ttlMs: number, options?: AbortOptions): Promise<void>;
  /**
   * Releases the lease, as does the end of an `await using` block. Calling it again is harmless.
   *
   * @returns `false` if the lease had been lost.
   * @throws {@link UnavailableError} after 10 s without an answer. The release continues in the background.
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

  constructor(transport: Transport, id: LeaseId, grant: Grant, sentAtMs: number) {
    const deadline = new Deadline(validUntil(sentAtMs, grant), EXPIRED, () => this.onLost(EXPIRED));
    super(transport, id.name, grant, [deadline], async () => {
      deadline.stop();
      const reply = await waitAtMost(CALL_TIMEOUT_MS, sendRelease(transport, id, deadline.remainingMs));
      if (!reply) throw transport.unavailable(`releasing ${id.name}`);
      return reply.body.released;
    });
    this.#transport = transport;
    this.#id = id;
    this.#deadline = deadline;
  }

  get key(): string {
    return this.#id.key;
  }

  async renew(ttlMs: number, options: AbortOptions = {}): Promise<void> {
    checkLeaseTtl(ttlMs);
    checkKeys(options, ["signal"]);
    checkSignal(options.signal);
    this.throwIfEnded();
    const scope = new Scope(this.signal, options.signal);
    try {
      const { body, sentAtMs } = await keepProcessAlive(
        sendRenewal(this.#transport, this.#id, ttlMs, scope.signal),
      );
      this.#deadline.extend(validUntil(sentAtMs, body.grant));
      if (body.grant.release_requested) this.onReleaseRequested();
    } catch (error) {
      if (!(error instanceof LockLostError)) throw error;
      this.onLost("its lease expired, or was revoked or released");
    } finally {
      scope.close();
    }
    this.throwIfEnded();
  }
}

/** Makes one attempt with a new key, because the cluster ends a key whose acquire fails. */
export async function acquireLease(
  transport: Transport,
  request: LockRequest,
  ttlMs: number,
  signal: AbortSignal,
): Promise<Lease | Miss> {
  const id = { name: request.name, key: randomUUID() };
  const identity = () => ({ key: id.key, ttl_ms: ttlMs, owner: transport.settings.clientId });
  try {
    const { body, sentAtMs } = await request.poll(transport, "acquire-lease", identity, signal);
    if (!body.grant) return missOf(body.outcome);
    if (validUntil(sentAtMs, body.grant) > performance.now()) {
      return new LeaseHold(transport, id, body.grant, sentAtMs);
    }
    await abandon(transport, id, ttlMs);
    return "interrupted";
  } catch (error) {
    if (hasCode(error, ["LOST"])) return "interrupted";
    // An earlier attempt may be queued, granted or in transit.
    const abandoned = abandon(transport, id, ttlMs);
    if (!(error instanceof UnavailableError)) await abandoned;
    throw error;
  }
}

export async function resumeLease(transport: Transport, id: LeaseId, signal: AbortSignal): Promise<Lease> {
  // A TTL of 0 only reads the lease.
  const { body, sentAtMs } = await sendRenewal(transport, id, 0, signal);
  const lease = new LeaseHold(transport, id, body.grant, sentAtMs);
  lease.throwIfEnded();
  return lease;
}

async function sendRenewal(transport: Transport, id: LeaseId, ttlMs: number, signal: AbortSignal) {
  try {
    return await transport.call(
      "renew-lease",
      { ...id, ttl_ms: ttlMs },
      { signal, timeoutMs: CALL_TIMEOUT_MS },
    );
  } catch (cause) {
    if (!hasCode(cause, ["LOST", "STALE_TOKEN"])) throw cause;
    throw new LockLostError(`lost ${id.name}: its lease has ended, or the key is wrong`, { cause });
  }
}

function sendRelease(transport: Transport, id: LeaseId, ttlMs: number) {
  return transport.track(transport.call("release-lease", id, { timeoutMs: ttlMs + RELEASE_MARGIN_MS }));
}

/** Never fails, because the caller reports the acquire's own error. */
async function abandon(transport: Transport, id: LeaseId, ttlMs: number): Promise<void> {
  await waitAtMost(CLEANUP_WAIT_MS, Promise.allSettled([sendRelease(transport, id, ttlMs)]));
}
