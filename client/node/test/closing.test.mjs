// Closing a client under running work.

import assert from "node:assert/strict";
import { createHook } from "node:async_hooks";
import { execFile } from "node:child_process";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { ClosedError, LockBusyError, LockLostError } from "lockstep-client";
import { FakeClient, TestServer } from "lockstep-client/testing";
import { startBalancer } from "./balancer.mjs";
import { until } from "./cluster.mjs";

let server;
let rival;
let names = 0;
before(async () => {
  server = await TestServer.start();
  rival = server.client({ logger: { warn() {} } });
});
after(() => server?.close());

/** `work` ignores its signal, and ends with `finish`. `locks` has its arguments. */
function setUp(t, options = {}) {
  const warnings = [];
  const client = server.client({ logger: { warn: (line) => warnings.push(line) }, ...options });
  const locks = [];
  let finish;
  const finished = new Promise((resolve) => {
    finish = resolve;
  });
  const work = (lock) => locks.push(lock) && finished;
  t.after(() => finish());
  return { client, warnings, locks, work, finish, name: `/ls/test/lock${++names}` };
}

async function holderCount(name) {
  return (await rival.get(name)).holderCount;
}

async function elapsedMs(task) {
  const startMs = performance.now();
  await task();
  return performance.now() - startMs;
}

/** Each block holds `NAME/partitions`, and rejects with `error` after a close. */
const blocks = {
  withLock: {
    error: LockLostError,
    run: (client, name, work) => client.withLock(`${name}/partitions`, work),
  },
  withLocks: {
    error: LockLostError,
    run: (client, name, work) => client.withLocks([`${name}/partitions`, `/ls/other${name}`], work),
  },
  lead: { error: ClosedError, run: (client, name, work) => client.lead(`${name}/partitions`, work) },
  partitions: { error: ClosedError, run: (client, name, work) => client.partitions(name, 1, work) },
};

for (const [kind, { error, run }] of Object.entries(blocks)) {
  test(`${kind}: the lock outlasts a close and the TTL, until its work ends`, async (t) => {
    const { client, name, locks, work, finish, warnings } = setUp(t, { ttlMs: 2_000 });
    const rejected = assert.rejects(run(client, name, work), error);
    await until(() => locks.length === 1);
    const closing = client.close();
    assert.deepEqual([locks[0].signal.aborted, locks[0].isHeld], [true, false]);
    await assert.rejects(client.acquire(name), ClosedError);
    assert.ok((await elapsedMs(() => Promise.all([closing, client.close()]))) < 3_000);
    await sleep(1_000);
    assert.equal(await holderCount(`${name}/partitions`), 1);
    finish();
    await rejected;
    assert.equal(await holderCount(`${name}/partitions`), 0);
    assert.equal(await holderCount(`${name}/members`), 0);
    const [pending, ...others] = warnings.filter((line) => !line.includes("still running"));
    assert.match(pending, new RegExp(`close is still pending.* ${name}/partitions`));
    assert.deepEqual(others, []);
  });

  test(`${kind}: close waits for prompt work and its release`, async (t) => {
    const { client, name, locks, work, finish, warnings } = setUp(t);
    const rejected = assert.rejects(run(client, name, work), error);
    await until(() => locks.length === 1);
    let hasEnded = false;
    locks[0].signal.addEventListener("abort", async () => {
      await sleep(100);
      hasEnded = true;
      finish();
    });
    assert.ok((await elapsedMs(() => client.close())) < 1_500);
    assert.ok(hasEnded);
    assert.equal(await holderCount(`${name}/partitions`), 0);
    await rejected;
    assert.deepEqual(warnings, []);
  });

  test(`${kind}: work does not start after a close that follows its grant`, async (t) => {
    const onAcquire = (granted) => granted.startsWith(last) && void client.close();
    const { client, name, locks, work, finish } = setUp(t, { listener: { onAcquire } });
    const last = `${name}/partitions`;
    finish();
    await assert.rejects(run(client, name, work), ClosedError);
    await client.close();
    assert.deepEqual([locks.length, await holderCount(last)], [0, 0]);
  });
}

