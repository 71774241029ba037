"""The asyncio API. Cancelling a call leaves the wait queue, and releases any lock that it acquired."""

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta
from types import TracebackType
from typing import Any, Generic, Self, TypeAlias, TypeVar, Unpack, cast

from . import _native
from ._base import (
    RELEASE_TIMEOUT,
    Backoff,
    BaseClient,
    BaseHold,
    BaseLease,
    BaseLock,
    Duration,
    LockOptions,
    duration,
    ending_block,
    seconds,
)
from ._decorator import Decorated
from ._errors import ClosedError, LockLostError, LockstepError
from ._partition import BasePartition, BasePartitions, Restarts
from ._records import Assignment, Batch, Held, LockInfo, LockSummary, TokenInfo
from ._wait import wait

T = TypeVar("T")

# An event loop keeps only weak references to its tasks.
_partition_tasks: set[asyncio.Task[None]] = set()


class AsyncClient(BaseClient):
    """An asyncio client. Create one per process. It is not bound to an event loop."""

    async def connect(self) -> None:
        """Connect now instead of on first use. Raises `UnavailableError` if no member responds."""
        await wait(self._client().connect())

    async def aclose(self) -> None:
        """Release all locks except leases, end all waits and watches, and wait up to 2 s for confirmation."""
        if closing := self._close():
            await wait(closing)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def lock(
        self, name: str, /, *more: str, shared: bool = False, **options: Unpack[LockOptions]
    ) -> "AsyncLock":
        """Describe a lock such as `/ls/shop/import`. Nothing is sent until it is acquired.

        Several names are acquired all or none, in sorted order. `shared` selects reader mode.
        """
        return AsyncLock(self, (name, *more), None if shared else 1, **options)

    def semaphore(self, name: str, /, permits: int, **options: Unpack[LockOptions]) -> "AsyncLock":
        """Describe a lock that up to `permits` clients can hold, each in its own slot."""
        return AsyncLock(self, (name,), permits, **options)

    async def get(self, name: str) -> LockInfo:
        """Return a lock's holders and waiters."""
        return await wait(self._client().get(name))

    async def list_locks(self, path: str) -> list[LockSummary]:
        """Return the locks in use at or below a path such as `/ls/shop`, ordered by name."""
        return await wait(self._client().list_locks(path.removesuffix("/")))

    async def check(self, name: str, token: int, session: str | None = None) -> TokenInfo:
        """Check whether a token is current. The session is optional only for exclusive locks."""
        return await wait(self._client().check(name, token, session))

    async def revoke(self, name: str, token: int, session: str, *, force: bool = False) -> bool:
        """Ask a holder to release, or end its hold with `force`. Return whether the hold existed."""
        return await wait(self._client().revoke(name, token, session, force))

    async def renew_lease(self, name: str, key: str, ttl: Duration) -> "AsyncLease":
        """Extend the lease of `key` to `ttl` from now. Raises `LockLostError` if it has ended."""
        return AsyncLease(self, name, await wait(self._client().renew_lease(name, key, duration(ttl, "ttl"))))

    async def release_lease(self, name: str, key: str) -> None:
        """Release the lease of `key`. Raises `LockLostError` if it had already ended."""
        await wait(self._client().release_lease(name, key))

    def watch(self, name: str, *, prefix: bool = False) -> "AsyncWatch[Batch]":
        """Follow a lock's holders: the initial state, then every change. `prefix` adds the locks below it."""
        return AsyncWatch(self._client().watch(name, prefix), self)

    def observe(self, name: str) -> "AsyncWatch[Held | None]":
        """Follow the holder of an exclusive lock, such as a leader. `None` means that the lock is free."""
        return AsyncWatch(self._client().observe(name), self)

    def partitions(self, name: str, /, count: int, *, address: bytes | str = b"") -> "AsyncPartitions":
        """Describe a group whose workers divide `count` partitions evenly. Nothing is sent until it is run.

        Followers see `address`, of up to 1 KiB. Raises `InvalidRequestError` unless `count` is 1 to 1,000.
        If the count can ever change, the resource must keep the fence with each key's data.
        """
        return AsyncPartitions(self, name, count, address)

    def observe_partitions(self, name: str) -> "AsyncWatch[Assignment]":
        """Follow the owners of a group's partitions. A slow reader skips outdated assignments."""
        return AsyncWatch(self._client().observe_partitions(name), self)


