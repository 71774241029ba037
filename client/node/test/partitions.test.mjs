//! Partitions against real servers. The conformance suite covers mixed groups, and faults of proxies and nodes.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer, request } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pipeline } from "node:stream";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import {
  ClosedError,
  InvalidArgumentError,
  LockLostError,
  PermissionDeniedError,
  partitionOf,
} from "lockstep-client";
import { TestServer } from "lockstep-client/testing";
import { quotaOf, toMembers } from "../dist/partitions/group.js";
import { startSecuredCluster, until } from "./cluster.mjs";

const directory = mkdtempSync(join(tmpdir(), "lockstep-partitions-"));
let server;
let cluster;
let secured;

before(async () => {
  server = await TestServer.start();
  cluster = await startSecuredCluster(directory);
  secured = {
    proxy: cluster.proxy,
    tls: { caFile: join(directory, "certs/ca.crt") },
    tokenFile: join(directory, "shop.token"),
  };
});
after(async () => {
  await server?.close();
  await cluster?.close();
  rmSync(directory, { recursive: true });
});

/** With `isStubborn`, work ends only after `unblock`. */
function startWorker(t, name, count, { isStubborn, ...options } = {}) {
  const shutdown = new AbortController();
  const worker = { owned: new Set(), starts: 0, warnings: [] };
  const unblocked = new Promise((resolve) => {
    worker.unblock = resolve;
  });
  async function work(partition) {
    worker.starts++;
    worker.owned.add(partition);
    await once(partition.signal, "abort");
    if (isStubborn) await unblocked;
    worker.owned.delete(partition);
    partition.signal.throwIfAborted();
  }
  worker.client = server.client({ logger: { warn: (line) => worker.warnings.push(line) }, ...options });
  worker.done = worker.client.partitions(name, count, work, { address: "a:80", signal: shutdown.signal });
  worker.leave = () => {
    shutdown.abort();
    return worker.done;
  };
  t.after(async () => {
    worker.unblock();
    await Promise.allSettled([worker.leave()]);
    await worker.client.close();
  });
  return worker;
}

/** Forwards to the proxy. `cut` breaks the calls in progress, and calls of the `blocked` path fail. */
async function startBalancer(t) {
  const balancer = { paths: [], blocked: undefined, cut: () => listener.closeAllConnections() };
  const listener = createServer((incoming, response) => {
    const { url, method, headers } = incoming;
    balancer.paths.push(url);
    if (url === balancer.blocked) return response.writeHead(502).end();
    const upstream = request(new URL(url, server.proxy), { method, headers }, (reply) => {
      pipeline(reply, response.writeHead(reply.statusCode, reply.headers), () => {});
    });
    incoming.pipe(upstream).on("error", () => response.destroy());
    response.on("close", () => upstream.destroy());
  });
  await once(listener.listen(0, "127.0.0.1"), "listening");
  t.after(() => listener.close());
  balancer.proxy = `127.0.0.1:${listener.address().port}`;
  return balancer;
}

test("invalid arguments fail without a request", async () => {
  const client = server.client({ proxy: "127.0.0.48:1" });
  const rejects = (...args) => assert.rejects(client.partitions(...args), InvalidArgumentError);
  for (const count of [0, 1_001, 1.5, NaN, "4", 4n, undefined]) {
    await rejects("/ls/a/b", count, assert.fail);
    assert.throws(() => partitionOf("key", count), InvalidArgumentError);
  }
  for (const name of ["/ls/a", "/ls/a/b/", "/ls/a/".padEnd(502, "x"), undefined]) {
    await rejects(name, 4, assert.fail);
    await assert.rejects(client.observePartitions(name).next(), InvalidArgumentError);
  }
  for (const options of [null, { address: "é".repeat(513) }, { address: 80 }, { lockDelayMs: 1 }]) {
    await rejects("/ls/a/b", 4, assert.fail, options);
  }
  await rejects("/ls/a/b", 4, {});
  for (const key of [42, "\ud800"]) assert.throws(() => partitionOf(key, 4), InvalidArgumentError);
});

test("keys are hashed with CRC-32", () => {
  assert.equal(partitionOf("123456789", 1_000), 0xcbf43926 % 1_000);
  assert.equal(partitionOf("", 7), 0);
});

test("quotas follow the numeric order of members, up to the first with another count", () => {
  const values = [
    "count=05",
    "count=1001",
    "count=5 leaving",
    "count=5 new",
    "count=5",
    "count=6 leaving",
    "count=5",
  ];
  const holders = values.map((value, i) => ({ value, token: 1n, session: `0:${6 + i}`, requestId: 1n }));
  const members = toMembers(holders.reverse());
  const quotas = members.map((member) => `${member.session}=${quotaOf(member, members)}`);
  assert.deepEqual(quotas, ["0:8=0", "0:9=3", "0:10=2", "0:11=0", "0:12=0"]);
});

