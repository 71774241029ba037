// Chooses the address that gets requests. Every address of every proxy is a candidate.
//
// A lookup shares the thread pool with the application, so a request waits for one only if no address is known.

import { ADDRCONFIG, promises as dns } from "node:dns";
import { isIP } from "node:net";
import type { Settings } from "../settings.js";
import { waitAtMost } from "../time.js";
import { hostOf } from "./dial.js";
import { SilenceError } from "./exchange.js";
import { Peer } from "./peer.js";

const LOOKUP_INTERVAL_MS_MIN = 500;
/** Applies instead to a name that has never been resolved, and that no request needs yet. */
const STANDBY_LOOKUP_INTERVAL_MS = 10_000;

/** One entry of the `proxy` option. */
export class Endpoint {
  readonly url: URL;
  /** The first is in use. Empty until the name has been resolved. */
  peers: Peer[] = [];
  readonly #settings: Settings;
  #lookup: Promise<void> = Promise.resolve();
  #nextLookupAtMs = 0;

  constructor(url: URL, settings: Settings) {
    this.url = url;
    this.#settings = settings;
    if (isIP(hostOf(url))) {
      this.#setAddresses([hostOf(url)]);
      this.#nextLookupAtMs = Infinity;
    }
  }

  async firstPeer(timeoutMs: number): Promise<Peer> {
    await waitAtMost(timeoutMs, this.resolve());
    if (!this.peers[0]) throw new SilenceError(`no response to a DNS lookup within ${timeoutMs} ms`);
    return this.peers[0];
  }

  /** Shares a lookup that is running or recent. After a failure, the known addresses stay. */
  resolve(): Promise<void> {
    if (performance.now() >= this.#nextLookupAtMs) this.#lookup = this.#lookUp();
    return this.#lookup;
  }

  async #lookUp(): Promise<void> {
    this.#nextLookupAtMs = Infinity;
    try {
      const found = await dns.lookup(this.url.hostname, { all: true, hints: ADDRCONFIG });
      // IPv4 comes first, because a proxy on `localhost` or `0.0.0.0` refuses IPv6.
      const sorted = arrange(found, this.#settings).sort((a, b) => a.family - b.family);
      this.#setAddresses(sorted.map(({ address }) => address));
    } finally {
      this.#nextLookupAtMs = performance.now() + LOOKUP_INTERVAL_MS_MIN;
    }
  }

  /** New addresses come first, because an old one has just failed. */
  #setAddresses(addresses: string[]): void {
    const added = new Set(addresses);
    const kept: Peer[] = [];
    for (const peer of this.peers) {
      if (added.delete(peer.address)) kept.push(peer);
      else peer.shutDown(new Error("the name no longer has this address"));
    }
    this.peers = [...added].map((address) => new Peer({ url: this.url, address }, this.#settings));
    this.peers.push(...kept);
  }
}

export class Candidates {
  /** The first is in use. */
  readonly #endpoints: Endpoint[];
  #nextStandbyLookupAtMs = 0;

  constructor(settings: Settings) {
    this.#endpoints = arrange(settings.proxies, settings).map((url) => new Endpoint(url, settings));
  }

  get current(): Endpoint {
    return this.#endpoints[0] as Endpoint;
  }

  get count(): number {
    return this.#endpoints.reduce((sum, { peers }) => sum + Math.max(1, peers.length), 0);
  }

  /** Resolves the names without an address, because a failover during a DNS outage could not. */
  resolveUnknown(): void {
    if (performance.now() < this.#nextStandbyLookupAtMs) return;
    this.#nextStandbyLookupAtMs = performance.now() + STANDBY_LOOKUP_INTERVAL_MS;
    for (const endpoint of this.#endpoints) {
      if (endpoint.peers.length === 0) endpoint.resolve().catch(() => {});
    }
  }

  /** Moves to the next candidate, unless another call already has. `peer` is absent after a failed lookup. */
  onFailure(endpoint: Endpoint, peer: Peer | undefined): void {
    if (endpoint !== this.current || peer !== endpoint.peers[0]) return;
    rotate(endpoint.peers);
    rotate(this.#endpoints);
    endpoint.resolve().catch(() => {});
    // Its addresses may be as old as the client.
    this.current.resolve().catch(() => {});
  }

  close(reason: Error): void {
    for (const peer of this.#endpoints.flatMap(({ peers }) => peers)) peer.shutDown(reason);
  }
}

/** Returns a copy in the order in which this client tries them. A random one spreads a fleet, also after a failure. */
function arrange<T>(candidates: readonly T[], { keepProxyOrder }: Settings): T[] {
  if (keepProxyOrder) return [...candidates];
  const ranked = candidates.map((candidate) => ({ candidate, rank: Math.random() }));
  return ranked.sort((a, b) => a.rank - b.rank).map(({ candidate }) => candidate);
}

function rotate<T>(list: T[]): void {
  list.push(...list.splice(0, 1));
}
