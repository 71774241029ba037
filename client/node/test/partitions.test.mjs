// Partitions against real servers. The conformance suite covers mixed pools, and faults of proxies and nodes.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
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
import { quotaOf, toMembers } from "../dist/partitions/pool.js";
import { startBalancer } from "./balancer.mjs";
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

/** Work on an index for which `isStubborn` is true ends only after `unblock`. */
function startWorker(t, name, count, { isStubborn, id, ...options } = {}) {
  const shutdown = new AbortController();
  const worker = { owned: new Set(), starts: 0, warnings: [] };
  const unblocked = new Promise((resolve) => {
    worker.unblock = resolve;
  });
  async function work(partition) {
    worker.starts++;
    worker.owned.add(partition);
    await once(partition.signal, "abort");
    if (isStubborn?.(partition.index)) await unblocked;
    worker.owned.delete(partition);
    partition.signal.throwIfAborted();
  }
  worker.client = server.client({ logger: { warn: (line) => worker.warnings.push(line) }, ...options });
  worker.done = worker.client.partitions(name, count, work, { id, address: "a:80", signal: shutdown.signal });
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

async function memberValues(name) {
  const client = server.client();
  const { holders } = await client.get(`${name}/members`);
  await client.close();
  return holders.map(({ value }) => value).join();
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
  for (const id of ["a b", "a\n", "é", "x".repeat(256), 3, null])
    await rejects("/ls/a/b", 4, assert.fail, { id });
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

test("only the earliest member with an id has a quota", () => {
  const cases = [
    { words: ["id=a", "id=a", ""], quotas: [4, 0, 3] },
    { words: ["id=a leaving", "id=a", "id=", "id="], quotas: [0, 0, 4, 3] },
    { words: ["id=a id=b", "id=b stuck=1", "id= id=a"], quotas: [3, 2, 2] },
  ];
  for (const { words, quotas } of cases) {
    const members = toMembers(words.map((rest, i) => ({ value: `count=7 ${rest}`, token: BigInt(i) })));
    assert.deepEqual(
      members.map((member) => quotaOf(member, members)),
      quotas,
    );
  }
});

test("a worker waits for an earlier one with the same id, and logs that once", async (t) => {
  const name = "/ls/shop/ids";
  const first = startWorker(t, name, 6, { id: "a" });
  await until(() => first.owned.size === 6);
  const twin = startWorker(t, name, 6, { id: "a" });
  await until(() => twin.warnings.length > 0);
  const other = startWorker(t, name, 6, { id: "b" });
  await until(() => other.owned.size === 3);
  assert.equal(twin.starts, 0);
  await first.leave();
  await until(() => twin.owned.size === 3);
  assert.match(twin.warnings.join("\n"), /^.*same id.*$/);
});

for (const lock of ["members", "partitions"]) {
  test(`after the loss of ${lock}, stuck work blocks only its own partition`, async (t) => {
    const name = `/ls/shop/hung-${lock}`;
    const worker = startWorker(t, name, 4, { isStubborn: (index) => index === 2, ttlMs: 3_000 });
    await until(() => worker.starts === 4);
    await server.revoke(`${name}/${lock}`);
    await until(() => worker.starts === 7);
    await until(async () => (await worker.client.get(`${name}/partitions`)).holderCount === 4);
    await until(async () => (await memberValues(name)) === "count=4 stuck=2");
    assert.equal(worker.starts, 7);
    worker.unblock();
    await until(() => worker.starts === 8);
    assert.ok([...worker.owned].every((it) => it.isHeld));
    await until(async () => (await memberValues(name)) === "count=4");
  });
}

test("a shutdown frees a slot that waits for stuck work, but the call waits for that work", async (t) => {
  const name = "/ls/shop/deferred";
  const worker = startWorker(t, name, 1, { isStubborn: () => true });
  await until(() => worker.starts === 1);
  await server.revoke(`${name}/members`);
  await until(async () => (await memberValues(name)) === "count=1 stuck=0");
  const left = worker.leave();
  await until(async () => (await memberValues(name)) === "");
  assert.equal(await Promise.race([left, sleep(200, "pending")]), "pending");
  worker.unblock();
  await left;
  assert.equal(worker.starts, 1);
});

test("a worker publishes the lowest 100 indexes of its stuck work", async (t) => {
  const name = "/ls/shop/published";
  const id = "x".repeat(255);
  const worker = startWorker(t, name, 120, { id, isStubborn: () => true });
  await until(() => worker.starts === 120);
  worker.leave();
  const expected = `count=120 id=${id} leaving stuck=${[...Array(100).keys()]}`;
  await until(async () => (await memberValues(name)) === expected);
});

test("failures of work are summarized, and those while stopping separately", async () => {
  const warnings = [];
  const client = server.client({ logger: { warn: (line) => warnings.push(line) } });
  const signal = AbortSignal.timeout(13_000);
  let failures = 0;
  async function work(partition) {
    if (partition.index >= 3) throw new Error(`failure ${++failures}`);
    await once(partition.signal, "abort");
    throw new Error("no checkpoint");
  }
  await client.partitions("/ls/shop/failing", 256, work, { signal });
  assert.equal(warnings.length, 5);
  const [first, ...summaries] = warnings.filter((line) => line.includes("restarting"));
  assert.match(first, /failure 1$/);
  const counts = summaries.map((line) => Number(/latest of (\d+)/.exec(line)[1]));
  assert.equal(1 + counts[0] + counts[1], failures);
  assert.ok(summaries[1].includes(`failure ${failures} `));
  assert.match(warnings.at(-1), /while stopping: Error: no checkpoint .*latest of 2 /);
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
  const stuck = startWorker(t, "/ls/shop/stuck", 50, { isStubborn: () => true });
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
  assert.deepEqual(events, ["acquire", "acquire", "restarting", "release", "release", "restarting"]);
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
  const balancer = await startBalancer(t, server);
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
