// The cancels and releases that failed acquires have left running in the background.

import { CLEANUP_WAIT_MS, keepProcessAlive, waitAtMost } from "./time.js";

export class Cleanups {
  readonly #pending = new Map<string, Promise<void>>();

  /** Keeps the process alive for a moment, so that a script that ends after its failed acquire leaves no lock. */
  add(name: string, delivery: Promise<unknown>): void {
    const bounded = keepProcessAlive(waitAtMost(CLEANUP_WAIT_MS, delivery));
    const all = Promise.allSettled([this.#pending.get(name), bounded]).then(() => {
      if (this.#pending.get(name) === all) this.#pending.delete(name);
    });
    this.#pending.set(name, all);
  }

  /** Resolves when a lock's current cleanups are confirmed or overdue. Returns `undefined` if it has none. */
  pending(name: string): Promise<void> | undefined {
    return this.#pending.get(name);
  }
}
