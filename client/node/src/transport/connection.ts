// One connection: HTTP/2 if TLS negotiates it, and otherwise HTTP/1.1.

import * as http from "node:http";
import * as http2 from "node:http2";
import type { Socket } from "node:net";
import { type Exchange, RefusedError, type Request, SilenceError } from "./exchange.js";
import { Liveness } from "./liveness.js";

/** Shorter than the usual limits of proxies and balancers, so that requests rarely meet a closing connection. */
const IDLE_MS_MAX = 25_000;
const STREAMS_MAX = 1_024;
/** A control connection with this many requests is no longer lent. */
const LENDING_REQUESTS_MAX = 4;
/** The status with which a proxy of another cluster refuses a call. */
const MISDIRECTED = 421;
/** The default of 10 MB resets streams in a burst of large replies. */
const HTTP2_MEMORY_MB = 256;

/** What a connection tells its pool. */
export interface Owner {
  onReceived(): void;
  /** The connection has become able or unable to take a request. */
  onChange(connection: Connection): void;
  onMisdirected(connection: Connection): void;
  onSilent(): void;
}

export abstract class Connection {
  readonly exchanges = new Set<Exchange>();
  protected readonly socket: Socket;
  protected readonly owner: Owner;
  readonly #idleTimer = setTimeout(() => this.closeIfIdle(), IDLE_MS_MAX).unref();
  #isRetired = false;

  constructor(socket: Socket, owner: Owner) {
    this.socket = socket;
    this.owner = owner;
    socket.on("close", () => {
      clearTimeout(this.#idleTimer);
      this.retire();
    });
  }

  /** How many requests it can carry at once. */
  protected abstract get capacity(): number;

  /** Sends the request, and sets `withdraw`. Must call `onFinished` when the request's place is free again. */
  protected abstract start(exchange: Exchange, body: string | undefined): void;

  /** Returns `false` if the connection counts as dead for this exchange. */
  protected abstract checkLiveness(exchange: Exchange): boolean;

  get isVacant(): boolean {
    return !this.#isRetired && this.socket.writable && this.exchanges.size < this.capacity;
  }

  /** Whether it would still have most of its room after another request. That never holds for HTTP/1.1. */
  get isLendable(): boolean {
    return (
      this.isVacant && this.exchanges.size < Math.min(LENDING_REQUESTS_MAX, Math.floor(this.capacity / 4))
    );
  }

  get isClosed(): boolean {
    return this.#isRetired && this.exchanges.size === 0;
  }

  send(exchange: Exchange): void {
    exchange.silentMs = 0;
    try {
      this.start(exchange, exchange.request.body?.());
      this.exchanges.add(exchange);
    } catch (error) {
      exchange.fail(error);
      this.retire();
    }
  }

  onTick(ms: number): void {
    for (const exchange of this.exchanges) {
      exchange.silentMs += ms;
      const isAlive = this.checkLiveness(exchange);
      if (!isAlive && !this.#isRetired) {
        this.retire();
        this.owner.onSilent();
      }
      if (!isAlive || isOverdue(exchange)) {
        exchange.fail(new SilenceError(`no response within ${exchange.silentMs} ms`));
        // On a dead path, a full socket buffer could keep the request from ever closing.
        if (!isAlive) this.onFinished(exchange);
      }
    }
  }

  /** Takes no further request, and closes after the last one. */
  retire(): void {
    this.#isRetired = true;
    this.#onChange();
  }

  closeIfIdle(): void {
    if (this.exchanges.size === 0) this.retire();
  }

  protected onResponse(exchange: Exchange, status = 0, contentType = ""): void {
    exchange.status = status;
    exchange.contentType = contentType;
    if (status === MISDIRECTED) this.owner.onMisdirected(this);
  }

  protected onFinished(exchange: Exchange): void {
    if (!exchange.hasEnded) exchange.fail(new Error("the connection was closed"));
    this.exchanges.delete(exchange);
    if (this.exchanges.size === 0) this.#idleTimer.refresh();
    this.#onChange();
  }

  #onChange(): void {
    if (this.isClosed) this.socket.destroy();
    this.owner.onChange(this);
  }
}

export class Http1Connection extends Connection {
  readonly #host: string;
  readonly #agent: http.Agent;

