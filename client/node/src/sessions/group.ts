// A client's sessions in one namespace, and the acquires that wait for a place in one of their windows.
//
// Only an acquire's first send waits here. Keep-alives, repeats, releases and cancels never do.

import type { Hold } from "../lock.js";
import type { LockRequest, Miss } from "../request.js";
import type { Scope } from "../scope.js";
import { Session } from "../session.js";
import type { Transport } from "../transport.js";
import { Extras } from "./extras.js";

/** Limits all windows together, and so the replies that the event loop can have to read before a keep-alive's. */
const TRANSIT_TOTAL_MAX = 256;

interface Waiter {
  request: LockRequest;
  scope: Scope;
  admit: (session: Session) => void;
}

export class SessionGroup {
  readonly #transport: Transport;
  readonly #namespace: string;
  readonly #onEmpty: () => void;
  /** The namespace gets another when these have no room for a claim. The oldest come first, so that it becomes idle. */
  readonly #regular = new Set<Session>();
  readonly #extras: Extras;
  readonly #waiters = new Set<Waiter>();
  /** Never reaches the end. A new iterator for each waiter would have to skip all of the set's deleted entries. */
  #nextWaiters = this.#waiters.values();

  constructor(transport: Transport, namespace: string, onEmpty: () => void) {
    this.#transport = transport;
    this.#namespace = namespace;
    this.#onEmpty = onEmpty;
    this.#extras = new Extras(transport, namespace, { onVacancy: this.#onVacancy, onEnd: this.#onEnd });
  }

  acquire(request: LockRequest, scope: Scope): Promise<Hold | Miss> {
    const vacant = this.#waiters.size === 0 ? this.#findVacant() : undefined;
    if (vacant) return vacant.acquire(request, scope);
    return new Promise((resolve, reject) => {
      const onAbort = (reason: unknown) => {
        this.#waiters.delete(waiter);
        // An iterator that does not advance keeps the set's former tables alive.
        this.#nextWaiters = this.#waiters.values();
        reject(reason);
      };
      const admit = (session: Session) => {
        scope.unsubscribe(onAbort);
        session.acquire(request, scope).then(resolve, reject);
      };
      const waiter = { request, scope, admit };
      this.#waiters.add(waiter);
      scope.subscribe(onAbort);
    });
  }

  /** The caller must have aborted the waiters. */
  close(): void {
    for (const session of [...this.#regular, ...this.#extras.sessions]) session.close();
  }

  readonly #onVacancy = (wasAnswered: boolean): void => {
    this.#admitWaiters();
    if (this.#waiters.size === 0) this.#extras.onBacklogCleared();
    else if (wasAnswered) this.#extras.onBacklog();
  };

  readonly #onEnd = (): void => {
    this.#admitWaiters();
    if (this.#regular.size + this.#extras.sessions.size === 0) this.#onEmpty();
  };

  #admitWaiters(): void {
    while (this.#waiters.size > 0) {
      const session = this.#findVacant();
      if (!session) return;
      const waiter = this.#nextWaiters.next().value as Waiter;
      this.#waiters.delete(waiter);
      waiter.admit(session);
    }
  }

  #findVacant(): Session | undefined {
    let first: Session | undefined;
    let transitCount = 0;
    for (const session of this.#regular) {
      if (!first && session.hasRoom) first = session;
      transitCount += session.window.count;
    }
    for (const session of this.#extras.sessions) transitCount += session.window.count;
    if (transitCount >= TRANSIT_TOTAL_MAX) return undefined;
    first ??= this.#open();
    return first.window.isFull ? this.#extras.take() : first;
  }

  #open(): Session {
    const session = new Session(this.#transport, this.#namespace, {
      onVacancy: this.#onVacancy,
      onOverQuota: (refusal) => {
        for (const { request, scope } of this.#waiters) request.onOverQuota(this.#transport, refusal, scope);
      },
      onEnd: () => {
        this.#regular.delete(session);
        this.#onEnd();
      },
    });
    this.#regular.add(session);
    return session;
  }
}
