"""A lock as a function decorator."""

import asyncio
import contextlib
import functools
import inspect
import sys
import typing
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any

import pytest

import lockstep
from conftest import NAME, example
from lockstep import AsyncClient, AsyncHold, Client, Hold, LockBusyError, LockLostError
from lockstep.testing import Server


def test_documented_function_runs_under_the_lock_of_its_argument(lockstep_client: Client) -> None:
    shipped = []

    def mark_shipped(order_id: int, fence: int) -> None:
        shipped.append(bool(lockstep_client.check(f"/ls/shop/orders/{order_id}", fence)))

    names: dict[str, Any] = {"lockstep": lockstep, "client": lockstep_client, "mark_shipped": mark_shipped}
    exec(example("def ship"), names)
    assert shipped == [True] and lockstep_client.list_locks("/ls/shop") == []
    # Frameworks read these to decide what to pass.
    assert list(inspect.signature(names["ship"]).parameters) == ["order_id"]
    assert "hold" not in typing.get_type_hints(names["ship"]) and names["ship"].__name__ == "ship"


def test_arguments_are_escaped_and_passed_on(lockstep_client: Client) -> None:
    class Shop:
        region = "eu"

        @lockstep_client.lock("/ls/test/{self.region}/{user}")
        def visit(self, hold: Hold, user: object = "a/b", *rest: int, **options: int) -> object:
            return hold.names, rest, options

    assert Shop().visit() == (("/ls/test/eu/a%2Fb",), (), {})
    assert Shop().visit(b"x", 1, size=2) == (("/ls/test/eu/x",), (1,), {"size": 2})
    with pytest.raises(TypeError, match="cannot be part of a lock name"):
        Shop().visit(object())


def test_concurrent_calls_have_their_own_holds(lockstep_client: Client) -> None:
    @lockstep_client.lock(NAME)
    def work(_: int, *, hold: Hold) -> int:
        return hold.fence

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(work, range(20)))) == 20


def test_busy_or_lost_lock_fails_the_call(server: Server, lockstep_client: Client) -> None:
    lose = lockstep_client.lock(NAME, timeout=0)(lambda: server.revoke(NAME))
    with lockstep_client.lock(NAME), pytest.raises(LockBusyError):
        lose()
    with pytest.raises(LockLostError):
        lose()


def test_mistakes_are_refused_at_decoration(lockstep_client: Client) -> None:
    def generator() -> Iterator[None]:
        yield

    with pytest.raises(TypeError, match="generator"):
        lockstep_client.lock(NAME)(generator)
    with pytest.raises(TypeError, match="use AsyncClient"):
        lockstep_client.lock(NAME)(asyncio.sleep)
    with pytest.raises(TypeError, match="use Client"):
        AsyncClient().lock(NAME)(lambda: asyncio.sleep(0))
    with pytest.raises(TypeError, match="the choices are user, order"):
        lockstep_client.lock("/ls/test/{usr}")(lambda user, order, hold: None)


def rows(*_: object) -> Iterator[int]:
    yield 1


class Rows:
    def __call__(self) -> Iterator[int]:
        yield 1


async def async_rows(*_: object) -> AsyncIterator[int]:
    yield 1


