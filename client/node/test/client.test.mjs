// The API against a real server. The conformance suite covers faults of proxies and nodes.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import dns from "node:dns/promises";
import { getEventListeners, once } from "node:events";
import { createServer } from "node:net";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import {
  Client,
  ClosedError,
  escapeSegment,
  InvalidArgumentError,
  LockBusyError,
  LockLostError,
  UnavailableError,
} from "lockstep-client";
import { TestServer } from "lockstep-client/testing";
import { startBalancer } from "./balancer.mjs";
import { binary, until } from "./cluster.mjs";
import { collectGarbage } from "./garbage.mjs";

let server;
let names = 0;
// A held lock does not keep the process alive, and some tests wait only for its signals.
const timer = setInterval(() => {}, 1_000);
before(async () => {
  server = await TestServer.start();
});
after(async () => {
  clearInterval(timer);
  await server?.close();
});

function setUp(t, options = {}) {
  const warnings = [];
  const client = server.client({ logger: { warn: (line) => warnings.push(line) }, ...options });
  t.after(() => client.close());
  return { client, warnings, name: `/ls/test/lock${++names}` };
}

async function aborted(signal) {
  if (!signal.aborted) await once(signal, "abort");
}

/** Returns the address of a server that accepts connections and never responds. */
async function frozenProxy(t) {
  const frozen = createServer((socket) => socket.resume().on("error", () => {}));
  await once(frozen.listen(0, "127.0.0.1"), "listening");
  t.after(() => frozen.close());
  return `127.0.0.1:${frozen.address().port}`;
}

test("withLock returns the result or error of its work, and releases", async (t) => {
  const { client, name } = setUp(t);
  const lock = await client.withLock(name, (lock) => lock);
  assert.throws(() => lock.fence, /was released/);
  assert.equal(lock.signal.aborted, false);
  assert.equal(await lock.release(), true);
  await assert.rejects(
    client.withLock(name, () => JSON.parse("{")),
    SyntaxError,
  );
  assert.deepEqual((await client.get(name)).holders, []);
});

