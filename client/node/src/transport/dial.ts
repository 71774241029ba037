// Opens one connection. A dial belongs to its pool, so the timeout of a call never discards a handshake.
//
// A dial opens sockets until one connects, and closes the others. A balancer may route each to another host, whereas
// the kernel's retransmissions all go to the same one. See docs/design/http-clients.md.

import * as net from "node:net";
import * as tls from "node:tls";
import { type Connection, Http1Connection, Http2Connection, type Owner } from "./connection.js";

/** The mean time between a dial's sockets, until it backs off. */
const RACE_INTERVAL_MS = 250;
const RACE_BACKOFF_AFTER_MS = 3_000;
const RACE_BACKOFF_INTERVAL_MS = 2_000;
/** Another socket replaces the second oldest. */
const SOCKETS_MAX = 3;
/** An unanswered connect keeps the process alive despite `unref`, so it ends this long after its last request. */
const UNNEEDED_TIMEOUT_MS = 3_000;
const DIAL_TIMEOUT_MS = 20_000;

/** One IP address of a proxy. */
export interface Target {
  url: URL;
  address: string;
}

/** Returns the name or IP address in a URL, without brackets. */
export function hostOf(url: URL): string {
  return url.hostname.replace(/^\[|\]$/g, "");
}

export class Dial {
  /** When the handshake started, or infinity while no socket has connected. */
  connectedAtMs = Number.POSITIVE_INFINITY;
  /** Resolves to `undefined` if the dial times out or is cancelled. */
  readonly result: Promise<Connection | undefined>;
  readonly #startedAtMs = performance.now();
  /** The first is the winner, or else the oldest, whose path may only be slow. Only its failure ends the dial. */
  #sockets: net.Socket[] = [];
  readonly #unneededTimer = setTimeout(() => this.cancel(), UNNEEDED_TIMEOUT_MS).unref();
  #raceTimer: NodeJS.Timeout | undefined;
  #nextOpen: NodeJS.Immediate | undefined;
  #isCancelled = false;

  constructor(target: Target, secureContext: tls.SecureContext, owner: Owner) {
    const timeout = setTimeout(() => this.cancel(), DIAL_TIMEOUT_MS).unref();
    this.result = new Promise<Connection>((resolve, reject) => {
      const open = () => {
        if (this.#sockets.length === SOCKETS_MAX) this.#sockets.splice(1, 1)[0]?.destroy();
        const socket = connect(target, secureContext).setNoDelay().unref();
        this.#sockets.push(socket);
        socket.once("connect", () => this.#onConnected(socket));
        establish(target.url, socket, owner).then(resolve, (error) => {
          if (socket === this.#sockets[0]) reject(error);
        });
        this.#raceTimer = setTimeout(() => {
          // After a blocked event loop, timers run before the event of a socket that has connected.
          this.#nextOpen = setImmediate(open);
        }, this.#raceDelayMs()).unref();
      };
      open();
    })
      .catch((error) => {
        this.#endRace();
        if (this.#isCancelled) return undefined;
        throw error;
      })
      .finally(() => clearTimeout(timeout));
  }

  /** Records that a request is waiting for a connection. */
  markNeeded(): void {
    if (this.connectedAtMs === Number.POSITIVE_INFINITY) this.#unneededTimer.refresh();
  }

  cancel(): void {
    this.#isCancelled = true;
    this.#endRace();
  }

  /** A socket starts TLS in its own `connect` event, so the losers send nothing. */
  #onConnected(winner: net.Socket): void {
    this.connectedAtMs = performance.now();
    this.#endRace(winner);
    this.#sockets = [winner];
  }

  #endRace(winner?: net.Socket): void {
    clearTimeout(this.#raceTimer);
    clearImmediate(this.#nextOpen);
    clearTimeout(this.#unneededTimer);
    for (const socket of this.#sockets) {
      if (socket !== winner) socket.destroy();
    }
  }

  #raceDelayMs(): number {
    const isBackingOff = performance.now() - this.#startedAtMs >= RACE_BACKOFF_AFTER_MS;
    return (isBackingOff ? RACE_BACKOFF_INTERVAL_MS : RACE_INTERVAL_MS) * (0.8 + 0.4 * Math.random());
  }
}

function connect({ url, address }: Target, secureContext: tls.SecureContext): net.Socket {
  if (url.protocol === "http:") return net.connect({ host: address, port: Number(url.port || 80) });
  return tls.connect({
    host: address,
    port: Number(url.port || 443),
    // The certificate must cover this name, or else the address.
    servername: net.isIP(hostOf(url)) ? undefined : url.hostname,
    // Node.js would accept a common name in place of a DNS name.
    checkServerIdentity: (host, certificate) =>
      tls.checkServerIdentity(host, { ...certificate, subject: { ...certificate.subject, CN: "" } }),
    secureContext,
    // Otherwise NODE_TLS_REJECT_UNAUTHORIZED=0, which may be meant for another service, would disclose the token.
    rejectUnauthorized: true,
    ALPNProtocols: ["h2", "http/1.1"],
  });
}

/** Its error listeners stay attached, because an error event without a listener would end the process. */
function establish(url: URL, socket: net.Socket, owner: Owner): Promise<Connection> {
  return new Promise((resolve, reject) => {
    socket.on("error", reject);
    socket.on("close", () => reject(new Error("the connection was closed during its handshake")));
    const isTls = socket instanceof tls.TLSSocket;
    socket.once(isTls ? "secureConnect" : "connect", () => {
      if (isTls && socket.alpnProtocol === "h2") {
        const session = Http2Connection.openSession(url, socket).on("error", reject);
        session.once("remoteSettings", () => resolve(new Http2Connection(url, session, socket, owner)));
      } else {
        resolve(new Http1Connection(url, socket, owner));
      }
    });
  });
}
