import asyncio
import contextlib
import gc
import os
from collections.abc import AsyncGenerator

import pytest

from conftest import NAME
from lockstep import AsyncClient, AsyncHold, LockBusyError, LockLostError
from lockstep.testing import Server

pytestmark = pytest.mark.anyio


@pytest.fixture
def client(lockstep_async_client: AsyncClient) -> AsyncClient:
    return lockstep_async_client


def open_files() -> int:
    gc.collect()
    return len(os.listdir("/dev/fd"))


async def test_tasks_share_a_lock_object_and_one_socket(client: AsyncClient) -> None:
    lock, fences, files = client.lock(NAME), [], open_files()

    async def work() -> None:
        async with await lock.acquire() as hold:
            fences.append(hold.fence)
            await asyncio.sleep(0.001)
            assert len(fences) > 1 or open_files() < files + 20
            fences.append(hold.fence)

    await asyncio.gather(*(work() for _ in range(200)))
    assert fences == sorted(fences) and len(set(fences)) == 200


def test_client_works_on_successive_loops_without_leaking(client: AsyncClient) -> None:
    asyncio.run(client.get(NAME))
    files = open_files()
    for _ in range(20):
        asyncio.run(client.get(NAME))
    assert open_files() <= files + 2


async def test_cancellation_leaves_the_queue(server: Server, client: AsyncClient) -> None:
    async with client.lock(NAME):
        for call in (client.lock(NAME).acquire(), client.lock(NAME).lease(60)):
            waiter = asyncio.create_task(call)
            await asyncio.to_thread(server.wait_for, NAME, waiters=1)
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
            server.wait_for(NAME, waiters=0)


async def test_cancellation_at_any_moment_leaks_no_lock(server: Server, client: AsyncClient) -> None:
    async def work() -> None:
        async with client.lock(NAME):
            await asyncio.sleep(0)

    for step in range(200):
        task = asyncio.create_task(work())
        await asyncio.sleep(step * 0.00005)
        task.cancel()
        await asyncio.wait([task])
    async with client.lock(NAME, timeout=10):
        server.wait_for(NAME)


async def test_loss_cancels_the_block(server: Server, client: AsyncClient) -> None:
    with pytest.raises(LockLostError):
        async with client.lock(NAME):
            server.revoke(NAME)
            await asyncio.sleep(30)
            pytest.fail("the block was not cancelled")
    task = asyncio.current_task()
    assert task and not task.cancelling()


async def test_closing_a_generator_raises_the_loss_that_cancelled_its_consumer(
    server: Server, client: AsyncClient
) -> None:
    async def rows() -> AsyncGenerator[None]:
        async with client.lock(NAME, timeout=10):
            yield

    async def consume(step: str) -> None:
        async with contextlib.aclosing(rows()) as generator:
            async for _ in generator:
                if step == "break":
                    break
                if step == "revoke":
                    server.revoke(NAME)
                else:
                    task.cancel()
                await asyncio.sleep(30)

    await consume("break")
    task = asyncio.create_task(consume("cancel"))
    await asyncio.wait([task])
    assert task.cancelled()
    task = asyncio.create_task(consume("revoke"))
    await asyncio.wait([task])
    assert not task.cancelled() and isinstance(task.exception(), LockLostError)


async def test_timeout_and_early_release_are_not_losses(server: Server, client: AsyncClient) -> None:
    with pytest.raises(TimeoutError):
        async with client.lock(NAME), asyncio.timeout(0.05):
            await asyncio.sleep(30)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5), client.lock(NAME):
            await asyncio.sleep(30)
    async with client.lock(NAME, timeout=10) as hold:
        await hold.release()
        await asyncio.sleep(0.1)


async def test_keep_alives_continue_while_the_loop_is_blocked(server: Server) -> None:
    async with AsyncClient(ttl=2) as client, client.lock(NAME) as hold:
        with pytest.raises(TimeoutError):
            server.wait_for(NAME, holders=0, timeout=3)
        assert await client.check(NAME, hold.token)


async def test_leader_cleans_up_before_the_next_term(server: Server, client: AsyncClient) -> None:
    events: list[str] = []

    async def first(hold: AsyncHold) -> None:
        if events:
            return
        events.append("first")
        await asyncio.to_thread(server.wait_for, NAME, waiters=0)
        standby.append(asyncio.create_task(client.lock(NAME).lead(second)))
        await asyncio.to_thread(server.wait_for, NAME, waiters=1)
        server.revoke(NAME, force=False)
        try:
            await asyncio.sleep(30)
        finally:
            await asyncio.sleep(0.2)
            events.append("cleanup")

    async def second(hold: AsyncHold) -> str:
        events.append("second")
        return "done"

    standby: list[asyncio.Task[str]] = []
    await client.lock(NAME).lead(first)
    assert await standby[0] == "done" and events == ["first", "cleanup", "second"]


async def test_semaphores_leases_reads_and_watches(client: AsyncClient) -> None:
    await client.connect()
    semaphore = client.semaphore(NAME, 2, timeout=0)
    async with client.observe(NAME) as observer, client.watch(NAME) as watch:
        assert await anext(observer) is None and (await watch.next(10)).changes == []
        async with semaphore as hold, await semaphore.lease(30) as lease:
            await lease.renew(60)
            assert (hold.slot, lease.slot, await semaphore.try_acquire()) == (0, 1, None)
            assert (await client.renew_lease(NAME, lease.key, 60)).fence == lease.fence
            with pytest.raises(LockBusyError):
                await semaphore.acquire()
            await hold.set_value("ready")
            async for holder in observer:
                if holder and holder.value == b"ready":
                    break
            assert await client.revoke(NAME, hold.token, hold.session)
            assert await hold.wait_release_requested(10) and not await hold.wait_lost(0)
            assert (await client.list_locks("/ls/test"))[0].holder_count == 2
    assert [batch async for batch in watch] == [] and (await client.get(NAME)).holders == []


async def test_retries_are_logged_while_a_task_waits(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as server:
        client = AsyncClient(server.endpoints, ttl=60, call_timeout=60)
        await client.get(NAME)
    waiter = asyncio.create_task(client.lock(NAME).acquire())
    async with asyncio.timeout(5):
        while "cannot reach the cluster; retrying" not in caplog.text:
            await asyncio.sleep(0.05)
    waiter.cancel()
    await client.aclose()
