// The window of acquires in transit.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TestServer } from "lockstep-client/testing";
import { LockRequest } from "../dist/request.js";
import { Scope } from "../dist/scope.js";
import { until } from "./cluster.mjs";
import { ACQUIRES, listHolds, startGateway } from "./gateway.mjs";

let server;
before(async () => {
  server = await TestServer.start();
});
after(() => server?.close());

function times(count, call) {
  return Array.from({ length: count }, (_, index) => call(index));
}

test("an outage leaves 64 acquires in transit, opens no session, and delays no renewal or release", async (t) => {
  const { client, gateway, name } = await startGateway(t, server, { ttlMs: 6_000 });
  const [kept, released] = [await client.acquire(`${name}/kept`), await client.acquire(`${name}/released`)];
  gateway.ids.clear();
  const resume = gateway.hold(...ACQUIRES);
  const tries = Promise.all(times(300, (i) => client.tryAcquire(`${name}/${i}`, { timeoutMs: 60_000 })));
  await until(() => gateway.count("keep-alive") >= 3);
  assert.equal(gateway.ids.size, 64);
  assert.equal(gateway.count("open-session"), 1);
  assert.ok(kept.isHeld);
  await released.release();
  assert.equal((await server.client().get(released.name)).holderCount, 0);
  resume();
  assert.ok((await tries).every((lock) => lock.isHeld));
});

test("long polls leave the window, so they block no other acquire", async (t) => {
  const { client, name } = await startGateway(t, server);
  await client.acquire(name);
  times(130, () => client.acquire(name).catch(() => {}));
  assert.ok(await client.tryAcquire(`${name}/free`));
});

test("an abandoned acquire keeps its place until its cancel is confirmed, and leaks no lock", async (t) => {
  const { client, gateway, name } = await startGateway(t, server);
  await client.withLock(name, () => {});
  gateway.ids.clear();
  const resumeAcquires = gateway.hold(...ACQUIRES);
  const resumeCancels = gateway.hold("cancel");
  const controller = new AbortController();
  const abandoned = times(100, (i) =>
    client.tryAcquire(`${name}/abandoned/${i}`, { signal: controller.signal }),
  );
  const later = Promise.all(
    times(100, (i) => client.tryAcquire(`${name}/later/${i}`, { timeoutMs: 60_000 })),
  );
  await until(() => gateway.ids.size === 64);
  controller.abort();
  await Promise.all(abandoned.map((each) => assert.rejects(each, { name: "AbortError" })));
  await sleep(300);
  assert.equal(gateway.ids.size, 64);
  resumeCancels();
  await until(() => gateway.ids.size === 128);
  resumeAcquires();
  assert.ok((await later).every((lock) => lock.isHeld));
  assert.deepEqual(await listHolds(server, `${name}/abandoned`), []);
  // The 36 that were never sent got no id, and no acquire needed a second one.
  assert.equal(gateway.ids.size, 164);
});

test("aborts at any stage leak neither a lock nor a place", async (t) => {
  const { client, gateway, name } = await startGateway(t, server);
  const caller = async (index) => {
    for (let round = 0; round < 3; round++) {
      const signal = AbortSignal.timeout((index * 7 + round * 31) % 120);
      await client
        .withLock(`${name}/${index}`, () => {}, { signal })
        .catch((error) => assert.equal(error.name, "TimeoutError"));
    }
  };
  await client.withLock(name, () => {});
  await Promise.all(times(150, caller));
  await Promise.all(times(150, (i) => client.withLock(`${name}/${i}`, () => {}, { timeoutMs: 30_000 })));
  assert.deepEqual(await listHolds(server, name), []);
  await client.close();
  assert.ok(gateway.sessionPeak <= 64, `${gateway.sessionPeak} acquires`);
});

test("an acquire that lacks a socket or a quota leaves the window, but one in an outage stays", async () => {
  const failures = {
    EMFILE: (options) => options.onRetry({ code: "EMFILE" }),
    ECONNREFUSED: (options) => options.onRetry({ code: "ECONNREFUSED" }),
    quota(options) {
      options.onOverQuota(new Error("max_locks"));
      options.onRetry({});
    },
  };
  const leaving = [];
  for (const [kind, fail] of Object.entries(failures)) {
    const transport = { call: async (_method, _body, options) => Promise.reject(fail(options)) };
    const place = { leaveSoon: () => leaving.push(kind) };
    await assert.rejects(
      new LockRequest("/ls/a/b", {}).poll(transport, "acquire", Object, new Scope(), { place }),
    );
  }
  assert.deepEqual(leaving, ["EMFILE", "quota"]);
});
