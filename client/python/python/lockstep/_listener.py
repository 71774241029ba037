"""Reports waits, holds, losses and retries to the application's metrics."""

import logging
import weakref

from . import _native
from ._errors import LockstepError
from ._log import log


class Listener:
    """Receives a client's events, for metrics. Override any of the methods. Durations are in seconds.

    The client's own thread runs no Python code. Events are therefore delivered during calls to the library,
    on the calling thread or event loop, and the methods must not block. An exception is logged.
    """

    def on_acquire(self, name: str, waited: float, error: LockstepError | None) -> None:
        """The acquire of one lock or lease has ended. `error` is `None` for a grant."""

    def on_release(self, name: str, held: float) -> None:
        """A granted lock has ended for any reason, including a loss. Not called for a lease."""

    def on_loss(self, name: str, error: LockstepError) -> None:
        """A lock was lost, or a renewal or release found that its lease had ended."""

    def on_retry(self, operation: str, error: LockstepError) -> None:
        """An attempt failed and will be repeated. `operation` is `connect`, `request` or `acquire`."""


_listeners: weakref.WeakKeyDictionary[_native.Client, Listener] = weakref.WeakKeyDictionary()
# Every call delivers events several times, and even an empty weak dictionary is slow.
_has_had_listener = False


def add_listener(client: _native.Client, listener: Listener) -> None:
    global _has_had_listener
    _has_had_listener = True
    _listeners[client] = listener


def deliver_events() -> None:
    if not _has_had_listener:
        return
    # Unlike iteration, `keyrefs` tolerates other threads that add clients.
    for reference in _listeners.keyrefs():
        if client := reference():
            for method, *arguments in client.take_events():
                try:
                    getattr(_listeners[client], method)(*arguments)
                except Exception as error:
                    log(logging.ERROR, "the listener's %s failed", method, error=error)
