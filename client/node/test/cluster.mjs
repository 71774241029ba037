// A node with TLS, a policy and an embedded proxy.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

export const binary = process.env.LOCKSTEP_BINARY ?? "lockstep";

/** Waits for up to about `seconds`. */
export async function until(condition, seconds = 10) {
  for (let i = 0; i < 50 * seconds; i++) {
    if (await condition()) return;
    await sleep(20);
  }
  throw new Error(`still false: ${condition}`);
}

async function freeAddress() {
  const listener = createServer();
  await once(listener.listen(0, "127.0.0.48"), "listening");
  const { port } = listener.address();
  await once(listener.close(), "close");
  return `127.0.0.48:${port}`;
}

/**
 * `certs/shop.crt` and `shop.token` in `directory` may lock `/ls/shop`, and take three locks in `/ls/small`.
 * `two.token` and `four.token` may lock `/ls/shop` with that many sessions.
 * The cluster knows neither `unknown.token` nor the CA and the certificate in `other/`.
 */
export async function startSecuredCluster(directory) {
  const options = { cwd: directory, env: { PATH: process.env.PATH } };
  const lockstep = (args) =>
    String(execFileSync(binary, args.split(" "), { ...options, stdio: "pipe" })).trim();
  const [client, peer, proxy] = await Promise.all(Array.from({ length: 3 }, freeAddress));
  for (const dir of ["certs", "other"]) {
    lockstep(`cert ca test --dir ${dir}`);
    lockstep(`cert client shop --dir ${dir}`);
  }
  lockstep("cert node db --host 127.0.0.48 --host ::1");
  lockstep("token create unknown.token");
  writeFileSync(
    join(directory, "node.toml"),
    `data = "data"
    name = "db"
    admins = ["cert:shop"]
    tls = { ca = "certs/ca.crt", cert = "certs/db.crt", key = "certs/db.key" }
    cluster.members = [{ name = "db", client = "${client}", peer = "${peer}" }]
    cluster.cells = 1
    cluster.segment_mib = 4
    proxy.listen = "${proxy}"`,
  );
  writeFileSync(
    join(directory, "policy.toml"),
    `principals."cert:shop" = {}
    principals."token:shop".tokens = ["${lockstep("token create shop.token")}"]
    principals."token:two" = { tokens = ["${lockstep("token create two.token")}"], max_sessions = 2 }
    principals."token:four" = { tokens = ["${lockstep("token create four.token")}"], max_sessions = 4 }
    namespaces.shop.lock = ["cert:shop", "token:shop", "token:two", "token:four"]
    namespaces.small = { lock = ["cert:shop", "token:shop"], max_locks = 3 }`,
  );
  const node = spawn(binary, ["serve", "--config", "node.toml"], { ...options, stdio: "ignore" });
  const exited = once(node, "exit");
  const close = () => node.kill("SIGKILL") && exited;
  try {
    const tls = "--tls-ca certs/ca.crt --tls-cert certs/shop.crt --tls-key certs/shop.key";
    lockstep(`init --ignore-peers --endpoints ${client} ${tls} --timeout 30s`);
    lockstep(`policy apply policy.toml --endpoints ${client} ${tls} --timeout 30s`);
  } catch (error) {
    await close();
    throw error;
  }
  return { proxy, endpoints: client, close };
}
