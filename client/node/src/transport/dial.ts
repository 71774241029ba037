//! Opens one connection. A dial belongs to its pool, so the timeout of a call never discards a handshake.

import * as net from "node:net";
import * as tls from "node:tls";
import { type Connection, Http1Connection, Http2Connection, type Owner } from "./connection.js";

/** Replacing an unanswered connect discards no work, and the kernel's own repeats become too rare. */
const CONNECT_TIMEOUT_MS = 4_000;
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
  readonly startedAtMs = performance.now();
  /** Resolves to `undefined` if the dial times out or is cancelled. */
  readonly result: Promise<Connection | undefined>;
  readonly #socket: net.Socket;
  #isCancelled = false;

  constructor(target: Target, secureContext: tls.SecureContext, owner: Owner) {
    const socket = connect(target, secureContext).setNoDelay().unref();
    this.#socket = socket;
    const timers = [
      setTimeout(() => socket.connecting && this.cancel(), CONNECT_TIMEOUT_MS).unref(),
      setTimeout(() => this.cancel(), DIAL_TIMEOUT_MS).unref(),
    ];
    this.result = establish(target.url, socket, owner)
      .catch((error) => {
        socket.destroy();
        if (this.#isCancelled) return undefined;
        throw error;
      })
      .finally(() => timers.forEach(clearTimeout));
  }

  cancel(): void {
    this.#isCancelled = true;
    this.#socket.destroy();
  }
}

function connect({ url, address }: Target, secureContext: tls.SecureContext): net.Socket {
  if (url.protocol === "http:") return net.connect({ host: address, port: Number(url.port || 80) });
  return tls.connect({
    host: address,
    port: Number(url.port || 443),
    // The certificate must cover this name, or else the address.
    servername: net.isIP(hostOf(url)) ? undefined : url.hostname,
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
        session.once("remoteSettings", () => resolve(new Http2Connection(session, socket, owner)));
      } else {
        resolve(new Http1Connection(url, socket, owner));
      }
    });
  });
}
