"""Warns about a leader's work that ignores the request to stop.

Such work may make no call to the library, and may block its event loop, so each term has a daemon thread.
"""

import asyncio
import contextlib
import logging
import sys
import threading
from collections.abc import Iterator

from ._base import BaseHold
from ._log import log

_DELAY_SECONDS = 10
# A thread cannot wait for both the application's event and the hold.
_POLL_SECONDS = 0.5
_MESSAGE = (
    "%s: the leader's work is still running 10 s after it was asked to stop; "
    "if it hangs, kill and restart this process"
)


@contextlib.contextmanager
def warn_if_overdue(hold: BaseHold, stop: threading.Event | asyncio.Event) -> Iterator[None]:
    """Log once if the block is still running 10 s after the leader was asked to stop."""
    returned = threading.Event()

    def watch() -> None:
        while not stop.is_set() and not hold._hold.is_stop_signalled():
            if returned.wait(_POLL_SECONDS):
                return
        # A signal handler's exception can skip `returned.set()`, but never the release.
        if not returned.wait(_DELAY_SECONDS) and not hold._is_released:
            log(logging.WARNING, _MESSAGE, ", ".join(hold._names))

    try:
        # Python 3.11 would wait forever for the thread to start.
        if not sys.is_finalizing():
            # A shortage of threads costs only the warning.
            with contextlib.suppress(RuntimeError):
                threading.Thread(target=watch, name="lockstep-term", daemon=True).start()
        yield
    finally:
        returned.set()
