// One address of a proxy: its two pools, and the clock of their timeouts.
//
// Timeouts count ticks. However long the event loop is blocked, that counts as two ticks at most, and sockets are read
// before the next. A busy or throttled process therefore does not blame the proxy.

import type { SecureContext } from "node:tls";
import type { Settings } from "../settings.js";
import { type Connection, Http1Connection } from "./connection.js";
import { hostOf, type Target } from "./dial.js";
import { Exchange, SilenceError } from "./exchange.js";
import { Liveness } from "./liveness.js";
import { Pool } from "./pool.js";

const TICKS_PER_TIMEOUT = 8;
const HEALTH_CHECK = { path: "/livez", isControl: true, isUrgent: true, pollMs: 0, timeoutMs: 10_000 };

export class Peer {
  readonly address: string;
  /** Names the peer in messages. */
  readonly label: string;
  readonly #settings: Settings;
  /** Keep-alives, renewals, releases and cancels never wait for a connection or a stream behind acquires. */
  readonly #control: Pool;
  readonly #general: Pool;
  /** HTTP/1.1 has no ping, so its long polls share a health check on another connection. */
  readonly #liveness = new Liveness(() => this.#checkHealth());
  #secureContext: SecureContext;
  #ticker: NodeJS.Timeout | undefined;
  #healthCheck: Exchange | undefined;
  #isShutDown = false;

  constructor(target: Target, settings: Settings) {
    const { url, address } = target;
    this.address = address;
    this.label = hostOf(url) === address ? url.host : `${url.host} at ${address}`;
    this.#settings = settings;
    this.#secureContext = settings.credentials.secureContext;
    const events = { onReceived: () => this.#liveness.reset(), onSilent: () => this.#checkIdle() };
    this.#control = new Pool(target, settings, events);
    this.#general = new Pool(target, settings, events);
  }

  get isShutDown(): boolean {
    return this.#isShutDown;
  }

  submit(exchange: Exchange): void {
    const { secureContext } = this.#settings.credentials;
    if (secureContext !== this.#secureContext) {
      this.#secureContext = secureContext;
      for (const connection of this.#connections()) connection.retire();
    }
    this.#ticker ??= this.#startTicker();
    const { isControl, mayBorrow } = exchange.request;
    const isBorrowing = mayBorrow && !this.#general.hasVacancy && this.#control.canLend;
    (isControl || isBorrowing ? this.#control : this.#general).submit(exchange);
  }

  /** Ends the use of this address. Requests that were sent may finish. */
  shutDown(reason: Error): void {
    this.#isShutDown = true;
    this.#healthCheck?.fail(reason);
    this.#control.shutDown(reason);
    this.#general.shutDown(reason);
  }

  #connections(): Connection[] {
    return [...this.#control.connections, ...this.#general.connections];
  }

  /**
   * The cause of one connection's silence, such as a NAT's restart, may have hit the others too. HTTP/1.1 cannot tell
   * that from a slow cell, so each idle connection gets a health check, and carries no request until it is answered.
   */
  #checkIdle(): void {
    const request = { ...HEALTH_CHECK, timeoutMs: this.#settings.attemptTimeoutMs };
    for (const connection of this.#connections()) {
      if (connection instanceof Http1Connection && connection.isVacant)
        connection.send(new Exchange(request));
      else connection.closeIfIdle();
    }
  }

  #startTicker(): NodeJS.Timeout {
    const tickMs = Math.ceil(this.#settings.attemptTimeoutMs / TICKS_PER_TIMEOUT);
    let lastAtMs = performance.now();
    return setInterval(() => {
      const isLate = performance.now() - lastAtMs >= 2 * tickMs;
      lastAtMs = performance.now();
      this.#onTick(isLate ? 2 * tickMs : tickMs);
    }, tickMs).unref();
  }

  #onTick(ms: number): void {
    this.#control.onTick(ms);
    this.#general.onTick(ms);
    this.#checkHttp1Polls(ms);
    if (this.#control.isIdle && this.#general.isIdle) {
      clearInterval(this.#ticker);
      this.#ticker = undefined;
    }
  }

  #checkHttp1Polls(ms: number): void {
    const polls = [...this.#general.connections]
      .flatMap((connection) => (connection instanceof Http1Connection ? [...connection.exchanges] : []))
      .filter(({ request }) => request.pollMs > 0);
    if (polls.length === 0) return;
    this.#liveness.onTick(ms);
    const dead = polls.filter(({ request }) => !this.#liveness.check(request.timeoutMs));
    if (dead.length === 0) return;
    this.#liveness.reset();
    for (const connection of this.#connections()) connection.closeIfIdle();
    for (const exchange of dead) exchange.fail(new SilenceError("no response to a health check"));
  }

  #checkHealth(): void {
    if (this.#isShutDown) return;
    this.#healthCheck?.fail(undefined);
    this.#healthCheck = new Exchange(HEALTH_CHECK);
    this.submit(this.#healthCheck);
  }
}