class AsyncLock(BaseLock):
    """A description of a lock, from `AsyncClient.lock` or `AsyncClient.semaphore`.

    `async with await lock.acquire() as hold:` acquires and releases it, any number of times and in any task.
    If the lock is lost, the block is cancelled at its current `await` and raises `LockLostError`.

    `async with client.lock(name) as hold:` is a short form. It works once per `AsyncLock` object.
    """

    _REUSABLE_FORM = "async with await lock.acquire() as hold:"

    async def acquire(self) -> "AsyncHold":
        """Wait for the lock, which stays held until it is released. Raises `LockBusyError` on timeout."""
        return AsyncHold(self._client, self._names, await wait(self._lock().acquire()))

    async def try_acquire(self) -> "AsyncHold | None":
        """Acquire the lock without waiting, or return `None` if it is taken.

        During an outage, this fails after the lock's `timeout` or the client's `call_timeout`. It raises
        `UnavailableError`, or `OutcomeUnknownError` if the request may have executed. The client then cancels
        the request in the background. In both cases, the caller does not hold the lock and can try again.
        """
        hold = await wait(self._lock().try_acquire())
        return AsyncHold(self._client, self._names, hold) if hold else None

    async def lease(self, ttl: Duration, *, owner: str | None = None, key: str | None = None) -> "AsyncLease":
        """Acquire the lock for `ttl`, from 1 s to 24 h, independently of this process.

        `owner` is a label for other clients. To survive a crash during the call, store a new random `key`
        first, such as `secrets.token_hex()`: repeating the call with it resumes the same lease.
        """
        lease = await wait(self._lock().lease(duration(ttl, "ttl"), owner, key))
        return AsyncLease(self._client, self._names[0], lease)

    async def lead(self, work: Callable[["AsyncHold"], Awaitable[T]]) -> T:
        """Run `work` each time this client is elected, until it returns with the lock held.

        A loss or a release request cancels `work`. The lock is released only after `work` has stopped.
        """
        return cast(T, await self.lead_until(asyncio.Event(), work))

    async def lead_until(self, stop: asyncio.Event, work: Callable[["AsyncHold"], Awaitable[T]]) -> T | None:
        """Like `lead`, but start no new term once `stop` is set, for example by a SIGTERM handler.

        A standby leaves the wait queue and returns `None`. A leader keeps the lock until `work` returns, and
        then releases it at once, so `work` must check `stop` too.
        """
        backoff = Backoff()
        while not stop.is_set() and (hold := await self._campaign(stop, backoff.next_delay())):
            hold._is_leader = True
            backoff.start_term()
            try:
                async with hold:
                    result = None if stop.is_set() else await work(hold)
            except LockLostError:
                if not hold._was_lost:
                    raise
            if not hold._was_lost:
                return result
        return None

    async def _campaign(self, stop: asyncio.Event, delay: float) -> "AsyncHold | None":
        """Acquire the lock after `delay` seconds, unless `stop` is set first."""

        async def expire_on_stop(scope: asyncio.Timeout) -> None:
            await stop.wait()
            scope.reschedule(0)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as scope:
                monitor = asyncio.create_task(expire_on_stop(scope))
                try:
                    await asyncio.sleep(delay)
                    return await self.acquire()
                finally:
                    monitor.cancel()
        return None

    def __call__(self, function: Callable[..., Awaitable[T]]) -> Callable[..., Coroutine[Any, Any, T]]:
        """Decorate an async function, so that each call runs in its own `async with` block of this lock.

        A parameter named `hold` receives the `AsyncHold`, and callers omit it. A field in the lock's name, as
        in `/ls/shop/orders/{order_id}`, is replaced by that argument, escaped into one segment.
        """
        decorated = Decorated(function, self._names)
        if not inspect.iscoroutinefunction(function):
            raise TypeError("AsyncClient can decorate only an async function; use Client")

        async def wrapper(*args: Any, **kwargs: Any) -> T:
            arguments = decorated.bind(args, kwargs)
            async with await self._renamed(decorated.names(arguments)).acquire() as hold:
                return cast(T, await decorated.call(arguments, hold))

        return decorated.wrap(wrapper)

    async def __aenter__(self) -> "AsyncHold":
        with self._block.claiming(self):
            self._hold = await self.acquire()
        return await self._hold.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._hold.__aexit__(kind, error, traceback)


class AsyncHandle(BaseHold):
    """The methods that holds and partitions share."""

    async def set_value(self, value: bytes | str) -> None:
        """Replace the value that readers and watchers see, up to 1 KiB."""
        await wait(self._set_value(value))

    async def wait_lost(self, timeout: Duration | None = None, *, margin: Duration = 0) -> bool:
        """Wait until the lock is lost, or at most `margin` remains. Return `False` on timeout."""
        try:
            await wait(self._ending(margin), seconds(timeout))
        except TimeoutError:
            return False
        return True

    async def wait_release_requested(self, timeout: Duration | None = None) -> bool:
        """Wait until an operator asks for the lock. Return `False` on timeout, or if the hold ends first."""
        try:
            await wait(self._hold.ending(timedelta(), True), seconds(timeout))
        except TimeoutError:
            return False
        return self.release_requested


