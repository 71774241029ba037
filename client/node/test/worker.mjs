// The conformance worker: runs commands from stdin through the public API. See client/conformance.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import {
  Client,
  escapeSegment,
  LockBusyError,
  LockLostError,
  partitionOf,
  UnavailableError,
} from "lockstep-client";
import { collectGarbage } from "./garbage.mjs";

/** In the order of the `metrics` event. */
const totals = { grants: 0, failures: 0, releases: 0, losses: 0, retries: 0, waitedMs: 0, heldMs: 0 };
const listener = {
  onAcquire(_name, waitedMs, error) {
    totals[error ? "failures" : "grants"]++;
    totals.waitedMs += waitedMs;
  },
  onRelease(_name, heldMs) {
    totals.releases++;
    totals.heldMs += heldMs;
  },
  onLoss: () => totals.losses++,
  onRetry: () => totals.retries++,
};
const settings = { listener, ttlMs: Number(process.env.LOCKSTEP_TTL_MS ?? 10_000) };
const client = new Client(settings);
/** Keeps the locks of closed clients reachable. */
const churned = [];
/** By ID: `{ controller, settled, lock, fences }`, or for `run` `{ lock, fences, finish }`. */
const claims = new Map();
/** By ID: `{ shutdown, unblock, runs }`. `runs` has the latest `{ partition, fail, exit }` by index. */
const pools = new Map();
/** By ID: the name of an election. */
const elections = new Map();
let isClosing = false;

function emit(...words) {
  if (!isClosing) console.log(words.join(" ").replaceAll("\n", " "));
}

function onAbort(signal, listener) {
  if (signal.aborted) listener();
  else signal.addEventListener("abort", listener);
}

function parseWait(word) {
  return { try: { wait: false }, forever: {} }[word] ?? { timeoutMs: Number(word) };
}

function parseLimits(words) {
  const keys = { "lock-delay": "lockDelayMs", "max-hold": "maxHoldMs", "min-hold": "minHoldMs" };
  const pairs = words.map((word) => word.split(":"));
  return Object.fromEntries(pairs.map(([kind, ms]) => [keys[kind], Number(ms)]));
}

function describe({ fence, slot, value }) {
  return `${fence}:${slot}:${value}`;
}

async function follow(id, batches) {
  for await (const { isInitialState, changes } of batches) {
    if (isInitialState) emit("reset", id);
    for (const { name, held, ended } of changes) {
      if (held) emit("held", id, name, describe(held));
      else emit("ended", id, name, ended);
    }
  }
}

function start(id, acquire, fences = (lock) => [lock.fence]) {
  const claim = { controller: new AbortController(), fences };
  const { signal } = claim.controller;
  claims.set(id, claim);
  claim.settled = (async () => {
    try {
      const lock = await acquire(signal);
      claim.lock = lock;
      if (signal.aborted) return;
      emit("acquired", id, ...fences(lock));
      onAbort(lock.signal, () => emit("lost", id, lock.signal.reason.message));
      onAbort(lock.releaseRequested, () => emit("revoke-requested", id));
    } catch (error) {
      if (!signal.aborted) emit(error instanceof LockBusyError ? "busy" : "error", id, error.message);
    }
  })();
}

function fenceOrNone(read) {
  try {
    return read();
  } catch (error) {
    if (!(error instanceof LockLostError || error instanceof UnavailableError)) throw error;
    return "none";
  }
}

/** Returns the work and the shutdown signal of a worker or a candidate. */
function addPool(id, style) {
  const pool = { shutdown: new AbortController(), runs: new Map() };
  const unblocked = new Promise((resolve) => {
    pool.unblock = resolve;
  });
  pools.set(id, pool);
  async function work(partition) {
    if (style === "failing") throw new Error("told to fail");
    const { index = 0 } = partition;
    const readFence = () => fenceOrNone(() => partition.fence);
    const fence = readFence();
    if (fence === "none") return;
    emit("started", id, index, fence);
    try {
      await new Promise((resolve, fail) => {
        pool.runs.set(index, { partition, fail, exit: () => process.exit(3) });
        onAbort(partition.signal, resolve);
      });
      if (style === "stubborn") await unblocked;
      if (style === "raising") throw new Error("stale fence");
      if (style === "saving") {
        await sleep(200);
        emit("checkpoint", id, index, readFence());
      }
    } finally {
      emit("stopped", id, index);
    }
  }
  return { work, signal: pool.shutdown.signal };
}

