// `await using` blocks under a close and a loss, as TypeScript compiles them and as Node.js 24 runs them.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TestServer } from "lockstep-client/testing";
import typescript from "typescript";
import { until } from "./cluster.mjs";

const TTL_MS = 2_000;
const compilerOptions = { target: "es2022", module: "es2022" };
const RUNTIMES = {
  TypeScript: {
    node: process.execPath,
    compile: (source) => typescript.transpileModule(source, { compilerOptions }).outputText,
  },
  "Node.js 24": { node: process.env.NODE24, compile: (source) => source },
};
const ACQUIRES = {
  acquire: "client.acquire(name)",
  acquireAll: "client.acquireAll([name, '/ls/other' + name])",
};

let server;
let rival;
let names = 0;
before(async () => {
  server = await TestServer.start();
  rival = server.client();
});
after(() => server?.close());

async function holderCount(name) {
  return (await rival.get(name)).holderCount;
}

/**
 * Runs `body` in a new process, in which `step()` lasts until `finish` is called. SIGTERM closes the client. SIGUSR2
 * moves its clock past the deadline, so it loses a session that the cluster keeps, as in an outage.
 */
function start(t, { node, compile }, body) {
  const name = `/ls/test/lock${++names}`;
  const source = `
    import { once } from "node:events";
    import { Client } from "lockstep-client";
    const logger = { warn: (line) => console.log(line) };
    const client = new Client({ env: {}, proxy: "${server.proxy}", ttlMs: ${TTL_MS}, logger });
    const name = "${name}";
    const step = () => (console.log("started"), once(process.stdin.resume(), "end"));
    process.once("SIGTERM", () => client.close().then(() => console.log("closed")));
    process.once("SIGUSR2", () => {
      const now = performance.now.bind(performance);
      performance.now = () => now() + ${TTL_MS};
    });
    ${body}`;
  const options = { cwd: import.meta.dirname, stdio: ["pipe", "pipe", "inherit"] };
  const child = spawn(node, ["--input-type=module", "-e", compile(source)], options);
  const exited = once(child, "close").then(([code]) => code);
  t.after(() => child.kill("SIGKILL") && exited);
  const lines = [];
  createInterface(child.stdout).on("line", (line) => lines.push(line));
  const printed = (text) => until(() => lines.some((line) => line.includes(text)));
  return { name, child, exited, lines, printed, finish: () => child.stdin.end() };
}

for (const [label, runtime] of Object.entries(RUNTIMES)) {
  describe(label, { skip: !runtime.node && "set NODE24 to the path of its binary" }, () => {
    for (const [form, acquire] of Object.entries(ACQUIRES)) {
      const block = `{ await using held = await ${acquire}; await step(); } process.exit();`;

      test(`the block of ${form} keeps its lock through a close`, async (t) => {
        const { name, child, exited, printed, finish } = start(t, runtime, block);
        await printed("started");
        child.kill("SIGTERM");
        await printed("closed");
        assert.equal(await holderCount(name), 1);
        await printed("close is still pending");
        finish();
        assert.equal(await exited, 0);
        assert.deepEqual([await holderCount(name), await holderCount(`/ls/other${name}`)], [0, 0]);
      });

      test(`the block of ${form} keeps its lock through a loss`, async (t) => {
        const { name, child, exited, printed, finish } = start(t, runtime, block);
        await printed("started");
        child.kill("SIGUSR2");
        await printed("lost ");
        await sleep(2 * TTL_MS);
        assert.equal(await holderCount(name), 1);
        finish();
        assert.equal(await exited, 0);
        assert.deepEqual([await holderCount(name), await holderCount(`/ls/other${name}`)], [0, 0]);
      });

      test(`the block of ${form} does not start on a lock that a close has freed`, async (t) => {
        const body = `
          const acquired = await ${acquire};
          await client.close();
          try {
            await using held = acquired;
            console.log("started");
          } catch (error) {
            console.log(error.name);
          }`;
        const { exited, lines } = start(t, runtime, body);
        assert.deepEqual([await exited, lines], [0, ["LockLostError"]]);
      });
    }

    test("a close does not wait for the block of a lease, and leaves the lease held", async (t) => {
      const body = "await using lease = await client.acquireLease(name, { ttlMs: 60_000 }); await step();";
      const { name, child, lines, printed } = start(t, runtime, body);
      await printed("started");
      child.kill("SIGTERM");
      await printed("closed");
      assert.deepEqual([lines, await holderCount(name)], [["started", "closed"], 1]);
    });

    test("the renewals of a lost session do not keep the process alive", async (t) => {
      const body = `
        void (async () => {
          await using held = await client.acquire(name);
          await step();
          await new Promise(() => {});
        })();`;
      const { child, exited, printed, finish } = start(t, runtime, body);
      await printed("started");
      child.kill("SIGUSR2");
      await printed("lost ");
      await sleep(TTL_MS / 2);
      finish();
      assert.equal(await Promise.race([exited, sleep(5_000, "running", { ref: false })]), 0);
    });
  });
}
