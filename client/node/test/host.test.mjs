// The client's effects on its process: async contexts, timers and logs.

import assert from "node:assert/strict";
import { AsyncLocalStorage, createHook } from "node:async_hooks";
import { execFileSync, spawn } from "node:child_process";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import * as fs from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TestServer } from "lockstep-client/testing";
import { startBalancer } from "./balancer.mjs";
import { until } from "./cluster.mjs";
import { collectGarbage } from "./garbage.mjs";

const directory = fs.mkdtempSync(join(tmpdir(), "lockstep-host-"));
const requests = new AsyncLocalStorage();
let server;

before(async () => {
  server = await TestServer.start();
});
after(async () => {
  await server?.close();
  fs.rmSync(directory, { recursive: true });
});

/** Runs `task` in a new context, and returns a weak reference to its store. */
async function inRequest(task) {
  const store = {};
  await requests.run(store, async () => {
    await task();
    assert.equal(requests.getStore(), store);
  });
  return new WeakRef(store);
}

test("background work neither runs in a request's context, nor keeps it alive", async (t) => {
  const name = "/ls/test/context";
  const balancer = await startBalancer(t, server);
  const contexts = [];
  const listener = { onRetry: () => contexts.push(requests.getStore()) };
  const options = { proxy: balancer.proxy, ttlMs: 6_000, listener, logger: { warn() {} } };
  let client;
  let lock;
  t.after(() => client.close());
  const tasks = {
    create() {
      client = server.client(options);
    },
    async observe() {
      for await (const _ of client.observe(name)) break;
    },
    async acquire() {
      lock = await client.acquire(name, { maxHoldMs: 60_000 });
    },
    setValue: () => lock.setValue("a"),
    tryAcquire: () => client.tryAcquire(name),
    lease: () => client.acquireLease(`${name}/lease`, { ttlMs: 60_000 }),
    abort: () => assert.rejects(client.acquire(name, { signal: AbortSignal.timeout(50) })),
    release: () => lock.release(),
  };
  const stores = new Map();
  for (const [label, task] of Object.entries(tasks)) {
    // Each request has to open its own connections.
    balancer.cut();
    await sleep(50);
    stores.set(label, await inRequest(task));
  }
  await collectGarbage();
  const alive = [...stores.keys()].filter((label) => stores.get(label).deref());
  contexts.length = 0;
  balancer.blocked = "/v1/keep-alive";
  await until(() => contexts.length > 0);
  assert.deepEqual({ alive, context: contexts[0] }, { alive: [], context: undefined });
});

test("work runs in its caller's context", async (t) => {
  const client = server.client();
  t.after(() => client.close());
  const shutdown = new AbortController();
  const contexts = [];
  const work = () => contexts.push(requests.getStore());
  await requests.run("caller", async () => {
    await client.withLock("/ls/test/work", work);
    await client.lead("/ls/test/work", work);
    const once = () => shutdown.abort(work());
    await client.partitions("/ls/test/pool", 1, once, { signal: shutdown.signal });
  });
  assert.deepEqual(contexts, ["caller", "caller", "caller"]);
});

test("a closed client reports no loss of a lease, whose signal still aborts", async () => {
  const reports = [];
  const report = (text) => reports.push(text);
  const client = server.client({ logger: { warn: report }, listener: { onLoss: report } });
  const lease = await client.acquireLease("/ls/test/closed", { ttlMs: 2_000 });
  const { signal } = lease;
  await client.close();
  await until(() => signal.aborted);
  assert.deepEqual(reports, []);
});

test("a closed client leaves no timer", async (t) => {
  const timers = [];
  const init = (_id, type, _trigger, timer) => type === "Timeout" && timers.push(timer);
  const hook = createHook({ init }).enable();
  t.after(() => hook.disable());
  const client = server.client({ logger: { warn() {} } });
  // The rest of a lost set is released only after its lock-delay.
  const set = await client.acquireAll(["/ls/test/timer/a", "/ls/test/timer/b"], { lockDelayMs: 60_000 });
  await server.revoke("/ls/test/timer/a");
  await until(() => set.signal.aborted);
  await set.release();
  await client.close();
  hook.disable();
  await until(() => timers.every((timer) => timer._destroyed));
});

