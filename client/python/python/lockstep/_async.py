"""The asyncio API. Cancelling a call leaves the wait queue, and releases any lock that it acquired."""

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from datetime import timedelta
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeAlias, TypeVar, Unpack, cast, overload

from . import _native
from ._arguments import valid_permits, valid_token
from ._base import (
    RELEASE_TIMEOUT,
    STOP_TIMEOUT,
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
from ._cancellation import Canceller
from ._closing import closing
from ._decorator import Decorated, HoldAfterSelf, HoldFirst, HoldSecond, refuse_unfinished
from ._errors import ClosedError, LockstepError
from ._overdue import warn_if_overdue
from ._partition import BasePartition, BasePartitions, Failures, Restarts
from ._records import Assignment, Batch, Held, LockInfo, LockSummary, TokenInfo
from ._scope import enters, exits_async
from ._wait import POLL_SECONDS_MAX, WaitTimeoutError, wait

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")

# An event loop keeps only weak references to its tasks.
_partition_tasks: set[asyncio.Task[None]] = set()


class AsyncClient(BaseClient):
    """An asyncio client. Create one per process. It is not bound to an event loop."""

    async def connect(self) -> None:
        """Connect now instead of on first use. Raises `UnavailableError` if no member responds."""
        await wait(self._client().connect())

    async def aclose(self) -> None:
        """Stop all work, waits and watches, and release all locks except leases.

        A block is stopped as after a loss, but keeps its lock until it ends. Other holds are released at
        once. This waits up to 2 s for the blocks and the releases, which then continue in the background.
        """
        if client := self._mark_closed():
            with closing(client) as task:
                await wait(task)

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
        return AsyncLock(self, (name,), valid_permits(permits), **options)

    async def get(self, name: str) -> LockInfo:
        """Return a lock's holders and waiters."""
        return await wait(self._client().get(name))

    async def list_locks(self, path: str) -> list[LockSummary]:
        """Return the locks in use at or below a path such as `/ls/shop`, ordered by name."""
        return await wait(self._client().list_locks(path.removesuffix("/")))

    async def check(self, name: str, token: int, session: str | None = None) -> TokenInfo:
        """Check whether a token is current. The session is optional only for exclusive locks."""
        return await wait(self._client().check(name, valid_token(token), session))

    async def revoke(self, name: str, token: int, session: str, *, force: bool = False) -> bool:
        """Ask a holder to release, or end its hold with `force`. Return whether the hold existed."""
        return await wait(self._client().revoke(name, valid_token(token), session, force))

    async def renew_lease(self, name: str, key: str, ttl: Duration) -> "AsyncLease":
        """Extend the lease of `key` to `ttl` from now. Raises `LockLostError` if it has ended."""
        scope = _native.Scope()
        lease = await wait(self._client().renew_lease(name, key, duration(ttl, "ttl"), scope))
        return AsyncLease(self, name, lease, scope)

    async def release_lease(self, name: str, key: str) -> None:
        """Release the lease of `key`. Raises `LockLostError` if it had already ended."""
        await wait(self._client().release_lease(name, key))

    def watch(self, name: str, *, prefix: bool = False) -> "AsyncWatch[Batch]":
        """Follow a lock's holders: the initial state, then every change. `prefix` adds the locks below it."""
        return AsyncWatch(self._client().watch(name, prefix), self)

    def observe(self, name: str) -> "AsyncWatch[Held | None]":
        """Follow the holder of an exclusive lock, such as a leader. `None` means that the lock is free."""
        return AsyncWatch(self._client().observe(name), self)

    def partitions(
        self, name: str, /, count: int, *, address: bytes | str = b"", id: str | None = None
    ) -> "AsyncPartitions":
        """Describe a pool whose workers divide `count` partitions evenly. Nothing is sent until it is run.

        Followers see `address`, of up to 1 KiB. Raises `InvalidRequestError` unless `count` is 1 to 1,000.
        If the count can ever change, the resource must keep the fence with each key's data.

        `id` names this worker across restarts, as a pod's name does. A worker waits while an earlier one has
        its id, so a crash loop takes only one share.
        """
        return AsyncPartitions(self, name, count, address, id)

    def observe_partitions(self, name: str) -> "AsyncWatch[Assignment]":
        """Follow the owners of a pool's partitions. A slow reader skips outdated assignments."""
        return AsyncWatch(self._client().observe_partitions(name), self)


@contextlib.contextmanager
def _when_set(event: asyncio.Event, callback: Callable[[], None]) -> Iterator[None]:
    """Call `callback` if `event` is set during the block."""

    async def monitor() -> None:
        await event.wait()
        callback()

    task = asyncio.create_task(monitor())
    try:
        yield
    finally:
        task.cancel()


def _cancellations() -> int:
    task = asyncio.current_task()
    return task.cancelling() if task else 0


class AsyncLock(BaseLock):
    """A description of a lock, from `AsyncClient.lock` or `AsyncClient.semaphore`.

    `async with await lock.acquire() as hold:` acquires and releases it, any number of times and in any task.
    If the lock is lost, the block is cancelled at its current `await` and raises `LockLostError`.

    `async with client.lock(name) as hold:` is a short form. It works once per `AsyncLock` object.
    """

    _REUSE_ADVICE = "to reuse a lock object, write `async with await lock.acquire() as hold:`"

    async def acquire(self) -> "AsyncHold":
        """Wait for the lock, which stays held until it is released. Raises `LockBusyError` on timeout."""
        scope = _native.Scope()
        try:
            hold = await self._acquire(scope)
            return hold._register()
        except BaseException:
            scope.release()
            raise

    async def _acquire(self, scope: _native.Scope) -> "AsyncHold":
        """The caller must release `scope` if this raises, because an interruption can follow the grant."""
        return AsyncHold(self._client, self._names, await wait(self._lock().acquire(scope)), scope)

    async def try_acquire(self) -> "AsyncHold | None":
        """Acquire the lock without waiting, or return `None` if it is taken.

        In the grace period after a restore, it also returns `None`, and logs the time left once per namespace
        and minute.

        During an outage, this fails after the lock's `timeout` or the client's `call_timeout`. It raises
        `UnavailableError`, or `OutcomeUnknownError` if the request may have executed. The client then cancels
        the request in the background. In both cases, the caller does not hold the lock and can try again.
        """
        scope = _native.Scope()
        try:
            if not (grant := await wait(self._lock().try_acquire(scope))):
                return None
            hold = AsyncHold(self._client, self._names, grant, scope)
            return hold._register()
        except BaseException:
            scope.release()
            raise

    async def lease(self, ttl: Duration, *, owner: str | None = None, key: str | None = None) -> "AsyncLease":
        """Acquire the lock for `ttl`, from 1 s to 24 h, independently of this process.

        `owner` is a label for other clients. To survive a crash during the call, store a new random `key`
        first, such as `secrets.token_hex()`: repeating the call with it resumes the same lease.
        """
        scope = _native.Scope()
        try:
            lease = await wait(self._lock().lease(duration(ttl, "ttl"), owner, key, scope))
            return AsyncLease(self._client, self._names[0], lease, scope)
        except BaseException:
            if key is None:
                scope.release()
            raise

    async def lead(self, work: Callable[["AsyncHold"], Awaitable[T]]) -> T:
        """Run `work` each time this client is elected, until it returns with the lock held.

        `work` must return once `hold.stop_requested` is true. Only a loss cancels it.
        Once it has stopped, the client releases the lock and campaigns again. An exception that follows
        a loss or a release request is only logged. Any other exception ends the election.
        """
        return cast(T, await self.lead_until(asyncio.Event(), work))

    async def lead_until(self, stop: asyncio.Event, work: Callable[["AsyncHold"], Awaitable[T]]) -> T | None:
        """Like `lead`, but start no new term once `stop` is set, for example by a SIGTERM handler.

        A standby leaves the wait queue and returns `None`. A leader sees `hold.stop_requested`, and keeps
        the lock until `work` returns.
        """
        backoff = Backoff()
        cancellations = _cancellations()
        while not stop.is_set():
            scope = _native.Scope()
            hold = None
            try:
                if not (hold := await self._campaign(scope, stop, backoff.next_delay())):
                    break
                hold._register()
                hold._stop = stop
                backoff.start_term()
                with _when_set(stop, hold._hold.request_stop):
                    async with hold:
                        with warn_if_overdue(hold, stop):
                            result = None if stop.is_set() else refuse_unfinished(work, await work(hold))
                        has_resigned = hold.release_requested
                if not hold._was_lost and not has_resigned:
                    return result
            except Exception as error:
                # The error may have replaced a cancellation of this call.
                if not hold or _cancellations() > cancellations:
                    raise
                if not hold._excuse(error):
                    hold._log_election_end(error)
                    raise
            finally:
                scope.release()
        return None

    async def _campaign(self, scope: _native.Scope, stop: asyncio.Event, delay: float) -> "AsyncHold | None":
        """Acquire the lock after `delay` seconds, unless `stop` is set first."""
        limit = asyncio.timeout(None)
        try:
            async with limit:
                with _when_set(stop, lambda: limit.reschedule(0)):
                    await asyncio.sleep(delay)
                    return await self._acquire(scope)
        except TimeoutError:
            if not limit.expired():
                raise
        except asyncio.CancelledError:
            await self._confirm_withdrawal()
            raise
        await self._confirm_withdrawal()
        return None

    async def _confirm_withdrawal(self) -> None:
        with contextlib.suppress(LockstepError):
            await wait(self._lock().confirm_withdrawal())

    @overload
    def __call__(self, function: HoldFirst[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]: ...
    @overload
    def __call__(
        self, function: HoldSecond[S, P, Awaitable[T]]
    ) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]: ...
    @overload
    def __call__(
        self, function: HoldAfterSelf[S, P, Awaitable[T]]
    ) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]: ...
    @overload
    def __call__(self, function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]: ...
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
            async with self._renamed(decorated.names(arguments)) as hold:
                return cast(T, refuse_unfinished(function, await decorated.call(arguments, hold)))

        return decorated.wrap(wrapper)

    @enters
    async def __aenter__(self) -> "AsyncHold":
        try:
            self._hold = await self._acquire(self._scope)
            return self._hold._register()._start_block()
        except BaseException:
            self._scope.release()
            # The statement can be retried.
            self._scope = _native.Scope()
            raise

    @exits_async
    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._hold._end_block(error)


