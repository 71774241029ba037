"""Runs native tasks on a thread or an event loop.

The main thread, greenlets and event loops wait on a socket, so signals and cancellation work as for any other
I/O. Other threads need no file descriptor. A task that is interrupted in any way is cancelled, which leaves
the lock's wait queue.
"""

import asyncio
import contextlib
import errno
import itertools
import math
import os
import queue
import select
import threading
import time
import types
import weakref
from collections.abc import Callable, Iterator
from typing import TypeVar, cast

from ._listener import deliver_events
from ._log import deliver_logs
from ._native import Task, Wakeups
from ._records import build

T = TypeVar("T")

# A signal that is delivered to another thread does not interrupt `poll`. This bounds the delay of
# its handler, of a stop event, and of the client's log messages.
POLL_SECONDS_MAX = 0.25
# A queue rejects an infinite timeout.
_SLEEP_SECONDS_MAX = 86_400
# Threads that wait for the GIL poll it, so hundreds that wake together leave no CPU time for its holder.
_WAKE_BATCH = 16
_WAKE_PAUSE_SECONDS = 0.001
# A few polling threads are enough to deliver the log messages.
_POLLERS_MAX = 16
# The other waiters check this often whether a poller has left, or a signal has interrupted their reader.
_STANDBY_SECONDS_MAX = 5
# The polling interval of a wait that cannot open its socket.
_NO_SOCKET_SECONDS = 0.005

_exiting_thread: int | None = None


class WaitTimeoutError(TimeoutError):
    """A wait has timed out. In contrast, a `TimeoutError` from a signal handler must reach the caller."""


def checkpoint() -> None:
    """Deliver the client's warnings and events, or stop a daemon thread if the interpreter is exiting."""
    if _exiting_thread is None:
        deliver_logs()
        deliver_events()
    elif _exiting_thread != threading.get_ident():
        # The exit ends the thread's locks and calls. Unlike their errors, this prints no traceback.
        raise SystemExit


def begin_exit() -> None:
    global _exiting_thread
    checkpoint()
    _exiting_thread = threading.get_ident()


def block(task: Task[T], timeout: float | None = None, stop: threading.Event | None = None) -> T:
    """Return the task's result. Raises `WaitTimeoutError` at the timeout, or soon after `stop` is set."""

    # Python 3.13.0 skips `finally` if a signal interrupts a loop's backward jump in the same function.
    def poll_until_ready() -> T:
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while (ready := task.poll(dispatcher.wakeups, key)) is None:
            checkpoint()
            if (left := deadline - time.monotonic()) <= 0 or (stop and stop.is_set()):
                raise WaitTimeoutError
            sleep(min(left, POLL_SECONDS_MAX if stop else _SLEEP_SECONDS_MAX))
        return cast(T, build(ready[0]))

    try:
        dispatcher = _attached.get(threading.get_ident()) or _dispatcher_for_call()
        key = next(_keys)
        with dispatcher.sleeper(key) as sleep:
            return poll_until_ready()
    finally:
        task.cancel()
        checkpoint()


