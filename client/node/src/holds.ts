// The locks that a client holds, and the warnings about their misuse.
//
// Leases are not listed, because any process that has the key may have released them.

import { beginBlock } from "./block.js";
import { OWN_HOLD } from "./errors.js";
import type { Hold, Lock } from "./lock.js";
import type { Log } from "./log.js";
import type { AbortOptions, LockRequest } from "./request.js";

const OWN_WAIT_WARNING_MS = 10_000;

interface Entry {
  hold: Hold;
  isShared: boolean;
  hasLoggedWait: boolean;
}

export class Holds {
  readonly #log: Log;
  /** By name, oldest first. */
  readonly #entries = new Map<string, Set<Entry>>();
  readonly #handles = new FinalizationRegistry<Hold>((hold) => this.#onDiscarded(hold));

  constructor(log: Log) {
    this.#log = log;
  }

  /** Lists a hold until it ends. */
  add(hold: Hold, { name, options }: LockRequest): void {
    const entry = { hold, isShared: options.mode === "shared", hasLoggedWait: false };
    const entries = this.#entries.get(name) ?? new Set();
    this.#entries.set(name, entries.add(entry));
    hold.ended.subscribe(() => {
      if (entries.size === 1) this.#entries.delete(name);
      else entries.delete(entry);
    });
  }

  of(name: string): Hold[] {
    return this.#current(name).map((entry) => entry.hold);
  }

  isLeader(name: string): boolean {
    return [...(this.#entries.get(name) ?? [])].some((entry) => !entry.isShared && entry.hold.isValid);
  }

  isBlocking(request: LockRequest): boolean {
    return this.#blocker(request) !== undefined;
  }

  /** Returns the application's reference to a hold. Its session refers to the hold itself, which is thus never garbage. */
  handOut(hold: Hold): Lock {
    const handle = new Handle(hold);
    this.#handles.register(handle, hold, hold);
    // An abort listener may refer to the handle, and the registry would then keep both forever.
    hold.ended.subscribe(() => this.#handles.unregister(hold));
    return handle;
  }

  /** Warns if one hold blocks `request` for long. Returns a function to call when the wait ends. */
  monitorWait(request: LockRequest): () => void {
    const check = () => {
      const blocker = this.#blocker(request);
      const dueInMs = OWN_WAIT_WARNING_MS - (blocker?.hold.heldMs ?? 0);
      timer = setTimeout(check, dueInMs > 0 ? dueInMs : OWN_WAIT_WARNING_MS).unref();
      if (!blocker || dueInMs > 0 || blocker.hasLoggedWait) return;
      blocker.hasLoggedWait = true;
      this.#log.warn(`still waiting for ${request.name}: ${OWN_HOLD}`);
    };
    let timer = setTimeout(check, OWN_WAIT_WARNING_MS).unref();
    return () => clearTimeout(timer);
  }

  /** Returns the oldest hold, unless another client's release of a permit could end the wait. */
  #blocker({ name, options }: LockRequest): Entry | undefined {
    const entries = this.#current(name);
    return entries.length >= (options.permits ?? 1) ? entries[0] : undefined;
  }

  #current(name: string): Entry[] {
    return [...(this.#entries.get(name) ?? [])].filter((entry) => !entry.hold.hasEnded);
  }

  /** The lock stays held, because the work that it protects may be running. */
  #onDiscarded(hold: Hold): void {
    if (hold.hasEnded) return;
    this.#log.warn(
      `${hold.name} was discarded but never released, so it stays held; call release(), or use withLock`,
    );
  }
}

class Handle implements Lock {
  readonly name: string;
  readonly slot: number;
  readonly #hold: Hold;

  constructor(hold: Hold) {
    this.name = hold.name;
    this.slot = hold.slot;
    this.#hold = hold;
  }

  get fence(): bigint {
    return this.#hold.fence;
  }

  get token(): bigint {
    return this.#hold.token;
  }

  get session(): string {
    return this.#hold.session;
  }

  get signal(): AbortSignal {
    return this.#hold.signal;
  }

  get releaseRequested(): AbortSignal {
    return this.#hold.releaseRequested;
  }

  get isHeld(): boolean {
    return this.#hold.isHeld;
  }

  get remainingMs(): number {
    return this.#hold.remainingMs;
  }

  setValue(value: string, options?: AbortOptions): Promise<void> {
    return this.#hold.setValue(value, options);
  }

  release(): Promise<boolean> {
    return this.#hold.release();
  }

  /** `await using` reads this at its declaration, which is the only sign that a block has begun. */
  get [Symbol.asyncDispose](): () => Promise<void> {
    beginBlock([this.#hold]);
    return async () => {
      await this.release();
    };
  }
}
