// TLS and tokens against a real, secured node: bursts, rotations and wrong settings.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import * as http2 from "node:http2";
import { connect, createServer, isIPv6 } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, PermissionDeniedError } from "lockstep-client";
import { TestServer } from "lockstep-client/testing";
import { startSecuredCluster, until } from "./cluster.mjs";
import { startLoad } from "./load.mjs";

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
    // A second address enables failover.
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

/** Forwards to the proxy, and counts connections. `silence` stops those that are open. */
async function startRelay(t, address = "127.0.0.48") {
  const [host, port] = cluster.proxy.split(":");
  const relay = { accepted: 0, open: new Set() };
  const server = createServer({ noDelay: true }, (socket) => {
    const upstream = connect({ host, port, noDelay: true });
    relay.accepted++;
    relay.open.add(socket);
    socket.pipe(upstream).pipe(socket);
    upstream.on("error", () => socket.destroy());
    socket
      .on("error", () => {})
      .on("close", () => {
        relay.open.delete(socket);
        upstream.destroy();
      });
  });
  await once(server.listen(0, address), "listening");
  t.after(() => server.close());
  relay.env = { LOCKSTEP_PROXY: `${isIPv6(address) ? `[${address}]` : address}:${server.address().port}` };
  relay.silence = () => {
    for (const socket of relay.open) socket.unpipe().resume();
  };
  return relay;
}

test("an IPv6 address works with TLS", async (t) => {
  const relay = await startRelay(t, "::1");
  const { client } = setUp(t, relay.env);
  assert.ok(await client.tryAcquire("/ls/shop/ipv6"));
});

test("bursts of 1,100 with a fifth of a CPU lose no lock, and need few connections", async (t) => {
  const throttle = setInterval(() => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 80), 100);
  t.after(() => clearInterval(throttle));
  const relay = await startRelay(t);
  const names = Array.from({ length: 1_100 }, (_, i) => `/ls/shop/burst/${i}`);
  const [holder, waiter] = [setUp(t, relay.env).client, setUp(t, relay.env).client];
  const locks = await Promise.all(names.map((name) => holder.acquire(name)));
  const waiting = Promise.all(names.map((name) => waiter.acquire(name)));
  await sleep(4_000);
  assert.ok((await Promise.all(locks.map((lock) => lock.release()))).every(Boolean));
  assert.ok((await waiting).every((lock, i) => lock.isHeld && lock.name === names[i]));
  assert.ok(relay.accepted <= 24, `${relay.accepted} connections`);
});

test("abandoned calls and watches keep their connection, and close leaves none", async (t) => {
  const relay = await startRelay(t);
  const { client } = setUp(t, relay.env);
  const name = "/ls/shop/abandoned";
  await client.acquire(name);
  for (let i = 0; i < 20; i++) {
    await assert.rejects(client.acquire(name, { signal: AbortSignal.timeout(10) }));
    for await (const _ of client.observe(name)) break;
  }
  assert.ok(relay.accepted <= 6, `${relay.accepted} connections`);
  await client.close();
  await until(() => relay.open.size === 0);
});

test("a silent connection is replaced, even if every caller gives up early", async (t) => {
  const relay = await startRelay(t);
  const { client } = setUp(t, relay.env);
  await client.get("/ls/shop/silent");
  relay.silence();
  const signal = AbortSignal.timeout(8_000);
  await until(() => {
    signal.throwIfAborted();
    return client.get("/ls/shop/silent", { signal: AbortSignal.timeout(300) }).catch(() => false);
  });
  await until(() => relay.open.size === 1);
});

test("a balancer that replaces its HTTP/2 connections causes no warning", async (t) => {
  const upstream = http2.connect(`https://${cluster.proxy}`, { ca: read("certs/ca.crt") });
  const balancer = http2.createSecureServer({ cert: read("certs/db.crt"), key: read("certs/db.key") });
  balancer.on("stream", (stream, headers) => {
    stream.on("error", () => {});
    if (stream.id > 1) return stream.session.goaway(http2.constants.NGHTTP2_NO_ERROR, 1);
    const forwarded = stream.pipe(upstream.request(headers));
    forwarded.on("response", (response) => stream.respond(response)).pipe(stream);
  });
  await once(balancer.listen(0, "127.0.0.48"), "listening");
  t.after(() => {
    balancer.close();
    upstream.close();
  });
  const { client, warnings } = setUp(t, { LOCKSTEP_PROXY: `127.0.0.48:${balancer.address().port}` });
  for (let i = 0; i < 3; i++) await client.get("/ls/shop/replaced");
  assert.deepEqual(warnings, []);
});

test("a replaced client certificate is used for the next calls", async (t) => {
  const install = (name) => {
    for (const type of ["crt", "key"]) writeFileSync(path(`rotating.${type}`), read(`certs/${name}.${type}`));
  };
  install("db");
  const files = { LOCKSTEP_TLS_CERT: path("rotating.crt"), LOCKSTEP_TLS_KEY: path("rotating.key") };
  const { client } = setUp(t, { ...files, LOCKSTEP_TOKEN_FILE: "" });
  await assert.rejects(client.acquire("/ls/shop/certificate"), /client role/);
  install("shop");
  await client.acquire("/ls/shop/certificate");
});

test("a TLS file may be a pipe, which can be read only once", () => {
  const code = 'new (require("lockstep-client").Client)({ env: {}, tls: { caFile: process.argv[1] } })';
  execFileSync("bash", ["-c", '"$0" -e "$1" <(cat "$2")', process.execPath, code, path("certs/ca.crt")]);
});

