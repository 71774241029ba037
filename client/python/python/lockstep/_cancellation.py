"""Cancels asyncio work that must stop."""

import asyncio
import contextlib

from ._base import STOP_TIMEOUT, BaseHold
from ._native import Task
from ._wait import WaitTimeoutError, wait

_REPEAT_SECONDS = 0.25
# More than the iterations of the event loop that one `wait_for` takes.
_PHASES = 8


class Canceller:
    """Cancels a task at a loss and every `STOP_TIMEOUT` after `signal`, which a loss must finish too.

    One cancellation is not enough, because `asyncio.wait_for` and many libraries can swallow it.
    """

    def __init__(self, hold: BaseHold, task: "asyncio.Task[object]", signal: Task[object]) -> None:
        self._hold = hold
        self._task = task
        self._earlier_count = task.cancelling()
        self._count = 0
        self._monitor = asyncio.create_task(self._run(signal))

    def close(self) -> bool:
        """Withdraw the cancellations. Return whether there were any, and none from another source."""
        self._monitor.cancel()
        for _ in range(self._count):
            self._task.uncancel()
        return self._count > 0 and self._task.cancelling() <= self._earlier_count

    async def _run(self, signal: Task[object]) -> None:
        hold = self._hold
        await wait(signal)
        while True:
            with contextlib.suppress(WaitTimeoutError):
                await wait(hold._ending(0), STOP_TIMEOUT)
            # Our timer fires together with the work's, so each attempt would be swallowed at the same step.
            for _ in range(self._count % _PHASES):
                await asyncio.sleep(0)
            if hold._is_released or not self._task.cancel():
                return
            self._count += 1
            if not hold.held:
                await asyncio.sleep(_REPEAT_SECONDS)
