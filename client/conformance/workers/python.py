"""The conformance worker of the Python package. Each ID is a task."""

import asyncio
import collections
import contextlib
import gc
import os
import sys
import threading
import time

import lockstep


def emit(*words):
    print(*words, flush=True)


def describe(holder):
    return f"{holder.fence}:{holder.slot}:{holder.value.decode()}"


def timeout_of(wait):
    return None if wait == "forever" else 0 if wait == "try" else int(wait) / 1000


def options_of(limits):
    pairs = (limit.split(":") for limit in limits)
    return {kind.replace("-", "_"): int(ms) / 1000 for kind, ms in pairs}


class WorkError(RuntimeError):
    """The failure of `raising` work, or that of the command `fail`."""


class Metrics(lockstep.Listener):
    """Any thread may call a listener."""

    def __init__(self):
        self.mutex = threading.RLock()
        self.sums = collections.Counter()

    def add(self, **amounts):
        with self.mutex:
            self.sums.update(amounts)

    def on_acquire(self, name, waited, error):
        if error:
            self.add(failures=1, waited_ms=waited * 1000)
        else:
            self.add(grants=1, waited_ms=waited * 1000)

    def on_release(self, name, held):
        self.add(releases=1, held_ms=held * 1000)

    def on_loss(self, name, error):
        self.add(losses=1)

    def on_retry(self, operation, error):
        self.add(retries=1)

    def totals(self):
        keys = ("grants", "failures", "releases", "losses", "retries", "waited_ms", "held_ms")
        return [int(self.sums[key]) for key in keys]


class Pool:
    """The work of one `partitions` or `lead` command."""

    def __init__(self, id, style):
        self.id = id
        self.leave = asyncio.Event()
        self.unblocked = asyncio.Event()
        self.style = style
        if style != "stubborn":
            self.unblocked.set()
        # By index, the latest partition, and the future of the exception that its work must raise.
        self.partitions = {}
        self.failures = {}

    async def work(self, hold):
        if self.style == "failing":
            raise RuntimeError("the work always fails")
        index = getattr(hold, "index", 0)
        self.partitions[index] = hold
        failure = self.failures[index] = asyncio.Future()
        emit("started", self.id, index, hold.fence)
        if self.style == "blocking":
            time.sleep(60)
        stop = asyncio.create_task(hold.wait_stop_requested())
        try:
            await asyncio.wait([failure, stop], return_when=asyncio.FIRST_COMPLETED)
            if failure.done():
                raise failure.result()
            if self.style == "saving":
                await asyncio.sleep(0.2)
                emit("checkpoint", self.id, index, self.fence(index))
        finally:
            stop.cancel()
            while not failure.done() and not self.unblocked.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await self.unblocked.wait()
            emit("stopped", self.id, index)
            if self.style == "raising":
                raise WorkError("stale fence")

    def fence(self, index):
        try:
            return self.partitions[index].fence
        except (KeyError, lockstep.LockLostError):
            return "none"


