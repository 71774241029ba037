// Runs the JavaScript of docs/guide/recipes.md.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";
import { TestServer } from "lockstep-client/testing";

const page = readFileSync(new URL("../../../docs/guide/recipes.md", import.meta.url), "utf8");
let server;

function load(name) {
  const [, code] = page.match(new RegExp(`test: ${name} -->\n\`{3}js\n(.*?)\`{3}`, "s"));
  const resolved = code.replace("lockstep-client", import.meta.resolve("lockstep-client"));
  return import(`data:text/javascript,${encodeURIComponent(resolved)}`);
}

before(async () => {
  server = await TestServer.start();
});

after(() => server?.close());

test("the rate limit holds across clients", async () => {
  const { throttle } = await load("throttle");
  const clients = [server.client(), server.client()];
  const startMs = performance.now();
  const turnsMs = [];
  const callers = Array.from({ length: 21 }, async (_, i) => {
    await throttle(clients[i % 2]);
    turnsMs.push(performance.now() - startMs);
  });
  await Promise.all(callers);
  for (const [i, ms] of turnsMs.entries()) assert.ok(ms >= Math.floor(i / 5) * 1000, `${turnsMs}`);
  assert.ok(turnsMs.at(-1) < 15_000, `${turnsMs}`);
});

test("the list follows workers that join, lose their lock and leave", async () => {
  const { register, liveWorkers } = await load("workers");
  const lists = liveWorkers(server.client());
  const expect = async (...addresses) => assert.deepEqual((await lists.next()).value, addresses);
  function join(address) {
    const stop = new AbortController();
    const running = register(server.client(), address, stop.signal);
    return () => {
      stop.abort();
      return running;
    };
  }

  await expect();
  const stopFirst = join("a:80");
  await expect("a:80");
  const stopSecond = join("b:80");
  await expect("a:80", "b:80");
  await server.revoke("/ls/shop/workers/a%3A80");
  await expect("b:80");
  await expect("a:80", "b:80");
  await stopSecond();
  await expect("a:80");
  await stopFirst();
  await expect();
  await lists.return();
});