class AsyncHold(AsyncHandle):
    """An acquired lock. As a context manager, it behaves like `AsyncLock`."""

    async def release(self) -> None:
        """Release the lock. Raises `LockLostError` if it was already lost. Further calls do nothing."""
        with self._releasing() as task:
            await wait(task)

    async def __aenter__(self) -> Self:
        self._enter()
        # A timeout that expires on demand distinguishes our cancellation from any other.
        self._scope = await asyncio.timeout(None).__aenter__()
        self._monitor = asyncio.create_task(self._cancel_block_on_loss())
        return self

    async def _cancel_block_on_loss(self) -> None:
        await self.wait_lost()
        if not self._is_released:
            self._scope.reschedule(0)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._hold.is_inherited():
            return
        self._monitor.cancel()
        try:
            await self._scope.__aexit__(kind, error, traceback)
        except TimeoutError:
            raise self._lost_error() from None
        finally:
            with ending_block(error), self._releasing() as task:
                await wait(task, RELEASE_TIMEOUT)


class AsyncPartition(BasePartition, AsyncHandle):
    """A partition that this worker owns. It reports a loss as soon as its work must stop."""


_Work: TypeAlias = Callable[[AsyncPartition], Awaitable[object]]


class AsyncPartitions(BasePartitions):
    """A description of a group of workers, from `AsyncClient.partitions`."""

    async def run(self, work: _Work) -> None:
        """Join the group, and run `work` in a new task for each partition that this worker owns.

        The task is cancelled when its partition is lost or must move. A partition is handed over only after
        its work has returned. Work that returns or raises earlier is logged, and restarts after 50 ms,
        doubling up to 5 s.

        Outages are retried. A permanent error, such as `InvalidRequestError`, `PermissionDeniedError` or
        `ClosedError`, is raised once all work has returned. So is the first cancellation of this call.
        """
        await self.run_until(asyncio.Event(), work)

    async def run_until(self, stop: asyncio.Event, work: _Work) -> None:
        """Like `run`, but cancel all work, leave the group and return once `stop` is set."""
        if not inspect.iscoroutinefunction(stop.wait):
            raise TypeError("waiting for `stop` would block the event loop; use an asyncio.Event")
        worker = self._join()
        monitor = asyncio.create_task(stop.wait())
        monitor.add_done_callback(lambda _: worker.leave())
        try:
            while grant := await wait(worker.next()):
                partition = AsyncPartition(self, *grant)
                _start(partition, _serve(partition, Restarts(partition, worker, stop), work))
        except asyncio.CancelledError:
            worker.leave()
            with contextlib.suppress(LockstepError):
                while grant := await wait(worker.next()):
                    AsyncPartition(self, *grant)._hand_over()
            raise
        finally:
            monitor.cancel()
            worker.close()


def _start(partition: AsyncPartition, serving: Coroutine[Any, Any, None]) -> None:
    """Run a task that a loss cancels, and hand the partition over when it ends."""

    async def cancel_on_loss() -> None:
        await partition.wait_lost()
        task.cancel()

    def on_done(_: object) -> None:
        _partition_tasks.remove(task)
        monitor.cancel()
        partition._hand_over()

    task = asyncio.create_task(serving, name=str(partition))
    monitor = asyncio.create_task(cancel_on_loss())
    _partition_tasks.add(task)
    # Unlike `finally`, a callback also runs for a task that is cancelled before its first step.
    task.add_done_callback(on_done)


async def _serve(partition: AsyncPartition, restarts: Restarts, work: _Work) -> None:
    while restarts.should_run():
        try:
            await work(partition)
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            # The work has awaited something that was cancelled.
            restarts.on_returned(error)
        except Exception as error:
            restarts.on_returned(error)
        else:
            restarts.on_returned(None)
        await partition.wait_lost(restarts.delay)


class AsyncLease(BaseLease):
    """A lock that lasts until its TTL runs out. Only `release` or the end of a `with` block releases it."""

    async def renew(self, ttl: Duration) -> None:
        """Extend the lease to `ttl` from now. Raises `LockLostError` if it has ended."""
        with self._renewing(ttl) as task:
            self._adopt(await wait(task))

    async def release(self) -> None:
        """Release the lease. Raises `LockLostError` if it had already ended."""
        with self._releasing() as task:
            await wait(task)

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not self._is_released and not self._lease.is_inherited():
            with ending_block(error):
                await self.release()


class AsyncWatch(Generic[T]):
    """An iterator over changes, which survives outages. It ends when it or its client is closed."""

    def __init__(self, watch: "_native.Watch[T]", client: AsyncClient) -> None:
        self._watch = watch
        self._client = client

    async def next(self, timeout: Duration | None = None) -> T:
        """Return the next item. Raises `TimeoutError`, after which no item is missed, or `ClosedError`."""
        return await wait(self._watch.next(), seconds(timeout))

    def close(self) -> None:
        """End the watch."""
        self._watch.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        with contextlib.suppress(ClosedError):
            return await self.next()
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
