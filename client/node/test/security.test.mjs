//! TLS and tokens against a real, secured node: bursts, rotations and wrong settings.

import assert from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, PermissionDeniedError } from "lockstep-client";
import { TestServer } from "lockstep-client/testing";
import { startSecuredCluster } from "./cluster.mjs";

const directory = mkdtempSync(join(tmpdir(), "lockstep-secured-"));
const path = (file) => join(directory, file);
const read = (file) => readFileSync(path(file), "utf8");
let cluster;

before(async () => {
  cluster = await startSecuredCluster(directory);
});
after(async () => {
  await cluster?.close();
  rmSync(directory, { recursive: true });
});

function setUp(t, variables = {}, options = {}) {
  const env = {
    // A second address enables health checks and failover.
    LOCKSTEP_PROXY: `${cluster.proxy},${cluster.proxy}`,
    LOCKSTEP_TLS_CA: path("certs/ca.crt"),
    LOCKSTEP_TOKEN_FILE: path("shop.token"),
    ...variables,
  };
  const warnings = [];
  const client = new Client({ env, logger: { warn: (line) => warnings.push(line) }, ...options });
  t.after(() => client.close());
  return { client, warnings };
}

test("bursts of 1,000 acquires, waits and releases lose no lock, and pace their handshakes", async (t) => {
  const connecting = new Set();
  let peak = 0;
  const onRequest = ({ request }) => {
    const forget = () => connecting.delete(request);
    connecting.add(request.on("finish", forget).on("close", forget));
    peak = Math.max(peak, connecting.size);
  };
  subscribe("http.client.request.start", onRequest);
  t.after(() => unsubscribe("http.client.request.start", onRequest));

  const names = Array.from({ length: 1_000 }, (_, i) => `/ls/shop/burst/${i}`);
  const [holder, waiter] = [setUp(t).client, setUp(t).client];
  const locks = await Promise.all(names.map((name) => holder.acquire(name)));
  const waiting = Promise.all(names.map((name) => waiter.acquire(name)));
  await sleep(4_000);
  assert.ok((await Promise.all(locks.map((lock) => lock.release()))).every(Boolean));
  assert.ok((await waiting).every((lock, i) => lock.isHeld && lock.name === names[i]));
  assert.ok(peak < 64, `${peak} requests were connecting at once`);
});

test("waiters and observers outlast a token file that is wrong for longer than the TTL", async (t) => {
  const name = "/ls/shop/rotation";
  const rotate = (token) => writeFileSync(path("rotating.token"), token);
  rotate(read("shop.token"));
  const { client, warnings } = setUp(t, { LOCKSTEP_TOKEN_FILE: path("rotating.token") }, { ttlMs: 1_000 });
  const lock = await setUp(t).client.acquire(name);
  assert.equal(await client.tryAcquire(name), null);
  const standby = client.lead(name, () => {});
  await sleep(100);
  rotate(read("unknown.token"));
  const waits = [client.acquireLease(`${name}/lease`, { ttlMs: 60_000 }), client.observe(name).next()];
  const rotation = async () => {
    await sleep(1_500);
    for (const token of ["", "two\nlines", read("shop.token").slice(0, 10), read("shop.token")]) {
      rotate(token);
      await sleep(100);
    }
    await lock.release();
  };
  await Promise.all([standby, ...waits, rotation()]);
  assert.match(warnings.join("\n"), /retrying .*not in the policy/);
  await assert.rejects(client.acquire("/ls/forbidden/job"), PermissionDeniedError);
});

test("LOCKSTEP_AUTH_TOKEN applies unless a token file is set", async (t) => {
  await setUp(t, { LOCKSTEP_AUTH_TOKEN: read("shop.token"), LOCKSTEP_TOKEN_FILE: "" }).client.holders(
    "/ls/shop/a",
  );
  await setUp(t, { LOCKSTEP_AUTH_TOKEN: read("unknown.token") }).client.holders("/ls/shop/a");
});

test("a wrong setting fails the first call, and the error names it", async (t) => {
  const plaintext = await TestServer.start();
  t.after(() => plaintext.close());
  const foreign = { LOCKSTEP_TLS_CERT: path("other/shop.crt"), LOCKSTEP_TLS_KEY: path("other/shop.key") };
  const cases = [
    [{ LOCKSTEP_TOKEN_FILE: path("unknown.token") }, /not in the policy.*LOCKSTEP_TOKEN_FILE/],
    [{ LOCKSTEP_TLS_CA: "" }, /if the proxy uses TLS, .*LOCKSTEP_TLS_CA/],
    [{ LOCKSTEP_TLS_CA: "", LOCKSTEP_PROXY: `https://${cluster.proxy}` }, /TLS failed: .*LOCKSTEP_TLS_CA/],
    [{ LOCKSTEP_TLS_CA: path("other/ca.crt") }, /TLS failed: .*LOCKSTEP_TLS_CA/],
    [foreign, /TLS failed: [\w ]+; .*LOCKSTEP_TLS_CERT/],
    [{ LOCKSTEP_PROXY: new URL(plaintext.proxy).host }, /the proxy does not use TLS/],
  ];
  for (const [variables, message] of cases) {
    const signal = AbortSignal.timeout(5_000);
    await assert.rejects(setUp(t, variables).client.acquire("/ls/shop/a", { signal }), { message });
  }
});
