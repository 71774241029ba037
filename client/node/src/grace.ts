//! Explains tries that fail after a restore. Their callers would assume that another process does the work.

import { LockBusyError } from "./errors.js";
import type { LockRequest } from "./request.js";
import { keepProcessAlive } from "./time.js";
import type { Transport } from "./transport.js";

const INTERVAL_MS = 60_000;
const READ_TIMEOUT_MS = 1_000;

export class GraceCheck {
  readonly #transport: Transport;
  /** The namespaces that were read in the current interval. */
  readonly #checked = new Set<string>();
  #intervalEndMs = 0;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Logs a namespace's grace period. It reads one lock per namespace and interval, in the background. */
  onBusy({ name, namespace }: LockRequest): void {
    if (performance.now() >= this.#intervalEndMs) {
      this.#intervalEndMs = performance.now() + INTERVAL_MS;
      this.#checked.clear();
    }
    if (this.#checked.has(namespace)) return;
    this.#checked.add(namespace);
    // A script may end right after its try.
    void this.#transport.track(keepProcessAlive(this.#read(name)));
  }

  async #read(name: string): Promise<void> {
    const { body } = await this.#transport.call("get-lock", { name }, { timeoutMs: READ_TIMEOUT_MS });
    if (body.grace_left_ms === 0) return;
    const { message } = new LockBusyError(name, [], body.grace_left_ms);
    this.#transport.log.warn(`${message}; no client gets a lock in its namespace until that ends`);
  }
}
