// How a client ends a session that has passed its local deadline.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TestServer } from "lockstep-client/testing";
import { startBalancer } from "./balancer.mjs";
import { until } from "./cluster.mjs";

const EXPIRE = "/v1/expire-session";
const CLOSE = "/v1/close-session";
const TTL_MS = 3_000;

let server;
let names = 0;
before(async () => {
  server = await TestServer.start();
});
after(() => server?.close());

/**
 * `passDeadline` moves only the client's clock, so the cluster keeps the session, as it does in an outage.
 * The client's timers notice that within a TTL.
 */
async function setUp(t) {
  const balancer = await startBalancer(t, server);
  const spare = await startBalancer(t, server);
  const reports = [];
  const client = server.client({
    proxy: [balancer.proxy, spare.proxy],
    keepProxyOrder: true,
    ttlMs: TTL_MS,
    logger: { warn: (line) => line.includes("lost") || reports.push(line) },
    listener: { onRetry: (operation) => reports.push(operation) },
  });
  t.after(() => client.close());
  const name = `/ls/test/lock${++names}`;
  const lock = await client.acquire(name);
  const monotonicNow = performance.now.bind(performance);
  const passDeadline = () => t.mock.method(performance, "now", () => monotonicNow() + TTL_MS);
  const endings = () =>
    [...balancer.paths, ...spare.paths].filter((path) => path === EXPIRE || path === CLOSE);
  return { client, balancer, spare, reports, name, lock, passDeadline, endings };
}

test("a lost lock ends as expired, even if its release comes before the timer", async (t) => {
  const { name, lock, passDeadline, endings } = await setUp(t);
  const changes = server.client().watch(name);
  await changes.next();
  passDeadline();
  assert.equal(await lock.release(), false);
  assert.equal((await changes.next()).value.changes[0].ended, "expired");
  await changes.return();
  await until(() => endings().includes(CLOSE));
  assert.deepEqual(endings(), [EXPIRE, CLOSE]);
});

for (const [status, body] of [
  [404, JSON.stringify({ status: 404, reason: "UNSUPPORTED" })],
  [404, "<h1>Not Found</h1>"],
  [403, ""],
  [501, ""],
  [200, "ok"],
]) {
  test(`the close follows a response of ${status} ${body} silently, on the same proxy`, async (t) => {
    const { balancer, spare, reports, passDeadline, endings } = await setUp(t);
    Object.assign(balancer, { blocked: EXPIRE, status, body });
    passDeadline();
    await until(() => endings().includes(CLOSE));
    assert.deepEqual([endings(), reports, spare.paths], [[EXPIRE, CLOSE], [], []]);
  });
}

test("the expiry is retried through an outage", async (t) => {
  const { balancer, spare, passDeadline, endings } = await setUp(t);
  balancer.blocked = spare.blocked = EXPIRE;
  passDeadline();
  await until(() => endings().length >= 3);
  assert.ok(!endings().includes(CLOSE));
  balancer.blocked = spare.blocked = undefined;
  await until(() => endings().includes(CLOSE));
});

test("a session that is lost after a close is only closed, once its block has ended", async (t) => {
  const { client, name, passDeadline, endings } = await setUp(t);
  const running = client.withLock(`${name}/block`, async () => {
    void client.close();
    passDeadline();
    await sleep(TTL_MS + 500);
    assert.deepEqual(endings(), []);
  });
  await assert.rejects(running, /the client was closed/);
  assert.deepEqual(endings(), [CLOSE]);
});

test("a close between the deadline and its timer still reports the expiry", async (t) => {
  const { client, passDeadline, endings } = await setUp(t);
  passDeadline();
  await client.close();
  assert.deepEqual(endings(), [EXPIRE, CLOSE]);
});

test("an unconfirmed release starts no lock-delay", async (t) => {
  const { client, balancer, spare, name, passDeadline, endings } = await setUp(t);
  const delayed = await client.acquire(`${name}/delayed`, { lockDelayMs: 60_000 });
  balancer.blocked = spare.blocked = "/v1/release";
  void delayed.release();
  passDeadline();
  await server.client().acquire(delayed.name, { timeoutMs: 8_000 });
  assert.deepEqual(endings(), [CLOSE]);
});
