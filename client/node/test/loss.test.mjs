// Losing a session under running blocks.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { LockLostError } from "lockstep-client";
import { TestServer } from "lockstep-client/testing";
import { startBalancer } from "./balancer.mjs";
import { until } from "./cluster.mjs";

const EXPIRE = "/v1/expire-session";
const CLOSE = "/v1/close-session";
const KEEP_ALIVE = "/v1/keep-alive";
const KEPT = "lost lock is still kept";
const TTL_MS = 3_000;

let server;
let rival;
let names = 0;
before(async () => {
  server = await TestServer.start();
  rival = server.client({ ttlMs: 60_000, logger: { warn() {} } });
});
after(() => server?.close());

/** `passDeadline` moves only the client's clock, so the cluster keeps the session, as it does in an outage. */
async function setUp(t, options = {}) {
  const balancer = await startBalancer(t, server);
  const warnings = [];
  const logger = { warn: (line) => warnings.push(line) };
  const client = server.client({ proxy: balancer.proxy, ttlMs: TTL_MS, logger, ...options });
  t.after(() => void client.close());
  const monotonicNow = performance.now.bind(performance);
  const passDeadline = () => t.mock.method(performance, "now", () => monotonicNow() + TTL_MS);
  const count = (path) => balancer.paths.filter((each) => each === path).length;
  const endings = () => balancer.paths.filter((path) => path === EXPIRE || path === CLOSE);

  /** Starts work that ignores its signal. `finish` ends it, and waits for the block's error. */
  async function startBlock(names, lockOptions) {
    const block = {};
    const work = (held) => new Promise((resolve) => Object.assign(block, { held, resolve }));
    const running = Array.isArray(names)
      ? client.withLocks(names, work, lockOptions)
      : client.withLock(names, work, lockOptions);
    const rejected = assert.rejects(running, LockLostError);
    await until(() => block.held);
    t.after(() => block.resolve());
    const finish = () => {
      block.resolve();
      return rejected;
    };
    return { signal: block.held.signal, held: block.held, finish };
  }

  /** Resolves when the client has noticed the loss by itself. */
  function lose({ signal }) {
    passDeadline();
    return until(() => signal.aborted);
  }

  const name = `/ls/test/lock${++names}`;
  return { client, balancer, warnings, name, startBlock, passDeadline, lose, count, endings };
}

async function holderCount(name) {
  return (await rival.get(name)).holderCount;
}

function untilFree(name) {
  return until(async () => (await holderCount(name)) === 0);
}

test("a block keeps its lock through an outage, with one warning, until it ends", async (t) => {
  const { name, startBlock, warnings, endings } = await setUp(t);
  const block = await startBlock([`${name}/a`, `${name}/b`]);
  await server.outage(() => once(block.signal, "abort"));
  await sleep(9_000);
  assert.ok(!warnings.some((line) => line.includes(KEPT)));
  await sleep(2_000);
  assert.deepEqual([block.held.isHeld, await holderCount(`${name}/a`), endings()], [false, 1, []]);
  await block.finish();
  assert.deepEqual([await holderCount(`${name}/a`), endings()], [0, [EXPIRE, CLOSE]]);
  const kept = warnings.filter((line) => line.includes(KEPT));
  assert.equal(kept.length, 1);
  assert.ok(kept[0].includes(`${name}/a, ${name}/b`), kept[0]);
});

test("the other holds and waits end one by one beside a slow block", async (t) => {
  const { client, name, startBlock, lose, endings } = await setUp(t);
  const slow = await startBlock(name);
  const medium = await startBlock(`${name}/medium`);
  await client.acquire(`${name}/explicit`);
  let terms = 0;
  const stubborn = () => ++terms && sleep(60_000, null, { signal: t.signal });
  client.lead(`${name}/election`, stubborn).catch(() => {});
  await rival.acquire(`${name}/busy`);
  const waiting = client.acquire(`${name}/busy`);
  await until(async () => terms === 1 && (await rival.get(`${name}/busy`)).waiterCount === 1);
  await lose(slow);
  await untilFree(`${name}/explicit`);
  await untilFree(`${name}/election`);
  await server.revoke(`${name}/busy`);
  await waiting;
  await medium.finish();
  assert.deepEqual([await holderCount(`${name}/medium`), await holderCount(name), endings()], [0, 1, []]);
});

