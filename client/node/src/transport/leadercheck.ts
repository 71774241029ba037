// Tells a proxy that is silent because it reaches no leader from one that is frozen or draining.
//
// The check only logs. It delays no call, and moves none to another proxy.

import type { Log } from "../log.js";
import type { Settings } from "../settings.js";
import { waitAtMost } from "../time.js";
import { Exchange, type Request } from "./exchange.js";
import type { Peer } from "./peer.js";

/** Limits each of a check's two requests. */
const TIMEOUT_MS = 1_000;
/** The shortest time between the starts of two checks. */
const INTERVAL_MS = 2_000;
const INTERVAL_WITHOUT_LEADER_MS = 10_000;
/** The check gives up before this timeout, which would count against the connection. */
const REQUEST = { isControl: false, isUrgent: true, pollMs: 0, timeoutMs: 10_000 };
/** This lock need not exist or be readable, because a refusal also comes from a leader. */
const LOCK = "/ls/lockstep/leader-check";

export class LeaderCheck {
  readonly #settings: Settings;
  readonly #log: Log;
  #state: "running" | "leaderless" | "inconclusive" = "inconclusive";
  #nextAtMs = 0;
  /** Logs the first timeout that waits for the running check. */
  #postponed: (() => void) | undefined;

  constructor(settings: Settings, log: Log) {
    this.#settings = settings;
    this.#log = log;
  }

  /** Checks a proxy in the background, or uses a recent check. Calls `logTimeout` unless that finds no leader. */
  start(peer: Peer, logTimeout?: () => void): void {
    if (this.#state !== "running" && performance.now() >= this.#nextAtMs) {
      this.#state = "running";
      void this.#run(peer);
    }
    if (this.#state === "running") this.#postponed ??= logTimeout;
    else if (this.#state === "inconclusive") logTimeout?.();
  }

  /** Logs the postponed timeout. A successful call does this at once, because the process may be about to exit. */
  flush(): void {
    const postponed = this.#postponed;
    this.#postponed = undefined;
    postponed?.();
  }

  async #run(peer: Peer): Promise<void> {
    const startedAtMs = performance.now();
    const isLeaderless = await this.#reachesNoLeader(peer).catch(() => false);
    this.#state = isLeaderless ? "leaderless" : "inconclusive";
    this.#nextAtMs = startedAtMs + (isLeaderless ? INTERVAL_WITHOUT_LEADER_MS : INTERVAL_MS);
    if (!isLeaderless) return this.flush();
    this.#postponed = undefined;
    this.#log.onNoLeader(peer.label);
  }

  async #reachesNoLeader(peer: Peer): Promise<boolean> {
    if ((await send(peer, { ...REQUEST, path: "/readyz" })) !== 503) return false;
    // A draining proxy and a balancer without backends are not ready either, but they answer a read.
    let wasSent = false;
    const body = () => {
      wasSent = true;
      return JSON.stringify({ name: LOCK });
    };
    const { clusterId, credentials } = this.#settings;
    const { token } = credentials;
    const status = await send(peer, { ...REQUEST, path: "/v1/get-lock", token, clusterId, body });
    return wasSent && status === undefined;
  }
}

/** Returns the status of the response, or `undefined` after the timeout. */
async function send(peer: Peer, request: Request): Promise<number | undefined> {
  if (peer.isShutDown) throw new Error("the address is no longer used");
  const exchange = new Exchange(request);
  peer.submit(exchange);
  const body = await waitAtMost(TIMEOUT_MS, exchange.read());
  exchange.fail(undefined);
  return body === undefined ? undefined : exchange.status;
}
