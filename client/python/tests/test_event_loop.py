"""When an event loop ends a wait or cancels a block, and what it keeps alive for that."""

import asyncio
import contextlib
import gc
import time
import weakref

import pytest

from conftest import NAME, wait_until
from lockstep import AsyncClient, Listener, LockLostError, LockstepError
from lockstep._wait import _loop_dispatcher
from lockstep.testing import Server

pytestmark = pytest.mark.anyio

# Seconds that a busy machine may add to a measured time.
SLACK = 0.5


async def test_block_of_a_lost_hold_is_cancelled_at_its_first_await(server: Server) -> None:
    steps = []
    with pytest.raises(LockLostError):
        async with AsyncClient() as client, client.lock(NAME) as hold:
            server.revoke(NAME)
            wait_until(lambda: not hold.held)
            steps.append("before")
            await asyncio.sleep(0)
            steps.append("after")
    assert steps == ["before"]


async def test_timeouts_are_prompt_and_zero_yields(lockstep_async_client: AsyncClient) -> None:
    async with lockstep_async_client.lock(NAME) as hold:
        has_yielded = asyncio.Event()
        asyncio.get_running_loop().call_soon(has_yielded.set)
        assert not await hold.wait_lost(0) and has_yielded.is_set()
        for timeout in 0.05, 0.4, 0.9:
            started = time.monotonic()
            assert not await hold.wait_lost(timeout)
            assert timeout <= time.monotonic() - started < timeout + SLACK


async def test_loss_is_logged_and_reported_before_the_cancellation(
    server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    losses = []

    class Losses(Listener):
        def on_loss(self, name: str, error: LockstepError) -> None:
            losses.append(name)

    with pytest.raises(LockLostError):
        async with AsyncClient(listener=Losses()) as client, client.lock(NAME):
            await asyncio.sleep(0.01)
            server.revoke(NAME)
            try:
                await asyncio.sleep(10)
            finally:
                seen = list(losses), "lock lost" in caplog.text
    assert seen == ([NAME], True)


async def test_block_outlasts_its_ttl_and_is_cancelled_in_an_outage(server: Server) -> None:
    with pytest.raises(LockLostError):
        async with AsyncClient(ttl=2) as client, client.lock(NAME) as hold:
            await asyncio.sleep(4.5)
            assert hold.held
            with server.outage():
                deadline = time.monotonic() + hold.remaining
                try:
                    await asyncio.sleep(10)
                finally:
                    late = time.monotonic() - deadline
    assert late < SLACK


async def test_end_of_a_block_waits_two_seconds_in_an_outage(server: Server) -> None:
    async with AsyncClient(ttl=30) as client:
        with contextlib.ExitStack() as stack:
            async with client.lock(NAME):
                stack.enter_context(server.outage())
                started = time.monotonic()
            assert 2 <= time.monotonic() - started < 2 + SLACK


async def test_block_of_an_unreferenced_task_keeps_its_lock_until_a_loss(
    server: Server, lockstep_async_client: AsyncClient
) -> None:
    has_started, has_ended = asyncio.Event(), asyncio.Event()

    async def work() -> None:
        with contextlib.suppress(LockLostError):
            async with lockstep_async_client.lock(NAME):
                has_started.set()
                await asyncio.Future()
        has_ended.set()

    task = weakref.ref(asyncio.create_task(work()))
    async with asyncio.timeout(10):
        await has_started.wait()
        await asyncio.sleep(0.1)
        gc.collect()
        assert task()
        server.revoke(NAME)
        await has_ended.wait()


async def test_block_needs_no_task_and_leaves_nothing_behind(lockstep_async_client: AsyncClient) -> None:
    tasks = asyncio.all_tasks()
    for suspends in [False, True] * 20:
        async with lockstep_async_client.lock(NAME) as hold:
            assert asyncio.all_tasks() == tasks
            if suspends:
                await asyncio.sleep(0.001)
        ended = weakref.ref(hold)
        del hold
        assert not ended(), "the hold is left to the garbage collector"
    await asyncio.sleep(0.6)
    dispatcher = _loop_dispatcher()
    assert not dispatcher._sleepers and not dispatcher._log_timer