def wrapped(function: Callable[..., Any], convert: Callable[[Any], Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args: convert(function(*args)))


@pytest.mark.parametrize(
    "function",
    [
        contextlib.contextmanager(rows),
        contextlib.asynccontextmanager(async_rows),
        functools.partial(contextlib.contextmanager(rows), 1),
        Rows(),
        contextlib.contextmanager(functools.wraps(lambda: None)(lambda: (yield))),
        wrapped(rows, iter),
        wrapped(async_rows, aiter),
        wrapped(rows, contextlib.closing),
        wrapped(async_rows, contextlib.aclosing),
        wrapped(rows, lambda generator: (row for row in generator)),
        # Decorators without `functools.wraps`.
        lambda: rows(),
        lambda: async_rows(),
    ],
)
def test_wrapped_generator_is_refused(lockstep_client: Client, function: Callable[..., Any]) -> None:
    locked: Any = lockstep_client.lock(NAME)(function)
    with pytest.raises(TypeError, match="generator"):
        locked()
    assert lockstep_client.get(NAME).holder_count == 0


def test_generator_cannot_lead(lockstep_client: Client) -> None:
    with pytest.raises(TypeError, match="generator"):
        lockstep_client.lock(NAME).lead(rows)
    with pytest.raises(TypeError, match="generator"):
        lockstep_client.lock(NAME).lead(lambda hold: rows(hold))


@pytest.mark.anyio
@pytest.mark.parametrize("uses_wraps", [True, False])
async def test_async_wrapper_of_a_generator_is_refused(
    lockstep_async_client: AsyncClient, uses_wraps: bool
) -> None:
    async def wrapper(*_: object) -> object:
        return async_rows()

    if uses_wraps:
        functools.update_wrapper(wrapper, async_rows)
    with pytest.raises(TypeError, match="generator"):
        await lockstep_async_client.lock(NAME)(wrapper)()
    with pytest.raises(TypeError, match="generator"):
        await lockstep_async_client.lock(NAME).lead(wrapper)


def test_function_that_has_finished_is_allowed(lockstep_client: Client) -> None:
    def exhaust(generator: Iterator[int]) -> Iterator[int]:
        list(generator)
        return generator

    lock: Any = lockstep_client.lock(NAME)
    assert lock(wrapped(rows, list))() == [1]
    assert list(lock(wrapped(rows, exhaust))()) == []
    assert list(lock(lambda: exhaust(rows()))()) == []
    assert list(lock(lambda: (row for row in [1]))()) == [1]
    assert inspect.isasyncgen(lock(lambda: (row async for row in async_rows()))())


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("adapt", [lambda function: function, functools.partial], ids=["plain", "partial"])
@pytest.mark.parametrize("use", ["decorator", "lead"])
def test_async_function_in_a_task_is_cancelled_and_refused(
    lockstep_client: Client, lockstep_async_client: AsyncClient, is_async: bool, adapt: Any, use: str
) -> None:
    tasks = []

    async def work(*_: object) -> None:
        await asyncio.sleep(0)

    @functools.wraps(work)
    def start(*_: object) -> object:
        tasks.append(asyncio.create_task(work()))
        return tasks[0]

    @functools.wraps(work)
    async def start_async(*_: object) -> object:
        return start()

    async def main() -> None:
        lock: Any = (lockstep_async_client if is_async else lockstep_client).lock(NAME)
        function = adapt(start_async if is_async else start)
        with pytest.raises(TypeError, match="task"):
            result = lock.lead(function) if use == "lead" else lock(function)()
            if is_async:
                await result
        await asyncio.wait(tasks)
        assert tasks[0].cancelled()

    asyncio.run(main())
    assert lockstep_client.get(NAME).holder_count == 0


@pytest.mark.anyio
async def test_other_tasks_are_allowed(lockstep_client: Client, lockstep_async_client: AsyncClient) -> None:
    def start() -> asyncio.Task[int]:
        return asyncio.create_task(asyncio.sleep(0.1, 1))

    async def start_async() -> asyncio.Task[int]:
        return start()

    @functools.wraps(start_async)
    async def finish() -> asyncio.Task[int]:
        task = start()
        await task
        return task

    lock: Any = lockstep_client.lock(NAME)
    assert await lock(start)() == 1
    assert await lock(wrapped(start, lambda task: task))() == 1
    assert await (await lockstep_async_client.lock(NAME)(start_async)()) == 1
    assert await (await lockstep_async_client.lock(NAME)(finish)()) == 1


@pytest.mark.anyio
async def test_async_function_is_cancelled_at_a_loss(server: Server) -> None:
    @AsyncClient().lock("/ls/test/{job}")
    async def work(hold: AsyncHold, job: str) -> int:
        if job == "job":
            server.revoke(NAME)
            await asyncio.sleep(10)
            pytest.fail("the function was not cancelled")
        return hold.fence

    assert inspect.iscoroutinefunction(work)
    assert len(set(await asyncio.gather(work("other"), work(job="other")))) == 2
    with pytest.raises(LockLostError):
        await work("job")


def check_types(client: Client, async_client: AsyncClient) -> None:
    """Only mypy checks this function. It reports an `ignore` comment that suppresses no error."""

    @client.lock(NAME)
    def plain(order: int, note: str = "") -> int:
        return order

    @client.lock(NAME)
    def first(hold: Hold, order: int) -> None: ...

    @client.lock(NAME)
    def second(order: int, hold: Hold) -> None: ...

    @client.lock(NAME)
    def variadic(order: int, **options: int) -> None: ...

    class Shop:
        @async_client.lock(NAME)
        async def ship(self, hold: AsyncHold, order: int) -> int:
            return order

    typing.assert_type(plain(order=1), int)
    typing.assert_type(asyncio.run(Shop().ship(order=1)), int)
    first(order=1)
    second(1)
    variadic(order=1, size=2)
    plain("1")  # type: ignore[arg-type]
    first(order="1")  # type: ignore[arg-type]
    second("1")  # type: ignore[arg-type]
    variadic("1")  # type: ignore[arg-type]
    asyncio.run(Shop().ship())  # type: ignore[call-arg]


def test_unevaluated_annotation_may_unpack_keywords(lockstep_client: Client) -> None:
    names: dict[str, Any] = {"Annotated": Annotated, "limits": {"max": 1}}
    prelude = "" if sys.version_info >= (3, 14) else "from __future__ import annotations\n"
    exec(prelude + "def merge(size: Annotated[int, dict(**limits)]) -> Undefined: return size", names)
    assert lockstep_client.lock(NAME)(names["merge"])(1) == 1