class AsyncHandle(BaseHold):
    """The methods that holds and partitions share."""

    async def set_value(self, value: bytes | str) -> None:
        """Replace the value that readers and watchers see, up to 1 KiB."""
        await wait(self._set_value(value))

    async def wait_lost(self, timeout: Duration | None = None, *, margin: Duration = 0) -> bool:
        """Wait until the lock is lost, or at most `margin` remains. Return `False` on timeout."""
        try:
            await wait(self._ending(margin), seconds(timeout))
        except WaitTimeoutError:
            return False
        return True

    async def wait_stop_requested(self, timeout: Duration | None = None) -> bool:
        """Wait until `stop_requested` is true. Return `False` on timeout. Use this to sleep between steps."""
        with contextlib.suppress(WaitTimeoutError):
            await wait(self._stopping(), seconds(timeout))
        return self.stop_requested

    async def wait_release_requested(self, timeout: Duration | None = None) -> bool:
        """Wait until an operator asks for the lock. Return `False` on timeout, or if the hold ends first."""
        try:
            await wait(self._hold.ending(timedelta(), True), seconds(timeout))
        except WaitTimeoutError:
            return False
        return self.release_requested


class AsyncHold(AsyncHandle):
    """An acquired lock. As a context manager, it behaves like `AsyncLock`."""

    async def release(self) -> None:
        """Release the lock. Raises `LockLostError` if it was already lost. Further calls do nothing."""
        with self._releasing() as task:
            await wait(task)

    @enters
    async def __aenter__(self) -> Self:
        return self._start_block()

    @exits_async
    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._end_block(error)

    def _start_block(self) -> Self:
        task = asyncio.current_task()
        assert task, "a block must run in a task"
        self._count_block()
        self._canceller = Canceller(self, task)
        return self

    async def _end_block(self, error: BaseException | None) -> None:
        if self._hold.is_inherited():
            return
        # A block in an async generator sees GeneratorExit when its cancelled consumer closes it.
        is_cancelled = self._canceller.close() and isinstance(error, (asyncio.CancelledError, GeneratorExit))
        with ending_block(error), self._releasing() as task:
            await wait(task, RELEASE_TIMEOUT)
        if is_cancelled:
            self._was_lost = True
            raise self._lost_error() from None


