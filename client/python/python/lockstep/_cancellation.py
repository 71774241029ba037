"""Cancels asyncio work that has lost its lock."""

import asyncio

from ._base import NO_TIME, BaseHold
from ._wait import Monitor, checkpoint

_REPEAT_SECONDS = 0.25
# More than the iterations of the event loop that one `wait_for` takes.
_PHASES = 8


class Canceller:
    """Cancels a task at a loss, and again until it ends.

    One cancellation is not enough, because `asyncio.wait_for` and many libraries can swallow it.
    """

    def __init__(self, hold: BaseHold, task: "asyncio.Task[object]") -> None:
        # The hold refers to this object, and a cycle would leave both to the garbage collector.
        self._hold = hold._hold
        self._task = task
        self._earlier_count = task.cancelling()
        self._count = 0
        self._monitor: Monitor | asyncio.Task[None] = Monitor(hold._ending(NO_TIME), self._cancel)

    def close(self) -> bool:
        """Withdraw the cancellations. Return whether there were any, and none from another source."""
        self._monitor.cancel()
        for _ in range(self._count):
            self._task.uncancel()
        return self._count > 0 and self._task.cancelling() <= self._earlier_count

    def _cancel(self) -> None:
        if not self._hold.is_released() and self._task.cancel():
            self._count += 1
            self._monitor = asyncio.create_task(self._cancel_later())

    async def _cancel_later(self) -> None:
        await asyncio.sleep(_REPEAT_SECONDS)
        # A stuck block may make no call that would log the warning about its lock.
        checkpoint()
        # Our timer fires together with the work's, so each attempt would be swallowed at the same step.
        for _ in range(self._count % _PHASES):
            await asyncio.sleep(0)
        self._cancel()
