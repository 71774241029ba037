// Lets the concurrent acquires, or releases, of one session share a request. See docs/design/http-clients.md.
//
// Each call keeps its own `Exchange`, which gets its result as if it were a response. A batch collects the calls of
// one turn of the event loop, and those that arrive while it waits for a connection.

import { setImmediate } from "node:timers";
import { METHODS, type Replies } from "../protocol.js";
import type { Scope } from "../scope.js";
import { Exchange, RefusedError } from "./exchange.js";
import type { Peer } from "./peer.js";
import { parseReply, Rejection } from "./response.js";

const CALLS_MAX = 64;
/** A batch of this size is full. The rest of the proxy's 16 KiB has room for any valid call. */
const FULL_BYTES = 13 << 10;
/** How long a long poll counts as a sign of concurrent calls. After that, it is probably waiting for its lock. */
const POLL_RECENT_MS = 2;
const PAUSE_MS_MIN = 1_000;
const PAUSE_MS_MAX = 60_000;
/** The proxy waits these out for a single call, but returns them in a batch. */
const TRANSIENT_REASONS = ["OVERLOADED", "MOVING"];

export type BatchMethod = "acquire-batch" | "release-batch";

interface Call {
  exchange: Exchange;
  order: number;
}

/** The calls for one batch, until it is encoded. */
interface Collection {
  peer: Peer;
  calls: Set<Call>;
  batch?: Exchange;
}

/** Wraps a response that a single call may well not get, so it is no reason to leave the proxy or to log a retry. */
export class RepeatAloneError extends Error {
  constructor(cause: unknown) {
    super("the call must be repeated outside a batch", { cause });
  }
}

/** Stops a client's batches after one has failed. A load balancer may refuse them all, in any way. */
export class BatchPause {
  #durationMs = 0;
  #endsAtMs = 0;
  /** Whether a batch has succeeded, and none has failed since. */
  #isWorking = false;

  /** Only acquires find out whether batches work, because a release in a failed batch cannot reveal a loss. */
  allows(method: BatchMethod): boolean {
    return this.#isWorking || (method === "acquire-batch" && performance.now() >= this.#endsAtMs);
  }

  onSuccess(): void {
    this.#isWorking = true;
    this.#durationMs = 0;
  }

  onFailure(): void {
    if (!this.allows("acquire-batch")) return;
    this.#isWorking = false;
    this.#durationMs = Math.min(Math.max(2 * this.#durationMs, PAUSE_MS_MIN), PAUSE_MS_MAX);
    this.#endsAtMs = performance.now() + this.#durationMs;
  }
}

export class Batcher {
  readonly #method: BatchMethod;
  readonly #pause: BatchPause;
  readonly #closed: Scope;
  #next: Collection | undefined;
  /** The latest request, while it is unanswered. Until `#busyUntilMs`, further calls join a batch. */
  #latest: Exchange | undefined;
  #busyUntilMs = 0;
  /** The callers of a batch tend to return together. If the first went ahead alone, they would need two requests. */
  #wasLatestBatch = false;

  constructor(method: BatchMethod, pause: BatchPause, closed: Scope) {
    this.#method = method;
    this.#pause = pause;
    this.#closed = closed;
  }

  /** Sends a first attempt. `order` is its request id, unless it gets one as it is encoded. */
  submit(peer: Peer, exchange: Exchange, order = 0): void {
    if (this.#expectsOthers && this.#pause.allows(this.#method)) this.#join(peer, { exchange, order });
    else this.#start(peer, exchange);
  }

  get #expectsOthers(): boolean {
    if (this.#next || this.#wasLatestBatch) return true;
    return this.#latest !== undefined && performance.now() < this.#busyUntilMs;
  }

  #start(peer: Peer, exchange: Exchange, isBatch = false): void {
    this.#latest = exchange;
    this.#wasLatestBatch = isBatch;
    exchange.onEnded = () => {
      if (this.#latest === exchange) this.#latest = undefined;
    };
    peer.submit(exchange);
    this.#busyUntilMs = exchange.request.pollMs > 0 ? performance.now() + POLL_RECENT_MS : Infinity;
  }

  #join(peer: Peer, call: Call): void {
    const collection = this.#next?.peer === peer ? this.#next : this.#collect(peer);
    collection.calls.add(call);
    call.exchange.withdraw = () => {
      if (!collection.calls.delete(call) || collection.calls.size > 0) return;
      this.#seal(collection);
      collection.batch?.fail(undefined);
    };
  }

  #collect(peer: Peer): Collection {
    const collection = { peer, calls: new Set<Call>() };
    this.#next = collection;
    setImmediate(() => void this.#send(collection));
    return collection;
  }

  /** Ends a collection, and returns its calls in order. */
  #seal(collection: Collection): Call[] {
    if (this.#next === collection) this.#next = undefined;
    const calls = [...collection.calls].sort((a, b) => a.order - b.order);
    collection.calls.clear();
    return calls;
  }

  async #send(collection: Collection): Promise<void> {
    const { peer } = collection;
    const [first, second] = collection.calls;
    if (!first || !second || !this.#pause.allows(this.#method)) {
      for (const { exchange } of this.#seal(collection)) this.#start(peer, exchange);
      return;
    }
    let sent: Call[] | undefined;
    const body = () => {
      const unsent = this.#seal(collection);
      const bodies = encode(unsent);
      sent = unsent.splice(0, bodies.length);
      for (const call of unsent) this.#join(peer, call);
      return `{"calls":[${bodies.join(",")}]}`;
    };
    const path = `/v1/${this.#method}`;
    const { token, clusterId, timeoutMs } = first.exchange.request;
    const { isControl, isUrgent } = METHODS[this.#method];
    const batch = new Exchange({ path, token, clusterId, body, isControl, isUrgent, pollMs: 0, timeoutMs });
    collection.batch = batch;
    this.#start(peer, batch, true);
    this.#closed.subscribe(batch.fail);
    try {
      const text = await batch.read();
      this.#distribute(batch, text, sent ?? []);
      this.#pause.onSuccess();
    } catch (failure) {
      if (sent && !(failure instanceof RefusedError)) this.#pause.onFailure();
      for (const { exchange } of sent ?? this.#seal(collection)) exchange.fail(failure);
    } finally {
      this.#closed.unsubscribe(batch.fail);
    }
  }

  #distribute(batch: Exchange, text: string, sent: Call[]): void {
    let results: Replies[BatchMethod]["results"];
    try {
      results = parseReply(this.#method, batch, text).results;
      if (results.length !== sent.length || !results.every(({ reply, error }) => reply ?? error)) {
        throw new Error("the response lacks a result for each call");
      }
    } catch (failure) {
      throw new RepeatAloneError(failure);
    }
    for (const [index, { reply, error }] of results.entries()) {
      const { exchange } = sent[index] as Call;
      if (error && TRANSIENT_REASONS.includes(error.reason)) {
        exchange.fail(new RepeatAloneError(new Rejection(error)));
      } else {
        exchange.status = error?.status ?? 200;
        exchange.batchResult = error ?? reply;
        exchange.onEnd();
      }
    }
  }
}

/** Returns the bodies of the first calls, as many as fit in a batch. A call counts as sent once it is encoded. */
function encode(calls: Call[]): string[] {
  const bodies: string[] = [];
  let bytes = 0;
  for (const { exchange } of calls) {
    if (bodies.length === CALLS_MAX || bytes >= FULL_BYTES) break;
    const body = exchange.request.body?.(true) ?? "";
    bodies.push(body);
    bytes += Buffer.byteLength(body) + ",".length;
  }
  return bodies;
}
