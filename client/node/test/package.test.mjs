// Installs the tarball in an empty project, and runs the README's examples and other programs there.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { cpSync, mkdtempSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { buildSync } from "esbuild";
import { TestServer } from "lockstep-client/testing";
import { startSecuredCluster } from "./cluster.mjs";

const source = join(import.meta.dirname, "..");
const project = mkdtempSync(join(tmpdir(), "lockstep-project-"));
const readme = readFileSync(join(source, "README.md"), "utf8");
const examples = new Map(
  [...readme.matchAll(/test: (\S+) -->\n```.s\n(.*?)```/gs)].map(([, file, code]) => [file, code]),
);
const binary = process.env.LOCKSTEP_BINARY ?? "lockstep";
const env = { PATH: process.env.PATH, HOME: process.env.HOME, TMPDIR: project, LOCKSTEP_BINARY: binary };
let server;

function run(program, ...args) {
  return execFileSync(program, args, { cwd: project, env, encoding: "utf8", timeout: 60_000, stdio: "pipe" });
}

function start(t, program, ...args) {
  const child = spawn(program, args, { cwd: project, env, stdio: ["ignore", "pipe", "ignore"] });
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]();
  const exited = once(child, "exit").then(([code]) => code);
  t.after(() => child.kill("SIGKILL") && exited);
  const line = async () => (await lines.next()).value;
  async function skipTo(pattern) {
    for (let text = await line(); !pattern.test(text); text = await line()) {
      assert.notEqual(text, undefined, `the output ended without ${pattern}`);
    }
  }
  return { child, exited, line, skipTo };
}

function write(file, text) {
  writeFileSync(join(project, file), text);
}

before(async () => {
  server = await TestServer.start();
  env.LOCKSTEP_PROXY = server.proxy;
  write("package.json", "{}");
  const tarball = run("npm", "pack", "--silent", source).trim();
  run("npm", "install", "--offline", "--no-audit", `./${tarball}`);
  symlinkSync(join(source, "node_modules/prom-client"), join(project, "node_modules/prom-client"));
  for (const [file, code] of examples) write(file, code);
});

after(async () => {
  await server?.close();
  rmSync(project, { recursive: true });
});

test("the package has its licence, and one copy of its classes for require and import", () => {
  const files = readdirSync(join(project, "node_modules/lockstep-client"));
  assert.deepEqual(files, ["LICENSE", "README.md", "dist", "package.json"]);
  const program = `import("lockstep-client").then((it) => console.log(it.Client === require("lockstep-client").Client))`;
  assert.equal(run("node", "-e", program), "true\n");
});

test("the script that `npm ci` runs builds a copy of the folder outside the repository", () => {
  const copy = join(project, "vendor/lockstep/node");
  for (const file of ["package.json", "tsconfig.json", "tsconfig.esm.json", "src"]) {
    cpSync(join(source, file), join(copy, file), { recursive: true });
  }
  symlinkSync(join(source, "node_modules"), join(copy, "node_modules"));
  run("npm", "run", "--prefix", copy, "prepare");
  assert.equal(run("node", "-p", `typeof require("./vendor/lockstep/node").Client`), "function\n");
});

for (const [format, outfile] of Object.entries({ esm: "bundle.mjs", cjs: "bundle.cjs" })) {
  test(`a minified esbuild bundle in the ${format} format runs, with one copy of the classes`, () => {
    write("required.cjs", `exports.Required = require("lockstep-client").Client;`);
    const contents = `
      import { Client } from "lockstep-client";
      import { TestServer } from "lockstep-client/testing";
      import { Required } from "./required.cjs";
      const client = new Client();
      client
        .withLock("/ls/test/bundle", (lock) => client.acquire(lock.name, { wait: false }))
        .catch((error) => console.log(error.name, Client === Required, typeof TestServer));`;
    const stdin = { contents, resolveDir: project };
    buildSync({
      stdin,
      bundle: true,
      minify: true,
      platform: "node",
      format,
      outfile: join(project, outfile),
    });
    assert.equal(run("node", outfile), "LockBusyError true function\n");
  });
}

