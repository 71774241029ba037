"""The warning about a leader that ignores the request to stop. The conformance suite covers asyncio."""

import contextlib
import threading
import time
from collections.abc import Callable

import pytest

from conftest import NAME, Spawn, wait_until
from lockstep import Client, ClosedError, Hold
from lockstep.testing import Server

OVERDUE = "still running 10 s after it was asked to stop"


@pytest.mark.parametrize("cause", ["request", "loss", "shutdown", "close"])
def test_leader_is_logged_while_its_work_makes_no_call(
    server: Server, caplog: pytest.LogCaptureFixture, cause: str
) -> None:
    stop = threading.Event()
    client = Client()
    delays: list[float] = []
    actions: dict[str, Callable[[], object]] = {
        "request": lambda: server.revoke(NAME, force=False),
        "loss": lambda: server.revoke(NAME),
        "shutdown": stop.set,
        "close": client.close,
    }

    def work(hold: Hold) -> None:
        asked_at = time.monotonic()
        actions[cause]()
        try:
            wait_until(lambda: OVERDUE in caplog.text, 20)
            delays.append(time.monotonic() - asked_at)
        finally:
            stop.set()

    with client, contextlib.suppress(ClosedError):
        client.lock(NAME).lead_until(stop, work)
    (warning,) = [message for message in caplog.messages if OVERDUE in message]
    assert NAME in warning
    assert delays[0] >= 10


@pytest.mark.usefixtures("server")
def test_terms_leave_no_threads() -> None:
    with Client() as client:
        before = set(threading.enumerate())
        for _ in range(5):
            client.lock(NAME).lead(lambda _: None)
        wait_until(lambda: set(threading.enumerate()) <= before, 5)


def test_hung_leader_on_a_daemon_thread_does_not_delay_the_exit(spawn: Spawn) -> None:
    process = spawn("""
        stop = threading.Event()
        def work(hold):
            stop.set()
            time.sleep(60)
        threading.Thread(target=client.lock(NAME).lead_until, args=(stop, work), daemon=True).start()
        stop.wait(30)
        time.sleep(1)
    """)
    assert process.wait(30) == 0
    assert OVERDUE not in process.communicate()[1]
