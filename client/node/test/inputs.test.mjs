// Ordinary and wrong forms of tokens, files, addresses and text.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:https";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { Client } from "lockstep-client";
import { FakeClient, TestServer } from "lockstep-client/testing";
import { until } from "./cluster.mjs";

const FILE_BYTES_MAX = 4 << 20;
const NAME = "/ls/shop/input";
const directory = mkdtempSync(join(tmpdir(), "lockstep-inputs-"));
const path = (file) => join(directory, file);
const read = (file) => readFileSync(path(file), "utf8");

function write(file, text) {
  writeFileSync(path(file), text);
  return path(file);
}

function issue(name, issuer, extension) {
  const key = `-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ${name}.key`;
  const signer = issuer ? ` -CA ${issuer}.crt -CAkey ${issuer}.key` : "";
  const command = `req -x509 -config /dev/null ${key} -out ${name}.crt -subj /CN=${name} -addext ${extension}`;
  execFileSync("openssl", (command + signer).split(" "), { cwd: directory, stdio: "pipe" });
}

before(() => {
  issue("root", undefined, "basicConstraints=critical,CA:TRUE");
  for (const ca of ["issuing", "sibling"]) issue(ca, "root", "basicConstraints=critical,CA:TRUE");
  for (const ca of ["root", "issuing", "sibling"]) issue(`${ca}-leaf`, ca, "subjectAltName=IP:127.0.0.1");
});
after(() => rmSync(directory, { recursive: true }));

