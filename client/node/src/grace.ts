// Explains tries that fail after a restore. Their callers would assume that another process does the work.

import { LockBusyError } from "./errors.js";
import type { Log } from "./log.js";
import type { LockRequest } from "./request.js";

const INTERVAL_MS = 60_000;

export class GraceWarnings {
  readonly #log: Log;
  /** The namespaces that were logged in the current interval. */
  readonly #logged = new Set<string>();
  #intervalEndMs = 0;

  constructor(log: Log) {
    this.#log = log;
  }

  /** Logs the grace period that made a try fail, once per namespace and interval. */
  onBusy({ name, namespace, graceLeftMs }: LockRequest): void {
    if (graceLeftMs === 0) return;
    if (performance.now() >= this.#intervalEndMs) {
      this.#intervalEndMs = performance.now() + INTERVAL_MS;
      this.#logged.clear();
    }
    if (this.#logged.has(namespace)) return;
    this.#logged.add(namespace);
    const { message } = new LockBusyError(name, [], graceLeftMs);
    this.#log.warn(`${message}; no client gets a lock in its namespace until that ends`);
  }
}