class Worker:
    def __init__(self, client, metrics):
        self.client = client
        self.metrics = metrics
        self.tasks = {}
        self.holds = {}
        self.closed_holds = []
        self.pools = {}
        self.elections = {}
        # By ID, the first name of an `acquire-all`, and the event that ends the work of a `run`.
        self.first_names = {}
        self.work_ends = {}

    async def acquire(self, id, name, mode, wait, **options):
        kind, _, number = mode.partition(":")
        timeout = timeout_of(wait)
        if kind == "semaphore":
            lock = self.client.semaphore(name, int(number), timeout=timeout, **options)
        else:
            lock = self.client.lock(name, shared=kind == "shared", timeout=timeout, **options)
        is_lease = kind.endswith("lease")
        hold = await (lock.lease(int(number) / 1000) if is_lease else lock.acquire())
        if kind == "resumed-lease":
            hold = await self.client.renew_lease(name, hold.key, int(number) / 1000)
        self.holds[id] = hold
        emit("acquired", id, hold.fence)
        if not is_lease:
            await self.notify(id, hold)

    async def acquire_all(self, id, wait, names):
        options = options_of([names.pop()]) if names and names[-1].startswith("lock-delay:") else {}
        hold = self.holds[id] = await self.client.lock(*names, timeout=timeout_of(wait), **options).acquire()
        self.first_names[id] = names[0]
        emit("acquired", id, *map(hold.fence_of, names))
        await self.notify(id, hold)

    async def notify(self, id, hold):
        if await hold.wait_release_requested():
            emit("revoke-requested", id)
        await hold.wait_lost()
        emit("lost", id, "the lock was lost")

    async def run(self, id, name, **options):
        self.work_ends[id] = asyncio.Event()
        async with self.client.lock(name, **options) as hold:
            self.holds[id] = hold
            emit("acquired", id, hold.fence)
            while not self.work_ends[id].is_set():
                try:
                    await self.work_ends[id].wait()
                except asyncio.CancelledError:
                    if hold.held:
                        raise
        emit("released", id)

    async def watch(self, id, name, is_prefix):
        async for batch in self.client.watch(name, prefix=is_prefix):
            if batch.is_initial_state:
                emit("reset", id)
            for change in batch.changes:
                if isinstance(change, lockstep.Held):
                    emit("held", id, change.name, describe(change))
                else:
                    emit("ended", id, change.name, change.reason)

    async def follow_owners(self, id, name, key):
        async for assignment in self.client.observe_partitions(name):
            owners = [assignment.owner_of(key), *map(assignment.owner, range(assignment.count))]
            emit("owners", id, assignment.count, *(owner.value.decode() if owner else "-" for owner in owners))

    async def load(self, id: str, name: str, count: int, seconds: float) -> None:
        ends_at = time.monotonic() + seconds
        totals = collections.Counter()

        async def call(lock: lockstep.AsyncLock) -> None:
            while time.monotonic() < ends_at:
                try:
                    await (await lock.acquire()).release()
                    totals["pairs"] += 1
                except lockstep.LockstepError as error:
                    print(error, file=sys.stderr)
                    totals["errors"] += 1
                    # An immediate error would otherwise starve the other tasks.
                    await asyncio.sleep(0)

        await asyncio.gather(*(call(self.client.lock(f"{name}-{i}")) for i in range(count)))
        emit("loaded", id, totals["pairs"], totals["errors"])

    async def stop_task(self, id):
        self.tasks[id].cancel()
        await asyncio.wait([self.tasks[id]])

    async def execute(self, command, id, *arguments):
        match command, *arguments:
            case "acquire", name, mode, wait, *limits:
                await self.acquire(id, name, mode, wait, **options_of(limits))
            case "campaign", name, value:
                self.elections[id] = self.client.lock(name)
                await self.acquire(id, name, "exclusive", "forever", value=value)
            case "acquire-all", wait, *names:
                await self.acquire_all(id, wait, names)
            case "run", name, *limits:
                await self.run(id, name, **options_of(limits))
            case ("cancel",):
                await self.stop_task(id)
                if id in self.holds:
                    with contextlib.suppress(lockstep.LockstepError):
                        await self.holds.pop(id).release()
                emit("cancelled", id)
            case ("fence",):
                hold = self.holds[id]
                try:
                    emit("fence", id, hold.fence_of(self.first_names[id]) if id in self.first_names else hold.fence)
                except lockstep.LockLostError:
                    emit("fence", id, "none")
            case "renew", ttl_ms:
                await self.holds[id].renew(int(ttl_ms) / 1000)
                emit("renewed", id)
            case ("release",) if id in self.work_ends:
                self.work_ends[id].set()
            case ("release",):
                await self.stop_task(id)
                await self.holds.pop(id).release()
                emit("released", id)
            case "observe", name:
                async for leader in self.client.observe(name):
                    emit("leader", id, leader.value.decode() if leader else "-")
            case "watch" | "watch-prefix", name:
                await self.watch(id, name, command == "watch-prefix")
            case ("token",):
                emit("token", id, self.holds[id].token, self.holds[id].session)
            case "set-value", value:
                await self.holds[id].set_value(value)
                emit("value-set", id)
            case "get", name:
                lock = await self.client.get(name)
                emit("lock", id, lock.holder_count, lock.waiter_count, *map(describe, lock.holders))
            case "check", name, token, *session:
                info = await self.client.check(name, int(token), *session)
                emit("checked", id, "current" if info.is_current else "stale", info.latest_token)
            case "escape", *text:
                emit("escaped", id, lockstep.escape_segment("".join(text)))
            case ("metrics",):
                emit("metrics", id, *self.metrics.totals())
            case "partitions", name, count, address, style, *worker_id:
                pool = self.pools[id] = Pool(id, style)
                partitions = self.client.partitions(name, int(count), address=address, id="".join(worker_id))
                await partitions.run_until(pool.leave, pool.work)
                emit("left", id)
            case "lead", name, style:
                self.elections[id] = self.client.lock(name)
                pool = self.pools[id] = Pool(id, style)
                await self.client.lock(name).lead_until(pool.leave, pool.work)
                emit("left", id)
            case ("leading",):
                emit("leading", id, "yes" if self.elections[id].is_leader else "no")
            case "try", name:
                hold = await self.client.lock(name).try_acquire()
                if hold:
                    await hold.release()
                emit("free" if hold else "busy", id)
            case "discard", name:
                await self.client.lock(name).try_acquire()
                gc.collect()
                emit("discarded", id)
            case "chdir", path:
                os.chdir(path)
                emit("changed", id)
            case "churn", name, count:
                for _ in range(int(count)):
                    async with lockstep.AsyncClient() as client:
                        self.closed_holds.append(await client.lock(name).acquire())
                emit("churned", id)
            case "load", name, count, ms:
                await self.load(id, name, int(count), int(ms) / 1000)
            case ("close",):
                await self.client.aclose()
                emit("closed", id)
            case ("leave",):
                self.pools[id].leave.set()
            case ("unblock",):
                self.pools[id].unblocked.set()
            case "fail", index:
                self.pools[id].failures[int(index)].set_result(WorkError("the test made this work fail"))
            case "exit", index:
                self.pools[id].failures[int(index)].set_result(SystemExit(3))
            case "partition-fence", index:
                emit("partition-fence", id, index, self.pools[id].fence(int(index)))
            case "owners", name, key:
                await self.follow_owners(id, name, key)
            case "partition-of", key, count:
                emit("partition", id, lockstep.partition_of(key, int(count)))
            case _:
                sys.exit(f"unknown command: {command}")

    async def report(self, command, id, *arguments):
        try:
            await self.execute(command, id, *arguments)
        except lockstep.LockBusyError as error:
            emit("busy", id, error)
        except (lockstep.LockstepError, TypeError, WorkError) as error:
            emit("error", id, error)


async def main():
    # A thread that reads stdin would delay the exit.
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    metrics = Metrics()
    async with lockstep.AsyncClient(ttl=int(os.environ["LOCKSTEP_TTL_MS"]) / 1000, listener=metrics) as client:
        worker = Worker(client, metrics)
        async with asyncio.TaskGroup() as group:
            emit("ready")
            while words := (await commands.readline()).decode(errors="surrogateescape").split():
                worker.tasks.setdefault(words[1], group.create_task(worker.report(*words)))
            for pool in worker.pools.values():
                pool.unblocked.set()
            for work_end in worker.work_ends.values():
                work_end.set()
            for task in worker.tasks.values():
                task.cancel()


asyncio.run(main())
