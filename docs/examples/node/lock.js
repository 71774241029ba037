// Runs work under a lock, through the gRPC proxy. See ../README.md.
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import grpc from "@grpc/grpc-js";
import loader from "@grpc/proto-loader";

const PROTO = new URL("../../../server/proxy/proto/lockstep/v1/lockstep.proto", import.meta.url);
const TTL_MS = 6000;
// A load balancer can report a dead proxy as INTERNAL or CANCELLED.
const RETRIED = ["UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "INTERNAL", "CANCELLED"];

function connect({ LOCKSTEP_PROXY, LOCKSTEP_TLS_CA, LOCKSTEP_TLS_CERT, LOCKSTEP_TLS_KEY, LOCKSTEP_TOKEN_FILE }) {
  const read = (file) => (file ? readFileSync(file) : null);
  let credentials = grpc.credentials.createInsecure();
  if (LOCKSTEP_TLS_CA) {
    credentials = grpc.credentials.createSsl(read(LOCKSTEP_TLS_CA), read(LOCKSTEP_TLS_KEY), read(LOCKSTEP_TLS_CERT));
  }
  if (LOCKSTEP_TOKEN_FILE) {
    const metadata = new grpc.Metadata();
    metadata.set("authorization", `Bearer ${read(LOCKSTEP_TOKEN_FILE).toString().trim()}`);
    // This throws without TLS.
    credentials = credentials.compose(grpc.credentials.createFromMetadataGenerator((_, done) => done(null, metadata)));
  }
  // Fences have 64 bits, which a Number cannot hold.
  const definition = loader.loadSync(fileURLToPath(PROTO), { longs: String, enums: String, defaults: true });
  const { LockService } = grpc.loadPackageDefinition(definition).lockstep.v1;
  return new LockService(LOCKSTEP_PROXY ?? "127.0.0.1:7410", credentials);
}

// Repeats a request until it gets an answer. Adds `sent`, the time of the last attempt, to the reply.
async function call(client, method, request, signal, timeoutMs = TTL_MS / 3) {
  for (;;) {
    signal.throwIfAborted();
    const sent = performance.now();
    const [error, reply] = await new Promise((resolve) => {
      const cancel = () => pending.cancel();
      const pending = client[method](request, { deadline: Date.now() + timeoutMs }, (...result) => {
        signal.removeEventListener("abort", cancel);
        resolve(result);
      });
      signal.addEventListener("abort", cancel);
    });
    if (!error) return { ...reply, sent };
    if (!RETRIED.includes(grpc.status[error.code])) throw error;
    await sleep(200, null, { signal });
  }
}

// Waits for a lock, runs `work({ fence, signal })`, and releases the lock. The signal aborts if the lock is lost.
async function withLock(client, name, cancelled, work) {
  const open = { namespace: name.split("/")[2], clientId: "node", ttlMs: TTL_MS };
  const { session, ...opened } = await call(client, "openSession", open, cancelled);

  // Keep-alives stop only with `ended`, because the session must outlive a cancellation until the work has stopped.
  const ended = new AbortController();
  const end = () => ended.abort(new Error("lock lost"));
  const signal = AbortSignal.any([cancelled, ended.signal]);
  let deadline, timer;
  // Validity counts from the send, not from the reply.
  const extend = ({ sent, waitedMs, validMs }) => {
    deadline = sent + waitedMs + validMs;
    clearTimeout(timer);
    timer = setTimeout(end, deadline - performance.now());
  };
  // Reads the clock, because after a pause or a blocked event loop, the work can resume before the timer fires.
  const ensureHeld = () => {
    if (performance.now() >= deadline) end();
    ended.signal.throwIfAborted();
  };
  const keepAlive = async () => {
    for (;;) {
      await sleep(Math.max(deadline - performance.now() - (TTL_MS * 2) / 3, 0), null, { signal: ended.signal });
      const reply = await call(client, "keepAlive", { session }, ended.signal);
      ensureHeld();
      // The session has one lock, so a change means that it was revoked or asked for.
      if (reply.changeCounter !== "0") return;
      extend(reply);
    }
  };
  extend(opened);
  keepAlive().then(end, end);

  try {
    // Repeating the same request id keeps the position in the queue.
    const acquire = { session, name, requestId: 1, waitMs: 24 * 3600 * 1000 };
    let reply;
    do reply = await call(client, "acquire", acquire, signal, 15000);
    while (reply.outcome === "OUTCOME_QUEUED");
    if (reply.outcome !== "OUTCOME_GRANTED") throw new Error(`${name} was not granted: ${reply.outcome}`);
    const fence = () => {
      ensureHeld();
      return BigInt(reply.grant.fence);
    };
    const result = await work({ fence, signal });
    ensureHeld();
    return result;
  } catch (error) {
    throw signal.reason ?? error;
  } finally {
    end();
    clearTimeout(timer);
    // Cancelling an acquire call does not leave the queue. Closing the session does, and releases the lock.
    // If this fails, the session expires.
    await call(client, "closeSession", { session }, AbortSignal.timeout(TTL_MS / 2)).catch(() => {});
  }
}

const [name, seconds] = process.argv.slice(2);
const cancel = new AbortController();
for (const event of ["SIGINT", "SIGTERM"]) process.once(event, () => cancel.abort(new Error("cancelled")));
const client = connect(process.env);
try {
  if (!seconds) throw new Error("usage: node lock.js NAME SECONDS");
  await withLock(client, name, cancel.signal, async ({ fence, signal }) => {
    const end = performance.now() + seconds * 1000;
    do {
      console.log(`writing with fence ${fence()}`);
      await sleep(100, null, { signal });
    } while (performance.now() < end);
  });
} catch (error) {
  console.error(error.message);
  process.exitCode = 1;
} finally {
  client.close();
}
