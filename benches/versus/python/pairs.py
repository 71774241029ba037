"""Acquires and releases locks in a closed loop with aetcd or Lockstep's asyncio client, for `versus`.

It runs a task for each lock name. ../src/library.rs describes its arguments and its output.
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass

import aetcd
import lockstep

RETRY_DELAY_SECONDS = 0.1
REPORT_INTERVAL_SECONDS = 0.1

# Acquires the named lock, waiting if necessary, and releases it.
Pair = Callable[[str], Awaitable[None]]


@dataclass
class Totals:
    done: int = 0
    errors: int = 0
    last_error: str | None = None


async def connect_etcd(endpoint: str, ttl: int) -> Pair:
    host, port = endpoint.removeprefix("http://").split(":")
    client = aetcd.Client(host, int(port))
    await client.connect()

    async def pair(name: str) -> None:
        lock = client.lock(name.encode(), ttl)
        # `async with` would stop waiting after 10 s, and continue without the lock.
        await lock.acquire(timeout=None)
        await lock.release()

    return pair


async def connect_lockstep(endpoint: str, ttl: int) -> Pair:
    client = lockstep.AsyncClient(endpoint, ttl=ttl, trust_env=False)
    await client.connect()

    async def pair(name: str) -> None:
        async with client.lock(name):
            pass

    return pair


async def repeat(pair: Pair, name: str, totals: Totals) -> None:
    while True:
        try:
            await pair(name)
            totals.done += 1
        except Exception as error:
            totals.errors += 1
            totals.last_error = repr(error)
            await asyncio.sleep(RETRY_DELAY_SECONDS)


async def main(library: str, endpoints: str, ttl: str, *names: str) -> None:
    connect = {"etcd": connect_etcd, "lockstep": connect_lockstep}[library]
    pairs = [await connect(endpoint, int(ttl)) for endpoint in endpoints.split(",")]
    totals = Totals()
    async with asyncio.TaskGroup() as callers:
        for index, name in enumerate(names):
            callers.create_task(repeat(pairs[index % len(pairs)], name, totals))
        while True:
            print(json.dumps(asdict(totals)), flush=True)
            await asyncio.sleep(REPORT_INTERVAL_SECONDS)


asyncio.run(main(*sys.argv[1:]))