const commands = {
  acquire(id, name, modeWord, waitWord, ...limitWords) {
    const [mode, number] = modeWord.split(":");
    start(id, async (signal) => {
      const options = { ...parseWait(waitWord), ...parseLimits(limitWords), signal };
      if (!mode.endsWith("lease")) {
        return client.acquire(name, { ...options, mode, permits: number && Number(number) });
      }
      const lease = await client.acquireLease(name, { ...options, ttlMs: Number(number) });
      return mode === "resumed-lease" ? client.resumeLease(name, lease.key) : lease;
    });
  },
  async try(id, name) {
    const lock = await client.tryAcquire(name);
    await lock?.release();
    emit(lock ? "free" : "busy", id);
  },
  async discard(id, name) {
    const isAcquired = await client.tryAcquire(name).then(Boolean);
    if (!isAcquired) throw new Error(`${name} is busy`);
    await collectGarbage();
    emit("discarded", id);
  },
  chdir(id, path) {
    process.chdir(path);
    emit("changed", id);
  },
  async churn(id, name, count) {
    for (let i = 0; i < Number(count); i++) {
      const other = new Client(settings);
      churned.push(await other.acquire(name));
      await other.close();
    }
    emit("churned", id);
  },
  async load(id, name, count, ms) {
    const endsAtMs = performance.now() + Number(ms);
    let pairs = 0;
    let errors = 0;
    const repeat = async (_, index) => {
      while (performance.now() < endsAtMs) {
        try {
          await client.withLock(`${name}-${index}`, () => {});
          pairs++;
        } catch {
          errors++;
        }
      }
    };
    await Promise.all(Array.from({ length: Number(count) }, repeat));
    emit("loaded", id, pairs, errors);
  },
  async close(id) {
    await client.close();
    emit("closed", id);
  },
  leading: (id) => emit("leading", id, client.isLeader(elections.get(id)) ? "yes" : "no"),
  campaign(id, name, value) {
    elections.set(id, name);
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
    const { lock, fences } = claims.get(id);
    const fence = fenceOrNone(() => fences(lock)[0]);
    emit("fence", id, fence);
  },
  async renew(id, ttlMs) {
    await claims.get(id).lock.renew(Number(ttlMs));
    emit("renewed", id);
  },
  async release(id) {
    const { lock, finish } = claims.get(id);
    if (finish) finish();
    else if (await lock.release()) emit("released", id);
    else emit("error", id, "the lock was lost");
  },
  async run(id, name, ...limitWords) {
    const work = (lock) => {
      emit("acquired", id, lock.fence);
      return new Promise((finish) => claims.set(id, { lock, fences: () => [lock.fence], finish }));
    };
    await client.withLock(name, work, parseLimits(limitWords));
    emit("released", id);
  },
  "acquire-all"(id, waitWord, ...names) {
    const limits = names.at(-1)?.startsWith("lock-delay:") ? parseLimits([names.pop()]) : {};
    const fences = (set) => names.map((name) => set.fenceOf(name));
    start(id, (signal) => client.acquireAll(names, { ...parseWait(waitWord), ...limits, signal }), fences);
  },
  async get(id, name) {
    const { holders, holderCount, waiterCount } = await client.get(name);
    emit("lock", id, holderCount, waiterCount, ...holders.map(describe));
  },
  token(id) {
    const { token, session } = claims.get(id).lock;
    emit("token", id, token, session);
  },
  async check(id, name, token, session) {
    const { isCurrent, latestToken } = await client.check(name, BigInt(token), { session });
    emit("checked", id, isCurrent ? "current" : "stale", latestToken);
  },
  async "set-value"(id, value) {
    await claims.get(id).lock.setValue(value);
    emit("value-set", id);
  },
  watch: (id, name) => follow(id, client.watch(name)),
  "watch-prefix": (id, path) => follow(id, client.watchPrefix(path)),
  escape: (id, text = "") => emit("escaped", id, escapeSegment(text)),
  metrics: (id) => emit("metrics", id, ...Object.values(totals).map(Math.round)),
  "step-clock"(id, ms) {
    const previous = Date.now;
    Date.now = () => previous() + Number(ms);
    emit("stepped", id);
  },
  async observe(id, name) {
    for await (const leader of client.observe(name)) emit("leader", id, leader?.value ?? "-");
  },
  async partitions(id, name, count, address, style, workerId) {
    const { work, signal } = addPool(id, style);
    await client.partitions(name, Number(count), work, { id: workerId, address, signal });
    emit("left", id);
  },
  async lead(id, name, style) {
    elections.set(id, name);
    const { work, signal } = addPool(id, style);
    await client.lead(name, work, { signal });
    emit("left", id);
  },
  exit: (id, index) => pools.get(id).runs.get(Number(index)).exit(),
  leave: (id) => pools.get(id).shutdown.abort(),
  unblock: (id) => pools.get(id).unblock(),
  fail: (id, index) => pools.get(id).runs.get(Number(index)).fail(new Error("the test made this work fail")),
  "partition-fence"(id, index) {
    const latest = pools.get(id).runs.get(Number(index));
    emit("partition-fence", id, index, latest ? fenceOrNone(() => latest.partition.fence) : "none");
  },
  async owners(id, name, key) {
    for await (const assignment of client.observePartitions(name)) {
      const owners = Array.from({ length: assignment.count }, (_, index) => assignment.owner(index));
      const addresses = [assignment.ownerOf(key), ...owners].map((owner) => owner?.value ?? "-");
      emit("owners", id, assignment.count, ...addresses);
    }
  },
  "partition-of": (id, key, count) => emit("partition", id, partitionOf(key, Number(count))),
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
for (const { finish } of claims.values()) finish?.();
for (const { unblock } of pools.values()) unblock();