test("concurrent callers take turns with increasing fences, and leave no listeners", async (t) => {
  const { client, name } = setUp(t);
  const { signal } = new AbortController();
  let highest = 0n;
  const work = async (lock) => {
    assert.ok(lock.fence > highest);
    highest = lock.fence;
    await sleep(1);
    assert.equal(highest, lock.fence);
  };
  await Promise.all(Array.from({ length: 150 }, () => client.withLock(name, work)));
  await client.withLock(name, work, { signal });
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

test("calls that share a signal add one listener, and all abort with it", async (t) => {
  const { client, name } = setUp(t);
  const controller = new AbortController();
  const { signal } = controller;
  await client.acquire(name, { signal });
  const waits = Array.from({ length: 30 }, () => client.acquire(name, { signal }).catch((error) => error));
  await client.get(name, { signal });
  assert.equal(getEventListeners(signal, "abort").length, 1);
  controller.abort();
  assert.deepEqual(await Promise.all(waits), Array(30).fill(signal.reason));
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

test("a slow cell costs no idle connection", async (t) => {
  const balancer = await startBalancer(t, server);
  const { client, name, warnings } = setUp(t, { proxy: balancer.proxy, ttlMs: 60_000 });
  const lock = await client.acquire(name);
  balancer.ignored = "/v1/get-lock";
  const read = client.get(name);
  await until(() => warnings.length > 0);
  balancer.ignored = undefined;
  await read;
  const { accepted } = balancer;
  await lock.release();
  assert.equal(balancer.accepted, accepted);
});

test("a proxy's name may contain an underscore", async (t) => {
  const { proxy } = await startBalancer(t, server);
  t.mock.method(dns, "lookup", async () => [{ address: "127.0.0.1", family: 4 }]);
  const { client, name } = setUp(t, { proxy: proxy.replace("127.0.0.1", "shop_proxy_1") });
  await client.get(name);
});

test("a burst of tries gets every free lock", async (t) => {
  const { client, name } = setUp(t);
  const locks = await Promise.all(Array.from({ length: 300 }, (_, i) => client.tryAcquire(`${name}/${i}`)));
  assert.ok(locks.every((lock) => lock.isHeld));
});

test("acquires of one lock share a batch only while all are shared", async (t) => {
  const balancer = await startBalancer(t, server);
  const { client, name } = setUp(t, { proxy: balancer.proxy });
  const countSingles = async (modes) => {
    balancer.paths.length = 0;
    await Promise.all(modes.map((mode) => client.withLock(name, () => {}, { mode })));
    return balancer.paths.filter((path) => path === "/v1/acquire").length;
  };
  const readers = Array(20).fill("shared");
  assert.ok((await countSingles(["exclusive", ...readers])) >= readers.length);
  assert.ok(!balancer.paths.includes("/v1/acquire-batch"));
  assert.ok((await countSingles(readers)) <= 1);
});

test("a batch's reply is decoded once", async (t) => {
  const { client, name } = setUp(t);
  const { mock } = t.mock.method(JSON, "parse");
  await Promise.all(Array.from({ length: 40 }, (_, i) => client.acquire(`${name}/${i}`)));
  assert.ok(mock.callCount() < 10, `${mock.callCount()} texts were decoded`);
});

test("the largest acquires fit in their batches", async (t) => {
  const balancer = await startBalancer(t, server);
  const { client, name } = setUp(t, { proxy: balancer.proxy });
  const options = { wait: false, value: "x".repeat(1_024) };
  const names = Array.from({ length: 41 }, (_, i) => `${name}/${i}`.padEnd(512, '"'));
  await Promise.all(names.map((each) => client.acquire(each, options)));
  assert.ok(balancer.paths.includes("/v1/acquire-batch"));
  // Only the first call and the last may be alone. A refused batch would add all of its calls.
  assert.ok(balancer.paths.filter((path) => path === "/v1/acquire").length <= 2);
});

test("acquires that are aborted before their batch is sent leave nothing to cancel", async (t) => {
  const balancer = await startBalancer(t, server);
  const { client, name } = setUp(t, { proxy: balancer.proxy });
  await client.acquire(name);
  const controller = new AbortController();
  const first = client.acquire(`${name}/first`, { wait: false });
  const others = [1, 2, 3].map((i) => client.acquire(`${name}/${i}`, { signal: controller.signal }));
  setImmediate(() => controller.abort());
  await Promise.all(others.map((other) => assert.rejects(other, { name: "AbortError" })));
  await first;
  assert.deepEqual(balancer.paths, ["/v1/open-session", "/v1/acquire", "/v1/acquire"]);
});

test("a busy lock names its holder", async (t) => {
  const { client, name } = setUp(t, { clientId: "importer" });
  const { fence, token, session } = await client.acquire(name, { value: "é" });
  assert.equal(await client.tryAcquire(name), null);
  const holders = [{ clientId: "importer", value: "é", session, requestId: 1n, token, fence, slot: 0 }];
  for (const options of [{ wait: false }, { timeoutMs: 0 }, { timeoutMs: 50 }]) {
    await assert.rejects(client.acquire(name, options), new LockBusyError(name, holders, 0, true));
  }
});

test("a lock that another call of this client holds is not blamed on nesting", async (t) => {
  const { client, name } = setUp(t, { clientId: "importer" });
  await client.acquire(name);
  const message = `${name} is held by importer: this client holds it`;
  await assert.rejects(client.acquire(name, { wait: false }), { message });
});

test("an aborted acquire rejects with the reason and leaves the queue", async (t) => {
  const { client, name } = setUp(t);
  const lock = await client.acquire(name);
  await assert.rejects(client.acquire(name, { signal: AbortSignal.timeout(100) }), { name: "TimeoutError" });
  await assert.rejects(client.acquire(name, { signal: AbortSignal.abort() }), { name: "AbortError" });
  await lock.release();
  await client.withLock(name, () => {}, { wait: false });
  assert.deepEqual((await client.get(name)).holders, []);
});

test("a try directly after an abort waits for the cancel", async (t) => {
  const balancer = await startBalancer(t, server);
  const { client, name } = setUp(t, { proxy: balancer.proxy });
  const lock = await client.acquire(name);
  const controller = new AbortController();
  const waiting = client.acquire(name, { signal: controller.signal });
  await until(async () => (await client.get(name)).waiterCount === 1);
  balancer.blocked = "/v1/cancel";
  controller.abort();
  await assert.rejects(waiting, { name: "AbortError" });
  await lock.release();
  const retry = client.tryAcquire(name);
  await sleep(100);
  balancer.blocked = undefined;
  assert.ok(await retry);
  await client.close();
});

test("an aborted set rejects at once in an outage, and is released after it", async (t) => {
  const { client, name } = setUp(t);
  await client.acquire(`${name}/b`);
  const controller = new AbortController();
  const waiting = client.acquireAll([`${name}/a`, `${name}/b`], { signal: controller.signal });
  await until(async () => (await client.get(`${name}/b`)).waiterCount === 1);
  await server.outage(async () => {
    controller.abort();
    await assert.rejects(Promise.race([waiting, sleep(100)]), { name: "AbortError" });
  });
  assert.ok(await client.tryAcquire(`${name}/a`));
});

test("a tiny timeout gets a free lock on a new connection", async (t) => {
  const { client, name } = setUp(t);
  assert.ok((await client.acquire(name, { timeoutMs: 1 })).isHeld);
});

test("close cancels the wait for a lease", async (t) => {
  const { client, name } = setUp(t);
  const other = setUp(t).client;
  await other.acquire(name);
  const rejected = assert.rejects(client.acquireLease(name, { ttlMs: 60_000 }), ClosedError);
  await until(async () => (await other.get(name)).waiterCount === 1);
  await client.close();
  await rejected;
  assert.equal((await other.get(name)).waiterCount, 0);
});

test("only garbage that is still renewed is logged", async (t) => {
  const { client, warnings, name } = setUp(t);
  const closed = setUp(t);
  async function discard() {
    await client.acquire(`${name}/single`);
    await client.acquireLease(`${name}/lease`, { ttlMs: 60_000 });
    await (await client.acquire(`${name}/released`)).release();
    const lost = await client.acquire(`${name}/lost`, { maxHoldMs: 1_000 });
    await until(() => !lost.isHeld);
    const unreleased = await closed.client.acquire(closed.name);
    await closed.client.close();
    assert.equal(unreleased.isHeld, false);
    return (await client.acquireAll([`${name}/kept`, `${name}/member`])).locks[0];
  }
  const kept = await discard();
  await client.withLocks([`${name}/scoped`], collectGarbage);
  const lines = [...warnings, ...closed.warnings].filter((line) => line.includes("never released"));
  assert.deepEqual(lines.map((line) => line.split(" ")[1]).sort(), [`${name}/member`, `${name}/single`]);
  assert.equal(await kept.release(), true);
});

test("withLock reports a loss, whether or not the work notices it", async (t) => {
  const { client, name, warnings } = setUp(t, { ttlMs: 3_000 });
  await assert.rejects(
    client.withLock(name, () => server.revoke(name)),
    LockLostError,
  );
  const work = ({ signal }) => Promise.all([sleep(60_000, null, { signal }), server.revoke(name)]);
  await assert.rejects(client.withLock(name, work), LockLostError);
  assert.ok(warnings.includes(`lockstep: lost ${name}: it was revoked`));
});

test("a blocked event loop gets no fence, and the lock stays lost", async (t) => {
  const { client, name } = setUp(t, { ttlMs: 1_000 });
  const lock = await client.acquire(name);
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_000);
  assert.throws(() => lock.fence, LockLostError);
  assert.ok(lock.signal.reason instanceof LockLostError);
  await client.acquire(name);
  assert.equal(lock.remainingMs, 0);
  assert.equal(await lock.release(), false);
});

test("time limits end a lock or keep it unavailable", async (t) => {
  const { client, name } = setUp(t, { ttlMs: 2_000 });
  await client.withLock(`${name}/min`, () => {}, { minHoldMs: 60_000 });
  assert.equal(await client.tryAcquire(`${name}/min`), null);

  const limited = await client.acquire(`${name}/max`, { maxHoldMs: 1_000 });
  await aborted(limited.signal);
  assert.match(limited.signal.reason.message, /maxHoldMs/);

  const delayed = await client.acquire(name, { lockDelayMs: 60_000 });
  await server.outage(() => aborted(delayed.signal));
  await delayed.release();
  await assert.rejects(client.acquire(name, { timeoutMs: 1_500 }), LockBusyError);
});

test("a timeout bounds a try in an outage, which leaves no lock", async (t) => {
  const { client, name } = setUp(t);
  await client.acquire(`${name}/other`);
  await server.outage(() => assert.rejects(client.tryAcquire(name, { timeoutMs: 200 }), UnavailableError));
  await client.acquire(name, { timeoutMs: 5_000 });
});

test("calls, long polls and watches leave a frozen proxy, and log it", async (t) => {
  const proxy = [await frozenProxy(t), server.proxy];
  const calls = [
    (client, name) => client.acquire(name, { timeoutMs: 7_000 }),
    (client, name) => client.acquireLease(name, { ttlMs: 5_000, timeoutMs: 7_000 }),
    async (client, name) => {
      const first = await client.observe(name, { signal: AbortSignal.timeout(7_000) }).next();
      assert.deepEqual(first, { done: false, value: null });
    },
  ];
  const check = async (call) => {
    const { client, name, warnings } = setUp(t, { proxy, keepProxyOrder: true });
    await call(client, name);
    assert.match(warnings[0], new RegExp(`retrying .* ${proxy[0]}: no response`));
  };
  await Promise.all(calls.map(check));
});

test("a lease outlives its client, and its key resumes it", async (t) => {
  const { client, name } = setUp(t);
  const first = await client.acquireLease(name, { ttlMs: 60_000 });
  assert.ok(!`${inspect(first)}${JSON.stringify(first)}`.includes(first.key));
  await client.close();

  const other = setUp(t).client;
  await assert.rejects(other.resumeLease(name, "a wrong key of enough bytes"), LockLostError);
  const lease = await other.resumeLease(name, first.key);
  assert.equal(lease.fence, first.fence);
  await server.revoke(name, { force: false });
  await lease.renew(120_000);
  assert.ok(lease.remainingMs > 60_000 && lease.releaseRequested.aborted);
  await server.revoke(name);
  await assert.rejects(lease.renew(60_000), LockLostError);
  assert.ok(lease.signal.aborted);
  assert.equal(await lease.release(), false);
});

test("lead campaigns again after a loss or request, and resigns once its work has ended", async (t) => {
  const { client, name } = setUp(t, { ttlMs: 3_000 });
  const shutdown = new AbortController();
  const endings = [
    () => server.revoke(name),
    () => server.revoke(name, { force: false }),
    () => shutdown.abort(),
  ];
  const wasHeld = [];
  const work = async (lock) => {
    await endings.shift()();
    await aborted(lock.signal);
    wasHeld.push(lock.isHeld);
    if (!lock.isHeld) throw new Error("the resource rejected a stale fence");
    assert.equal((await client.get(name)).holders[0].fence, lock.fence);
  };
  await client.lead(name, work, { signal: shutdown.signal });
  assert.deepEqual(wasHeld, [false, true, true]);
  assert.deepEqual((await client.get(name)).holders, []);

  await client.lead(name, () => {});
  await assert.rejects(
    client.lead(name, () => JSON.parse("{")),
    SyntaxError,
  );
  await client.acquire(name);
  await client.lead(name, assert.fail, { signal: AbortSignal.timeout(50) });
});

test("lead logs that the election has ended only if its work fails by itself", async (t) => {
  const { client, name, warnings } = setUp(t);
  const ended = () => warnings.filter((line) => line.includes("election ended"));
  const failAfter = (step) => () => {
    step();
    throw new Error("no\ndatabase");
  };
  await client.lead(name, () => {});
  const shutdown = new AbortController();
  const stopping = failAfter(() => shutdown.abort());
  await assert.rejects(client.lead(name, stopping, { signal: shutdown.signal }), /database/);
  assert.deepEqual(ended(), []);

  const failing = failAfter(() => {});
  await assert.rejects(client.lead(name, failing), /database/);
  const closing = failAfter(() => void client.close());
  await assert.rejects(client.lead(name, closing), ClosedError);
  assert.equal(ended().length, 1);
  assert.match(ended()[0], new RegExp(`${name} .*no.*database`));
});

test("lead logs an error that follows a request or an unnoticed loss, and campaigns again", async (t) => {
  for (const force of [false, true]) {
    // With the longer TTL, only the release reveals the loss.
    const { client, name, warnings } = setUp(t, { ttlMs: force ? 60_000 : 3_000 });
    let terms = 0;
    await client.lead(name, async (lock) => {
      if (++terms > 1) return;
      await server.revoke(name, { force });
      if (!force) await aborted(lock.signal);
      throw new Error("stale fence");
    });
    assert.equal(terms, 2);
    assert.match(warnings.join("\n"), /stale fence/);
  }
});

for (const [path, stop] of Object.entries({
  "/v1/cancel": (_client, shutdown) => shutdown.abort(),
  "/v1/close-session": (client) => void client.close(),
})) {
  test(`a standby's lead waits briefly for its ${path}`, async (t) => {
    const balancer = await startBalancer(t, server);
    const { client: leader, name } = setUp(t);
    await leader.acquire(name);
    const waiterCount = async () => (await leader.get(name)).waiterCount;
    for (const isDelivered of [true, false]) {
      const { client } = setUp(t, { proxy: balancer.proxy });
      const shutdown = new AbortController();
      const leading = client.lead(name, assert.fail, { signal: shutdown.signal });
      await until(async () => (await waiterCount()) === 1);
      balancer.blocked = path;
      if (isDelivered) setTimeout(() => delete balancer.blocked, 200);
      const startMs = performance.now();
      stop(client, shutdown);
      await leading.catch((error) => assert.ok(error instanceof ClosedError));
      assert.ok(performance.now() - startMs < 3_000);
      assert.equal(await waiterCount(), isDelivered ? 0 : 1);
      await client.close();
    }
  });
}

test("close ends locks, waits and observers", async (t) => {
  const { client, name, warnings } = setUp(t);
  const lock = await client.acquire(name, { value: "a" });
  const observer = client.observe(name);
  assert.equal((await observer.next()).value.value, "a");
  const next = observer.next();
  const waits = [client.acquire(name), client.acquireLease(name, { ttlMs: 60_000 })];
  const rejections = waits.map((wait) => assert.rejects(wait, ClosedError));
  await sleep(100);
  await Promise.all([client[Symbol.asyncDispose](), ...rejections]);
  assert.ok(lock.signal.aborted && (await next).done);
  await assert.rejects(client.acquire(name), ClosedError);
  assert.deepEqual((await setUp(t).client.get(name)).holders, []);
  assert.deepEqual(warnings, []);
});

test("an invalid argument states the valid choices", async (t) => {
  const { client, name } = setUp(t);
  const cases = [
    [() => client.acquire("job"), /\/ls\/NAMESPACE\/PATH/],
    [() => client.acquire(name, { mode: "read" }), /exclusive, shared, semaphore/],
    [() => client.acquire(name, { mode: "semaphore" }), /permits .* 1 to 65535/],
    [() => client.acquire(name, { timeout: 5 }), /unknown option 'timeout'; .*timeoutMs/],
    [() => client.acquire(name, { timeoutMs: Number.NaN }), /at least 0/],
    [() => client.acquireLease(name, { ttlMs: 30 }), /1000 to 86400000/],
    [() => client.resumeLease(name, "short"), /16 to 128 bytes/],
    [() => client.acquire("/ls/test/\ud800"), /a lock name .* surrogates/],
    [() => client.acquire("/ls/test/a", { value: "\ud800" }), /surrogates/],
    [() => escapeSegment("\ud800"), /surrogates/],
    [() => client.acquireAll([]), /at least one/],
    [() => client.acquireAll(name), /an array/],
    [() => client.acquireAll([name, `${name}/b`], { minHoldMs: 1 }), /single lock/],
    [() => client.check(name, 7), /bigint/],
    [() => client.watchPrefix("/ls/test/").next(), /final slash/],
    [() => client.withLock(name, (lock) => lock.setValue("é".repeat(513))), /1024 bytes/],
    [() => new Client({ env: {}, listener: { onLoss: 1 } }), /onAcquire, onRelease/],
    [() => client.withLock(name, {}), /a function/],
    [() => new Client({ env: { LOCKSTEP_PROXY: "edge1" } }), /host:port/],
    [() => new Client({ env: {}, proxy: "127.0.0.1.example.com:7410", token: "secret" }), /plaintext/],
    [() => new Client({ env: {}, proxy: "http://edge1:7410", tls: {} }), /https/],
    [() => new Client({ env: {}, tokenFile: "/missing" }), /cannot read tokenFile .*ENOENT/],
  ];
  for (const [call, message] of cases) {
    await assert.rejects(async () => call(), { name: InvalidArgumentError.name, message });
  }
});

test("a misplaced secret appears in no error", () => {
  const cases = [
    { LOCKSTEP_TOKEN_FILE: "hunter2" },
    { LOCKSTEP_TOKEN_FILE: "hunter2\0" },
    { LOCKSTEP_AUTH_TOKEN: "Bearer hunter2" },
    { LOCKSTEP_TLS_KEY: "-----BEGIN\nhunter2" },
    { LOCKSTEP_TLS_KEY: "hunter2" },
    { LOCKSTEP_PROXY: "https://user:hunter2@edge1:7410" },
    { LOCKSTEP_PROXY: "user:hunter2,x@edge1:7410" },
    { LOCKSTEP_PROXY: "https://edge1:7410/?token=hunter2" },
    { LOCKSTEP_PROXY: "lst_hunter2" },
  ];
  const isDiscreet = (error) => error instanceof InvalidArgumentError && !inspect(error).includes("hunter2");
  for (const env of cases) assert.throws(() => new Client({ env }), isDiscreet);
});

test("an outage logs a few lines, however many locks and waiters it affects", async (t) => {
  const { client, name, warnings } = setUp(t, { ttlMs: 2_000 });
  const acquireAll = () => Promise.all(Array.from({ length: 200 }, (_, i) => client.acquire(`${name}/${i}`)));
  const locks = await acquireAll();
  const waiting = acquireAll();
  await server.outage(() => aborted(locks[0].signal));
  await waiting;
  assert.ok(warnings.length <= 5, warnings.join("\n"));
  assert.match(warnings.join("\n"), /lost \S+ \(and 199 more\): it was not renewed/);
});

test("a set is ordered by UTF-8, starts over after an early loss, and fails as a whole", async (t) => {
  const { client, name, warnings } = setUp(t, { ttlMs: 3_000 });
  const [first, second] = [`${name}/\uff5e`, `${name}/\u{1f512}`];
  const blocker = await client.acquire(second);
  await assert.rejects(client.acquireAll([second, first], { wait: false }), LockBusyError);
  assert.equal((await client.get(first)).holderCount, 0);

  const acquiring = client.acquireAll([second, first, second]);
  await until(async () => (await client.get(second)).waiterCount === 1);
  await server.revoke(first);
  await until(() => warnings.some((line) => line.includes("revoked")));
  await blocker.release();
  const set = await acquiring;
  assert.deepEqual(
    set.locks.map((lock) => lock.name),
    [first, second],
  );
  assert.equal(set.fenceOf(first), (await client.get(first)).holders[0].fence);

  await server.revoke(second);
  await aborted(set.signal);
  assert.throws(() => set.fenceOf(first), LockLostError);
  assert.equal(await set.release(), false);
});

test("every concurrent release reports that an operator has ended the session", async (t) => {
  const { client, name } = setUp(t, { ttlMs: 60_000 });
  const { locks } = await client.acquireAll([`${name}/a`, `${name}/b`, `${name}/c`]);
  execFileSync(binary, ["sessions", "end", locks[0].session, `--endpoints=${server.endpoints}`]);
  assert.deepEqual(await Promise.all(locks.map((lock) => lock.release())), [false, false, false]);
});

test("a listener gets each event once, and its errors are only logged", async (t) => {
  const events = [];
  const record = (event) => {
    events.push(event);
    throw new Error("a bug");
  };
  const listener = {
    onAcquire: (_name, _ms, error) => record(error?.name ?? "grant"),
    onRelease: async () => record("release"),
    onLoss: () => record("loss"),
  };
  const { client, name, warnings } = setUp(t, { listener, ttlMs: 60_000 });
  await client.withLock(name, () => client.tryAcquire(name));
  assert.deepEqual(events.splice(0), ["grant", "LockBusyError", "release"]);
  await assert.rejects(
    client.withLock(name, () => server.revoke(name)),
    LockLostError,
  );
  assert.deepEqual(events.splice(0), ["grant", "release", "loss"]);
  const lock = await client.acquire(name);
  await client.close();
  await lock.release();
  assert.deepEqual(events, ["grant", "release"]);
  assert.equal(warnings.filter((line) => /listener's .* a bug/.test(line)).length, 3);
});

test("a suspend past maxHoldMs gives no fence, although the session survives", async (t) => {
  const { client, name } = setUp(t, { ttlMs: 60_000 });
  const lock = await client.acquire(name, { maxHoldMs: 1_000 });
  const stoppedAtMs = performance.now();
  t.mock.method(performance, "now", () => stoppedAtMs);
  await until(async () => (await client.get(name)).holderCount === 0);
  assert.throws(() => lock.fence, UnavailableError);
  await until(() => {
    assert.equal(lock.isHeld, false);
    return lock.signal.aborted;
  });
  assert.match(lock.signal.reason.message, /maxHoldMs/);
});

test("a hold that is confirmed after a suspend ends before the next grant", async (t) => {
  const { client, name } = setUp(t, { ttlMs: 60_000 });
  const lock = await client.acquire(name, { maxHoldMs: 5_000 });
  const next = setUp(t, { ttlMs: 60_000 }).client.acquire(name);
  const suspendMs = 2_000;
  await sleep(suspendMs);
  const monotonicNow = performance.now.bind(performance);
  t.mock.method(performance, "now", () => monotonicNow() - suspendMs);
  // Without this step, the doubt would begin only milliseconds before the cluster ends the hold.
  const wallNow = Date.now;
  t.mock.method(Date, "now", () => wallNow() + 10_000);
  assert.throws(() => lock.fence, UnavailableError);
  await until(() => lock.isHeld);
  await next;
  assert.equal(lock.isHeld, false);
  await until(() => !lock.isHeld && lock.signal.aborted);
  assert.match(lock.signal.reason.message, /maxHoldMs/);
});

test("a step of the wall clock ends neither a hold with maxHoldMs nor a campaign", async (t) => {
  const { client, name } = setUp(t, { ttlMs: 60_000 });
  const realNow = Date.now;
  let hours = 0;
  t.mock.method(Date, "now", () => realNow() + hours * 3_600_000);
  const limited = await client.acquire(`${name}/max`, { maxHoldMs: 600_000 });
  const reads = [(lock) => lock.fence, (lock) => lock.isHeld, () => {}];
  await client.lead(name, (lock) => {
    hours++;
    reads.shift()(lock);
  });
  assert.equal(reads.length, 0);
  await until(() => limited.isHeld);
});

test("a missing binary is explained", async () => {
  await assert.rejects(TestServer.start({ binary: "/missing" }), /LOCKSTEP_BINARY/);
});
