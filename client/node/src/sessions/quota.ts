// Stops all extra sessions of a client after a refused open, so that the quota is left for first sessions.

import { Scope } from "../scope.js";

const PAUSE_MS = 60_000;

export class SessionQuota {
  #pauseEndsAtMs = 0;
  #nextRefusal = new Scope();

  get allowsExtras(): boolean {
    return performance.now() >= this.#pauseEndsAtMs;
  }

  get nextRefusal(): Scope {
    return this.#nextRefusal;
  }

  onRefused(): void {
    this.#pauseEndsAtMs = performance.now() + PAUSE_MS;
    const refusal = this.#nextRefusal;
    this.#nextRefusal = new Scope();
    refusal.abort(undefined);
  }
}
