"""A block releases its own hold, whichever thread or task ends it."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from conftest import NAME
from lockstep import AsyncClient, AsyncHold, Client, Hold, LockBusyError, LockLostError

# The kinds of lock that one client can hold twice.
KINDS: dict[str, Callable[[Any], Any]] = {
    "semaphore": lambda client: client.semaphore(NAME, 2),
    "shared": lambda client: client.lock(NAME, shared=True),
    "several": lambda client: client.lock(NAME, "/ls/test/other", shared=True),
    "reentrant": lambda client: client.lock(NAME, reentrant="job"),
}
each_kind = pytest.mark.parametrize("kind", KINDS)


def block(subject: Any) -> Generator[Hold, None, None]:
    with subject as hold:
        yield hold


async def async_block(subject: Any) -> AsyncGenerator[AsyncHold, None]:
    async with subject as hold:
        yield hold


@each_kind
def test_second_block_on_a_lock_object_is_refused(lockstep_client: Client, kind: str) -> None:
    lock = KINDS[kind](lockstep_client)
    first = block(lock)
    hold = next(first)
    with pytest.raises(RuntimeError, match=r"with lock\.acquire\(\)"):
        next(block(lock))
    assert hold.held and lockstep_client.get(NAME).holder_count == 1
    next(first, None)
    with pytest.raises(RuntimeError):
        next(block(lock))
    assert lockstep_client.get(NAME).holder_count == 0


@each_kind
@pytest.mark.anyio
async def test_second_async_block_on_a_lock_object_is_refused(
    lockstep_async_client: AsyncClient, kind: str
) -> None:
    lock = KINDS[kind](lockstep_async_client)
    async with lock as hold:
        with pytest.raises(RuntimeError, match=r"async with await lock\.acquire\(\)"):
            await anext(async_block(lock))
        assert hold.held and (await lockstep_async_client.get(NAME)).holder_count == 1


@each_kind
def test_interleaved_blocks_release_their_own_holds(lockstep_client: Client, kind: str) -> None:
    lock = KINDS[kind](lockstep_client)
    first, second = block(lock.acquire()), block(lock.acquire())
    first_hold, second_hold = next(first), next(second)
    next(first, None)
    assert not first_hold.held and second_hold.held and lockstep_client.get(NAME).holder_count == 1
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, second, None).result()
    assert lockstep_client.get(NAME).holder_count == 0


@each_kind
@pytest.mark.anyio
async def test_interleaved_async_blocks_release_their_own_holds(
    lockstep_async_client: AsyncClient, kind: str
) -> None:
    client = lockstep_async_client
    lock = KINDS[kind](client)
    first, second = async_block(await lock.acquire()), async_block(await lock.acquire())
    first_hold, second_hold = await anext(first), await anext(second)
    await anext(first, None)
    assert not first_hold.held and second_hold.held and (await client.get(NAME)).holder_count == 1
    await asyncio.ensure_future(anext(second, None))
    assert (await client.get(NAME)).holder_count == 0


def test_block_can_be_retried_until_it_starts(lockstep_client: Client) -> None:
    lock = lockstep_client.lock(NAME, timeout=0)
    with lock.acquire(), pytest.raises(LockBusyError):
        next(block(lock))
    with lock as hold:
        assert hold.held


@pytest.mark.parametrize("is_lease", [False, True])
def test_hold_or_lease_serves_one_block(lockstep_client: Client, is_lease: bool) -> None:
    lock = lockstep_client.lock(NAME)
    with lock.lease(60) if is_lease else lock.acquire() as handle:
        with pytest.raises(RuntimeError):
            next(block(handle))
        assert handle.held
    with pytest.raises(LockLostError):
        next(block(handle))


@pytest.mark.parametrize("is_lease", [False, True])
@pytest.mark.anyio
async def test_async_hold_or_lease_serves_one_block(
    lockstep_async_client: AsyncClient, is_lease: bool
) -> None:
    lock = lockstep_async_client.lock(NAME)
    async with await lock.lease(60) if is_lease else await lock.acquire() as handle:
        with pytest.raises(RuntimeError):
            await anext(async_block(handle))
        assert handle.held
    with pytest.raises(LockLostError):
        await anext(async_block(handle))
