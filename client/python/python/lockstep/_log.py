"""The library's logger, which never waits for a full pipe, and never fails a call.

The application's own threads do the logging. One that blocked there could not report a loss or release a
lock, so a record is kept back while the stream of any of its handlers is not writable.
"""

import collections
import contextlib
import importlib.util
import inspect
import itertools
import logging
import os
import select
import signal
import traceback
from collections.abc import Iterator
from types import ModuleType

from ._native import take_logs

_POSTPONED_MAX = 1_000

_logger = logging.getLogger("lockstep")
_postponed: collections.deque[logging.LogRecord] = collections.deque(maxlen=_POSTPONED_MAX)


def log(level: int, message: str, *args: object, error: BaseException | None = None) -> None:
    """Log a line. It is dropped if one of the application's filters or handlers fails."""
    with _ignoring_failure():
        _logger.log(level, message, *args, exc_info=error, stacklevel=2)


def deliver_logs() -> None:
    """Log the postponed records, and then the warnings of the client's background thread."""
    if _postponed:
        # Other threads take records too, so only `popleft` can tell that none is left.
        with contextlib.suppress(IndexError):
            while not _is_output_blocked():
                record = _postponed.popleft()
                with _ignoring_failure():
                    _logger.handle(record)
    for line in take_logs():
        log(logging.WARNING, "%s", line)


def _admit(record: logging.LogRecord) -> bool:
    if _is_output_blocked():
        _postponed.append(record)
        return False
    return True


def _is_output_blocked() -> bool:
    handlers: list[logging.Handler | None] = []
    current: logging.Logger | None = _logger
    while current:
        handlers += current.handlers
        current = current.parent if current.propagate else None
    return any(map(_is_blocked, handlers or [logging.lastResort]))


def _is_blocked(handler: logging.Handler | None) -> bool:
    if not isinstance(handler, logging.StreamHandler):
        return False
    # The stream may be closed or have no descriptor, or its descriptor may be beyond the range of `select`.
    with _ignoring_failure():
        return not _select.select([], [handler.stream.fileno()], [], 0)[1]
    return False


@contextlib.contextmanager
def _ignoring_failure() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if _is_from_signal_handler(error):
            raise


def _is_from_signal_handler(error: Exception) -> bool:
    """A signal handler can raise any class, but it is recognizable: it receives its caller's frame.

    A handler that has deleted that argument is recognized by its code, if it is still installed.
    """
    installed = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    for caller, callee in itertools.pairwise(frames):
        call = inspect.getargvalues(callee)
        arguments = [call.locals.get(name) for name in call.args]
        if call.varargs and isinstance(rest := call.locals.get(call.varargs), tuple):
            arguments += rest
        if callee.f_code in installed or any(argument is caller for argument in arguments):
            return True
    return False


def _load_original_select() -> ModuleType:
    """Load a copy of the module that gevent and eventlet do not patch.

    Their `select` switches greenlets, and eventlet's fails on a regular file.
    """
    spec = select.__spec__
    if spec is None or spec.loader is None:
        return select
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _forget_parent() -> None:
    _postponed.clear()
    take_logs()


_select = _load_original_select()
_logger.addFilter(_admit)
os.register_at_fork(after_in_child=_forget_parent)
