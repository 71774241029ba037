// Tells a dead path or a frozen proxy from a proxy that has nothing to report yet.

export class Liveness {
  readonly #sendProbe: () => void;
  /** The time for which requests have waited, since anything was last received. */
  #silentMs = 0;
  #probedAtMs: number | undefined;

  /** The reply to a probe, like any other input, must lead to `reset`. */
  constructor(sendProbe: () => void) {
    this.#sendProbe = sendProbe;
  }

  reset(): void {
    this.#silentMs = 0;
    this.#probedAtMs = undefined;
  }

  onTick(ms: number): void {
    this.#silentMs += ms;
  }

  /** Sends a probe after `graceMs` of silence. Returns `false` once that has been unanswered for as long. */
  check(graceMs: number): boolean {
    if (this.#probedAtMs !== undefined) return this.#silentMs - this.#probedAtMs < graceMs;
    if (this.#silentMs >= graceMs) {
      this.#probedAtMs = this.#silentMs;
      this.#sendProbe();
    }
    return true;
  }
}
