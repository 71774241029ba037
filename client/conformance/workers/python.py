"""The conformance worker of the Python package. Each ID is a task."""

import asyncio
import contextlib
import os
import sys

import lockstep


def emit(*words):
    print(*words, flush=True)


class Worker:
    def __init__(self, client):
        self.client = client
        self.tasks = {}
        self.holds = {}

    async def acquire(self, id, name, mode, wait, value=""):
        kind, _, number = mode.partition(":")
        timeout = None if wait == "forever" else 0 if wait == "try" else int(wait) / 1000
        if kind == "semaphore":
            lock = self.client.semaphore(name, int(number), timeout=timeout)
        else:
            lock = self.client.lock(name, shared=kind == "shared", timeout=timeout, value=value)
        hold = self.holds[id] = await (lock.lease(int(number) / 1000) if kind == "lease" else lock.acquire())
        emit("acquired", id, hold.fence)
        if kind != "lease":
            if await hold.wait_release_requested():
                emit("revoke-requested", id)
            await hold.wait_lost()
            emit("lost", id, "the lock was lost")

    async def stop_task(self, id):
        self.tasks[id].cancel()
        await asyncio.wait([self.tasks[id]])

    async def execute(self, command, id, *arguments):
        match command, *arguments:
            case "acquire", name, mode, wait:
                await self.acquire(id, name, mode, wait)
            case "campaign", name, value:
                await self.acquire(id, name, "exclusive", "forever", value)
            case ("cancel",):
                await self.stop_task(id)
                if id in self.holds:
                    with contextlib.suppress(lockstep.LockstepError):
                        await self.holds.pop(id).release()
                emit("cancelled", id)
            case ("fence",):
                try:
                    emit("fence", id, self.holds[id].fence)
                except lockstep.LockLostError:
                    emit("fence", id, "none")
            case "renew", ttl_ms:
                await self.holds[id].renew(int(ttl_ms) / 1000)
                emit("renewed", id)
            case ("release",):
                await self.stop_task(id)
                await self.holds.pop(id).release()
                emit("released", id)
            case "observe", name:
                async for leader in self.client.observe(name):
                    emit("leader", id, leader.value.decode() if leader else "-")
            case _:
                sys.exit(f"unknown command: {command}")

    async def report(self, command, id, *arguments):
        try:
            await self.execute(command, id, *arguments)
        except lockstep.LockBusyError as error:
            emit("busy", id, error)
        except lockstep.LockstepError as error:
            emit("error", id, error)


async def main():
    async with lockstep.AsyncClient(ttl=int(os.environ["LOCKSTEP_TTL_MS"]) / 1000) as client:
        worker = Worker(client)
        async with asyncio.TaskGroup() as group:
            emit("ready")
            while words := (await asyncio.to_thread(sys.stdin.readline)).split():
                worker.tasks.setdefault(words[1], group.create_task(worker.report(*words)))
            for task in worker.tasks.values():
                task.cancel()


asyncio.run(main())
