"""The error for a wrong argument names that argument."""

import inspect
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import pytest

from conftest import NAME
from lockstep import AsyncClient, Client, InvalidRequestError
from lockstep.testing import Server


async def finish(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def assert_refused(name: str, call: Callable[[Any], object], *values: object) -> None:
    for value in values:
        with pytest.raises(TypeError, match=f"^{name} must be .*, got {type(value).__name__}$"):
            await finish(call(value))


@pytest.fixture(params=[Client, AsyncClient])
def client(request: pytest.FixtureRequest, server: Server) -> Any:
    return request.param()


@pytest.mark.anyio
async def test_duration_of_a_wrong_type_is_named(client: Any) -> None:
    hold = await finish(client.lock(NAME).acquire())
    lease = await finish(client.lock(f"{NAME}-lease").lease(60))
    watch = client.watch(NAME)
    calls: list[tuple[str, Callable[[Any], object]]] = [
        ("ttl", lambda value: type(client)(ttl=value)),
        ("call_timeout", lambda value: type(client)(call_timeout=value)),
        ("timeout", lambda value: client.lock(NAME, timeout=value)),
        ("lock_delay", lambda value: client.lock(NAME, lock_delay=value)),
        ("max_hold", lambda value: client.lock(NAME, max_hold=value)),
        ("min_hold", lambda value: client.semaphore(NAME, 2, min_hold=value)),
        ("ttl", client.lock(NAME).lease),
        ("ttl", lambda value: client.renew_lease(lease.name, lease.key, value)),
        ("ttl", lease.renew),
        ("margin", lambda value: hold.wait_lost(margin=value)),
        ("timeout", hold.wait_lost),
        ("timeout", hold.wait_stop_requested),
        ("timeout", hold.wait_release_requested),
        ("timeout", watch.next),
    ]
    for name, call in calls:
        await assert_refused(name, call, "5", Decimal(5))
    # The refused calls have consumed nothing.
    assert await finish(watch.next(5))
    await finish(hold.release())


@pytest.mark.anyio
async def test_integer_of_a_wrong_type_is_named(client: Any) -> None:
    assignment = await finish(client.observe_partitions(NAME).next(5))
    calls: list[tuple[str, Callable[[Any], object]]] = [
        ("permits", lambda value: client.semaphore(NAME, value)),
        ("token", lambda value: client.check(NAME, value)),
        ("token", lambda value: client.revoke(NAME, value, "0:1")),
        ("index", assignment.owner),
    ]
    for name, call in calls:
        await assert_refused(name, call, "5", 2.5, None)


@pytest.mark.anyio
@pytest.mark.parametrize("token", [-1, 2**64])
async def test_token_out_of_range_is_named(client: Any, token: int) -> None:
    with pytest.raises(InvalidRequestError, match="^token must be"):
        await finish(client.check(NAME, token))


@pytest.mark.anyio
async def test_argument_of_the_test_server_is_named(server: Server) -> None:
    await assert_refused("cells", lambda value: Server(cells=value), 2.5)
    await assert_refused("holders", lambda value: server.wait_for(NAME, holders=value), "0")
    await assert_refused("waiters", lambda value: server.wait_for(NAME, waiters=value), "0")
    await assert_refused("timeout", lambda value: server.wait_for(NAME, timeout=value), "5")


@pytest.mark.anyio
async def test_owner_of_a_wrong_type_is_named(client: Any) -> None:
    await assert_refused("reentrant", lambda value: client.lock(NAME, reentrant=value), True, False, 7)
