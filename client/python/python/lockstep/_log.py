"""The library's logger, which never waits for a full pipe.

The application's own threads do the logging. One that blocked there could not report a loss or release a
lock, so a record is kept back while the stream of any of its handlers is not writable.
"""

import collections
import contextlib
import errno
import logging
import os
import select

from ._native import take_logs

_POSTPONED_MAX = 1_000

logger = logging.getLogger("lockstep")
_postponed: collections.deque[logging.LogRecord] = collections.deque(maxlen=_POSTPONED_MAX)


def deliver_logs() -> None:
    """Log the postponed records, and then the warnings of the client's background thread."""
    if _postponed:
        # Other threads take records too, so only `popleft` can tell that none is left.
        with contextlib.suppress(IndexError):
            while not _is_output_blocked():
                logger.handle(_postponed.popleft())
    for line in take_logs():
        logger.warning("%s", line)


def _admit(record: logging.LogRecord) -> bool:
    if _is_output_blocked():
        _postponed.append(record)
        return False
    return True


def _is_output_blocked() -> bool:
    handlers: list[logging.Handler | None] = []
    current: logging.Logger | None = logger
    while current:
        handlers += current.handlers
        current = current.parent if current.propagate else None
    return any(map(_is_blocked, handlers or [logging.lastResort]))


def _is_blocked(handler: logging.Handler | None) -> bool:
    if not isinstance(handler, logging.StreamHandler):
        return False
    try:
        return not select.select([], [handler.stream.fileno()], [], 0)[1]
    except (AttributeError, TypeError, ValueError):
        # The stream is closed or in memory, or its descriptor is beyond the range of `select`.
        return False
    except OSError as error:
        # Any other error may come from a signal handler.
        if error.errno != errno.EBADF:
            raise
        return False


def _forget_parent() -> None:
    _postponed.clear()
    take_logs()


logger.addFilter(_admit)
os.register_at_fork(after_in_child=_forget_parent)
