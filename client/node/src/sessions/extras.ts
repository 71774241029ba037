// The extra sessions that a namespace gets while its window stays full. See docs/design/http-clients.md.
//
// Each takes acquires only for a term. Its successor opens before it closes, and so finds out whether the quota is full.

import { Scope } from "../scope.js";
import { Session, type SessionOwner } from "../session.js";
import type { Transport } from "../transport.js";

/** How long the window must stay full, and how recently a session must have been used to get a successor. */
const DEMAND_MS = 250;
const TERM_MS = 10_000;
const SERVING_MAX = 3;
/** Includes the sessions whose holds or waits outlast their term. */
const SESSIONS_MAX = 2 * SERVING_MAX;

interface Extra {
  session: Session;
  usedAtMs: number;
}

export class Extras {
  readonly sessions = new Set<Session>();
  readonly #transport: Transport;
  readonly #namespace: string;
  readonly #owner: SessionOwner;
  /** Those within their term, oldest first. */
  readonly #serving = new Set<Extra>();
  #fullSinceMs: number | undefined;
  #answeredAtMs = 0;

  constructor(transport: Transport, namespace: string, owner: SessionOwner) {
    this.#transport = transport;
    this.#namespace = namespace;
    this.#owner = owner;
  }

  /** Returns a session for the next acquire, if one can send it at once. */
  take(): Session | undefined {
    for (const extra of this.#serving) {
      const { session } = extra;
      if (!session.isOpen || !session.hasRoom || session.window.isFull) continue;
      extra.usedAtMs = performance.now();
      return session;
    }
    return undefined;
  }

  /** An acquire was answered, and others still wait for a window. */
  onBacklog(): void {
    const nowMs = performance.now();
    // Another session does not help in an outage.
    const wasStalled = nowMs - this.#answeredAtMs > DEMAND_MS;
    this.#answeredAtMs = nowMs;
    if (this.#fullSinceMs === undefined || wasStalled) this.#fullSinceMs = nowMs;
    if (nowMs - this.#fullSinceMs < DEMAND_MS) return;
    this.#fullSinceMs = nowMs;
    this.#open();
  }

  onBacklogCleared(): void {
    this.#fullSinceMs = undefined;
  }

  #open(): Session | undefined {
    const { isClosed, sessionQuota } = this.#transport;
    if (isClosed || !sessionQuota.allowsExtras) return undefined;
    if (this.#serving.size >= SERVING_MAX || this.sessions.size >= SESSIONS_MAX) return undefined;
    const term = new Scope(sessionQuota.nextRefusal);
    const session = new Session(this.#transport, this.#namespace, {
      onVacancy: this.#owner.onVacancy,
      // This ends the open without a retry or a warning.
      onOverQuota: (refusal) => {
        throw refusal;
      },
      onEnd: () => {
        this.sessions.delete(session);
        term.abort(undefined);
        this.#owner.onEnd();
      },
    });
    const extra = { session, usedAtMs: -Infinity };
    this.sessions.add(session);
    this.#serving.add(extra);
    term.abortAfter(TERM_MS, () => new Error("the session's term has ended"));
    term.subscribe(() => {
      term.close();
      void this.#retire(extra);
    });
    void session.opened.then(() => {
      // A limit of the cell or a denial would refuse the next open too.
      if (session.isOpen) this.#owner.onVacancy?.(false);
      else sessionQuota.onRefused();
    });
    return session;
  }

  async #retire(extra: Extra): Promise<void> {
    this.#serving.delete(extra);
    if (!this.sessions.has(extra.session)) return;
    const isNeeded = extra.session.window.count > 0 || performance.now() - extra.usedAtMs < DEMAND_MS;
    const successor = isNeeded ? this.#open() : undefined;
    // An abandoned open could leave a session that uses the quota until it expires.
    await Promise.all([extra.session.opened, successor?.opened]);
    extra.session.drain();
  }
}