class ThreadDispatcher:
    """Wakes blocked threads through one queue, which the creating thread reads while it is in `block`.

    A call normally has its own dispatcher. A worker's threads share one, so 1,000 partitions do not poll.
    """

    def __init__(self) -> None:
        self.wakeups = Wakeups()
        self._reader = threading.get_ident()
        self._callbacks: dict[int, Callable[[], None]] = {}

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        """Use this dispatcher for the calls of the current thread."""
        _attached[threading.get_ident()] = self
        try:
            yield
        finally:
            _attached.pop(threading.get_ident(), None)

    def set_when_done(self, task: Task[object], event: threading.Event) -> None:
        """Run a task that cannot fail on the reading thread, which must be the caller."""

        def poll() -> None:
            if task.poll(self.wakeups, key):
                del self._callbacks[key]
                event.set()

        key = next(_keys)
        self._callbacks[key] = poll
        poll()

    def sleeper(self, key: int) -> contextlib.AbstractContextManager[Callable[[float], None]]:
        """Provide a function that sleeps until `key` is woken, or at most the given seconds."""
        if threading.get_ident() == self._reader:
            return contextlib.nullcontext(self._read)
        return self._follower(key)

    @contextlib.contextmanager
    def _follower(self, key: int) -> Iterator[Callable[[float], None]]:
        def sleep(seconds: float) -> None:
            with contextlib.suppress(queue.Empty):
                woken.get(timeout=seconds)

        woken: queue.Queue[None] = queue.Queue()
        self._callbacks[key] = lambda: woken.put(None)
        try:
            yield sleep
        finally:
            del self._callbacks[key]

    def _read(self, seconds: float) -> None:
        _wait_for_keys(self.wakeups, seconds)
        for number, key in enumerate(self.wakeups.take(), 1):
            if callback := self._callbacks.get(key):
                callback()
            if number % _WAKE_BATCH == 0:
                time.sleep(_WAKE_PAUSE_SECONDS)


class _GreenletDispatcher(ThreadDispatcher):
    """Wakes all greenlets of one thread through one socket, which they take turns to read."""

    def __init__(self) -> None:
        super().__init__()
        self._is_reading = False

    @contextlib.contextmanager
    def sleeper(self, key: int) -> Iterator[Callable[[float], None]]:
        def sleep(seconds: float) -> None:
            if self._is_reading or woken.is_set():
                woken.wait(min(seconds, _STANDBY_SECONDS_MAX))
            else:
                try:
                    self._is_reading = True
                    _wait_for_keys(self.wakeups, seconds)
                finally:
                    self._is_reading = False
                # Unlike `_read`, this never yields, because the greenlet could then be killed.
                for ready in self.wakeups.take():
                    if wake := self._callbacks.get(ready):
                        wake()
            woken.clear()

        woken = threading.Event()
        try:
            self._callbacks[key] = woken.set
            yield sleep
        finally:
            self._callbacks.pop(key, None)
            if self._callbacks and not self._is_reading:
                wake_next_reader = next(iter(self._callbacks.values()))
                wake_next_reader()


def _is_patched(function: object) -> bool:
    """Whether gevent or eventlet has replaced this built-in function."""
    return not isinstance(function, types.BuiltinFunctionType)


def _dispatcher_for_call() -> ThreadDispatcher:
    if _is_patched(threading.get_ident):
        return _greenlet_dispatchers.setdefault(threading.get_native_id(), _GreenletDispatcher())
    return ThreadDispatcher()


def _wait_for_keys(wakeups: Wakeups, seconds: float) -> None:
    handles_signals = threading.get_ident() == threading.main_thread().ident
    if not handles_signals and not _is_patched(select.select):
        _wait_without_socket(wakeups, seconds)
        return
    try:
        descriptor = wakeups.fileno()
    except OSError as error:
        # Any other error may come from a signal handler.
        if error.errno not in (errno.EMFILE, errno.ENFILE):
            raise
        time.sleep(min(seconds, _NO_SOCKET_SECONDS))
    else:
        _wait_readable(descriptor, min(seconds, POLL_SECONDS_MAX))


def _wait_without_socket(wakeups: Wakeups, seconds: float) -> None:
    if len(_pollers) >= _POLLERS_MAX:
        wakeups.wait(min(seconds, _STANDBY_SECONDS_MAX))
        return
    try:
        _pollers.add(wakeups)
        wakeups.wait(min(seconds, POLL_SECONDS_MAX))
    finally:
        _pollers.discard(wakeups)


def _wait_readable(descriptor: int, seconds: float) -> None:
    if hasattr(select, "poll"):
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        poller.poll(seconds * 1000)
    else:
        # eventlet removes `poll`. Unlike the original, its `select` accepts descriptors above 1,023.
        select.select([descriptor], [], [], seconds)