test("a close ends the other holds and waits of a block's session at once", async (t) => {
  const { client, name, locks, work } = setUp(t);
  await rival.acquire(`${name}/busy`);
  await client.acquire(`${name}/explicit`);
  client.withLock(name, work).catch(() => {});
  const set = client.withLocks([`${name}/a`, `${name}/busy`], assert.fail);
  await until(async () => locks.length === 1 && (await rival.get(`${name}/busy`)).waiterCount === 1);
  void client.close();
  await assert.rejects(set, ClosedError);
  await rival.acquireAll([`${name}/explicit`, `${name}/a`], { timeoutMs: 1_000 });
  await until(async () => (await rival.get(`${name}/busy`)).waiterCount === 0);
  assert.equal(await holderCount(name), 1);
});

test("a closed worker hands over each partition when its own work ends", async (t) => {
  const { client, name, locks, work } = setUp(t);
  const mixed = (partition) =>
    partition.index === 0 ? work(partition) : sleep(60_000, null, { signal: partition.signal });
  client.partitions(name, 3, mixed).catch(() => {});
  await until(async () => locks.length === 1 && (await holderCount(`${name}/partitions`)) === 3);
  await client.close();
  assert.equal(await holderCount(`${name}/partitions`), 1);
  assert.match((await rival.get(`${name}/members`)).holders[0].value, /leaving/);
});

test("slow releases delay no handover after the last block, which waits for the session's end", async (t) => {
  const balancer = await startBalancer(t, server);
  const { client, name, locks, work, finish } = setUp(t, { proxy: balancer.proxy });
  const rejected = assert.rejects(client.withLock(name, work), LockLostError);
  await until(() => locks.length === 1);
  balancer.ignored = "/v1/release";
  balancer.blocked = "/v1/close-session";
  setTimeout(() => delete balancer.blocked, 200);
  void client.close();
  finish();
  await rejected;
  assert.equal(await holderCount(name), 0);
});

test("a close captures no stack trace per lock, and keeps the application's limit", async () => {
  const client = new FakeClient();
  const lock = await client.acquire("/ls/test/trace");
  const limit = Error.stackTraceLimit;
  await client.close();
  assert.equal(lock.signal.reason.stack, "LockLostError: lost /ls/test/trace: the client was closed");
  assert.equal(Error.stackTraceLimit, limit);
});

test("a block can close its own client, also a fake", async (t) => {
  const { client, name } = setUp(t);
  const closeInside = (each, check) =>
    each.withLock(name, async () => {
      const ms = await elapsedMs(() => each.close());
      assert.ok(ms > 1_000 && ms < 3_000);
      await check?.();
    });
  const isHeld = async () => assert.equal(await holderCount(name), 1);
  const running = [closeInside(client, isHeld), closeInside(new FakeClient())];
  await Promise.all(running.map((each) => assert.rejects(each, LockLostError)));
  assert.equal(await holderCount(name), 0);
});

test("a pending close warns once, and leaves no timer or session after the work", async (t) => {
  const balancer = await startBalancer(t, server);
  const { client, name, locks, work, finish, warnings } = setUp(t, { proxy: balancer.proxy });
  const timers = [];
  const init = (_id, type, _trigger, timer) => type === "Timeout" && timers.push(timer);
  const hook = createHook({ init }).enable();
  t.after(() => hook.disable());
  const rejected = assert.rejects(client.withLock(name, work), LockLostError);
  await until(() => locks.length === 1);
  const closing = Promise.all([client.close(), client.close()]);
  await sleep(1_000);
  assert.deepEqual(warnings, []);
  await closing;
  assert.equal(warnings.length, 1);
  finish();
  await rejected;
  await until(() => balancer.paths.includes("/v1/close-session"));
  hook.disable();
  await until(() => timers.every((timer) => timer._destroyed));
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /close is still pending/);
});

