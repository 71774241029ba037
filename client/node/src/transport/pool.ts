// Connections to one address, and the requests that wait for them.
//
// A handshake takes milliseconds on the event loop. Hundreds at once would make a healthy proxy look frozen, and the
// failover would repeat them. So only a few run at a time, and a request takes the first connection that has room.

import type { Settings } from "../settings.js";
import { type Connection, Http2Connection, type Owner } from "./connection.js";
import { Dial, type Target } from "./dial.js";
import { type Exchange, SilenceError } from "./exchange.js";

const DIALS_MAX = 4;
/** A slow handshake continues, but its path may be dead, so this many more dials may start beside it. */
const EXTRA_DIALS_MAX = 2;
/** The shortest time between the replacements of misdirected connections, so that refused calls share handshakes. */
const REPLACE_INTERVAL_MS = 250;

export class Pool {
  readonly connections = new Set<Connection>();
  readonly #target: Target;
  readonly #settings: Settings;
  readonly #owner: Owner;
  /** The last is used first, so that the surplus after a burst becomes idle. */
  readonly #vacant: Connection[] = [];
  readonly #dials = new Set<Dial>();
  readonly #urgentQueue = new Set<Exchange>();
  readonly #queue = new Set<Exchange>();
  #expectsHttp2: boolean;
  /** The time since a request last got a connection. */
  #stalledMs = 0;
  #nextReplacementAtMs = 0;

  constructor(target: Target, settings: Settings, peer: Pick<Owner, "onReceived" | "onSilent">) {
    this.#target = target;
    this.#settings = settings;
    this.#owner = {
      ...peer,
      onChange: (connection) => this.#onChange(connection),
      onMisdirected: (connection) => this.#onMisdirected(connection),
    };
    this.#expectsHttp2 = target.url.protocol === "https:";
  }

  get isIdle(): boolean {
    return this.#queuedCount === 0 && [...this.connections].every((it) => it.exchanges.size === 0);
  }

  get hasVacancy(): boolean {
    return this.#vacant.some((connection) => connection.isVacant);
  }

  /** Whether the next request would be sent at once, on a connection that has room to spare. */
  get canLend(): boolean {
    return this.#vacant.at(-1)?.isLendable ?? false;
  }

  submit(exchange: Exchange): void {
    const queue = exchange.request.isUrgent ? this.#urgentQueue : this.#queue;
    queue.add(exchange);
    exchange.withdraw = () => queue.delete(exchange);
    this.#dispatch();
  }

  onTick(ms: number): void {
    this.#stalledMs += ms;
    for (const exchange of this.#queued()) {
      exchange.silentMs += ms;
      const { timeoutMs } = exchange.request;
      if (Math.min(exchange.silentMs, this.#stalledMs) >= timeoutMs) {
        exchange.fail(new SilenceError(`no response to a new connection within ${timeoutMs} ms`));
      }
    }
    for (const connection of this.connections) connection.onTick(ms);
    this.#dispatch();
  }

  /** Fails the requests that have no connection, and closes each connection after its last request. */
  shutDown(reason: Error): void {
    for (const exchange of this.#queued()) exchange.fail(reason);
    for (const dial of this.#dials) dial.cancel();
    for (const connection of this.connections) connection.retire();
  }

  get #queuedCount(): number {
    return this.#urgentQueue.size + this.#queue.size;
  }

  #queued(): Exchange[] {
    return [...this.#urgentQueue, ...this.#queue];
  }

  #onChange(connection: Connection): void {
    const index = this.#vacant.lastIndexOf(connection);
    if (index < 0 && connection.isVacant) this.#vacant.push(connection);
    if (index >= 0 && !connection.isVacant) this.#vacant.splice(index, 1);
    if (connection.isClosed) this.connections.delete(connection);
    this.#dispatch();
  }

  /** Behind a balancer, only a new connection can reach another proxy. */
  #onMisdirected(connection: Connection): void {
    if (performance.now() < this.#nextReplacementAtMs) return;
    this.#nextReplacementAtMs = performance.now() + REPLACE_INTERVAL_MS;
    connection.retire();
  }

  #dispatch(): void {
    for (const queue of [this.#urgentQueue, this.#queue]) {
      for (const exchange of queue) {
        while (this.#vacant.at(-1)?.isVacant === false) this.#vacant.pop();
        const connection = this.#vacant.at(-1);
        if (!connection) break;
        queue.delete(exchange);
        this.#stalledMs = 0;
        connection.send(exchange);
      }
    }
    if (this.#queuedCount > 0) for (const dial of this.#dials) dial.markNeeded();
    while (this.#needsDial()) this.#dial();
  }

  #needsDial(): boolean {
    if (this.#queuedCount === 0) return false;
    const width = this.#expectsHttp2 ? 1 : DIALS_MAX;
    const slowBeforeMs = performance.now() - this.#settings.attemptTimeoutMs;
    const recent = [...this.#dials].filter((dial) => dial.connectedAtMs > slowBeforeMs);
    return (
      recent.length < Math.min(width, this.#queuedCount) && this.#dials.size < DIALS_MAX + EXTRA_DIALS_MAX
    );
  }

  #dial(): void {
    const dial = new Dial(this.#target, this.#settings.credentials.secureContext, this.#owner);
    this.#dials.add(dial);
    dial.result.then(
      (connection) => {
        this.#dials.delete(dial);
        if (connection) this.#onConnected(connection);
        else this.#dispatch();
      },
      (error) => {
        this.#dials.delete(dial);
        for (const exchange of this.#queued()) exchange.fail(error);
      },
    );
  }

  #onConnected(connection: Connection): void {
    this.connections.add(connection);
    this.#expectsHttp2 = connection instanceof Http2Connection;
    if (this.#expectsHttp2) for (const dial of this.#dials) dial.cancel();
    this.#onChange(connection);
  }
}
