"""Health checks, discarded holds, nested acquires and short time limits."""

import gc
import time
from typing import Any

import pytest

from conftest import NAME, Spawn, example
from lockstep import AsyncClient, AsyncHold, Client, LockBusyError, OutcomeUnknownError
from lockstep.testing import Server


def test_documented_health_check_follows_the_election(server: Server, lockstep_client: Client) -> None:
    name = "/ls/shop/scheduler"
    names: dict[str, Any] = {"client": lockstep_client}
    exec(example("def health"), names)
    health = names["health"]
    assert health() == {"leader": False}
    assert lockstep_client.lock(name).lead(lambda _: health()) == {"leader": True}
    with Client() as other, other.lock(name):
        assert health() == {"leader": False}
    hold = lockstep_client.lock(name).acquire()
    with server.outage():
        assert health() == {"leader": True}
    server.revoke(name)
    assert health() == {"leader": False} and not hold.held
    lockstep_client.close()
    assert health() == {"leader": False}


@pytest.mark.anyio
async def test_async_leader_knows_that_it_leads(lockstep_async_client: AsyncClient) -> None:
    election = lockstep_async_client.lock(NAME)

    async def work(_: AsyncHold) -> bool:
        return election.is_leader

    assert await election.lead(work)
    assert not election.is_leader


def test_forked_child_does_not_lead(spawn: Spawn) -> None:
    process = spawn("""
        with client.lock(NAME):
            if child := os.fork():
                os.waitpid(child, 0)
            print(client.lock(NAME).is_leader)
    """)
    assert process.communicate(timeout=30) == ("False\nTrue\n", "")


def test_only_a_discarded_live_hold_is_logged(
    server: Server, lockstep_client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    lockstep_client.lock("/ls/test/released").acquire().release()
    lockstep_client.lock("/ls/test/lease").lease(60)
    lost = lockstep_client.lock("/ls/test/lost").acquire()
    server.revoke("/ls/test/lost")
    with Client() as other:
        closed = other.lock("/ls/test/closed").acquire()
    del lost, closed
    with pytest.warns(ResourceWarning):
        lockstep_client.lock(NAME).try_acquire()
    gc.collect()
    [message] = [message for message in caplog.messages if "never released" in message]
    assert NAME in message
    assert lockstep_client.get(NAME).holder_count == 1


def test_nested_acquire_names_this_client(lockstep_client: Client, caplog: pytest.LogCaptureFixture) -> None:
    with lockstep_client.lock(NAME), pytest.raises(LockBusyError, match="this client holds it"):
        lockstep_client.lock(NAME, timeout=11).acquire()
    [message] = [message for message in caplog.messages if "this client holds it" in message]
    assert NAME in message


def test_lease_keeps_a_short_limit_during_an_outage(server: Server, lockstep_client: Client) -> None:
    lockstep_client.lock(NAME).lease(600).release()
    with server.outage():
        started = time.monotonic()
        with pytest.raises(OutcomeUnknownError):
            lockstep_client.lock(NAME, timeout=0.2).lease(600)
        assert time.monotonic() - started < 1
    lockstep_client.close()
    server.wait_for(NAME, holders=0, timeout=0)
