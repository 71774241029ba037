// Whether all locks of a set are held.
//
// A read takes constant time. Each hold reports its own end, and the deadlines are searched only when the earliest one
// may have been reached. No read depends on a timer.

import type { Hold } from "./lock.js";
import { Scope } from "./scope.js";
import { Horizon } from "./time.js";

export class SetState {
  readonly #holds: readonly Hold[];
  /** It needs no closing, because the holds live no longer than the set. */
  readonly #stop = new Scope();
  #horizon: Horizon;
  #isLost = false;
  /** The first hold that was released or lost. */
  #ended: Hold | undefined;
  /** The hold that the latest search found in doubt. */
  #doubted: Hold | undefined;

  /** None of `holds` may have ended. */
  constructor(holds: readonly Hold[]) {
    this.#holds = holds;
    this.#horizon = this.#findHorizon();
    const onStop = (reason: unknown) => this.#stop.abort(reason);
    for (const hold of holds) {
      hold.joinSet(this);
      hold.ended.subscribe(() => {
        this.#ended ??= hold;
      });
      hold.stop.subscribe(onStop);
    }
  }

  /** Aborts when the work should stop. */
  get stop(): Scope {
    this.#checkDeadlines();
    return this.#stop;
  }

  /** Whether a hold has failed, or is unreleased past its deadline. It runs none of the application's listeners. */
  get isLost(): boolean {
    if (!this.#isLost && this.#horizon.mayHavePassed) {
      this.#horizon = this.#findHorizon();
      this.#isLost = this.#horizon.mayHavePassed;
    }
    return this.#isLost;
  }

  /** Returns a hold whose fence cannot be read, if there is one. */
  findUnheld(): Hold | undefined {
    this.#checkDeadlines();
    if (this.#ended) return this.#ended;
    if (this.#doubted && !this.#doubted.isHeld) return this.#doubted;
    if (!this.#doubted && !this.#horizon.mayBeInDoubt) return undefined;
    this.#horizon = this.#findHorizon();
    this.#doubted = this.#holds.find((hold) => !hold.isHeld);
    return this.#doubted;
  }

  onFailed(): void {
    this.#isLost = true;
  }

  #checkDeadlines(): void {
    if (this.#stop.aborted || !this.isLost) return;
    for (const hold of this.#holds) hold.checkDeadlines();
  }

  #findHorizon(): Horizon {
    return new Horizon(this.#holds.flatMap((hold) => hold.pendingDeadlines));
  }
}
