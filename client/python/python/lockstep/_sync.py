"""The blocking API."""

import contextlib
import inspect
import math
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack, cast, overload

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
from ._closing import NESTED_CLOSE_TIMEOUT, closing
from ._decorator import Decorated, HoldAfterSelf, HoldFirst, HoldSecond, refuse_unfinished
from ._errors import ClosedError
from ._loss import LossTimer
from ._overdue import warn_if_overdue
from ._partition import BasePartition, BasePartitions, Failures, Restarts
from ._records import Assignment, Batch, Held, LockInfo, LockSummary, TokenInfo
from ._scope import enters, exits
from ._wait import POLL_SECONDS_MAX, ThreadDispatcher, WaitTimeoutError, block

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")

_ASYNC_WORK = "an async function would run without the lock; use AsyncClient"
# How long a worker tries to start the thread of a partition.
_SPAWN_SECONDS_MAX = 5


class Client(BaseClient):
    """A blocking client. Create one per process, and share it between threads."""

    def connect(self) -> None:
        """Connect now instead of on first use. Raises `UnavailableError` if no member responds."""
        block(self._client().connect())

    def close(self) -> None:
        """Stop all work, waits and watches, and release all locks except leases.

        A block is stopped as after a loss, but keeps its lock until it ends. Other holds are released at
        once. This waits up to 2 s for the blocks and the releases, which then continue in the background.
        """
        timeout = NESTED_CLOSE_TIMEOUT if self._has_block_on_this_thread() else None
        if client := self._mark_closed():
            with closing(client) as task:
                block(task, timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def lock(self, name: str, /, *more: str, shared: bool = False, **options: Unpack[LockOptions]) -> "Lock":
        """Describe a lock such as `/ls/shop/import`. Nothing is sent until it is acquired.

        Several names are acquired all or none, in sorted order. `shared` selects reader mode.
        """
        return Lock(self, (name, *more), None if shared else 1, **options)

    def semaphore(self, name: str, /, permits: int, **options: Unpack[LockOptions]) -> "Lock":
        """Describe a lock that up to `permits` clients can hold, each in its own slot."""
        return Lock(self, (name,), valid_permits(permits), **options)

    def get(self, name: str) -> LockInfo:
        """Return a lock's holders and waiters."""
        return block(self._client().get(name))

    def list_locks(self, path: str) -> list[LockSummary]:
        """Return the locks in use at or below a path such as `/ls/shop`, ordered by name."""
        return block(self._client().list_locks(path.removesuffix("/")))

    def check(self, name: str, token: int, session: str | None = None) -> TokenInfo:
        """Check whether a token is current. The session is optional only for exclusive locks."""
        return block(self._client().check(name, valid_token(token), session))

    def revoke(self, name: str, token: int, session: str, *, force: bool = False) -> bool:
        """Ask a holder to release, or end its hold with `force`. Return whether the hold existed."""
        return block(self._client().revoke(name, valid_token(token), session, force))

    def renew_lease(self, name: str, key: str, ttl: Duration) -> "Lease":
        """Extend the lease of `key` to `ttl` from now. Raises `LockLostError` if it has ended."""
        scope = _native.Scope()
        lease = block(self._client().renew_lease(name, key, duration(ttl, "ttl"), scope))
        return Lease(self, name, lease, scope)

    def release_lease(self, name: str, key: str) -> None:
        """Release the lease of `key`. Raises `LockLostError` if it had already ended."""
        block(self._client().release_lease(name, key))

    def watch(self, name: str, *, prefix: bool = False) -> "Watch[Batch]":
        """Follow a lock's holders: the initial state, then every change. `prefix` adds the locks below it."""
        return Watch(self._client().watch(name, prefix), self)

    def observe(self, name: str) -> "Watch[Held | None]":
        """Follow the holder of an exclusive lock, such as a leader. `None` means that the lock is free."""
        return Watch(self._client().observe(name), self)

    def partitions(
        self, name: str, /, count: int, *, address: bytes | str = b"", id: str | None = None
    ) -> "Partitions":
        """Describe a pool whose workers divide `count` partitions evenly. Nothing is sent until it is run.

        Followers see `address`, of up to 1 KiB. Raises `InvalidRequestError` unless `count` is 1 to 1,000.
        If the count can ever change, the resource must keep the fence with each key's data.

        `id` names this worker across restarts, as a pod's name does. A worker waits while an earlier one has
        its id, so a crash loop takes only one share.
        """
        return Partitions(self, name, count, address, id)

    def observe_partitions(self, name: str) -> "Watch[Assignment]":
        """Follow the owners of a pool's partitions. A slow reader skips outdated assignments."""
        return Watch(self._client().observe_partitions(name), self)


def _finished(work: Callable[..., object], result: T) -> T:
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(_ASYNC_WORK)
    return refuse_unfinished(work, result)


class Lock(BaseLock):
    """A description of a lock, from `Client.lock` or `Client.semaphore`.

    `with lock.acquire() as hold:` acquires and releases it, any number of times and on any thread. The block
    raises `LockLostError` at its end if the lock was lost in the meantime. If the cluster still has that
    lock, the client keeps it until then.

    `with client.lock(name) as hold:` is a short form. It works once per `Lock` object.
    """

    _REUSE_ADVICE = "to reuse a lock object, write `with lock.acquire() as hold:`"

    def acquire(self) -> "Hold":
        """Wait for the lock, which stays held until `Hold.release`. Raises `LockBusyError` on timeout."""
        scope = _native.Scope()
        try:
            hold = self._acquire(scope)
            return hold._register()
        except BaseException:
            scope.release()
            raise

    def _acquire(self, scope: _native.Scope, stop: threading.Event | None = None) -> "Hold":
        """The caller must release `scope` if this raises, because an interruption can follow the grant."""
        return Hold(self._client, self._names, block(self._lock().acquire(scope), stop=stop), scope)

    def try_acquire(self) -> "Hold | None":
        """Acquire the lock without waiting, or return `None` if it is taken.

        In the grace period after a restore, it also returns `None`, and logs the time left once per namespace
        and minute.

        During an outage, this fails after the lock's `timeout` or the client's `call_timeout`. It raises
        `UnavailableError`, or `OutcomeUnknownError` if the request may have executed. The client then cancels
        the request in the background. In both cases, the caller does not hold the lock and can try again.
        """
        scope = _native.Scope()
        try:
            if not (grant := block(self._lock().try_acquire(scope))):
                return None
            hold = Hold(self._client, self._names, grant, scope)
            return hold._register()
        except BaseException:
            scope.release()
            raise

    def lease(self, ttl: Duration, *, owner: str | None = None, key: str | None = None) -> "Lease":
        """Acquire the lock for `ttl`, from 1 s to 24 h, independently of this process.

        `owner` is a label for other clients. To survive a crash during the call, store a new random `key`
        first, such as `secrets.token_hex()`: repeating the call with it resumes the same lease.
        """
        scope = _native.Scope()
        try:
            lease = block(self._lock().lease(duration(ttl, "ttl"), owner, key, scope))
            return Lease(self._client, self._names[0], lease, scope)
        except BaseException:
            if key is None:
                scope.release()
            raise

    def lead(self, work: Callable[["Hold"], T]) -> T:
        """Call `work` each time this client is elected, until it returns with the lock held.

        `work` must return once `hold.stop_requested` is true. After a loss or a release request, the client
        campaigns again, and only logs an exception from `work`. Any other exception ends the election.
        """
        return cast(T, self.lead_until(threading.Event(), work))

    def lead_until(self, stop: threading.Event, work: Callable[["Hold"], T]) -> T | None:
        """Like `lead`, but start no new term once `stop` is set, for example by a SIGTERM handler.

        A standby leaves the wait queue and returns `None`. A leader sees `hold.stop_requested`, and keeps
        the lock until `work` returns.
        """
        backoff = Backoff()
        while not stop.is_set():
            time.sleep(backoff.next_delay())
            scope = _native.Scope()
            hold = None
            try:
                if not (hold := self._campaign(scope, stop)):
                    break
                hold._register()
                hold._stop = stop
                backoff.start_term()
                with hold, warn_if_overdue(hold, stop):
                    result = None if stop.is_set() else _finished(work, work(hold))
                    has_resigned = hold.release_requested
                if not hold._was_lost and not has_resigned:
                    return result
            except Exception as error:
                if not hold:
                    raise
                if not hold._excuse(error):
                    hold._log_election_end(error)
                    raise
            finally:
                scope.release()
        return None

    def _campaign(self, scope: _native.Scope, stop: threading.Event) -> "Hold | None":
        """Acquire the lock, unless `stop` is set first."""
        with contextlib.suppress(WaitTimeoutError):
            return self._acquire(scope, stop)
        with contextlib.suppress(ClosedError):
            block(self._lock().confirm_withdrawal())
        return None

    @overload
    def __call__(self, function: HoldFirst[P, T]) -> Callable[P, T]: ...
    @overload
    def __call__(self, function: HoldSecond[S, P, T]) -> Callable[Concatenate[S, P], T]: ...
    @overload
    def __call__(self, function: HoldAfterSelf[S, P, T]) -> Callable[Concatenate[S, P], T]: ...
    @overload
    def __call__(self, function: Callable[P, T]) -> Callable[P, T]: ...
    def __call__(self, function: Callable[..., T]) -> Callable[..., T]:
        """Decorate a function, so that each call runs in its own `with` block of this lock.

        A parameter named `hold` receives the `Hold`, and callers omit it. A field in the lock's name, as in
        `/ls/shop/orders/{order_id}`, is replaced by that argument, escaped into one segment.

        Put a decorator that runs a transaction below this one, so that it commits before the release.
        """
        if inspect.iscoroutinefunction(function):
            raise TypeError(_ASYNC_WORK)
        decorated = Decorated(function, self._names)

        def wrapper(*args: Any, **kwargs: Any) -> T:
            arguments = decorated.bind(args, kwargs)
            with self._renamed(decorated.names(arguments)) as hold:
                return cast(T, _finished(function, decorated.call(arguments, hold)))

        return decorated.wrap(wrapper)

    @enters
    def __enter__(self) -> "Hold":
        try:
            self._hold = self._acquire(self._scope)
            return self._hold._register()._start_block()
        except BaseException:
            self._scope.release()
            # The statement can be retried.
            self._scope = _native.Scope()
            raise

    @exits
    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._hold._end_block(error)


class Handle(BaseHold):
    """The methods that holds and partitions share."""

    _stop: threading.Event | None

    def set_value(self, value: bytes | str) -> None:
        """Replace the value that readers and watchers see, up to 1 KiB."""
        block(self._set_value(value))

    def wait_lost(self, timeout: Duration | None = None, *, margin: Duration = 0) -> bool:
        """Wait until the lock is lost, or at most `margin` remains. Return `False` on timeout."""
        try:
            block(self._ending(margin), seconds(timeout))
        except WaitTimeoutError:
            return False
        self._check_loss()
        return True

    def wait_stop_requested(self, timeout: Duration | None = None) -> bool:
        """Wait until `stop_requested` is true. Return `False` on timeout. Use this to sleep between steps."""
        with contextlib.suppress(WaitTimeoutError):
            block(self._stopping(), seconds(timeout), self._stop)
        return self.stop_requested

    def wait_release_requested(self, timeout: Duration | None = None) -> bool:
        """Wait until an operator asks for the lock. Return `False` on timeout, or if the hold ends first."""
        try:
            block(self._hold.ending(timedelta(), True), seconds(timeout))
        except WaitTimeoutError:
            return False
        self._check_loss()
        return self.release_requested


class Hold(Handle):
    """An acquired lock. As a context manager, it releases the lock at the end of the block."""

    def release(self) -> None:
        """Release the lock. Raises `LockLostError` if it was already lost. Further calls do nothing."""
        with self._releasing() as task:
            block(task)

    @enters
    def __enter__(self) -> Self:
        return self._start_block()

    @exits
    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._end_block(error)

    def _start_block(self) -> Self:
        self._count_block()
        if self._stop is None:
            self._loss_timer = LossTimer()
        self._block_thread = threading.get_ident()
        return self

    def _end_block(self, error: BaseException | None) -> None:
        if not self._hold.is_inherited():
            with ending_block(error), self._releasing() as task:
                block(task, RELEASE_TIMEOUT)


class Partition(BasePartition, Handle):
    """A partition that this worker owns. Its work must return once `stop_requested` is true."""

    def __init__(self, pool: BasePartitions, index: int, hold: _native.Hold) -> None:
        super().__init__(pool, index, hold)
        self._must_stop = threading.Event()

    def wait_stop_requested(self, timeout: Duration | None = None) -> bool:
        """Wait until `stop_requested` is true. Return `False` on timeout. Use this to sleep between steps."""
        # Up to 1,000 idle threads sleep here, and an event costs them much less than a native task.
        return self.stop_requested or self._must_stop.wait(seconds(timeout))

    def _hand_over(self) -> None:
        super()._hand_over()
        self._must_stop.set()


class Partitions(BasePartitions):
    """A description of a pool of workers, from `Client.partitions`."""

    def run(self, work: Callable[[Partition], object]) -> None:
        """Join the pool, and call `work` on a new thread for each partition that this worker owns.

        `work` must return once `partition.stop_requested` is true. A partition is handed over only after its
        work has returned. Work that returns or raises earlier is logged, and restarts after 50 ms, doubling
        up to 5 s. If it calls `sys.exit`, the other work gets 2 s to stop, and this call raises `SystemExit`.

        Outages are retried. A permanent error, such as `InvalidRequestError`, `PermissionDeniedError` or
        `ClosedError`, is raised once all work has returned. So is the first `KeyboardInterrupt`.
        """
        self.run_until(threading.Event(), work)

    def run_until(self, stop: threading.Event, work: Callable[[Partition], object]) -> None:
        """Like `run`, but stop all work, leave the pool and return once `stop` is set."""
        if inspect.iscoroutinefunction(work):
            raise TypeError(_ASYNC_WORK)
        _Supervisor(self, stop, work).run()


class _Supervisor:
    """Starts and wakes the threads of a worker's partitions, on a thread that signals cannot interrupt."""

    def __init__(self, pool: Partitions, stop: threading.Event, work: Callable[[Partition], object]) -> None:
        self._pool = pool
        self._stop = stop
        self._work = work
        self._failures = Failures()
        self._has_left = threading.Event()
        self._error: BaseException | None = None
        # When to stop waiting for stuck work, once some work has asked the process to exit.
        self._exit_at = math.inf

    def run(self) -> None:
        thread = threading.Thread(target=self._supervise, name=f"worker of {self._pool._name}", daemon=True)
        self._worker = self._pool._join()
        try:
            thread.start()
            self._wait_done(self._stop)
        finally:
            self._worker.leave()
            if thread.is_alive():
                self._wait_done()
            self._failures.flush(is_final=True)
        if self._error:
            raise self._error

    def _wait_done(self, stop: threading.Event | None = None) -> None:
        while not (stop and stop.is_set()) and time.monotonic() < self._exit_at:
            if self._has_left.wait(POLL_SECONDS_MAX):
                return
            self._failures.flush()

    def _supervise(self) -> None:
        try:
            dispatcher = ThreadDispatcher()
            with dispatcher.attached():
                while grant := block(self._worker.next()):
                    self._start(Partition(self._pool, *grant), dispatcher)
        except BaseException as error:
            self._error = self._error or error
        finally:
            self._worker.close()
            self._has_left.set()

    def _start(self, partition: Partition, dispatcher: ThreadDispatcher) -> None:
        dispatcher.set_when_done(partition._stopping(), partition._must_stop)
        give_up_at = time.monotonic() + _SPAWN_SECONDS_MAX
        while not partition.stop_requested:
            try:
                threading.Thread(
                    target=self._serve, args=(partition, dispatcher), name=str(partition), daemon=True
                ).start()
                return
            except RuntimeError as error:
                if time.monotonic() >= give_up_at:
                    # Staying in the pool without threads would strand part of this worker's share.
                    self._error = self._error or error
                    self._worker.leave()
                    break
            # Unlike a sleep, this keeps waking the threads of the other partitions.
            with contextlib.suppress(WaitTimeoutError):
                block(partition._stopping(), POLL_SECONDS_MAX)
        partition._hand_over()

    def _serve(self, partition: Partition, dispatcher: ThreadDispatcher) -> None:
        restarts = Restarts(partition, self._worker, self._stop, self._failures)
        try:
            with dispatcher.attached():
                while restarts.should_run():
                    restarts.on_returned(self._call_work(partition))
                    partition.wait_stop_requested(restarts.delay)
        except (SystemExit, KeyboardInterrupt) as error:
            self._error = self._error or error
            self._exit_at = min(self._exit_at, time.monotonic() + STOP_TIMEOUT)
            self._worker.leave()
        finally:
            partition._hand_over()

    def _call_work(self, partition: Partition) -> BaseException | None:
        try:
            _finished(self._work, self._work(partition))
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as error:
            return error
        return None


class Lease(BaseLease):
    """A lock that lasts until its TTL runs out. Only `release` or the end of a `with` block releases it."""

    def renew(self, ttl: Duration) -> None:
        """Extend the lease to `ttl` from now. Raises `LockLostError` if it has ended."""
        with self._renewing(ttl) as task:
            self._adopt(block(task))

    def release(self) -> None:
        """Release the lease. Raises `LockLostError` if it had already ended."""
        with self._releasing() as task:
            block(task)

    @enters
    def __enter__(self) -> Self:
        return self

    @exits
    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not self._is_released and not self._lease.is_inherited():
            with ending_block(error):
                self.release()


class Watch(Generic[T]):
    """An iterator over changes, which survives outages. It ends when it or its client is closed."""

    def __init__(self, watch: "_native.Watch[T]", client: Client) -> None:
        self._watch = watch
        self._client = client

    def next(self, timeout: Duration | None = None) -> T:
        """Return the next item. Raises `TimeoutError`, after which no item is missed, or `ClosedError`."""
        return block(self._watch.next(), seconds(timeout))

    def close(self) -> None:
        """End the watch. Any thread may call this."""
        self._watch.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return self.next()
        except ClosedError:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