test("a relative path is joined to the working directory as it is", async (t) => {
  fs.mkdirSync(join(directory, "secrets/current"), { recursive: true });
  fs.symlinkSync("secrets/current", join(directory, "link"));
  fs.writeFileSync(join(directory, "secrets/token"), "secret");
  const original = process.cwd();
  t.after(() => process.chdir(original));
  process.chdir(directory);
  const warnings = [];
  const client = server.client({
    tokenFile: "link/../token",
    logger: { warn: (line) => warnings.push(line) },
  });
  t.after(() => client.close());
  process.chdir(original);
  // The verdict on the token does not matter, only that the client has read the file.
  await client.get("/ls/test/path").catch(() => {});
  assert.doesNotMatch(warnings.join(), /cannot reload/);
});

test("warnings reach a pipe, and a full one blocks nothing", async (t) => {
  const path = join(directory, "stderr");
  execFileSync("mkfifo", [path]);
  const own = fs.openSync(path, fs.constants.O_RDWR | fs.constants.O_NONBLOCK);
  t.after(() => fs.closeSync(own));
  // A child process that inherits stderr makes it blocking again.
  const code = `
    process.stderr;
    require("node:child_process").execFileSync("true", { stdio: "inherit" });
    const client = new (require("lockstep-client").Client)({ env: {}, proxy: "127.0.0.1:1", callTimeoutMs: 1000 });
    client.get("/ls/test/a").catch(() => {});`;
  async function run() {
    const inherited = fs.openSync(path, "w");
    const options = { stdio: ["ignore", "ignore", inherited], timeout: 15_000, killSignal: "SIGKILL" };
    const child = spawn(process.execPath, ["-e", code], options);
    fs.closeSync(inherited);
    assert.deepEqual(await once(child, "exit"), [0, null]);
  }
  await run();
  const buffer = Buffer.alloc(4_096);
  assert.match(buffer.toString("utf8", 0, fs.readSync(own, buffer)), /retrying get-lock.*\n$/);
  assert.throws(() => {
    for (;;) fs.writeSync(own, buffer);
  }, /EAGAIN/);
  await run();
});

function failToLog() {
  throw new Error("the log is closed");
}

for (const [fails, warn] of Object.entries({ throws: failToLog, rejects: async () => failToLog() })) {
  test(`a logger that ${fails} changes no result`, async (t) => {
    // The test runner would not attribute a rejection in the background to this test.
    const onUnhandled = t.mock.fn();
    process.on("unhandledRejection", onUnhandled);
    t.after(() => process.off("unhandledRejection", onUnhandled));
    const proxy = ["127.0.0.48:1", server.proxy];
    const client = server.client({ proxy, keepProxyOrder: true, ttlMs: 3_000, logger: { warn } });
    const lose = (lock) => Promise.all([once(lock.signal, "abort"), server.revoke(lock.name)]);
    await assert.rejects(client.withLock(`/ls/test/${fails}`, lose), { name: "LockLostError" });
    assert.equal(onUnhandled.mock.callCount(), 0);
  });
}

test("a busy error, or a copy of its properties, can be logged as JSON", async () => {
  const client = server.client();
  await client.withLock("/ls/test/json", async ({ name, fence }) => {
    const error = await client.acquire(name, { wait: false }).catch((busy) => busy);
    for (const logged of [error, { ...error }]) {
      assert.equal(JSON.parse(JSON.stringify(logged)).holders[0].fence, String(fence));
    }
    assert.equal(structuredClone(error.holders)[0].fence, fence);
    error.holders[0].value = "[Redacted]";
    assert.equal(JSON.parse(JSON.stringify(error)).holders[0].value, "[Redacted]");
  });
});

test("a blocked event loop does not look like an unanswered connect", async (t) => {
  let needless = 0;
  const onSocket = ({ socket }) => {
    socket.once("close", () => {
      if (socket.bytesWritten === 0) needless++;
    });
    setImmediate(() => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 400));
  };
  subscribe("net.client.socket", onSocket);
  t.after(() => unsubscribe("net.client.socket", onSocket));
  await server.client().withLock("/ls/test/blocked", () => sleep(50));
  assert.equal(needless, 0);
});
