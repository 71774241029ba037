// A lock set checks all its locks on each read, at a cost that does not grow with its size.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { LockLostError, UnavailableError } from "lockstep-client";
import { FakeClient, TestServer } from "lockstep-client/testing";
import { startBalancer } from "./balancer.mjs";
import { until } from "./cluster.mjs";

const HOUR_MS = 3_600_000;
const logger = { warn() {} };

let server;
let sets = 0;
before(async () => {
  server = await TestServer.start();
});
after(() => server?.close());

/** Returns a set whose second lock is alone in its session, and has the earlier deadlines. */
async function setUp(t, options, ttlMs = 60_000) {
  const clocks = { monotonicMs: 0, wallMs: 0 };
  const monotonicNow = performance.now.bind(performance);
  const wallNow = Date.now;
  t.mock.method(performance, "now", () => monotonicNow() + clocks.monotonicMs);
  t.mock.method(Date, "now", () => wallNow() + clocks.wallMs);
  const client = server.client({ logger, ttlMs });
  t.after(() => client.close());
  const names = [`/ls/a/set${++sets}`, `/ls/b/set${sets}`];
  await client.withLock(names[1], () => {});
  clocks.monotonicMs = ttlMs / 6;
  clocks.wallMs = ttlMs / 6;
  const set = await client.acquireAll(names, options);
  const assertFencesThrow = (error) => {
    for (const name of names) assert.throws(() => set.fenceOf(name), error);
    assert.equal(set.isHeld, false);
  };
  for (const name of names) assert.ok(set.fenceOf(name) > 0n);
  return { set, names, clocks, assertFencesThrow };
}

test("reading and releasing a set checks the clock a few times per lock", async (t) => {
  const client = new FakeClient({ logger });
  t.after(() => client.close());
  const names = Array.from({ length: 200 }, (_, i) => `/ls/a/${i}`);
  const set = await client.acquireAll(names, { lockDelayMs: 1, maxHoldMs: HOUR_MS });
  const { mock } = t.mock.method(performance, "now");
  const assertLinear = async (work) => {
    mock.resetCalls();
    await work();
    assert.ok(mock.callCount() <= 20 * names.length, `${mock.callCount()} reads of the clock in ${work}`);
  };
  await assertLinear(() => names.map((name) => set.fenceOf(name)));
  await assertLinear(() => names.map(() => set.isHeld && !set.signal.aborted));
  await assertLinear(() => set.release());
});

test("one session's deadline fails every fence before its timer fires", async (t) => {
  const { set, clocks, assertFencesThrow } = await setUp(t);
  clocks.monotonicMs = 60_000;
  assertFencesThrow(LockLostError);
  assert.equal(set.locks[0].isHeld, true);
  assert.equal(set.signal.aborted, true);
});

test("maxHoldMs aborts the signal before its timer fires", async (t) => {
  const { set, clocks, assertFencesThrow } = await setUp(t, { maxHoldMs: 5_000 });
  clocks.monotonicMs += 5_000;
  assert.match(set.signal.reason.message, /maxHoldMs/);
  assertFencesThrow(LockLostError);
});

test("the release of one lock fails every fence", async (t) => {
  const { set, assertFencesThrow } = await setUp(t);
  const released = set.locks[1].release();
  assertFencesThrow(/was released/);
  assert.equal(await released, true);
  assert.equal(set.signal.aborted, false);
});

test("a suspend fails every fence until the cluster has confirmed the locks", async (t) => {
  const { set, names, clocks, assertFencesThrow } = await setUp(t);
  clocks.wallMs = 60_001;
  assertFencesThrow(UnavailableError);
  assert.equal(set.locks[0].isHeld, true);
  await until(() => set.isHeld);
  assert.ok(set.fenceOf(names[0]) > 0n);
});

test("a suspend is noticed after the wall clock was set back", async (t) => {
  const { set, clocks, assertFencesThrow } = await setUp(t, {}, 3_000);
  clocks.wallMs -= HOUR_MS;
  // A keep-alive moves each deadline to the new wall clock. Until then, a step of a minute puts neither in doubt.
  const isInDoubtAfterSuspend = () => {
    clocks.wallMs += 60_000;
    const isInDoubt = set.locks.some((lock) => !lock.isHeld);
    if (!isInDoubt) clocks.wallMs -= 60_000;
    return isInDoubt;
  };
  await until(isInDoubtAfterSuspend);
  assertFencesThrow(UnavailableError);
});

test("a set outlasts its first deadlines", async (t) => {
  const { set, names } = await setUp(t, {}, 3_000);
  const startedAtMs = performance.now();
  await until(() => set.fenceOf(names[0]) && performance.now() - startedAtMs > 3_500);
  assert.equal(await set.release(), true);
});

test("a set of free locks that outlasts its timeout reports its progress, and blames no outage", async (t) => {
  const balancer = await startBalancer(t, server);
  balancer.delayMs = 10;
  const client = server.client({ logger, proxy: balancer.proxy });
  t.after(() => client.close());
  for (const wait of [true, false]) {
    const names = Array.from({ length: 1_000 }, (_, i) => `/ls/a/slow/${wait}/${i}`);
    const options = { timeoutMs: 3_000, wait };
    const message =
      /^acquired [1-9]\d* of 1000 locks before the timeout; raise timeoutMs, or take fewer locks$/;
    await assert.rejects(client.acquireAll(names, options), { name: "UnavailableError", message });
  }
});

test("a set that times out in an outage reports its progress and the cause", async (t) => {
  const balancer = await startBalancer(t, server);
  const listener = { onAcquire: () => Object.assign(balancer, { blocked: "/v1/acquire" }) };
  const client = server.client({ logger, listener, proxy: balancer.proxy, ttlMs: 60_000 });
  t.after(() => client.close());
  await assert.rejects(client.acquireAll(["/ls/a/cut/1", "/ls/a/cut/2"], { timeoutMs: 3_000 }), {
    name: "UnavailableError",
    message: /^acquired 1 of 2 locks before the timeout: .*HTTP status 502/,
  });
});