test("blocks that end before a renewal return at once, and release nothing singly", async (t) => {
  const { client, balancer, name, startBlock, lose, count, endings } = await setUp(t);
  const first = await startBlock(name);
  const last = await startBlock(`${name}/last`);
  await client.acquire(`${name}/explicit`);
  balancer.blocked = KEEP_ALIVE;
  balancer.ignored = EXPIRE;
  await lose(first);
  await first.finish();
  await sleep(100);
  assert.deepEqual(endings(), []);
  assert.equal(await Promise.race([last.finish(), sleep(1_000, "waiting")]), undefined);
  await until(() => endings().length > 0);
  assert.deepEqual([endings()[0], count("/v1/release"), count("/v1/release-batch")], [EXPIRE, 0, 0]);
  delete balancer.ignored;
});

test("a release that was pending at the loss is still delivered", async (t) => {
  const { client, balancer, name, startBlock, lose } = await setUp(t);
  const block = await startBlock(name);
  const lock = await client.acquire(`${name}/explicit`);
  balancer.blocked = "/v1/release";
  void lock.release();
  await lose(block);
  await sleep(TTL_MS);
  delete balancer.blocked;
  await untilFree(lock.name);
  assert.equal(await holderCount(name), 1);
});

test("lost holds keep their lock-delays, and the last one starts with an expiry", async (t) => {
  const { name, startBlock, lose, endings } = await setUp(t);
  const early = await startBlock(`${name}/early`, { lockDelayMs: 1_500 });
  const last = await startBlock(name, { lockDelayMs: 1_500 });
  await lose(last);
  await sleep(TTL_MS);
  for (const block of [early, last]) {
    const startMs = performance.now();
    await block.finish();
    await rival.acquire(block.held.name, { timeoutMs: 8_000 });
    const elapsedMs = performance.now() - startMs;
    assert.ok(elapsedMs > 1_400 && elapsedMs < 3_000, `${elapsedMs}`);
  }
  assert.deepEqual(endings(), [EXPIRE]);
});

for (const isNoticed of [true, false]) {
  test(`a close ${isNoticed ? "after" : "just before"} the loss's timer keeps the lock, and then expires it`, async (t) => {
    const { client, name, startBlock, passDeadline, lose, warnings, endings } = await setUp(t);
    const block = await startBlock(name);
    const other = await startBlock(`${name}/other`);
    if (isNoticed) await lose(other);
    else passDeadline();
    assert.equal(block.held.isHeld, false);
    await client.close();
    await other.finish();
    assert.ok(warnings.some((line) => line.includes("close is still pending") && line.includes(name)));
    await sleep(TTL_MS);
    assert.equal(await holderCount(name), 1);
    await block.finish();
    assert.deepEqual(endings(), [EXPIRE, CLOSE]);
  });
}

test("a revoked hold, or one past its max-hold, does not keep the session", async (t) => {
  const { name, startBlock, lose, endings } = await setUp(t);
  const revoked = await startBlock(name);
  await startBlock(`${name}/limited`, { maxHoldMs: 9_000 });
  await lose(revoked);
  await server.revoke(name);
  assert.deepEqual(endings(), []);
  await until(() => endings().includes(CLOSE));
});

test("the renewals stop, without a warning, once the cluster has ended the session", async (t) => {
  const { balancer, name, startBlock, warnings, count } = await setUp(t);
  const block = await startBlock(name);
  balancer.blocked = KEEP_ALIVE;
  await untilFree(name);
  delete balancer.blocked;
  await sleep(1_000);
  const renewals = count(KEEP_ALIVE);
  await sleep(9_500);
  assert.equal(count(KEEP_ALIVE), renewals);
  assert.ok(!warnings.some((line) => line.includes(KEPT)));
  await block.finish();
});

test("work does not start on a lock that was lost directly after its grant", async (t) => {
  const { client, name, passDeadline } = await setUp(t, { listener: { onAcquire: () => passDeadline() } });
  await assert.rejects(client.withLock(name, assert.fail), LockLostError);
  await untilFree(name);
});

const UNCOVERED = {
  lead: (client, name, work) => client.lead(`${name}/partitions`, work),
  partitions: (client, name, work) => client.partitions(name, 1, work),
};

for (const [kind, run] of Object.entries(UNCOVERED)) {
  test(`the work of ${kind} keeps no lost lock`, async (t) => {
    const { client, name, lose, endings } = await setUp(t);
    const locks = [];
    const work = (lock) => locks.push(lock) && sleep(60_000, null, { signal: t.signal });
    run(client, name, work).catch(() => {});
    await until(() => locks.length === 1);
    await lose(locks[0]);
    await until(() => endings().includes(CLOSE));
    assert.deepEqual(endings(), [EXPIRE, CLOSE]);
  });
}