test("a pending close names three of the locks whose work still runs", async (t) => {
  const { client, name, locks, work, warnings } = setUp(t);
  const prompt = (lock) => locks.push(lock) && sleep(60_000, null, { signal: lock.signal });
  client.withLock(`${name}/prompt`, prompt).catch(() => {});
  const slow = [..."abcde"].map((letter) => `${name}/${letter}`);
  client.withLocks(slow, work).catch(() => {});
  await until(() => locks.length === 2);
  await client.close();
  assert.ok(warnings[0].includes(` ${slow.slice(0, 3).join(", ")} (and 2 more)`), warnings[0]);
});

test("a close that waits only for the cluster reports no pending work", async (t) => {
  const balancer = await startBalancer(t, server);
  const { client, name, warnings } = setUp(t, { proxy: balancer.proxy });
  await client.acquire(name);
  balancer.blocked = "/v1/close-session";
  await client.close();
  assert.ok(!warnings.some((line) => line.includes("close is still pending")));
});

test("a block that ends after a close starts no lock-delay, unless its set was lost meanwhile", async (t) => {
  const { client, name, locks, work, finish } = setUp(t, { ttlMs: 3_000 });
  const options = { lockDelayMs: 60_000 };
  const running = Promise.allSettled([
    client.withLock(name, work, options),
    client.withLocks([`${name}/a`, `${name}/b`], work, options),
  ]);
  await until(() => locks.length === 2);
  void client.close();
  await server.revoke(`${name}/a`);
  await sleep(2_000);
  finish();
  await running;
  assert.ok(await rival.tryAcquire(name));
  await assert.rejects(rival.acquire(`${name}/b`, { timeoutMs: 4_500 }), LockBusyError);
});

const STARTS = {
  withLock: "client.withLock(name, work)",
  lead: "client.lead(name, work)",
  partitions: "client.partitions(name, 1, work)",
};

/** Runs a program whose work closes its client, and then awaits `ending`. */
function runClosing(start, name, ending) {
  const program = `
    const client = new (require("lockstep-client").Client)({ env: {}, proxy: "${server.proxy}", ttlMs: 60_000 });
    const name = "${name}";
    const work = async () => {
      await client.close();
      await ${ending};
    };
    ${start}.catch(() => {});`;
  return promisify(execFile)(process.execPath, ["-e", program], { timeout: 15_000 });
}

for (const [form, start] of Object.entries(STARTS)) {
  test(`after a close, work of ${form} that can never end does not keep the process alive`, async () => {
    await assert.doesNotReject(runClosing(start, `/ls/test/lock${++names}`, "new Promise(() => {})"));
  });

  test(`work of ${form} that outlasts the close releases its lock before the exit`, async () => {
    const name = `/ls/test/lock${++names}`;
    await runClosing(start, name, "new Promise((resolve) => setTimeout(resolve, 500))");
    const locks = form === "partitions" ? [`${name}/partitions`, `${name}/members`] : [name];
    for (const lock of locks) assert.equal(await holderCount(lock), 0, lock);
  });
}

test("in an outage, prompt work delays the exit of a closed process by only one wait", async (t) => {
  const balancer = await startBalancer(t, server);
  const program = `
    const client = new (require("lockstep-client").Client)({ env: {}, proxy: "${balancer.proxy}" });
    client.partitions("/ls/test/exit", 1, async ({ signal }) => {
      setImmediate(() => {
        const startMs = performance.now();
        process.on("exit", () => console.log(performance.now() - startMs));
        client.close();
      });
      await require("node:events").once(signal, "abort");
    }).catch(() => {});`;
  balancer.blocked = "/v1/release";
  balancer.ignored = "/v1/close-session";
  const { stdout } = await promisify(execFile)(process.execPath, ["-e", program], { timeout: 30_000 });
  assert.ok(Number.parseFloat(stdout) < 3_000, stdout);
});
