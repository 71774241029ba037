// Acquires and releases locks in a closed loop with etcd3 or Lockstep's Node.js library, for `versus`.
//
// It runs an async loop for each lock name. ../src/library.rs describes its arguments and its output.

import { setTimeout as sleep } from "node:timers/promises";
import { Etcd3 } from "etcd3";
import { Client } from "../../../client/node/dist/index.js";

const RETRY_DELAY_MS = 100;
const REPORT_INTERVAL_MS = 100;

/** @typedef {(name: string) => Promise<void>} Pair Acquires the named lock, and releases it. */

/** @type {Record<string, (endpoint: string, ttlSeconds: number) => Promise<Pair>>} */
const libraries = {
  async etcd(endpoint, ttlSeconds) {
    const client = new Etcd3({ hosts: endpoint });
    return (name) => client.lock(name).ttl(ttlSeconds).do(async () => {});
  },

  // The transaction of etcd3's lock, without a new lease for each acquire.
  async "etcd-lease"(endpoint, ttlSeconds) {
    const client = new Etcd3({ hosts: endpoint });
    const lease = await client.lease(ttlSeconds).grant();
    return async (name) => {
      const put = client.put(name).value("").lease(lease);
      const { succeeded } = await client.if(name, "Create", "==", 0).then(put).commit();
      if (!succeeded) throw new Error(`${name} is held`);
      await client.delete().key(name);
    };
  },

  async lockstep(endpoint, ttlSeconds) {
    const client = new Client({ proxy: endpoint, ttlMs: ttlSeconds * 1000, env: {} });
    return (name) => client.withLock(name, async () => {});
  },
};

/** @type {{ done: number, errors: number, last_error?: string }} */
const totals = { done: 0, errors: 0 };

/** @type {(pair: Pair, name: string) => Promise<never>} */
async function repeat(pair, name) {
  for (;;) {
    try {
      await pair(name);
      totals.done++;
    } catch (error) {
      totals.errors++;
      totals.last_error = String(error);
      await sleep(RETRY_DELAY_MS);
    }
  }
}

const [library, endpoints, ttl, ...names] = process.argv.slice(2);
const pairs = await Promise.all(endpoints.split(",").map((endpoint) => libraries[library](endpoint, Number(ttl))));
for (const [index, name] of names.entries()) repeat(pairs[index % pairs.length], name);
// Unlike `console.log`, this ends the process if the output is closed.
setInterval(() => process.stdout.write(`${JSON.stringify(totals)}\n`), REPORT_INTERVAL_MS);
