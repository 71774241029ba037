// A client for unit tests. Only its transport is fake, so arguments, errors and signals behave as in production.

import { Client, type InternalOptions, TRANSPORT } from "./client.js";
import { FakeTransport } from "./fake/transport.js";
import { parseName } from "./name.js";
import { type ClientOptions, resolveSettings } from "./settings.js";

/**
 * A `Client` that keeps its locks in memory, and needs no server. Two fakes share no locks.
 *
 * It supports locks in all modes, sets, leases, `lead` and `get`, and ignores `lockDelayMs`.
 * Watches, observers, partitions and `check` reject with `LockstepError`; use {@link TestServer} for those.
 */
export class FakeClient extends Client {
  readonly #transport: FakeTransport;

  /** Creates a client whose locks are all free. It ignores the environment. */
  constructor(options: Pick<ClientOptions, "clientId" | "logger" | "listener"> = {}) {
    const transport = new FakeTransport(resolveSettings({ ...options, env: {} }));
    const internal: InternalOptions = { [TRANSPORT]: transport };
    super(internal);
    this.#transport = transport;
  }

  /**
   * Makes a lock busy: a client named `other` takes it, and any current holder loses it as with {@link lose}.
   *
   * @returns A function that frees the lock.
   * @throws `InvalidArgumentError` if the name is invalid.
   */
  occupy(name: string): () => void {
    parseName(name);
    return this.#transport.occupy(name);
  }

  /**
   * Ends all holds of a lock. A holder's signal aborts at once, but a lease notices only when it is renewed or released.
   *
   * @throws `InvalidArgumentError` if the name is invalid.
   */
  lose(name: string): void {
    const free = this.occupy(name);
    free();
  }
}