async def wait(task: Task[T], timeout: float | None = None) -> T:
    """The asyncio version of `block`. It avoids `asyncio.timeout`, which is slow."""
    is_overdue = False

    async def poll_until_ready() -> T:
        while (ready := task.poll(dispatcher.wakeups, key)) is None:
            checkpoint()
            if is_overdue:
                raise WaitTimeoutError
            await dispatcher.sleep(key)
        return cast(T, build(ready[0]))

    def expire() -> None:
        nonlocal is_overdue
        is_overdue = True
        dispatcher.wake(key)

    try:
        dispatcher = _loop_dispatcher()
        key = next(_keys)
        timer = None if timeout is None else dispatcher.loop.call_later(timeout, expire)
        try:
            return await poll_until_ready()
        finally:
            dispatcher.forget(key)
            if timer:
                timer.cancel()
    finally:
        task.cancel()
        checkpoint()


class Monitor:
    """Calls back when a task that cannot fail is done. This costs much less than `wait` in an asyncio task.

    Until then, the event loop keeps the callback alive.
    """

    def __init__(self, task: Task[object], callback: Callable[[], None]) -> None:
        self._task = task
        self._callback: Callable[[], None] | None = callback
        self._dispatcher = _loop_dispatcher()
        self._key = next(_keys)
        self._dispatcher.loop.call_soon(self._poll)

    def cancel(self) -> None:
        self._callback = None
        self._task.cancel()
        self._dispatcher.forget(self._key)

    def _poll(self, _: object = None) -> None:
        if not (callback := self._callback):
            return
        if self._task.poll(self._dispatcher.wakeups, self._key):
            self.cancel()
            callback()
        else:
            self._dispatcher.sleep(self._key).add_done_callback(self._poll)
        checkpoint()


class _Dispatcher:
    """Wakes all tasks of one event loop through one socket. It lives until the loop is closed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.wakeups = Wakeups()
        self.loop = loop
        self._sleepers: dict[int, asyncio.Future[None]] = {}
        self._log_timer: asyncio.TimerHandle | None = None
        loop.add_reader(self.wakeups.fileno(), self._read)
        _dispatchers[id(loop)] = self

    def sleep(self, key: int) -> asyncio.Future[None]:
        """Return a future that is done when `key` is woken. The caller must `forget` the key in the end."""
        self._sleepers[key] = future = self.loop.create_future()
        if not self._log_timer:
            self._log()
        return future

    def wake(self, key: int) -> None:
        if (future := self._sleepers.get(key)) and not future.done():
            future.set_result(None)

    def forget(self, key: int) -> None:
        self._sleepers.pop(key, None)

    def _log(self) -> None:
        """Emit the client's warnings for as long as a task is waiting."""
        self._log_timer = self.loop.call_later(POLL_SECONDS_MAX, self._log) if self._sleepers else None
        checkpoint()

    def _read(self) -> None:
        for key in self.wakeups.take():
            self.wake(key)


def _loop_dispatcher() -> _Dispatcher:
    loop = asyncio.get_running_loop()
    return _dispatchers.get(id(loop)) or _Dispatcher(loop)


def _forget_parent() -> None:
    _dispatchers.clear()
    _attached.clear()
    _pollers.clear()
    _greenlet_dispatchers.clear()


# By thread or greenlet id. All greenlets would share a `threading.local` that predates gevent's patches.
_attached: dict[int, ThreadDispatcher] = {}
# By native thread id.
_greenlet_dispatchers: weakref.WeakValueDictionary[int, _GreenletDispatcher] = weakref.WeakValueDictionary()
_pollers: set[Wakeups] = set()
_keys = itertools.count()
_dispatchers: weakref.WeakValueDictionary[int, _Dispatcher] = weakref.WeakValueDictionary()
os.register_at_fork(after_in_child=_forget_parent)
