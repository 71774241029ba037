"""A loss is final, but the cluster keeps the lock of a running block until that block has ended."""

import asyncio
import contextlib
import time
from typing import Any

import pytest

from conftest import NAME, wait_until
from lockstep import AsyncClient, Client, Listener, LockLostError
from lockstep.testing import Server
from test_closing import OTHER, run, run_async

KEPT = "lost lock is still kept"
TTL = 4

each_form = pytest.mark.parametrize("form", ["lock", "hold", "set", "decorator"])


def lose(server: Server, *holds: Any) -> None:
    """Pass the local deadline. The server does not expire sessions for the time that it was frozen."""
    with server.outage():
        wait_until(lambda: not any(hold.held for hold in holds))


@each_form
def test_block_keeps_its_lost_lock(server: Server, form: str) -> None:
    client = Client(ttl=TTL)

    def work(hold: Any) -> None:
        lose(server, hold, client.lock(f"{OTHER}/explicit").acquire())
        server.wait_for(f"{OTHER}/explicit", holders=0)
        time.sleep(0.5)
        for name in hold.names:
            server.wait_for(name, holders=1, timeout=0)
        assert not hold.held

    with client, pytest.raises(LockLostError):
        try:
            run(client, form, work)
        finally:
            assert client.list_locks("/ls/test") == []


@each_form
@pytest.mark.anyio
async def test_async_block_keeps_its_lost_lock(server: Server, form: str) -> None:
    client = AsyncClient(ttl=TTL)

    async def work(hold: Any) -> None:
        lose(server, hold, await client.lock(f"{OTHER}/explicit").acquire())
        server.wait_for(f"{OTHER}/explicit", holders=0)
        for _ in range(2):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(10)
        for name in hold.names:
            server.wait_for(name, holders=1, timeout=0)

    async with client:
        with pytest.raises(LockLostError):
            await run_async(client, form, work)
        assert await client.list_locks("/ls/test") == []


def test_leader_does_not_keep_its_lost_lock(server: Server) -> None:
    terms = []

    def work(hold: Any) -> None:
        terms.append(hold.fence)
        if len(terms) == 1:
            lose(server, hold)
            terms.append(server.wait_for(NAME, holders=0).holder_count)

    with Client(ttl=TTL) as client:
        client.lock(NAME).lead(work)
    assert len(terms) == 3


def test_block_does_not_start_on_a_lock_that_was_freed(server: Server) -> None:
    with Client(ttl=TTL) as client:
        hold = client.lock(NAME).acquire()
        lose(server, hold)
        server.wait_for(NAME, holders=0)
        with pytest.raises(LockLostError), hold:
            pytest.fail("the block ran without its lock")


def test_kept_lock_is_logged_while_its_block_makes_no_call(
    server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(ttl=TTL) as client, pytest.raises(LockLostError), client.lock(NAME) as hold:
        lose(server, hold)
        wait_until(lambda: KEPT in caplog.text, 15)
    (warning,) = [message for message in caplog.messages if KEPT in message]
    assert NAME in warning


@pytest.mark.parametrize("names", [[NAME], [NAME, OTHER]], ids=["hold", "set"])
def test_block_does_not_start_after_an_unread_deadline(server: Server, names: list[str]) -> None:
    with Client(ttl=TTL) as client:
        hold = client.lock(*names).acquire()
        with server.outage():
            time.sleep(TTL)
            # Unlike a `with` statement, an `ExitStack` does not release a hold whose entry has failed.
            with pytest.raises(LockLostError), contextlib.ExitStack() as stack:
                stack.enter_context(hold)
                pytest.fail("the block ran without its lock")
        server.wait_for(NAME, holders=0)


@pytest.mark.anyio
@pytest.mark.parametrize("form", ["hold", "lease"])
async def test_async_block_does_not_start_beside_the_next_holder(lockstep_client: Client, form: str) -> None:
    async with AsyncClient() as client:
        lock = client.lock(NAME, max_hold=1)
        subject = await (lock.acquire() if form == "hold" else lock.lease(1))
        with lockstep_client.lock(NAME), pytest.raises(LockLostError):
            async with subject:
                pytest.fail("the block ran without its lock")


class SlowListener(Listener):
    """Delays the caller between a grant and its block, as a pause of the process would."""

    def on_acquire(self, name: str, waited: float, error: object) -> None:
        time.sleep(1.5)


@pytest.mark.parametrize("form", ["lock", "decorator"])
def test_block_does_not_start_after_a_pause_in_its_acquire(server: Server, form: str) -> None:
    def work() -> None:
        pytest.fail("the block ran without its lock")

    with Client(listener=SlowListener()) as client, pytest.raises(LockLostError):
        lock = client.lock(NAME, max_hold=1)
        if form == "decorator":
            lock(work)()
        else:
            with lock:
                work()
