//! The conformance worker: runs commands from stdin through the public API. See client/conformance.

import { createInterface } from "node:readline";
import { Client, LockBusyError, LockLostError } from "lockstep-client";

const client = new Client({ ttlMs: Number(process.env.LOCKSTEP_TTL_MS ?? 10_000) });
/** By ID: `{ controller, settled, lock }`. */
const claims = new Map();
let isClosing = false;

function emit(...words) {
  if (!isClosing) console.log(words.join(" ").replaceAll("\n", " "));
}

function onAbort(signal, listener) {
  if (signal.aborted) listener();
  else signal.addEventListener("abort", listener);
}

function start(id, acquire) {
  const claim = { controller: new AbortController() };
  const { signal } = claim.controller;
  claims.set(id, claim);
  claim.settled = (async () => {
    try {
      const lock = await acquire(signal);
      claim.lock = lock;
      if (signal.aborted) return;
      emit("acquired", id, lock.fence);
      onAbort(lock.signal, () => emit("lost", id, lock.signal.reason.message));
      onAbort(lock.releaseRequested, () => emit("revoke-requested", id));
    } catch (error) {
      if (!signal.aborted) emit(error instanceof LockBusyError ? "busy" : "error", id, error.message);
    }
  })();
}

const commands = {
  acquire(id, name, modeWord, waitWord) {
    const [mode, number] = modeWord.split(":");
    const wait = { try: { wait: false }, forever: {} }[waitWord] ?? { timeoutMs: Number(waitWord) };
    start(id, (signal) => {
      if (mode === "lease") return client.acquireLease(name, { ...wait, signal, ttlMs: Number(number) });
      return client.acquire(name, { ...wait, signal, mode, permits: number && Number(number) });
    });
  },
  campaign(id, name, value) {
    start(id, (signal) => client.acquire(name, { value, signal }));
  },
  async cancel(id) {
    const claim = claims.get(id);
    claim.controller.abort();
    await claim.settled;
    await claim.lock?.release();
    emit("cancelled", id);
  },
  fence(id) {
    try {
      emit("fence", id, claims.get(id).lock.fence);
    } catch (error) {
      if (!(error instanceof LockLostError)) throw error;
      emit("fence", id, "none");
    }
  },
  async renew(id, ttlMs) {
    await claims.get(id).lock.renew(Number(ttlMs));
    emit("renewed", id);
  },
  async release(id) {
    await claims.get(id).lock.release();
    emit("released", id);
  },
  async observe(id, name) {
    for await (const leader of client.observe(name)) emit("leader", id, leader?.value ?? "-");
  },
  block(id, ms) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, Number(ms));
    commands.fence(id);
  },
};

async function run(command, id, ...args) {
  try {
    await commands[command](id, ...args);
  } catch (error) {
    emit("error", id, error.message);
  }
}

emit("ready");
for await (const line of createInterface(process.stdin)) run(...line.split(" "));
isClosing = true;
await client.close();