test("every example compiles as strict TypeScript, and the short ones run to their end", () => {
  assert.equal(examples.size, readme.match(/```[jt]s/g).length);
  const files = [...examples].map(([file, code]) => {
    const typed = file.replace(".mjs", ".mts");
    write(typed, code);
    return typed;
  });
  const options = "--strict --module node16 --target es2022 --outDir out".split(" ");
  const types = ["--typeRoots", join(source, "node_modules/@types")];
  run(join(source, "node_modules/.bin/tsc"), ...options, ...types, ...files);
  assert.match(run("node", "lock.mjs"), /writing second with fence \d+/);
  assert.match(run("node", "out/using.mjs"), /slot 0 .*\nonly this host/);
  assert.match(run("node", "transfer.mjs"), /fences \d+ and \d+/);
  assert.equal(run("node", "read.mjs"), "half done\ntrue\n");
  assert.match(run("node", "lease.mjs"), /deploying with fence \d+/);
  assert.match(run("node", "import.test.mjs"), /pass 1/);
  assert.match(run("env", "LOCKSTEP_BINARY=missing", "node", "unit.test.mjs"), /pass 1/);
});

test("TypeScript finds the types of both entry points without reading `exports`", () => {
  write("classic.ts", `export { Client } from "lockstep-client"; export * from "lockstep-client/testing";`);
  const options = "--strict --module commonjs --target es2022 --noEmit".split(" ");
  const types = ["--typeRoots", join(source, "node_modules/@types")];
  run(join(source, "node_modules/.bin/tsc"), ...options, ...types, "classic.ts");
});

test("the metrics example counts waits, holds, losses and retries", () => {
  const faults = `
    await client.withLock("/ls/shop/metrics", async (lock) => {
      await client.tryAcquire(lock.name);
      await new Promise((resolve) => lock.signal.addEventListener("abort", resolve));
    }, { maxHoldMs: 3000 }).catch(() => {});`;
  const code = examples
    .get("metrics.mjs")
    .replace("new Client({", `$& keepProxyOrder: true, proxy: "127.0.0.48:1,${server.proxy}",`)
    .replace("console.log(await", `${faults}\n$&`);
  write("faulty-metrics.mjs", code);
  const metrics = run("node", "faulty-metrics.mjs");
  assert.match(metrics, /^lock_wait_seconds_count{outcome="granted"} 2$/m);
  assert.match(metrics, /^lock_wait_seconds_count{outcome="busy"} 1$/m);
  assert.match(metrics, /^lock_hold_seconds_count 2$/m);
  assert.match(metrics, /^lock_hold_seconds_sum [1-9]\./m);
  assert.match(metrics, /^lock_losses_total 1$/m);
  assert.match(metrics, /^lock_retries_total{operation="open-session"} [1-9]/m);
});

test("the watch example follows the workers", async (t) => {
  const watcher = start(t, "node", "watch.mjs");
  assert.equal(await watcher.line(), "workers: ");
  const lock = await server.client().acquire("/ls/shop/workers/a", { value: "10.0.0.1" });
  assert.equal(await watcher.line(), "workers: 10.0.0.1");
  await lock.release();
  assert.equal(await watcher.line(), "workers: ");
});

test("the election example hands over on SIGTERM, well before its TTL", async (t) => {
  const observer = start(t, "node", "observer.mjs");
  assert.equal(await observer.line(), "no leader");
  const leader = start(t, "node", "leader.mjs");
  assert.match(await leader.line(), /running/);
  assert.equal(await observer.line(), "the leader is at 10.0.0.1:80");
  const standby = start(t, "node", "leader.mjs");
  const startMs = performance.now();
  leader.child.kill("SIGTERM");
  assert.equal(await leader.exited, 0);
  assert.match(await standby.line(), /running/);
  assert.ok(performance.now() - startMs < 5_000);
});

test("the pool example has ten lines and hands over on SIGTERM, and the router follows it", async (t) => {
  assert.ok(examples.get("pool.mjs").trim().split("\n").length <= 10);
  const router = start(t, "node", "router.mjs");
  assert.equal(await router.line(), "no owner");
  const first = start(t, "node", "pool.mjs", "a", "a:80");
  await router.skipTo(/^partition \d+ is at a:80$/);
  const second = start(t, "node", "pool.mjs", "b", "b:80");
  assert.match(await second.line(), /processing partition \d+ with fence \d+/);
  const startMs = performance.now();
  first.child.kill("SIGTERM");
  assert.equal(await first.exited, 0);
  await router.skipTo(/is at b:80$/);
  assert.ok(performance.now() - startMs < 5_000);
  second.child.kill("SIGINT");
  assert.equal(await second.exited, 0);
  assert.equal((await server.client().get("/ls/shop/orders/members")).holderCount, 0);
});

test("a pending acquire keeps the process alive, but a held lock does not", async (t) => {
  const blocker = await server.client().acquire("/ls/test/exit");
  const program = `
    new (require("lockstep-client").Client)().acquire("/ls/test/exit").then(() => console.log("acquired"));
    console.log("waiting");`;
  const waiter = start(t, "node", "-e", program);
  assert.equal(await waiter.line(), "waiting");
  await sleep(500);
  await blocker.release();
  assert.equal(await waiter.line(), "acquired");
  assert.equal(await Promise.race([waiter.exited, sleep(5_000, "running", { ref: false })]), 0);
});

test("a script that ends after an abort still delivers its cancel", async () => {
  const client = server.client();
  await client.withLock("/ls/test/abort", async ({ name }) => {
    const program = `
      const client = new (require("lockstep-client").Client)();
      client.acquire("${name}", { signal: AbortSignal.timeout(500) }).catch((error) => console.log(error.name));`;
    assert.equal(run("node", "-e", program), "TimeoutError\n");
    assert.equal((await client.get(name)).waiterCount, 0);
  });
});

test("the secured example works with the files of `lockstep cert`", async (t) => {
  const cluster = await startSecuredCluster(project);
  t.after(() => cluster.close());
  const code = examples
    .get("secured.mjs")
    .replace("edge1.example.com:7410", "127.0.0.48:1")
    .replace("edge2.example.com:7410", cluster.proxy);
  write("secured.mjs", code);
  assert.match(run("node", "secured.mjs"), /fence \d+/);
});
