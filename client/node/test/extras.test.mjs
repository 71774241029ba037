// The extra sessions of a client whose window stays full. security.test.mjs covers their quota.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TestServer } from "lockstep-client/testing";
import { SessionQuota } from "../dist/sessions/quota.js";
import { until } from "./cluster.mjs";
import { listHolds, startGateway } from "./gateway.mjs";
import { startLoad } from "./load.mjs";

let server;
before(async () => {
  server = await TestServer.start();
});
after(() => server?.close());

test("a full window gets three extra sessions, which are replaced while needed and then closed", async (t) => {
  const { client, gateway, name } = await startGateway(t, server);
  gateway.delayMs = 100;
  const load = startLoad(t, client, name, 400);
  await until(() => load.sessions.size === 4);
  await sleep(1_000);
  assert.equal(gateway.count("open-session"), 4);
  const resumeOpens = gateway.hold("open-session");
  await until(() => gateway.count("open-session") > 4, 15);
  await sleep(500);
  assert.equal(gateway.count("close-session"), 0);
  resumeOpens();
  await until(() => load.sessions.size >= 7 && gateway.count("close-session") === 3);
  await load.stop();
  assert.equal(gateway.sessionPeak, 64);
  assert.ok(gateway.totalPeak > 128 && gateway.totalPeak <= 256, `${gateway.totalPeak} acquires`);

  const [first] = load.sessions;
  assert.equal(await client.withLock(name, (lock) => lock.session), first);
  await until(() => gateway.count("close-session") >= load.sessions.size - 1, 15);
  assert.equal(await client.withLock(name, (lock) => lock.session), first);
});

test("long holds outlast the terms of their extra sessions, of which there are at most six", async (t) => {
  const { client, gateway, name } = await startGateway(t, server);
  gateway.delayMs = 100;
  const { session: first } = await client.acquire(name);
  const kept = new Map();
  const load = startLoad(t, client, name, 400, (lock) => {
    if (lock.session === first || kept.has(lock.session) || kept.size === 6) return;
    return new Promise((finish) => kept.set(lock.session, { lock, finish }));
  });
  await until(() => kept.size === 6, 20);
  await sleep(11_000);
  assert.equal(load.sessions.size, 1 + 6);
  assert.equal(gateway.count("close-session"), 0);

  const stopped = load.stop();
  const resumeReleases = gateway.hold("release", "release-batch");
  for (const { lock, finish } of kept.values()) {
    assert.ok(lock.isHeld);
    finish();
  }
  // A close would overtake the release, whose reply can reveal a loss.
  await sleep(300);
  assert.equal(gateway.count("close-session"), 0);
  resumeReleases();
  await stopped;
  await until(() => gateway.count("close-session") >= 6);
});

test("close ends the extra sessions and the acquires behind the window", async (t) => {
  const { client, gateway, name } = await startGateway(t, server);
  gateway.delayMs = 100;
  const load = startLoad(t, client, name, 400);
  await until(() => load.sessions.size === 4);
  await client.close();
  await assert.rejects(load.stop(), /closed/);
  assert.deepEqual([gateway.count("open-session"), gateway.count("close-session")], [4, 4]);
  assert.deepEqual(await listHolds(server, name), []);
});

test("a refused open stops extra sessions for 60 s", (t) => {
  let nowMs = 1;
  t.mock.method(performance, "now", () => nowMs);
  const quota = new SessionQuota();
  quota.onRefused();
  nowMs += 59_999;
  assert.equal(quota.allowsExtras, false);
  nowMs += 1;
  assert.equal(quota.allowsExtras, true);
});
