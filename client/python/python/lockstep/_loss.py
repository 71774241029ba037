"""Delivers the warning about a lost lock that a block still keeps.

Warnings are logged only during a call, and a stuck block may make none.
"""

import contextlib
import sys
import threading

from ._log import deliver_logs

# The client's thread issues the warning 10 s after the loss.
_DELAY_SECONDS = 10.5


class LossTimer:
    """The timer of one block. It has a daemon thread only from the loss to the end of that block."""

    _timer: threading.Timer | None = None

    def start(self) -> None:
        # Python 3.11 would wait forever for the thread to start.
        if self._timer or sys.is_finalizing():
            return
        self._timer = timer = threading.Timer(_DELAY_SECONDS, deliver_logs)
        timer.daemon = True
        with contextlib.suppress(RuntimeError):
            timer.start()

    def cancel(self) -> None:
        if self._timer:
            self._timer.cancel()
