// `FakeClient`. The tests in the loop also run against a real server, which keeps the two alike.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { InvalidArgumentError, LockBusyError, LockLostError } from "lockstep-client";
import { FakeClient, TestServer } from "lockstep-client/testing";
import { until } from "./cluster.mjs";

let server;
let names = 0;
before(async () => {
  server = await TestServer.start();
});
after(() => server?.close());

function setUp(t, kind = "fake") {
  const options = { logger: { warn() {} } };
  const client = kind === "fake" ? new FakeClient(options) : server.client(options);
  t.after(() => client.close());
  return { client, name: `/ls/test/lock${++names}` };
}

for (const kind of ["fake", "real"]) {
  test(`${kind}: callers queue, time out and abort`, async (t) => {
    const { client, name } = setUp(t, kind);
    const lock = await client.acquire(name);
    const { fence } = lock;
    await lock.setValue("half done");
    assert.equal((await client.get(name)).holders[0].value, "half done");
    assert.equal(await client.tryAcquire(name), null);
    await assert.rejects(client.acquire(name, { timeoutMs: 50 }), /this client holds it/);
    await assert.rejects(client.acquire(name, { signal: AbortSignal.timeout(50) }), { name: "TimeoutError" });
    await assert.rejects(client.acquire("job"), InvalidArgumentError);
    const next = client.withLocks([name, `${name}/other`], (locks) => locks.fenceOf(name));
    assert.equal(await lock.release(), true);
    assert.ok((await next) > fence);
  });

  test(`${kind}: holds with maxHoldMs are confirmed after a step of the wall clock`, async (t) => {
    const { client, name } = setUp(t, kind);
    const options = { mode: "shared", maxHoldMs: 600_000, timeoutMs: 5_000 };
    const locks = await Promise.all(Array.from({ length: 100 }, () => client.acquire(name, options)));
    await locks[0].setValue("changed");
    const wallNow = Date.now;
    t.mock.method(Date, "now", () => wallNow() + 3_600_000);
    await until(() => locks.every((lock) => lock.isHeld));
    assert.equal((await client.get(name)).holderCount, locks.length);
  });

  test(`${kind}: readers share a fence, and permits have slots`, async (t) => {
    const { client, name } = setUp(t, kind);
    const reader = await client.acquire(name, { mode: "shared" });
    assert.equal((await client.acquire(name, { mode: "shared" })).fence, reader.fence);
    assert.equal(await client.tryAcquire(name), null);
    assert.equal(client.isLeader(name), false);
    const tryPermit = () => client.tryAcquire(`${name}/pool`, { mode: "semaphore", permits: 2 });
    const first = await tryPermit();
    assert.equal((await tryPermit()).slot, 1);
    assert.equal(await tryPermit(), null);
    await first.release();
    assert.equal((await tryPermit()).slot, 0);
  });

  test(`${kind}: leases and time limits end on their own`, async (t) => {
    const { client, name } = setUp(t, kind);
    const lease = await client.acquireLease(name, { ttlMs: 1_000 });
    await lease.renew(2_000);
    assert.ok((await client.resumeLease(name, lease.key)).remainingMs > 1_000);
    const limited = await client.acquire(name, { maxHoldMs: 1_000 });
    assert.equal(lease.isHeld, false);
    await client.withLock(name, () => assert.equal(limited.isHeld, false), { minHoldMs: 60_000 });
    assert.equal(await client.tryAcquire(name), null);
  });
}

test("an occupied lock is busy until it is freed", async (t) => {
  const { client, name } = setUp(t);
  const free = client.occupy(name);
  const busy = { name: LockBusyError.name, message: `${name} is held by other` };
  await assert.rejects(client.acquire(name, { wait: false }), busy);
  const waiting = client.acquire(name);
  await until(async () => (await client.get(name)).waiterCount === 1);
  free();
  assert.ok((await waiting).isHeld);
});

test("a loss fails work and leases, and starts a new term", async (t) => {
  const { client, name } = setUp(t);
  await assert.rejects(
    client.withLock(name, () => client.lose(name)),
    LockLostError,
  );
  const lease = await client.acquireLease(name, { ttlMs: 60_000 });
  client.lose(name);
  await assert.rejects(lease.renew(60_000), LockLostError);
  const states = [];
  await client.lead(name, (lock) => {
    if (states.length === 0) client.lose(name);
    states.push({ isLeader: client.isLeader(name), isAborted: lock.signal.aborted });
  });
  assert.deepEqual(states, [
    { isLeader: false, isAborted: true },
    { isLeader: true, isAborted: false },
  ]);
});

test("an unsupported call names the alternative", async (t) => {
  const { client, name } = setUp(t);
  await assert.rejects(client.observe(name).next(), /use TestServer/);
  await assert.rejects(client.check(name, 1n), /use TestServer/);
  await assert.rejects(
    client.partitions(name, 2, () => {}),
    /use TestServer/,
  );
});

test("a generator is refused as work, because it would run after the release", async (t) => {
  const { client, name } = setUp(t);
  const refusal = { name: "InvalidArgumentError", message: /generator/ };
  for (const work of [function* () {}, async function* () {}, async function* () {}.bind(null)]) {
    await assert.rejects(client.withLock(name, work), refusal);
    await assert.rejects(client.withLocks([name], work), refusal);
    await assert.rejects(client.lead(name, work), refusal);
    await assert.rejects(client.partitions(name, 1, work), refusal);
  }
});

test("isLeader checks no reader's deadlines", async (t) => {
  const client = new FakeClient();
  t.after(() => client.close());
  const reader = await client.acquire("/ls/test/readers", { mode: "shared" });
  const { mock } = t.mock.method(performance, "now");
  assert.equal(client.isLeader(reader.name), false);
  assert.equal(mock.callCount(), 0);
});
