"""Waits for the close of a native client, which keeps the locks of running blocks in the background."""

import contextlib
import sys
import threading
from collections.abc import Iterator

from . import _native
from ._wait import WaitTimeoutError, block

# How long a close waits inside a block, which cannot end meanwhile. A signal handler often runs in one.
NESTED_CLOSE_TIMEOUT = 0.25


@contextlib.contextmanager
def closing(client: _native.Client) -> Iterator["_native.Task[object]"]:
    """Provide the task to wait for, which takes up to 2 s. A daemon thread follows an unfinished close."""
    try:
        with contextlib.suppress(WaitTimeoutError):
            yield client.close(now=False, briefly=True)
    finally:
        if not client.has_closed():
            _follow(client)


def close_now(client: _native.Client) -> None:
    """Release the locks of running blocks too."""
    block(client.close(now=True, briefly=True))


def _follow(client: _native.Client) -> None:
    """Warnings are logged only during a call, and a stuck block may make none."""
    # Python 3.11 would wait forever for the thread to start.
    if sys.is_finalizing():
        return
    with contextlib.suppress(RuntimeError):
        threading.Thread(
            target=lambda: block(client.close(now=False, briefly=False)), name="lockstep-close", daemon=True
        ).start()