class AsyncPartition(BasePartition, AsyncHandle):
    """A partition that this worker owns. Its work must return once `stop_requested` is true."""


_Work: TypeAlias = Callable[[AsyncPartition], Awaitable[object]]


class AsyncPartitions(BasePartitions):
    """A description of a pool of workers, from `AsyncClient.partitions`."""

    async def run(self, work: _Work) -> None:
        """Join the pool, and run `work` in a new task for each partition that this worker owns.

        `work` must return once `partition.stop_requested` is true. A loss also cancels it.
        A partition is handed over only after its work has returned. Work that returns or raises earlier
        is logged, and restarts after 50 ms, doubling up to 5 s.

        Outages are retried. A permanent error, such as `InvalidRequestError`, `PermissionDeniedError` or
        `ClosedError`, is raised once all work has returned. So is the first cancellation of this call,
        which reaches the work after 2 s. If `work` calls `sys.exit`, the other work also gets 2 s to stop.
        """
        await self.run_until(asyncio.Event(), work)

    async def run_until(self, stop: asyncio.Event, work: _Work) -> None:
        """Like `run`, but stop all work, leave the pool and return once `stop` is set."""
        if not inspect.iscoroutinefunction(stop.wait):
            raise TypeError("waiting for `stop` would block the event loop; use an asyncio.Event")

        async def start_partitions() -> None:
            while grant := await wait(worker.next()):
                partition = AsyncPartition(self, *grant)
                restarts = Restarts(partition, worker, stop, failures)
                task = _start(partition, worker, _serve(partition, restarts, work, stop_others))
                tasks.add(task)
                task.add_done_callback(tasks.remove)

        async def stop_others() -> None:
            worker.leave()
            if others := tasks - {asyncio.current_task()}:
                await asyncio.wait(others, timeout=STOP_TIMEOUT)

        tasks: set[asyncio.Task[None]] = set()
        failures = Failures()
        worker = self._join()
        summaries = asyncio.create_task(_log_summaries(failures))
        try:
            with _when_set(stop, worker.leave):
                await start_partitions()
        except asyncio.CancelledError:
            worker.leave()
            for task in tasks:
                task.get_loop().call_later(STOP_TIMEOUT, task.cancel)
            with contextlib.suppress(LockstepError):
                while grant := await wait(worker.next()):
                    AsyncPartition(self, *grant)._hand_over()
            raise
        finally:
            worker.close()
            summaries.cancel()
            failures.flush(is_final=True)


