"""The guide's recipes in FastAPI, which reads annotations, and runs plain functions on 40 threads."""

import asyncio
import inspect
import sys
import threading
import time
import typing
from typing import Annotated, Any

import httpx
import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient

import lockstep
from conftest import NAME, example, wait_until
from lockstep import AsyncHold, Client, Hold
from lockstep.testing import Server

pytestmark = pytest.mark.anyio

BURST = 100

ORDERS = f"""
from pydantic import BaseModel

class Order(BaseModel):
    size: int

    @client.lock("{NAME}")
    def merge(self, hold: lockstep.Hold, other: Order) -> Order:
        return Order(size=self.size + other.size)

    @lockstep.AsyncClient().lock("{NAME}")
    async def merge_all(self, others: list[Order]) -> Order | None:
        return Order(size=self.size + sum(other.size for other in others))
"""


async def post(app: FastAPI, path: str, body: object = None) -> Any:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as http:
        response = await http.post(path, json=body)
    assert response.is_success, response.text
    return response.json()


async def assert_burst_is_served(app: FastAPI, client: Client) -> None:
    requests = asyncio.gather(*(post(app, "/") for _ in range(BURST)))
    await asyncio.wait([requests], timeout=30)
    # Unlike a cancellation, this ends the waits of deadlocked threads.
    client.close()
    assert all(await requests)


def guides_app() -> tuple[FastAPI, Any]:
    """Return an application with the guide's lifespan, and the guide's dependency."""
    names: dict[str, Any] = {}
    exec(example("async def encoder("), names)
    return FastAPI(lifespan=names["lifespan"]), Depends(names["encoder"])


def test_dependency_works_in_one_test_client_after_another(server: Server) -> None:
    app, encoder = guides_app()

    @app.post("/")
    async def encode(hold: Annotated[AsyncHold, encoder]) -> bool:
        return hold.held

    for _ in range(3):
        with TestClient(app) as http:
            assert http.post("/").json() is True


def test_election_works_in_one_test_client_after_another(server: Server) -> None:
    fences: list[int] = []

    async def run_due_jobs(fence: int) -> None:
        fences.append(fence)

    names: dict[str, Any] = {"run_due_jobs": run_due_jobs}
    exec(example("async def campaign("), names)
    for _ in range(3):
        fences.clear()
        with TestClient(names["app"]):
            wait_until(lambda: fences, 10)
        server.wait_for("/ls/shop/scheduler", holders=0, timeout=0)


async def test_dependency_serves_more_requests_than_threads(lockstep_client: Client) -> None:
    app, encoder = guides_app()

    @app.post("/")
    async def encode(hold: Annotated[AsyncHold, encoder]) -> int:
        await asyncio.sleep(0.01)
        return hold.fence

    async with app.router.lifespan_context(app):
        await assert_burst_is_served(app, lockstep_client)


async def test_lifespan_ends_only_after_a_running_request(lockstep_client: Client) -> None:
    app, encoder = guides_app()
    started = asyncio.Event()
    holders = []

    @app.post("/", dependencies=[encoder])
    async def encode() -> None:
        started.set()
        try:
            await asyncio.sleep(10)
        finally:
            holders.append(lockstep_client.get("/ls/shop/encoders").holder_count)

    async with app.router.lifespan_context(app):
        request = asyncio.create_task(post(app, "/"))
        await started.wait()
    assert holders == [1] and lockstep_client.list_locks("/ls/shop") == []
    with pytest.raises(lockstep.LockLostError):
        await request


async def test_election_survives_failed_work_and_ends_with_the_lifespan(
    lockstep_client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    runs: list[tuple[int, float]] = []
    is_running = asyncio.Event()

    async def run_due_jobs(fence: int) -> None:
        runs.append((fence, time.monotonic()))
        if len(runs) == 1:
            raise ConnectionError("the database is down")
        is_running.set()

    names: dict[str, Any] = {"run_due_jobs": run_due_jobs}
    exec(example("async def campaign("), names)
    app = names["app"]
    async with app.router.lifespan_context(app):
        await asyncio.wait_for(is_running.wait(), 30)
    assert runs[1][0] > runs[0][0] and runs[1][1] - runs[0][1] > 4
    assert lockstep_client.list_locks("/ls/shop") == []
    assert "election ended" in caplog.text and "the database is down" in caplog.text


async def test_lifespan_does_not_wait_for_the_next_campaign(lockstep_client: Client) -> None:
    has_failed = asyncio.Event()

    async def run_due_jobs(fence: int) -> None:
        asyncio.get_running_loop().call_later(0.5, has_failed.set)
        raise ConnectionError("the database is down")

    names: dict[str, Any] = {"run_due_jobs": run_due_jobs}
    exec(example("async def campaign("), names)
    async with names["lifespan"](names["app"]):
        await asyncio.wait_for(has_failed.wait(), 30)
        stopped_at = time.monotonic()
    assert time.monotonic() - stopped_at < 3


async def test_dependency_refuses_a_route_that_runs_on_a_thread(lockstep_client: Client) -> None:
    app, encoder = guides_app()

    @app.post("/")
    def encode(hold: Annotated[AsyncHold, encoder]) -> int:
        return hold.fence

    with pytest.raises(TypeError, match="async def"):
        await post(app, "/")


async def test_decorated_route_keeps_its_lock_after_a_cancellation(lockstep_client: Client) -> None:
    app = FastAPI()
    started = threading.Event()
    finish = threading.Event()

    @app.post("/")
    @lockstep_client.lock(NAME)
    def encode() -> None:
        started.set()
        finish.wait(30)

    request = asyncio.create_task(post(app, "/"))
    assert await asyncio.to_thread(started.wait, 30)
    request.cancel()  # As uvicorn does after its graceful shutdown's timeout.
    await asyncio.wait([request], timeout=1)
    try:
        assert lockstep_client.lock(NAME).try_acquire() is None
    finally:
        finish.set()
    await asyncio.wait([request])


async def test_decorated_route_serves_more_requests_than_threads(lockstep_client: Client) -> None:
    app = FastAPI()

    def pause() -> float:
        return 0.01

    @app.post("/")
    @lockstep_client.semaphore(NAME, 4)
    def encode(hold: Hold, seconds: Annotated[float, Depends(pause)]) -> int:
        time.sleep(seconds)
        return hold.fence

    await assert_burst_is_served(app, lockstep_client)


async def test_annotation_can_name_a_class_that_is_not_defined_yet(lockstep_client: Client) -> None:
    names: dict[str, Any] = {"__name__": __name__, "lockstep": lockstep, "client": lockstep_client}
    prelude = "" if sys.version_info >= (3, 14) else "from __future__ import annotations"
    exec(prelude + ORDERS, names)
    order = names["Order"](size=1)
    assert list(inspect.signature(order.merge).parameters) == ["other"]
    assert typing.get_type_hints(order.merge) == {"other": type(order), "return": type(order)}
    app = FastAPI()
    app.post("/one")(order.merge)
    app.post("/all")(order.merge_all)
    assert await post(app, "/one", {"size": 2}) == {"size": 3}
    assert await post(app, "/all", [{"size": 2}, {"size": 3}]) == {"size": 6}
    assert "Order" in app.openapi()["components"]["schemas"]
