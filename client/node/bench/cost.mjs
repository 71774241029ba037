// Compares the client's CPU time per acquire and release with that of two bare HTTP calls: `npm run bench`.

import assert from "node:assert/strict";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import * as http from "node:http";
import * as http2 from "node:http2";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Client } from "lockstep-client";
import { TestServer } from "lockstep-client/testing";
import { startSecuredCluster } from "../test/cluster.mjs";

const CALLERS = 16;
const WARM_UP_PAIRS = 5_000;
const ROUNDS = 5;
const ROUND_PAIRS = 2_000;

function readJson(response, resolve) {
  let text = "";
  response.setEncoding("utf8");
  response.on("data", (chunk) => {
    text += chunk;
  });
  response.on("end", () => resolve(JSON.parse(text)));
}

/** Returns the process's CPU time per pair in ms. */
async function measure(pair, count) {
  let left = count;
  const caller = async (_, index) => {
    while (left-- > 0) await pair(`/ls/shop/cost/${index}`);
  };
  const start = process.cpuUsage();
  await Promise.all(Array.from({ length: CALLERS }, caller));
  const { user, system } = process.cpuUsage(start);
  return (user + system) / 1_000 / count;
}

/** `open(path, onBody)` starts a bare request. */
async function compare(protocol, client, open) {
  const post = (method, body) =>
    new Promise((resolve, reject) =>
      open(`/v1/${method}`, resolve).on("error", reject).end(JSON.stringify(body)),
    );
  const { session } = await post("open-session", { namespace: "shop", ttl_ms: 60_000 });
  const keepAlives = setInterval(() => post("keep-alive", { session }), 20_000);
  let lastRequestId = 0;
  const bare = async (name) => {
    const { grant, detail } = await post("acquire", { session, name, request_id: ++lastRequestId });
    assert.ok(grant, detail);
    assert.ok((await post("release", { session, name, token: grant.token })).released);
  };
  const library = (name) => client.withLock(name, (lock) => lock.fence);

  await measure(bare, WARM_UP_PAIRS);
  await measure(library, WARM_UP_PAIRS);
  const rounds = [];
  for (let i = 0; i < ROUNDS; i++) {
    rounds.push({ library: await measure(library, ROUND_PAIRS), bare: await measure(bare, ROUND_PAIRS) });
  }
  clearInterval(keepAlives);
  await client.close();
  const median = (key) => rounds.map((round) => round[key]).sort((a, b) => a - b)[Math.floor(ROUNDS / 2)];
  const figures = [median("library"), median("bare"), median("library") / median("bare")];
  console.log(
    `| Node.js ${process.versions.node} | ${protocol} | ${figures.map((it) => it.toFixed(2)).join(" | ")} |`,
  );
}

async function comparePlaintext() {
  const server = await TestServer.start();
  const { hostname, port } = new URL(server.proxy);
  const agent = new http.Agent({ keepAlive: true });
  const headers = { "content-type": "application/json" };
  await compare("HTTP/1.1", server.client(), (path, onBody) =>
    http.request({ hostname, port, path, method: "POST", agent, headers }, (it) => readJson(it, onBody)),
  );
  await server.close();
}

async function compareTls() {
  const directory = mkdtempSync(join(tmpdir(), "lockstep-cost-"));
  const { proxy, close } = await startSecuredCluster(directory);
  try {
    const caFile = join(directory, "certs/ca.crt");
    const tokenFile = join(directory, "shop.token");
    const authorization = `Bearer ${readFileSync(tokenFile, "utf8").trim()}`;
    const connection = http2.connect(`https://${proxy}`, { ca: readFileSync(caFile) });
    await compare(
      "HTTP/2, TLS",
      new Client({ env: {}, proxy, tls: { caFile }, tokenFile }),
      (path, onBody) => {
        const stream = connection.request({
          ":method": "POST",
          ":path": path,
          "content-type": "application/json",
          authorization,
        });
        readJson(stream, onBody);
        return stream;
      },
    );
    connection.destroy();
  } finally {
    await close();
    rmSync(directory, { recursive: true });
  }
}

console.log("| Runtime | Protocol | Library ms | Bare ms | Ratio |\n|---|---|---|---|---|");
await comparePlaintext();
await compareTls();
