"""Cancels asyncio work that has lost its lock."""

import asyncio

from ._base import BaseHold
from ._native import Task
from ._wait import checkpoint, wait

_REPEAT_SECONDS = 0.25
# More than the iterations of the event loop that one `wait_for` takes.
_PHASES = 8


class Canceller:
    """Cancels a task at a loss, and again until it ends.

    One cancellation is not enough, because `asyncio.wait_for` and many libraries can swallow it.
    """

    def __init__(self, hold: BaseHold, task: "asyncio.Task[object]") -> None:
        self._hold = hold
        self._task = task
        self._earlier_count = task.cancelling()
        self._count = 0
        self._monitor = asyncio.create_task(self._run(hold._ending(0)))

    def close(self) -> bool:
        """Withdraw the cancellations. Return whether there were any, and none from another source."""
        self._monitor.cancel()
        for _ in range(self._count):
            self._task.uncancel()
        return self._count > 0 and self._task.cancelling() <= self._earlier_count

    async def _run(self, loss: Task[object]) -> None:
        await wait(loss)
        while True:
            # Our timer fires together with the work's, so each attempt would be swallowed at the same step.
            for _ in range(self._count % _PHASES):
                await asyncio.sleep(0)
            if self._hold._is_released or not self._task.cancel():
                return
            self._count += 1
            await asyncio.sleep(_REPEAT_SECONDS)
            # A stuck block may make no call that would log the warning about its lock.
            checkpoint()
