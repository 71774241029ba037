// One HTTP request and its response, on either version of HTTP.

import { detach } from "../context.js";

/** Limits the unread part of a response. A watcher that falls this far behind resumes from its cursor. */
const UNREAD_CHARS_MAX = 16 << 20;

export interface Request {
  path: string;
  token?: string;
  clusterId?: string;
  /** Called when a connection is ready. Without it, the request is a GET. */
  body?: (isBatched?: boolean) => string;
  /** Whether it keeps or ends a hold. Such requests have their own connections. */
  isControl: boolean;
  /** Whether it may use a control connection to save a handshake. It and its reply must be small. */
  mayBorrow?: boolean;
  /** Whether it overtakes the other requests that wait for a connection. */
  isUrgent: boolean;
  /** How long a healthy proxy may stay silent, because the request is a long poll or a stream. */
  pollMs: number;
  /** How much silence to tolerate beyond that. */
  timeoutMs: number;
}

export class SilenceError extends Error {}

/**
 * Balancers refuse requests routinely, as they replace an HTTP/2 connection. The request may still have executed:
 * HAProxy also reports a proxy that closes its connection without a response in this way.
 */
export class RefusedError extends Error {}

export class Exchange {
  readonly request: Request;
  status = 0;
  contentType = "";
  /** Takes the place of the response's body, if the request was part of a batch. */
  batchResult: object | undefined;
  /** The time since it was queued, was sent or received data. */
  silentMs = 0;
  /** Removes the request from its queue or connection. */
  withdraw: (() => void) | undefined;
  /** Called after the end of the response, or after a failure. */
  onEnded: (() => void) | undefined;
  #unread = "";
  #hasEnded = false;
  #failure: { error: unknown } | undefined;
  #wake: (() => void) | undefined;

  constructor(request: Request) {
    this.request = request;
  }

  get hasEnded(): boolean {
    return this.#hasEnded;
  }

  get isEventStream(): boolean {
    return this.status === 200 && this.contentType.startsWith("text/event-stream");
  }

  /** Returns the whole body, or the next part of an event stream. After the end, returns an empty string. */
  async read(): Promise<string> {
    if (!this.#hasEnded && !(this.#unread && this.isEventStream)) {
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
    }
    if (this.#failure) throw this.#failure.error;
    const text = this.#unread;
    this.#unread = "";
    return text;
  }

  onData(text: string): void {
    this.silentMs = 0;
    this.#unread += text;
    if (this.#unread.length > UNREAD_CHARS_MAX) this.fail(new Error("too much of the response is unread"));
    else if (this.isEventStream) this.#wake?.();
  }

  onEnd(): void {
    this.#hasEnded = true;
    this.onEnded?.();
    this.#wake?.();
  }

  /** Abandons the exchange, unless it has ended. */
  readonly fail = (error: unknown): void => {
    if (this.#hasEnded) return;
    this.#failure = { error };
    this.onEnd();
    // A caller's abort ends up here, and can make the pool open a connection for other requests.
    detach(() => this.withdraw?.());
  };
}
