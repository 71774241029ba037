// Counts a session's acquires that are in transit: those whose request id the cluster may not have seen yet.
//
// The cluster remembers only 64 ids that later ones have overtaken, and refuses an older one with `STALE_REQUEST`.

const TRANSIT_MAX = 64;
/** Silence does not show whether a long poll has arrived, so it counts as queued after this time. */
const LINGER_MS = 100;

export class Window {
  readonly #onVacancy: (wasAnswered: boolean) => void;
  #count = 0;

  constructor(onVacancy: (wasAnswered: boolean) => void) {
    this.#onVacancy = onVacancy;
  }

  get count(): number {
    return this.#count;
  }

  get isFull(): boolean {
    return this.#count >= TRANSIT_MAX;
  }

  /** The caller must have checked `isFull`, or have a lower limit of its own. */
  enter(): Place {
    this.#count++;
    return new Place(this.#onLeft);
  }

  readonly #onLeft = (wasAnswered: boolean): void => {
    this.#count--;
    this.#onVacancy(wasAnswered);
  };
}

/** One acquire's place in a window. Only the first way of leaving counts. */
export class Place {
  #onLeft: ((wasAnswered: boolean) => void) | undefined;
  #timer: NodeJS.Timeout | undefined;

  constructor(onLeft: (wasAnswered: boolean) => void) {
    this.#onLeft = onLeft;
  }

  leave(wasAnswered = false): void {
    const onLeft = this.#onLeft;
    this.#onLeft = undefined;
    clearTimeout(this.#timer);
    onLeft?.(wasAnswered);
  }

  leaveSoon(): void {
    if (this.#onLeft) this.#timer ??= setTimeout(() => this.leave(), LINGER_MS).unref();
  }
}