async def _log_summaries(failures: Failures) -> None:
    while True:
        await asyncio.sleep(POLL_SECONDS_MAX)
        failures.flush()


def _start(
    partition: AsyncPartition, worker: _native.Worker, serving: Coroutine[Any, Any, None]
) -> asyncio.Task[None]:
    """Run a partition's task, and hand the partition over when it ends."""

    def on_done(_: object) -> None:
        _partition_tasks.remove(task)
        canceller.close()
        if not task.cancelled() and task.exception():
            # The work has asked the process to exit, which the event loop has already raised.
            worker.leave()
        partition._hand_over()

    task = asyncio.create_task(serving, name=str(partition))
    canceller = Canceller(partition, task)
    _partition_tasks.add(task)
    # Unlike `finally`, a callback also runs for a task that is cancelled before its first step.
    task.add_done_callback(on_done)
    return task


async def _serve(
    partition: AsyncPartition, restarts: Restarts, work: _Work, stop_others: Callable[[], Awaitable[None]]
) -> None:
    while restarts.should_run():
        try:
            refuse_unfinished(work, await work(partition))
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            # The work has awaited something that was cancelled.
            restarts.on_returned(error)
        except SystemExit:
            # This stops the event loop, so the other work must save its checkpoints first.
            with contextlib.suppress(asyncio.CancelledError):
                await stop_others()
            raise
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            restarts.on_returned(error)
        else:
            restarts.on_returned(None)
        await partition.wait_stop_requested(restarts.delay)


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

    @enters
    async def __aenter__(self) -> Self:
        return self

    @exits_async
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
