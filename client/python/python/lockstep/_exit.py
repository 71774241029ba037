"""Runs a function when the interpreter exits, after all other exit handlers.

`atexit` calls the oldest handler last, and one that is older than this package may still wait for work under
a lock. But `atexit` drops its handlers only after it has called them all, so a finalizer runs even later.
"""

import atexit
import os
from collections.abc import Callable


def after_exit_handlers(function: Callable[[], None]) -> None:
    atexit.register(_LastHandler(function))


class _LastHandler:
    """Only `atexit` may keep a reference to this object."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._exiting_pid: int | None = None

    def __call__(self) -> None:
        self._exiting_pid = os.getpid()

    def __del__(self) -> None:
        # `multiprocessing` drops the handlers in a new child, which is not exiting even if its parent is.
        if self._exiting_pid == os.getpid():
            self._function()
