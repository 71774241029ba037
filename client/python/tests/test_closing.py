"""Closing a client stops its work, but the cluster keeps each lock until that work has ended."""

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any, cast

import pytest

from conftest import NAME, Spawn, read_until
from lockstep import AsyncClient, Client, ClosedError, LockLostError
from lockstep.testing import Server

OTHER = "/ls/test/other"

each_form = pytest.mark.parametrize("form", ["lock", "hold", "set", "decorator", "lead", "partition"])


def run(client: Client, form: str, work: Callable[[Any], None]) -> None:
    lock = client.lock(NAME, OTHER) if form == "set" else client.lock(NAME)
    if form == "decorator":
        lock(lambda hold: work(hold))()
    elif form == "lead":
        lock.lead(work)
    elif form == "partition":
        client.partitions(NAME, 1).run(work)
    else:
        with lock.acquire() if form == "hold" else lock as hold:
            work(hold)


async def run_async(client: AsyncClient, form: str, work: Callable[[Any], Any]) -> None:
    lock = client.lock(NAME, OTHER) if form == "set" else client.lock(NAME)
    if form == "decorator":
        await cast(Any, lock(work))()
    elif form == "lead":
        await lock.lead(work)
    elif form == "partition":
        await client.partitions(NAME, 1).run(work)
    else:
        async with await lock.acquire() if form == "hold" else lock as hold:
            await work(hold)


def error_of(form: str) -> type[Exception]:
    return ClosedError if form in ("lead", "partition") else LockLostError


@each_form
def test_close_waits_for_a_block(lockstep_client: Client, form: str) -> None:
    client = Client()
    started = threading.Event()
    seen = []

    def work(hold: Any) -> None:
        started.set()
        assert hold.wait_stop_requested(10)
        time.sleep(0.3)
        seen.append((hold.held, lockstep_client.get(hold.names[0]).holder_count))

    with ThreadPoolExecutor() as pool:
        result = pool.submit(run, client, form, work)
        assert started.wait(10)
        client.close()
        assert seen == [(False, 1)] and lockstep_client.list_locks("/ls/test") == []
        assert isinstance(result.exception(10), error_of(form))


@each_form
@pytest.mark.anyio
async def test_aclose_waits_for_a_block(lockstep_client: Client, form: str) -> None:
    client = AsyncClient()
    started = asyncio.Event()
    seen = []

    async def work(hold: Any) -> None:
        started.set()
        for _ in range(2):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(10)
        seen.append((hold.held, lockstep_client.get(hold.names[0]).holder_count))

    task = asyncio.create_task(run_async(client, form, work))
    await asyncio.wait_for(started.wait(), 10)
    await client.aclose()
    assert seen == [(False, 1)] and lockstep_client.list_locks("/ls/test") == []
    with pytest.raises(error_of(form)):
        await task


def test_block_that_closes_its_client_keeps_only_its_own_lock(server: Server) -> None:
    client = Client(ttl=2)
    explicit = client.lock(OTHER).acquire()
    with pytest.raises(LockLostError), client.lock(NAME):
        client.close()
        client.close()
        server.wait_for(OTHER, holders=0, timeout=0)
        server.wait_for(NAME, holders=1, timeout=0)
    server.wait_for(NAME, holders=0, timeout=0)
    with pytest.raises(ClosedError), explicit:
        pytest.fail("the block ran without its lock")


def test_close_does_not_wait_for_the_block_of_its_own_thread(server: Server) -> None:
    """A signal handler that closes the client runs inside the main thread's block."""
    client = Client()
    with pytest.raises(LockLostError), client.lock(NAME):
        started = time.monotonic()
        client.close()
        assert time.monotonic() - started < 1.5
        server.wait_for(NAME, holders=1, timeout=0)
    server.wait_for(NAME, holders=0, timeout=0)


@pytest.mark.anyio
async def test_async_block_that_closes_its_client_is_cancelled(server: Server) -> None:
    client = AsyncClient()
    with pytest.raises(LockLostError):
        async with client.lock(NAME):
            await client.aclose()
            await asyncio.sleep(10)
    server.wait_for(NAME, holders=0, timeout=0)


def test_pending_close_warns_once_and_ends_with_the_process(server: Server, spawn: Spawn) -> None:
    process = spawn("""
        started = threading.Event()

        def work():
            with client.lock(NAME):
                started.set()
                time.sleep(600)

        threading.Thread(target=work, daemon=True).start()
        started.wait()
        client.close()
        if os.fork() == 0:
            client.close()
            sys.exit()
        os.wait()
        print("closed")
        sys.stdin.read()
    """)
    read_until(process.stdout, "closed")
    server.wait_for(NAME, holders=1, timeout=0)
    read_until(process.stderr, "close is still pending")
    assert process.communicate(timeout=10) == ("", "") and process.returncode == 0
    server.wait_for(NAME, holders=0, timeout=0)


@pytest.mark.parametrize("close", ["client.close()", "asyncio.run(client.aclose())"])
def test_pending_close_is_logged_before_it_returns(server: Server, spawn: Spawn, close: str) -> None:
    process = spawn(f"""
        client = lockstep.{"AsyncClient" if "aclose" in close else "Client"}(ttl=60)
        started = threading.Event()

        async def work_async():
            async with client.lock(NAME):
                started.set()
                time.sleep(600)

        def work():
            if isinstance(client, lockstep.AsyncClient):
                asyncio.run(work_async())
            with client.lock(NAME):
                started.set()
                time.sleep(600)

        threading.Thread(target=work, daemon=True).start()
        started.wait()
        {close}
        os._exit(0)
    """)
    (warning,) = process.communicate(timeout=30)[1].splitlines()
    assert "close is still pending" in warning and NAME in warning


def lines_run_by_close() -> int:
    """Close a new client, and count the lines that it runs in the module that tracks holds."""
    client = Client()
    count = 0

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal count
        count += event == "line" and frame.f_globals["__name__"] == "lockstep._base"
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        client.close()
    finally:
        sys.settrace(previous)
    return count


def test_close_does_not_visit_the_holds_of_other_clients(lockstep_client: Client) -> None:
    with contextlib.ExitStack() as stack:
        holds = [stack.enter_context(lockstep_client.lock(f"{NAME}/{index}")) for index in range(100)]
        assert 0 < lines_run_by_close() < len(holds)
        assert all(hold.held for hold in holds)
