// The cluster id, against two real clusters.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { after, before, test } from "node:test";
import { Client } from "lockstep-client";
import { FakeClient, TestServer } from "lockstep-client/testing";
import { startBalancer } from "./balancer.mjs";
import { binary, until } from "./cluster.mjs";

let own;
let other;
let ownId;
let mismatch;
let names = 0;

function readClusterId({ endpoints }) {
  return JSON.parse(execFileSync(binary, ["status", "--json", `--endpoints=${endpoints}`])).cluster;
}

before(async () => {
  own = await TestServer.start();
  other = await TestServer.start();
  ownId = readClusterId(own);
  assert.ok(ownId);
  mismatch = new RegExp(`serves cluster ${readClusterId(other)}, but the client expects cluster ${ownId}`);
});
after(() => Promise.all([own?.close(), other?.close()]));

function setUp(t, options) {
  const warnings = [];
  const logger = { warn: (line) => warnings.push(line) };
  const client = own.client({
    logger,
    env: { LOCKSTEP_CLUSTER_ID: ownId },
    keepProxyOrder: true,
    ...options,
  });
  t.after(() => client.close());
  return { client, warnings, name: `/ls/test/lock${++names}` };
}

/** Starts a TCP balancer. `pick` returns the server for each connection, by its number from 1. */
async function startRelay(t, pick) {
  const sockets = [];
  const listener = createServer((socket) => {
    const { hostname, port } = new URL(pick(sockets.push(socket)).proxy);
    const upstream = connect(port, hostname).on("error", () => socket.destroy());
    socket.on("error", () => {}).on("close", () => upstream.destroy());
    socket.pipe(upstream).pipe(socket);
  });
  await once(listener.listen(0, "127.0.0.1"), "listening");
  t.after(() => listener.close());
  return { proxy: `127.0.0.1:${listener.address().port}`, sockets };
}

test("a malformed cluster id is refused, and the error names the setting", () => {
  const error = { name: "InvalidArgumentError", message: /LOCKSTEP_CLUSTER_ID.*32 hexadecimal digits/ };
  for (const id of ["abc", "0".repeat(32), "g".repeat(32), "a".repeat(33), `${"a".repeat(32)}\n`]) {
    assert.throws(() => new Client({ env: { LOCKSTEP_CLUSTER_ID: id } }), error);
  }
  for (const clusterId of ["", 1, [ownId]]) assert.throws(() => new Client({ env: {}, clusterId }), error);
});

test("the option overrides the variable, and an empty variable is unset", async (t) => {
  const { client, name } = setUp(t, { env: { LOCKSTEP_CLUSTER_ID: "abc" }, clusterId: ownId.toUpperCase() });
  await client.get(name);
  await setUp(t, { env: { LOCKSTEP_CLUSTER_ID: "" }, proxy: other.proxy }).client.get(name);
});

test("the test helpers ignore the variable", async (t) => {
  process.env.LOCKSTEP_CLUSTER_ID = "abc";
  t.after(() => delete process.env.LOCKSTEP_CLUSTER_ID);
  for (const client of [new FakeClient(), other.client()]) await client.withLock("/ls/test/helper", () => {});
});

test("every call has the header, including batches and watches", async (t) => {
  const balancer = await startBalancer(t, own);
  const { client, name } = setUp(t, { proxy: balancer.proxy });
  await Promise.all(Array.from({ length: 20 }, (_, i) => client.withLock(`${name}/${i}`, () => {})));
  await client.observe(name).next();
  await client.close();
  for (const path of ["/v1/acquire-batch", "/v1/watch"]) assert.ok(balancer.paths.includes(path));
  assert.deepEqual([...balancer.clusterIds], [ownId]);
});

test("another cluster's proxy grants nothing, and the error names both ids", async (t) => {
  const { client, name, warnings } = setUp(t, { proxy: other.proxy, callTimeoutMs: 500 });
  const error = { name: "UnavailableError", message: mismatch };
  await assert.rejects(client.tryAcquire(name), error);
  await assert.rejects(client.acquireLease(name, { ttlMs: 60_000, timeoutMs: 300 }), error);
  assert.match(warnings[0], mismatch);
  assert.equal((await other.client().get(name)).holderCount, 0);
});

test("the client moves on from another cluster's proxy", async (t) => {
  const { client, name } = setUp(t, { proxy: [other.proxy, own.proxy] });
  await client.acquire(name, { timeoutMs: 5_000 });
  assert.equal((await own.client().get(name)).holderCount, 1);
});

test("behind one address, a retry reaches another proxy, and the session survives", async (t) => {
  let wrongConnection;
  const relay = await startRelay(t, (number) => (number === wrongConnection ? other : own));
  const { client, name, warnings } = setUp(t, { proxy: relay.proxy, ttlMs: 6_000 });
  const lock = await client.acquire(name);
  wrongConnection = relay.sockets.length + 1;
  for (const socket of relay.sockets) socket.destroy();
  await until(() => relay.sockets.length > wrongConnection);
  assert.equal(await lock.release(), true);
  assert.doesNotMatch(warnings.join(), /lost/);
});

test("refused calls share their connections", async (t) => {
  const balancer = await startBalancer(t, other);
  const body = JSON.stringify({ status: 421, reason: "WRONG_CLUSTER" });
  Object.assign(balancer, { blocked: "/v1/get-lock", status: 421, body });
  let retries = 0;
  const { client, name } = setUp(t, { proxy: balancer.proxy, listener: { onRetry: () => retries++ } });
  const reads = Array.from({ length: 50 }, () => client.get(name).catch(() => {}));
  await until(() => retries >= 500, 20);
  assert.ok(balancer.accepted < retries / 4, `${balancer.accepted} connections`);
  await Promise.all([client.close(), ...reads]);
});
