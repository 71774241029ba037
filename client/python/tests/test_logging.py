"""Logging never changes the result of a call."""

import asyncio
import contextlib
import io
import logging
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from conftest import NAME
from lockstep import AsyncClient, Client, ClosedError, Listener, LockLostError
from lockstep.testing import Server


class ApacheLog(io.StringIO):
    """Behaves like stderr under mod_wsgi."""

    def fileno(self) -> int:
        raise OSError("the log is not associated with a file descriptor")


@pytest.fixture
def stream() -> ApacheLog:
    return ApacheLog()


@pytest.fixture
def handler(stream: ApacheLog) -> Iterator[logging.Handler]:
    handler = logging.StreamHandler(stream)
    logging.getLogger("lockstep").addHandler(handler)
    yield handler
    logging.getLogger("lockstep").removeHandler(handler)


def lose_lock(client: Client) -> None:
    with client.lock(NAME) as hold:
        client.revoke(NAME, hold.token, hold.session, force=True)
        hold.wait_lost()


@pytest.mark.usefixtures("handler")
def test_stream_without_a_descriptor_gets_the_warning(lockstep_client: Client, stream: ApacheLog) -> None:
    with pytest.raises(LockLostError):
        lose_lock(lockstep_client)
    assert "lock lost" in stream.getvalue()


def test_failing_filter_fails_no_call(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    class BrokenListener(Listener):
        def on_acquire(self, name: str, waited: float, error: object) -> None:
            raise KeyError

    def add_request_id(_: logging.LogRecord) -> bool:
        raise RuntimeError("there is no current request")

    caplog.handler.addFilter(add_request_id)
    try:
        with Client(listener=BrokenListener()) as client, pytest.raises(LockLostError):
            lose_lock(client)
    finally:
        caplog.handler.removeFilter(add_request_id)


@pytest.mark.parametrize("kind", [TimeoutError, ValueError])
@pytest.mark.parametrize("method", ["fileno", "filter"])
def test_signal_handler_interrupts_logging(
    lockstep_client: Client, handler: logging.Handler, stream: ApacheLog, method: str, kind: type[Exception]
) -> None:
    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        raise kind("from the signal handler")

    setattr(stream if method == "fileno" else handler, method, lambda *_: signal.raise_signal(signal.SIGUSR1))
    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(kind, match="from the signal handler"):
            lose_lock(lockstep_client)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_signal_handler_may_delete_its_arguments(lockstep_client: Client, handler: logging.Handler) -> None:
    def interrupt(number: int, frame: object) -> None:
        del number, frame
        handler.filters.clear()
        raise TimeoutError

    handler.addFilter(lambda _: bool(signal.raise_signal(signal.SIGUSR1)))  # type: ignore[func-returns-value]
    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(TimeoutError):
            lose_lock(lockstep_client)
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("library", ["gevent.monkey.patch_all", "eventlet.monkey_patch"])
@pytest.mark.parametrize("is_preloaded", [False, True])
def test_green_leader_logs_losses_to_a_file(
    server: Server, tmp_path: Path, library: str, is_preloaded: bool
) -> None:
    script = "import lockstep" if is_preloaded else ""
    script += f"""
import {library.rpartition(".")[0]}; {library}()
import logging, lockstep

logging.basicConfig(filename="log")
client = lockstep.Client()
terms = iter(range(4))

def work(hold):
    if next(terms) == 3:
        return "finished"
    client.revoke("{NAME}", hold.token, hold.session, force=True)
    hold.wait_lost()

print(client.lock("{NAME}").lead(work))
"""
    command = [sys.executable, "-c", script]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert result.stdout == "finished\n", result.stderr
    assert "lock lost" in (tmp_path / "log").read_text()


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("ending", ["failure", "shutdown", "close", "loss"])
def test_only_work_that_fails_by_itself_logs_the_end_of_its_election(
    server: Server, caplog: pytest.LogCaptureFixture, ending: str, is_async: bool
) -> None:
    client: Any = AsyncClient() if is_async else Client()
    stop = asyncio.Event() if is_async else threading.Event()
    endings = [ending, "shutdown"]

    def work(hold: Any) -> None:
        match endings.pop(0):
            case "shutdown":
                stop.set()
            case "close" if not is_async:
                client.close()
            case "loss":
                server.revoke(NAME)
        raise ValueError("the database\nis down")

    async def work_async(hold: Any) -> None:
        if ending == "close":
            with contextlib.suppress(asyncio.CancelledError):
                await client.aclose()
        work(hold)

    with pytest.raises(ClosedError if ending == "close" else ValueError):
        if is_async:
            asyncio.run(client.lock(NAME).lead_until(stop, work_async))
        else:
            client.lock(NAME).lead_until(stop, work)
    warnings = [message for message in caplog.messages if "election ended" in message]
    assert len(warnings) == (ending == "failure")
    assert all(NAME in line and "is down" in line and "\n" not in line for line in warnings)