  constructor(url: URL, socket: Socket, owner: Owner) {
    super(socket, owner);
    this.#host = url.host;
    // The agent only parks this socket between requests. It can neither pace connections nor fall back from HTTP/2.
    this.#agent = Object.assign(new http.Agent({ keepAlive: true, maxSockets: 1 }), {
      createConnection: () => socket,
    });
  }

  protected get capacity(): number {
    return 1;
  }

  protected start(exchange: Exchange, body: string | undefined): void {
    const { path } = exchange.request;
    const headers = headersOf(exchange.request);
    headers.host = this.#host;
    const request = http.request({ agent: this.#agent, method: body ? "POST" : "GET", path, headers });
    this.socket.unref();
    exchange.withdraw = () => request.destroy();
    request.on("response", (response) => {
      this.owner.onReceived();
      this.onResponse(exchange, response.statusCode, response.headers["content-type"]);
      response.setEncoding("utf8");
      response.on("data", (text) => exchange.onData(text));
      response.on("end", () => exchange.onEnd());
    });
    request.on("error", exchange.fail);
    // The agent takes the socket back directly after this event, and a response may still deliver its end.
    request.on("close", () => queueMicrotask(() => this.onFinished(exchange)));
    request.end(body);
  }

  protected checkLiveness(exchange: Exchange): boolean {
    return !isOverdue(exchange);
  }
}

export class Http2Connection extends Connection {
  readonly #host: string;
  readonly #session: http2.ClientHttp2Session;
  readonly #liveness = new Liveness(() => this.#ping());
  #capacity = 0;

  /** The session must have received the server's settings. */
  constructor(url: URL, session: http2.ClientHttp2Session, socket: Socket, owner: Owner) {
    super(socket, owner);
    this.#host = url.host;
    this.#session = session;
    this.#onSettings(session.remoteSettings);
    session.on("remoteSettings", (settings) => this.#onSettings(settings));
    session.on("goaway", () => this.retire());
    session.on("close", () => this.retire());
  }

  static openSession(url: URL, socket: Socket): http2.ClientHttp2Session {
    return http2.connect(url, {
      createConnection: () => socket,
      maxSessionMemory: HTTP2_MEMORY_MB,
      settings: { enablePush: false },
    });
  }

  protected get capacity(): number {
    return this.#session.destroyed ? 0 : this.#capacity;
  }

  override onTick(ms: number): void {
    if (this.exchanges.size > 0) this.#liveness.onTick(ms);
    super.onTick(ms);
  }

  protected start(exchange: Exchange, body: string | undefined): void {
    const headers = headersOf(exchange.request);
    headers[":method"] = body ? "POST" : "GET";
    // The default omits the brackets of an IPv6 address.
    headers[":authority"] = this.#host;
    headers[":path"] = exchange.request.path;
    const stream = this.#session.request(headers);
    exchange.withdraw = () => stream.close(http2.constants.NGHTTP2_CANCEL);
    stream.setEncoding("utf8");
    stream.on("response", (response) => {
      this.#onReceived();
      this.onResponse(exchange, response[":status"], response["content-type"]);
    });
    stream.on("data", (text: string) => {
      this.#onReceived();
      exchange.onData(text);
    });
    stream.on("end", () => {
      // A stream also ends when its connection breaks.
      if (exchange.status !== 0 && !stream.rstCode) exchange.onEnd();
    });
    stream.on("error", (error) => {
      const isRefused = stream.rstCode === http2.constants.NGHTTP2_REFUSED_STREAM;
      exchange.fail(isRefused ? new RefusedError("the server refused the HTTP/2 stream") : error);
      // For example, the connection has used up its stream ids.
      this.retire();
    });
    stream.on("close", () => this.onFinished(exchange));
    stream.end(body);
  }

  protected checkLiveness({ request }: Exchange): boolean {
    // A short call needs the verdict before its retry. A long poll can afford fewer pings.
    return this.#liveness.check(request.pollMs > 0 ? request.timeoutMs : request.timeoutMs / 2);
  }

  #onSettings({ maxConcurrentStreams = STREAMS_MAX }: http2.Settings): void {
    // With a capacity of 0, the pool would open connections without end.
    this.#capacity = Math.max(1, Math.min(maxConcurrentStreams, STREAMS_MAX));
  }

  #onReceived(): void {
    this.#liveness.reset();
    this.owner.onReceived();
  }

  #ping(): void {
    if (this.#session.destroyed) return;
    this.#session.ping((error) => {
      if (!error) this.#onReceived();
    });
  }
}

function isOverdue({ silentMs, request }: Exchange): boolean {
  return silentMs >= request.pollMs + request.timeoutMs;
}

function headersOf({ token, clusterId }: Request): http.OutgoingHttpHeaders {
  const headers: http.OutgoingHttpHeaders = { "content-type": "application/json" };
  if (token) headers.authorization = `Bearer ${token}`;
  if (clusterId) headers["lockstep-cluster-id"] = clusterId;
  return headers;
}
