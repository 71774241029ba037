"""The parts of partitions that the blocking and asyncio APIs share.

The Rust client runs the protocol, and reports each stop as a loss. Python only runs and restarts the work.
"""

import asyncio
import threading
import time

from . import _native
from ._base import BaseClient, BaseHold, encode
from ._errors import InvalidRequestError, LockLostError
from ._wait import logger

_COUNT_MAX = 1_000
_RESTART_SECONDS_MIN = 0.05
_RESTART_SECONDS_MAX = 5.0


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
    def __init__(self, client: BaseClient, name: str, count: int, address: bytes | str) -> None:
        self._client = client
        self._name = name
        self._count = _valid_count(count)
        self._address = encode(address)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name} count={self._count}>"

    def _join(self) -> _native.Worker:
        return self._client._client().join(self._name, self._count, self._address)


class BasePartition(BaseHold):
    def __init__(self, group: BasePartitions, index: int, hold: _native.Hold) -> None:
        super().__init__(group._client, (f"{group._name}/partitions",), hold)
        self._group = group
        self._index = index

    @property
    def index(self) -> int:
        """The partition's number, from 0."""
        return self._index

    @property
    def count(self) -> int:
        """The number of partitions in the group."""
        return self._group._count

    def __str__(self) -> str:
        return f"partition {self._index} of {self._group._name}"

    def _hand_over(self) -> None:
        """Report that the work has returned. The worker releases the slot in the background."""
        self._mark_released()
        self._hold.release().cancel()


class Restarts:
    """Paces and logs the runs of one partition's work."""

    def __init__(
        self, partition: BasePartition, worker: _native.Worker, stop: threading.Event | asyncio.Event
    ) -> None:
        self._partition = partition
        self._worker = worker
        self._stop = stop
        self._starts_at = time.monotonic()
        # The seconds to wait before the next run.
        self.delay = 0.0

    def should_run(self) -> bool:
        if self._stop.is_set():
            # The work can see `stop` before `run_until` does. The worker must not take its slot again.
            self._worker.leave()
            return False
        return self._partition.held

    def on_returned(self, error: BaseException | None) -> None:
        if self.should_run():
            now = time.monotonic()
            if now - self._starts_at >= _RESTART_SECONDS_MAX:
                self.delay = 0
            self.delay = min(max(self.delay * 2, _RESTART_SECONDS_MIN), _RESTART_SECONDS_MAX)
            self._starts_at = now + self.delay
            message = "the work for %s ended; restarting it in %g s"
            logger.warning(message, self._partition, self.delay, exc_info=error)
        elif error is not None and not _is_loss(error):
            logger.warning("the work for %s failed while stopping", self._partition, exc_info=error)


def _is_loss(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_loss, error.exceptions))
    return isinstance(error, LockLostError | asyncio.CancelledError)
