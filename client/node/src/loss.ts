// A session that has passed its deadline under running blocks.
//
// Its locks are lost for good, but the cluster may still have them, because sessions do not expire during an outage.
// The session is therefore renewed until its last block has ended. Nothing is freed before a renewal has succeeded, so
// work that stops during the outage ends in a single expiry.

import type { Log } from "./log.js";
import type { LockRequest } from "./request.js";
import { Scope } from "./scope.js";
import { Alarm, CLEANUP_WAIT_MS, pause, waitAtMost } from "./time.js";

const WARNING_MS = 10_000;

/** A hold, or without `hold` a wait. */
interface LostClaim {
  request: LockRequest;
  hold?: unknown;
}

/** How a lost session came to its end. */
export interface Ending {
  /** Whether the cluster has ended it. */
  isGone: boolean;
  /** Whether a renewal has succeeded since the loss. */
  wasRenewed: boolean;
}

interface Actions<Claim> {
  /** Releases a hold, or cancels a wait. */
  free(claim: Claim): Promise<unknown>;
  /** Ends the session in the cluster. */
  end(ending: Ending): Promise<unknown>;
}

export class LostSession<Claim extends LostClaim> {
  /** Aborts when the renewals must stop. */
  readonly ended = new Scope();
  readonly #actions: Actions<Claim>;
  /** The holds of running blocks. */
  readonly #kept: Set<Claim>;
  /** The other claims, until the first renewal. */
  readonly #unused: Claim[];
  readonly #warning: Alarm;
  #wasRenewed = false;
  #ending: Promise<unknown> | undefined;

  /** `kept` is a part of `claims`, and is not empty. */
  constructor(claims: Claim[], kept: Claim[], log: Log, actions: Actions<Claim>) {
    this.#actions = actions;
    this.#kept = new Set(kept);
    this.#unused = claims.filter((claim) => !this.#kept.has(claim));
    this.#warning = new Alarm(WARNING_MS, () => log.onLostLockKept(this.keptNames));
    this.#warning.set();
  }

  get keptNames(): string[] {
    return [...this.#kept].map((claim) => claim.request.name);
  }

  onRenewed(): void {
    if (this.ended.aborted) return;
    this.#wasRenewed = true;
    for (const claim of this.#unused.splice(0)) void this.#free(claim);
  }

  onGone(): void {
    this.#end(true);
  }

  /**
   * Stops keeping a hold, because its block has ended, it was revoked, or its max-hold has passed. If the cluster has
   * returned, this waits briefly for the release or the session's end, because the process may exit next.
   */
  async drop(claim: Claim): Promise<void> {
    if (!this.#kept.delete(claim)) return;
    // The other holds of a set follow at once, and one expiry may replace all their releases.
    await Promise.resolve();
    if (this.#kept.size === 0) this.#end(false);
    if (this.#wasRenewed) await waitAtMost(CLEANUP_WAIT_MS, this.#ending ?? this.#free(claim));
    else this.#unused.push(claim);
  }

  /** A release starts no lock-delay, so it follows that delay, in the background. */
  async #free(claim: Claim): Promise<unknown> {
    const delayMs = claim.hold ? claim.request.options.lockDelayMs : 0;
    if (!delayMs) return this.#actions.free(claim);
    void pause(delayMs, this.ended).then(() => {
      if (!this.ended.aborted) void this.#actions.free(claim);
    });
  }

  #end(isGone: boolean): void {
    if (this.ended.aborted) return;
    this.#kept.clear();
    this.#warning.clear();
    this.ended.abort(new Error("the lost session has ended"));
    this.#ending = this.#actions.end({ isGone, wasRenewed: this.#wasRenewed });
  }
}
