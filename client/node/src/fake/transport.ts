// Answers the calls of a `FakeClient` from memory. Its sessions never expire.

import { LockstepError } from "../errors.js";
import type { Grant, HolderRow, Method, Replies } from "../protocol.js";
import { DAY_MS } from "../request.js";
import { Scope, TIMER_MS_MAX } from "../scope.js";
import { now, waitAtMost } from "../time.js";
import { type Body, type CallOptions, type Reply, Transport } from "../transport.js";

/** Above 2^53, so that a test notices a fence that was converted to a `number`. */
const FENCE_MIN = 2n ** 62n;

/** The fields of all requests. A lease has a `key` instead of a `session` and a `request_id`. */
interface Fields {
  name: string;
  session?: string;
  request_id?: number;
  key?: string;
  mode?: string;
  permits?: number;
  value?: string;
  wait_ms?: number;
  ttl_ms?: number;
  options?: { min_hold_ms: number; max_hold_ms: number };
}

/** A waiter, or with `held` a holder. */
interface Claim {
  fields: Fields;
  clientId: string;
  onGranted?: () => void;
  held?: Held;
}

interface Held {
  row: HolderRow;
  grantedAtMs: number;
  endsAtMs: number;
  timer?: NodeJS.Timeout;
}

export class FakeTransport extends Transport {
  /** In queue order. */
  #claims: Claim[] = [];
  #lastSession = 0;
  #lastToken = FENCE_MIN;

  override async call<M extends Method>(
    method: M,
    body: Body,
    options: CallOptions,
  ): Promise<Reply<Replies[M]>> {
    const { scope = new Scope() } = options;
    scope.throwIfAborted();
    const sentAt = now();
    const fields = typeof body === "function" ? body(false) : body;
    const reply = await scope.race(this.#answer(method, fields));
    return { body: reply as Replies[M], sentAt };
  }

  override stream(method: Method): never {
    throw unsupported(method);
  }

  occupy(name: string): () => void {
    const other = { fields: { name, session: "other" }, clientId: "other" };
    const kept = this.#claims.filter((claim) => claim.fields.name !== name || !claim.held);
    this.#claims = [other, ...kept];
    this.#grantWaiters(name);
    for (const hold of this.holds.of(name)) hold.onLost("it was revoked");
    return () => this.#remove(other);
  }

  async #answer(method: Method, fields: Fields): Promise<object> {
    const claim = this.#claims.find((each) => isSameAcquire(each.fields, fields));
    switch (method) {
      case "open-session": {
        const session = String(++this.#lastSession);
        return { session, session_id: session, valid_ms: DAY_MS };
      }
      case "keep-alive":
        return { change_counter: "0", valid_ms: DAY_MS };
      case "close-session":
      case "expire-session":
        // The session is idle or lost, or the only client is closed.
        return {};
      case "acquire":
      case "acquire-lease":
        if (claim?.held) return { outcome: "OUTCOME_GRANTED", grant: toGrant(claim.held, performance.now()) };
        return this.#acquire(fields);
      case "cancel":
        if (claim) this.#remove(claim);
        return {};
      case "release":
      case "release-lease":
        if (claim) this.#release(claim);
        return { released: claim !== undefined };
      case "renew-lease":
        if (!claim?.held) throw new LockstepError("the lease has ended", { code: "LOST" });
        this.#endAt(
          claim,
          claim.held,
          Math.max(claim.held.endsAtMs, performance.now() + (fields.ttl_ms ?? 0)),
        );
        return { grant: toGrant(claim.held, performance.now()) };
      case "set-value":
        if (claim?.held) claim.held.row.value = fields.value ?? "";
        return { found: claim !== undefined };
      case "get-lock": {
        const queue = this.#queue(fields.name);
        const holders = queue.flatMap((each) => each.held?.row ?? []);
        const waiterCount = queue.length - holders.length;
        return { holders, holders_total: holders.length, waiters_total: waiterCount, grace_left_ms: 0 };
      }
      default:
        throw unsupported(method);
    }
  }

  async #acquire(fields: Fields): Promise<Replies["acquire"]> {
    const sentAtMs = performance.now();
    const claim: Claim = { fields, clientId: this.settings.clientId };
    const granted = new Promise<void>((resolve) => {
      claim.onGranted = resolve;
    });
    this.#claims.push(claim);
    this.#grantWaiters(fields.name);
    if (fields.wait_ms) await waitAtMost(fields.wait_ms, granted);
    if (claim.held && this.#claims.includes(claim)) {
      return { outcome: "OUTCOME_GRANTED", grant: toGrant(claim.held, sentAtMs) };
    }
    this.#remove(claim);
    return { outcome: "OUTCOME_TIMED_OUT" };
  }

  #grantWaiters(name: string): void {
    const holders: Claim[] = [];
    for (const claim of this.#queue(name)) {
      const { mode, permits = 1 } = claim.fields;
      const isFull = mode !== "MODE_SHARED" && holders.length >= permits;
      if (isFull || holders.some((holder) => holder.fields.mode !== mode)) return;
      if (!claim.held) this.#grant(claim, holders);
      holders.push(claim);
    }
  }

  #grant(claim: Claim, holders: Claim[]): void {
    const { mode, permits, session = "lease", request_id = 0, value = "", ttl_ms = Infinity } = claim.fields;
    const rows = holders.flatMap((holder) => holder.held?.row ?? []);
    let slot = 0;
    while (permits && rows.some((row) => row.slot === slot)) slot++;
    const token = String(++this.#lastToken);
    const fence = mode === "MODE_SHARED" && rows[0] ? rows[0].fence : token;
    const identity = { client_id: claim.clientId, session_id: session, request_id: String(request_id) };
    const grantedAtMs = performance.now();
    claim.held = { row: { ...identity, token, fence, slot, value }, grantedAtMs, endsAtMs: Infinity };
    this.#endAt(claim, claim.held, grantedAtMs + ttl_ms);
    claim.onGranted?.();
  }

  #release(claim: Claim): void {
    const { held, fields } = claim;
    if (held) this.#endAt(claim, held, held.grantedAtMs + (fields.options?.min_hold_ms ?? 0));
    else this.#remove(claim);
  }

  /** Schedules the end of a hold, at its `maxHoldMs` at the latest. */
  #endAt(claim: Claim, held: Held, atMs: number): void {
    clearTimeout(held.timer);
    held.endsAtMs = Math.min(atMs, held.grantedAtMs + (claim.fields.options?.max_hold_ms || Infinity));
    const leftMs = held.endsAtMs - performance.now();
    if (leftMs <= 0) this.#remove(claim);
    else if (leftMs <= TIMER_MS_MAX)
      held.timer = setTimeout(() => this.#endAt(claim, held, atMs), leftMs).unref();
  }

  #remove(claim: Claim): void {
    this.#claims = this.#claims.filter((each) => each !== claim);
    this.#grantWaiters(claim.fields.name);
  }

  #queue(name: string): Claim[] {
    return this.#claims.filter((claim) => claim.fields.name === name);
  }
}

function isSameAcquire(a: Fields, b: Fields): boolean {
  return a.key === b.key && a.session === b.session && a.request_id === b.request_id;
}

function toGrant({ row, endsAtMs }: Held, sentAtMs: number): Grant {
  const validMs = endsAtMs === Infinity ? undefined : endsAtMs - sentAtMs;
  return { token: row.token, fence: row.fence, slot: row.slot, release_requested: false, valid_ms: validMs };
}

function unsupported(method: Method): LockstepError {
  return new LockstepError(`FakeClient does not support ${method}; use TestServer`);
}