test("a CA bundle with an unreadable certificate is rejected", (t) => {
  const good = read("certs/ca.crt");
  for (const bundle of [good + good.replace("MII", "AAA"), good.slice(0, 200) + good, "no PEM"]) {
    writeFileSync(path("bundle.crt"), bundle);
    const error = { name: "InvalidArgumentError", message: /LOCKSTEP_TLS_CA/ };
    assert.throws(() => setUp(t, { LOCKSTEP_TLS_CA: path("bundle.crt") }), error);
  }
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
  await setUp(t, { LOCKSTEP_AUTH_TOKEN: read("shop.token"), LOCKSTEP_TOKEN_FILE: "" }).client.get(
    "/ls/shop/a",
  );
  await setUp(t, { LOCKSTEP_AUTH_TOKEN: read("unknown.token") }).client.get("/ls/shop/a");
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

test("a client certificate without a subject alternative name gets a hint", async (t) => {
  const key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout bare.key";
  const subject = "-subj /CN=shop -addext extendedKeyUsage=clientAuth";
  const command = `req -x509 -config /dev/null ${key} ${subject} -CA certs/ca.crt -CAkey certs/ca.key -out bare.crt`;
  execFileSync("openssl", command.split(" "), { cwd: directory, stdio: "pipe" });
  const files = { LOCKSTEP_TLS_CERT: path("bare.crt"), LOCKSTEP_TLS_KEY: path("bare.key") };
  const { client } = setUp(t, { ...files, LOCKSTEP_TOKEN_FILE: "" });
  const error = { name: "PermissionDeniedError", message: /subject alternative name/ };
  await assert.rejects(client.get("/ls/shop/a"), error);
});

test("a node's client port, given as the proxy, gets a hint", async (t) => {
  const plaintext = await TestServer.start();
  t.after(() => plaintext.close());
  const cases = [
    [{ LOCKSTEP_PROXY: plaintext.endpoints, LOCKSTEP_TLS_CA: "" }, "UnavailableError"],
    [{ LOCKSTEP_PROXY: cluster.endpoints, LOCKSTEP_TLS_CA: "" }, "UnavailableError"],
    [{ LOCKSTEP_PROXY: cluster.endpoints }, "UnavailableError"],
    [{ LOCKSTEP_PROXY: plaintext.endpoints }, "PermissionDeniedError"],
  ];
  for (const [variables, name] of cases) {
    const { client } = setUp(t, variables, { callTimeoutMs: 1_000 });
    await assert.rejects(client.get("/ls/shop/a"), { name, message: /client port/ });
  }
});

test("a TLS alert that rejects no certificate is retried, even on the first call", async (t) => {
  const internalError = Buffer.from([21, 3, 3, 0, 2, 2, 80]);
  const overloaded = createServer((socket) => {
    socket.on("error", () => {}).once("data", () => socket.end(internalError));
  });
  await once(overloaded.listen(0, "127.0.0.48"), "listening");
  t.after(() => overloaded.close());
  const { client } = setUp(
    t,
    { LOCKSTEP_PROXY: `127.0.0.48:${overloaded.address().port}` },
    { callTimeoutMs: 1_000 },
  );
  await assert.rejects(client.get("/ls/shop/a"), {
    name: "UnavailableError",
    message: /alert internal error\)/,
  });
});

test("a quota fails a try at once, and a wait at its end", async (t) => {
  const { client, warnings } = setUp(t);
  await client.acquireAll(["/ls/small/a", "/ls/small/b", "/ls/small/c"]);
  const refusal = { name: "UnavailableError", code: "QUOTA_EXCEEDED", message: /max_locks = 3/ };
  await assert.rejects(client.tryAcquire("/ls/small/d"), refusal);
  assert.doesNotMatch(warnings.join(), /max_locks/);
  await assert.rejects(client.acquire("/ls/small/d", { timeoutMs: 300 }), refusal);
});

for (const [token, quota] of Object.entries({ two: 2, four: 4 })) {
  test(`extra sessions hand back a full quota of ${quota}, and no caller notices`, async (t) => {
    const variables = { LOCKSTEP_TOKEN_FILE: path(`${token}.token`) };
    const retries = [];
    const listener = { onRetry: (_operation, error) => retries.push(error.code) };
    const { client, warnings } = setUp(t, variables, { listener });
    const load = startLoad(t, client, `/ls/shop/${token}`, 900);
    await until(() => load.sessions.size === quota);
    await setUp(t, variables).client.acquire(`/ls/shop/${token}`, { timeoutMs: 20_000 });
    await sleep(1_000);
    await load.stop();
    assert.equal(load.sessions.size, quota);
    assert.ok(!retries.includes("QUOTA_EXCEEDED"));
    assert.doesNotMatch(warnings.join(), /max_sessions/);
  });
}

test("a try behind a full window learns that a quota has refused its session", async (t) => {
  const variables = { LOCKSTEP_TOKEN_FILE: path("two.token") };
  for (const i of [1, 2]) await setUp(t, variables).client.acquire(`/ls/shop/first/${i}`);
  const { client } = setUp(t, variables, { callTimeoutMs: 60_000 });
  for (let i = 0; i < 100; i++) client.acquire(`/ls/shop/refused/${i}`).catch(() => {});
  const signal = AbortSignal.timeout(10_000);
  await assert.rejects(client.tryAcquire("/ls/shop/refused", { signal }), { code: "QUOTA_EXCEEDED" });
});

test("a variable that disables verification for the process does not apply to the client", async (t) => {
  execFileSync(process.env.LOCKSTEP_BINARY, ["cert", "ca", "stranger", "--dir", path("stranger")]);
  process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";
  t.after(() => delete process.env.NODE_TLS_REJECT_UNAUTHORIZED);
  const { client } = setUp(t, { LOCKSTEP_TLS_CA: path("stranger/ca.crt") });
  await assert.rejects(client.get("/ls/shop/job"), PermissionDeniedError);
});
