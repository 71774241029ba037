"""The parts of partitions that the blocking and asyncio APIs share.

The Rust client runs the protocol, and asks the work to stop. Python only runs and restarts the work.
"""

import asyncio
import logging
import threading
import time

from . import _native
from ._base import BaseClient, BaseHold, encode
from ._errors import InvalidRequestError, LockLostError
from ._log import log

_COUNT_MAX = 1_000
_RESTART_SECONDS_MIN = 0.05
_RESTART_SECONDS_MAX = 5.0
_SUMMARY_SECONDS = 10.0


def _valid_count(count: int) -> int:
    if isinstance(count, bool) or not isinstance(count, int) or not 1 <= count <= _COUNT_MAX:
        raise InvalidRequestError(f"count must be an integer between 1 and {_COUNT_MAX}, got {count!r}")
    return count


def partition_of(key: bytes | str, count: int) -> int:
    """Return the partition of a key: `crc32(key) % count`, as in every Lockstep library.

    A string is encoded as UTF-8. Raises `InvalidRequestError` unless `count` is 1 to 1,000.
    """
    return _native.partition_of(encode(key), _valid_count(count))


class BasePartitions:
    def __init__(
        self, client: BaseClient, name: str, count: int, address: bytes | str, id: str | None
    ) -> None:
        self._client = client
        self._name = name
        self._count = _valid_count(count)
        self._address = encode(address)
        self._id = id or ""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name} count={self._count}>"

    def _join(self) -> _native.Worker:
        return self._client._client().join(self._name, self._count, self._address, self._id)


class BasePartition(BaseHold):
    def __init__(self, pool: BasePartitions, index: int, hold: _native.Hold) -> None:
        super().__init__(pool._client, (f"{pool._name}/partitions",), hold, _native.Scope())
        self._pool = pool
        self._index = index
        self._register()

    @property
    def index(self) -> int:
        """The partition's number, from 0."""
        return self._index

    @property
    def count(self) -> int:
        """The number of partitions in the pool."""
        return self._pool._count

    def __str__(self) -> str:
        return f"partition {self._index} of {self._pool._name}"

    def _hand_over(self) -> None:
        """Report that the work has returned. The worker releases the slot in the background."""
        self._release_in_background()


class _FailureLog:
    """Logs a failure at once, and those that follow as one summary every 10 s. Any thread may use it."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._quiet_until = 0.0
        self._count = 0
        self._message = ""
        self._error: BaseException | None = None

    def add(self, message: str, error: BaseException | None) -> None:
        with self._mutex:
            self._count += 1
            self._message = message
            self._error = error
            self._log(is_final=False)

    def flush(self, *, is_final: bool) -> None:
        with self._mutex:
            self._log(is_final=is_final)

    def _log(self, *, is_final: bool) -> None:
        now = time.monotonic()
        if self._count > 0 and (is_final or now >= self._quiet_until):
            summary = f"{self._count} more failures; the latest: " if self._count > 1 else ""
            log(logging.WARNING, "%s%s", summary, self._message, error=self._error)
            self._quiet_until = now + _SUMMARY_SECONDS
            self._count = 0
            self._error = None


class Failures:
    """The failures of one worker. Frequent restarts must not hide a failed checkpoint."""

    def __init__(self) -> None:
        self.running = _FailureLog()
        self.stopping = _FailureLog()

    def flush(self, *, is_final: bool = False) -> None:
        """Log the summaries that are due, or finally all of them."""
        self.running.flush(is_final=is_final)
        self.stopping.flush(is_final=is_final)


class Restarts:
    """Paces and logs the runs of one partition's work."""

    def __init__(
        self,
        partition: BasePartition,
        worker: _native.Worker,
        stop: threading.Event | asyncio.Event,
        failures: Failures,
    ) -> None:
        self._partition = partition
        self._worker = worker
        self._stop = stop
        self._failures = failures
        self._starts_at = time.monotonic()
        # The seconds to wait before the next run.
        self.delay = 0.0

    def should_run(self) -> bool:
        if self._stop.is_set():
            # The work can see `stop` before `run_until` does. The worker must not take its slot again.
            self._worker.leave()
            return False
        return not self._partition.stop_requested

    def on_returned(self, error: BaseException | None) -> None:
        if self.should_run():
            now = time.monotonic()
            if now - self._starts_at >= _RESTART_SECONDS_MAX:
                self.delay = 0
            self.delay = min(max(self.delay * 2, _RESTART_SECONDS_MIN), _RESTART_SECONDS_MAX)
            self._starts_at = now + self.delay
            message = f"the work for {self._partition} ended; restarting it in {self.delay:g} s"
            self._failures.running.add(message, error)
        elif error is not None and not self._is_expected(error):
            self._failures.stopping.add(f"the work for {self._partition} failed while stopping", error)

    def _is_expected(self, error: BaseException) -> bool:
        if isinstance(error, BaseExceptionGroup):
            return all(map(self._is_expected, error.exceptions))
        if isinstance(error, LockLostError):
            # Otherwise the work has lost another lock.
            return not self._partition.held
        return isinstance(error, asyncio.CancelledError)