for (const protocol of ["TLS", "plaintext"]) {
  test(`a worker owns 1,000 partitions and hands over only half, in ${protocol}`, async (t) => {
    const options = protocol === "TLS" ? secured : {};
    const first = startWorker(t, "/ls/shop/large", 1_000, options);
    await until(() => first.owned.size === 1_000);
    const startMs = performance.now();
    const second = startWorker(t, "/ls/shop/large", 1_000, options);
    await until(() => second.owned.size === 500);
    t.diagnostic(`the handover took ${Math.round(performance.now() - startMs)} ms`);
    assert.equal(new Set([...first.owned, ...second.owned].map((it) => it.index)).size, 1_000);
    await first.leave();
    await until(() => second.owned.size === 1_000);
    assert.deepEqual([first.starts, second.starts], [1_000, 1_000]);
    assert.deepEqual([...first.warnings, ...second.warnings], []);
  });
}

test("stuck work keeps its fences until the membership is lost, and shares one warning", async (t) => {
  const stuck = startWorker(t, "/ls/shop/stuck", 50, { isStubborn: true });
  await until(() => stuck.owned.size === 50);
  const left = stuck.leave();
  await until(() => stuck.warnings.length > 0);
  assert.match(stuck.warnings[0], /and 49 more.*still running/);
  assert.ok([...stuck.owned].every((it) => it.isHeld));
  await server.revoke("/ls/shop/stuck/members");
  const next = startWorker(t, "/ls/shop/stuck", 50);
  await until(() => next.owned.size === 50);
  for (const partition of stuck.owned) assert.throws(() => partition.fence, LockLostError);
  assert.equal(await Promise.race([left, sleep(50, "pending")]), "pending");
});

test("work restarts under the same fence, and the listener sees no loss", async () => {
  const events = [];
  const listener = {
    onAcquire: () => events.push("acquire"),
    onRelease: () => events.push("release"),
    onLoss: () => events.push("loss"),
  };
  const client = server.client({ listener, logger: { warn: (line) => events.push(line.split(" ")[1]) } });
  const shutdown = new AbortController();
  const fences = [];
  function work(partition) {
    fences.push(partition.fence);
    if (fences.length === 1) throw Object.create(null);
    if (fences.length === 3) shutdown.abort();
  }
  await client.partitions("/ls/shop/restart", 1, work, { signal: shutdown.signal });
  assert.deepEqual(fences, Array(3).fill(fences[0]));
  assert.deepEqual(events, ["acquire", "acquire", "restarting", "restarting", "release", "release"]);
  assert.deepEqual(getEventListeners(shutdown.signal, "abort"), []);
});

test("a denial or a closed client ends the worker", async (t) => {
  await assert.rejects(startWorker(t, "/ls/other/denied", 2, secured).done, PermissionDeniedError);
  const worker = startWorker(t, "/ls/shop/closed", 2);
  await until(() => worker.owned.size === 2);
  await Promise.all([assert.rejects(worker.done, ClosedError), worker.client.close()]);
  assert.deepEqual(worker.warnings, []);
  assert.equal((await server.client().get("/ls/shop/closed/members")).holderCount, 0);
});

test("a shutdown does not wait for the end of an outage", async (t) => {
  const joined = startWorker(t, "/ls/shop/outage", 2);
  await until(() => joined.owned.size === 2);
  await server.outage(async () => {
    const startMs = performance.now();
    await Promise.all([joined.leave(), startWorker(t, "/ls/shop/outage", 2).leave()]);
    assert.ok(performance.now() - startMs < 6_000);
  });
});

test("a worker whose acquires are refused leaves and joins again", async (t) => {
  const worker = startWorker(t, "/ls/small/quota", 40, { ...secured, ttlMs: 2_000 });
  await until(() => worker.warnings.some((line) => line.includes("could not acquire")));
  await until(() => worker.owned.size === 0);
  await until(() => worker.owned.size > 0);
});

test("a worker stays after broken connections, but leaves if it cannot watch", async (t) => {
  const name = "/ls/shop/broken";
  const observer = server.client();
  // The worker owns one partition, and waits for this one.
  await observer.acquire(`${name}/partitions`, { mode: "semaphore", permits: 2 });
  const balancer = await startBalancer(t);
  const worker = startWorker(t, name, 2, { proxy: balancer.proxy, ttlMs: 2_000 });
  await until(() => worker.owned.size === 1);
  for (let i = 0; i < 2; i++) {
    balancer.cut();
    await sleep(2_500);
  }
  assert.deepEqual([worker.starts, worker.owned.size], [1, 1]);
  const assignments = observer.observePartitions(name);
  const { value: assignment } = await assignments.next();
  await assignments.return();
  assert.deepEqual([assignment.count, assignment.owner(0), assignment.owner(1).value], [2, null, "a:80"]);

  balancer.blocked = "/v1/watch";
  balancer.cut();
  await until(() => balancer.paths.includes("/v1/close-session"));
  assert.match(worker.warnings.join("\n"), /could not watch/);
  balancer.blocked = undefined;
  await until(() => worker.starts === 2);
  await worker.leave();
});