/** Starts a proxy with a certificate from `issuer`. It records the credentials, and reports every lock as free. */
async function setUp(t, variables, issuer = "root") {
  const headers = [];
  const warnings = [];
  const cert = read(`${issuer}-leaf.crt`) + read(`${issuer}.crt`);
  const proxy = createServer({ cert, key: read(`${issuer}-leaf.key`) }, (request, response) => {
    headers.push(request.headers.authorization);
    response.end('{"holders":[]}');
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  t.after(() => proxy.close());
  const env = {
    LOCKSTEP_PROXY: ` 127.0.0.1:${proxy.address().port}\r\n`,
    LOCKSTEP_TLS_CA: path("root.crt"),
    ...variables,
  };
  const client = new Client({ env, logger: { warn: (line) => warnings.push(line) } });
  t.after(() => client.close());
  return { client, headers, warnings };
}

test("a token loses its whitespace and byte-order mark, and a file takes precedence", async (t) => {
  const cases = [
    { LOCKSTEP_AUTH_TOKEN: "good\n", LOCKSTEP_TOKEN_FILE: "" },
    { LOCKSTEP_AUTH_TOKEN: "\ufeff good\r\n" },
    { LOCKSTEP_TOKEN_FILE: write("windows.token", "\ufeffgood\r\n"), LOCKSTEP_AUTH_TOKEN: "" },
    { LOCKSTEP_TOKEN_FILE: write("unix.token", "good\n"), LOCKSTEP_AUTH_TOKEN: "bad" },
    { LOCKSTEP_TOKEN_FILE: write("largest.token", "good".padStart(FILE_BYTES_MAX)) },
  ];
  for (const variables of cases) {
    const { client, headers } = await setUp(t, variables);
    await client.get(NAME);
    assert.deepEqual(headers, ["Bearer good"]);
  }
});

test("an intermediate CA is trusted, but not its root's other certificates", async (t) => {
  const get = async (issuer) =>
    (await setUp(t, { LOCKSTEP_TLS_CA: path("issuing.crt") }, issuer)).client.get(NAME);
  assert.deepEqual((await get("issuing")).holders, []);
  for (const issuer of ["sibling", "root"]) {
    await assert.rejects(get(issuer), { name: "PermissionDeniedError", message: /TLS failed/ });
  }
});

test("a chain that is too long for its CA is not retried", async (t) => {
  issue("last", undefined, "basicConstraints=critical,CA:TRUE,pathlen:0");
  issue("extra", "last", "basicConstraints=critical,CA:TRUE");
  issue("extra-leaf", "extra", "subjectAltName=IP:127.0.0.1");
  const { client } = await setUp(t, { LOCKSTEP_TLS_CA: path("last.crt") }, "extra");
  await assert.rejects(client.get(NAME), { name: "PermissionDeniedError", message: /TLS failed/ });
});

test("a file above 4 MiB is refused", () => {
  const pair = { LOCKSTEP_TLS_CERT: path("root-leaf.crt"), LOCKSTEP_TLS_KEY: path("root-leaf.key") };
  for (const file of [write("large", "x".repeat(FILE_BYTES_MAX + 1)), "/dev/zero"]) {
    for (const variable of ["LOCKSTEP_TOKEN_FILE", "LOCKSTEP_TLS_CA", ...Object.keys(pair)]) {
      const error = { name: "InvalidArgumentError", message: RegExp(`${variable}.* larger than 4 MiB`) };
      assert.throws(() => new Client({ env: { ...pair, [variable]: file } }), error);
    }
  }
});

test("a file that grows above 4 MiB keeps its previous contents", async (t) => {
  const { client, headers, warnings } = await setUp(t, { LOCKSTEP_TOKEN_FILE: write("grows", "good") });
  write("grows", "bad".padEnd(FILE_BYTES_MAX + 1));
  await until(async () => (await client.get(NAME)) && warnings.length > 0);
  assert.match(warnings[0], /larger than 4 MiB/);
  assert.equal(headers.at(-1), "Bearer good");
});

test("an invalid proxy is refused, and quoted", () => {
  const cases = [
    ['"edge1:7410"', `'"edge1:7410"'`],
    ['"edge1":7410', `'"edge1":7410'`],
    ["'edge1:7410,edge2:7410'", `"'edge1:7410"`],
    ["edge1\nedge2:7410", String.raw`'edge1\nedge2:7410'`],
    ["edge1;edge2:7410", "'edge1;edge2:7410'"],
    ["edge1:7410, edge2", "'edge2'"],
    ["edge1:74100", "'edge1:74100'"],
  ];
  for (const [LOCKSTEP_PROXY, quoted] of cases) {
    const isQuoted = (error) => error.name === "InvalidArgumentError" && error.message.endsWith(quoted);
    assert.throws(() => new Client({ env: { LOCKSTEP_PROXY } }), isQuoted, LOCKSTEP_PROXY);
  }
});

test("text with a lone surrogate is refused", async (t) => {
  const server = await TestServer.start();
  t.after(() => server.close());
  const client = server.client();
  const text = "M\ud800ller";
  const calls = [
    () => client.acquire(`/ls/shop/${text}`),
    () => client.acquire(NAME, { value: text }),
    () => client.watchPrefix(`/ls/${text}`).next(),
    () => client.partitions(NAME, 1, () => {}, { address: text }),
    () => client.check(NAME, 1n, { session: text }),
    () => client.resumeLease(NAME, text),
    () => server.client({ clientId: text }),
    () => server.revoke(`/ls/shop/${text}`),
  ];
  for (const call of calls) {
    const error = { name: "InvalidArgumentError", message: /lone surrogates/ };
    await assert.rejects(async () => call(), error, String(call));
  }
});

test("an error or a warning escapes the control characters of the text that it repeats", async (t) => {
  const text = `${"long".repeat(30)}\n\x1b[2J\x9b`;
  const isEscaped = ({ message }) =>
    message.includes(String.raw`long\n\x1B[2J\x9B`) && !/\p{Cc}/u.test(message);
  const warnings = [];
  const client = new FakeClient({
    logger: { warn: (message) => warnings.push({ message }) },
    listener: { onRelease: () => assert.fail(text) },
  });
  t.after(() => client.close());
  const calls = [
    () => client.acquire(`/ls/shop/${text}`),
    () => client.acquire(NAME, { [text]: 1 }),
    () => client.acquire(NAME, { mode: Array(10).fill(text) }),
    () => TestServer.start({ binary: path(text) }),
  ];
  for (const call of calls) await assert.rejects(call, isEscaped, String(call));
  await client.withLock(NAME, () => {});
  assert.deepEqual(warnings.map(isEscaped), [true]);
});
