"""The parts of the API that do not wait, shared by the blocking and asyncio versions."""

import asyncio
import atexit
import contextlib
import copy
import logging
import math
import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import ClassVar, NamedTuple, Self, TypeAlias, TypedDict, Unpack

from . import _native
from ._closing import close_now
from ._errors import (
    ClosedError,
    ClusterChangedError,
    ForkedError,
    InvalidRequestError,
    LockLostError,
    LockstepError,
    OutcomeUnknownError,
    UnavailableError,
)
from ._exit import after_exit_handlers
from ._listener import Listener, add_listener
from ._log import log
from ._loss import LossTimer
from ._scope import Scoped
from ._wait import WaitTimeoutError, begin_exit, checkpoint

Duration: TypeAlias = float | timedelta
"""Seconds, or a `timedelta`."""
StrPath: TypeAlias = str | os.PathLike[str]

# How long the end of a `with` block waits for its release, which then continues in the background.
RELEASE_TIMEOUT = 2.0
# How long work may take to return when the process exits, or its worker is cancelled.
STOP_TIMEOUT = 2.0
NO_TIME = timedelta()
_UNCONFIRMED = (WaitTimeoutError, UnavailableError, OutcomeUnknownError)
_NO_ENDPOINTS = 'no endpoints; pass some such as "db1:7400,db2:7400", or set LOCKSTEP_ENDPOINTS'


class Unreleased(NamedTuple):
    client: "BaseClient"
    names: tuple[str, ...]
    # Warns about a dropped hold. `__del__` would run after every block, and swallow a signal's exception.
    watcher: "weakref.ref[BaseHold]"


# A hold must last until it is released, even if the caller keeps no reference to it or to its client.
_holds: dict[_native.Hold, Unreleased] = {}
_native_clients: weakref.WeakSet[_native.Client] = weakref.WeakSet()
clients: weakref.WeakSet["BaseClient"] = weakref.WeakSet()


def duration(value: Duration, name: str) -> timedelta:
    # Every lock converts several defaults.
    if value is NO_TIME:
        return NO_TIME
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if not isinstance(value, int | float):
        raise TypeError(f"{name} must be seconds (int or float) or a timedelta, got {type(value).__name__}")
    if not 0 <= value < timedelta.max.total_seconds():
        raise InvalidRequestError(f"{name} must be a finite, non-negative number of seconds, got {value}")
    return timedelta(seconds=value)


def seconds(timeout: Duration | None) -> float | None:
    return None if timeout is None or timeout == math.inf else duration(timeout, "timeout").total_seconds()


def encode(value: bytes | str) -> bytes:
    return value.encode() if isinstance(value, str) else value


def escape_segment(segment: bytes | str) -> str:
    """Escape untrusted input into exactly one segment of a lock name. Distinct inputs stay distinct."""
    return _native.escape_segment(encode(segment))


@dataclass(frozen=True)
class Tls:
    """TLS settings. Each new connection reads the PEM files again, so rotating them needs no restart."""

    ca: StrPath
    """The trusted CAs."""
    cert: StrPath | None = None
    key: StrPath | None = field(default=None, repr=False)
    """The path of the private key. `repr` omits it, in case it is the key itself."""
    server_name: str | None = None
    """The name to expect in every node's certificate, instead of the dialed host."""
    cluster: str | None = None
    """The cluster name to expect. The default is that of `cert`."""
    node_names: Sequence[str] = ()
    """Patterns that identify nodes whose certificates have no role URI."""


class LockOptions(TypedDict, total=False):
    """The keyword arguments of `lock` and `semaphore`."""

    timeout: Duration | None
    """Limits the wait, even during an outage. 0 tries once, and the default waits indefinitely."""
    value: bytes | str
    """Up to 1 KiB that other clients see, such as a leader's address."""
    lock_delay: Duration
    """Keeps the lock unavailable this long, up to 60 s, after an expiry, a forced revoke or max-hold."""
    max_hold: Duration
    """Ends the hold this long after its grant, from 1 s to 30 days, even if the process is alive."""
    min_hold: Duration
    """Keeps the lock unavailable this long after its grant, up to 24 h, even if it is released."""
    reentrant: str | None
    """An owner, such as a request id. Acquires with the same client and owner share one hold."""


@dataclass(frozen=True)
class Settings:
    endpoints: list[str]
    cluster_id: str | None
    client_id: str | None
    ttl: timedelta
    call_timeout: timedelta
    prefer_leader: bool
    tls: Tls | None
    token: str | None = field(repr=False)
    token_file: StrPath | None
    trust_env: bool
    # Where relative paths start, if that may no longer be the working directory.
    directory: str | None = None


# Not frozen, which would make every lock slower to create.
@dataclass(slots=True)
class Request:
    permits: int | None
    wait: timedelta | None
    value: bytes
    lock_delay: timedelta
    max_hold: timedelta
    min_hold: timedelta
    reentrant: str | None


class BaseClient:
    # Set by `testing.Server.capture`, to redirect each new client before it loads its credentials.
    _on_create: ClassVar[Callable[["BaseClient"], None] | None] = None

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        cluster_id: str | None = None,
        client_id: str | None = None,
        ttl: Duration = 10,
        call_timeout: Duration = 10,
        prefer_leader: bool = False,
        tls: Tls | None = None,
        token: str | None = None,
        token_file: StrPath | None = None,
        trust_env: bool = True,
        listener: Listener | None = None,
    ) -> None:
        """Create a client, which connects on first use.

        Args:
            endpoints: Members as `host:port`, in a list or comma-separated. One is enough to find the rest.
                The default is `LOCKSTEP_ENDPOINTS`. If that is unset, the first use fails.
            cluster_id: The cluster to use. Nodes of other clusters are skipped. The default is
                `LOCKSTEP_CLUSTER_ID`. If that is unset, the client uses the first cluster that responds.
            client_id: The name shown on this client's holds. The default is `<hostname>/<pid>`.
            ttl: How long locks survive without a keep-alive, from 1 to 60 s. The cluster frees them after a
                further tenth of this time, but at most 1 s.
            call_timeout: Limits each call, apart from the time in a wait queue.
            prefer_leader: Move to the leader when it is reachable. This saves a network hop per call, but
                costs a handshake after each leader change. By default, any member forwards the calls.
            tls: The default comes from the `LOCKSTEP_TLS_*` variables.
            token: A bearer token. The default comes from `token_file`, `LOCKSTEP_TOKEN_FILE` or
                `LOCKSTEP_AUTH_TOKEN`.
            token_file: A file that contains the token.
            trust_env: Set this to `False` to ignore all of these variables.
            listener: Receives wait times, hold times, losses and retries.
        """
        if endpoints is None and trust_env:
            # Tests must be able to import a module-level client without a cluster.
            endpoints = os.environ.get("LOCKSTEP_ENDPOINTS") or []
        elif not endpoints:
            raise InvalidRequestError(_NO_ENDPOINTS)
        if isinstance(endpoints, str):
            endpoints = [endpoint.strip() for endpoint in endpoints.split(",")]
        if cluster_id is None and trust_env:
            cluster_id = os.environ.get("LOCKSTEP_CLUSTER_ID") or None
        self._settings = Settings(
            endpoints=list(endpoints),
            cluster_id=cluster_id,
            client_id=client_id,
            ttl=duration(ttl, "ttl"),
            call_timeout=duration(call_timeout, "call_timeout"),
            prefer_leader=prefer_leader,
            tls=tls,
            token=token,
            token_file=token_file,
            trust_env=trust_env,
        )
        self._listener = listener
        # This client's entries of `_holds`, so that a close does not visit those of other clients.
        self._unreleased: dict[_native.Hold, Unreleased] = {}
        self._is_closed = False
        self._is_redirected = False
        self._current: _native.Client | None = None
        if BaseClient._on_create:
            BaseClient._on_create(self)
        if not self._is_redirected:
            self._current = self._open()
        # A forked child loads the credentials again. The working directory may have been deleted.
        with contextlib.suppress(FileNotFoundError):
            self._settings = replace(self._settings, directory=os.getcwd())
        clients.add(self)

    @property
    def id(self) -> str:
        """The name shown on this client's holds."""
        return self._client().id()

    def __repr__(self) -> str:
        state = " closed" if self._is_closed else ""
        return f"<{type(self).__name__} {','.join(self._settings.endpoints)}{state}>"

    def _client(self) -> _native.Client:
        """Return this process's native client. A forked child gets its own connections and sessions."""
        checkpoint()
        if self._is_closed:
            raise ClosedError("the client is closed; create a new one")
        if (inherited := self._current) and inherited.is_inherited():
            fresh = self._open()
            # Another thread may have been faster.
            if self._current is inherited:
                self._current = fresh
        if current := self._current:
            return current
        if self._is_redirected:
            raise ClosedError("this client's test server has stopped; use the lockstep_server fixture")
        raise InvalidRequestError(_NO_ENDPOINTS)

    def _open(self) -> _native.Client | None:
        if not self._settings.endpoints:
            return None
        client = _native.Client(self._settings, self._listener is not None)
        if self._listener is not None:
            add_listener(client, self._listener)
        _native_clients.add(client)
        return client

    def _redirect(self, endpoints: list[str]) -> None:
        """Switch to a test server, or to no server.

        The original settings are discarded, so that a thread that outlives its test cannot use them.
        """
        self._is_redirected = True
        self._settings = replace(
            self._settings,
            endpoints=endpoints,
            cluster_id=None,
            tls=None,
            token=None,
            token_file=None,
            trust_env=False,
        )
        previous = self._current
        self._forget_holds()
        self._current = self._open()
        if previous:
            close_now(previous)

    def _mark_closed(self) -> _native.Client | None:
        self._is_closed = True
        self._forget_holds()
        return self._current

    def _holds(self) -> dict[_native.Hold, tuple[str, ...]]:
        return {hold: entry.names for hold, entry in self._unreleased.copy().items()}

    def _has_block_on_this_thread(self) -> bool:
        holds = (entry.watcher() for entry in self._unreleased.copy().values())
        return any(hold and hold._block_thread == threading.get_ident() for hold in holds)

    def _forget_holds(self) -> None:
        for hold in self._unreleased.copy():
            self._forget(hold)

    def _forget(self, hold: _native.Hold) -> None:
        self._unreleased.pop(hold, None)
        _holds.pop(hold, None)


class BaseLock(Scoped):
    def __init__(
        self, client: BaseClient, names: Iterable[str], permits: int | None, **options: Unpack[LockOptions]
    ) -> None:
        if unknown := options.keys() - LockOptions.__annotations__.keys():
            choices = ", ".join(LockOptions.__annotations__)
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}; the options are {choices}")
        names = tuple(names)
        for name in names:
            if not isinstance(name, str):
                raise TypeError(
                    f"a lock name must be a str, got {type(name).__name__}; every positional argument of "
                    "lock() is a name. Use lock(name, timeout=30) to limit the wait, or lock(name).lease(30) "
                    "for a TTL"
                )
        owner = options.get("reentrant")
        if owner is not None and not isinstance(owner, str):
            raise TypeError(f"reentrant must be a str that names the owner, got {type(owner).__name__}")
        timeout = seconds(options.get("timeout"))
        self._client = client
        self._names = tuple(sorted(set(names)))
        self._request = Request(
            permits=permits,
            wait=None if timeout is None else timedelta(seconds=timeout),
            value=encode(options.get("value", b"")),
            lock_delay=duration(options.get("lock_delay", NO_TIME), "lock_delay"),
            max_hold=duration(options.get("max_hold", NO_TIME), "max_hold"),
            min_hold=duration(options.get("min_hold", NO_TIME), "min_hold"),
            reentrant=owner,
        )
        self._scope = _native.Scope()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {', '.join(self._names)}>"

    @property
    def is_leader(self) -> bool:
        """Whether this client holds the lock in this mode now, for a health check or a gauge.

        It never waits, and checks the local deadline as `Hold.fence` does. The hold may come from any lock
        object of this client, but not from a lease. Writes still need the fence.
        """
        client = self._client._current
        with contextlib.suppress(ClosedError, ForkedError):
            return client is not None and client.lock(self._names, self._request).is_leader()
        return False

    def _lock(self) -> _native.Lock:
        return self._client._client().lock(self._names, self._request)

    def _renamed(self, names: Iterable[str]) -> Self:
        lock = copy.copy(self)
        lock._names = tuple(sorted(set(names)))
        lock._scope = _native.Scope()
        return lock


class Backoff:
    """Delays the next campaign after a term shorter than 1 s, for 50 ms doubling up to 1 s."""

    def __init__(self) -> None:
        self._delay = 0.0
        self._stable_at = 0.0

    def start_term(self) -> None:
        self._stable_at = time.monotonic() + 1

    def next_delay(self) -> float:
        self._delay = min(max(self._delay * 2, 0.05), 1) if time.monotonic() < self._stable_at else 0
        return self._delay


def _on_dropped(hold: _native.Hold, names: tuple[str, ...]) -> None:
    if hold.is_released():
        if entry := _holds.get(hold):
            entry.client._forget(hold)
    elif hold.remaining() > 0:
        # Releasing the lock here would expose work that still relies on it.
        locks = ", ".join(names)
        log(
            logging.WARNING,
            "the hold on %s was discarded but never released, and lasts until its client closes; "
            "use a `with` statement, or call `release`",
            locks,
        )
        # Python hides this by default, but a test suite can make it an error.
        warnings.warn(f"the hold on {locks} was dropped without a release", ResourceWarning, stacklevel=3)


class BaseHold(Scoped):
    _REUSE_ADVICE = "acquire the lock again for another block"

    def __init__(
        self, client: BaseClient, names: tuple[str, ...], hold: _native.Hold, scope: _native.Scope
    ) -> None:
        self._client = client
        self._names = names
        self._hold = hold
        self._scope = scope
        # The event of `lead_until`, if this hold is a leader's.
        self._stop: threading.Event | asyncio.Event | None = None
        # Whether the lock was already lost when it was released.
        self._was_lost = False
        # The thread that runs this hold's `with` block.
        self._block_thread: int | None = None
        # Set for a blocking `with` block that keeps its lock after a loss.
        self._loss_timer: LossTimer | None = None

    def _register(self) -> Self:
        """Keep the lock until it is released. Before this call, dropping the hold releases it."""
        hold = self._hold
        names = self._names
        entry = Unreleased(self._client, names, weakref.ref(self, lambda _: _on_dropped(hold, names)))
        _holds[hold] = self._client._unreleased[hold] = entry
        return self

    @property
    def names(self) -> tuple[str, ...]:
        """The lock names, sorted."""
        return self._names

    @property
    def fence(self) -> int:
        """The number to send with every write. Raises `LockLostError` once the lock is lost."""
        return self.fence_of(self._name())

    def fence_of(self, name: str) -> int:
        """Return the fence of one of several locks. Raises `LockLostError` once any of them is lost."""
        return self._grant(name)[0]

    @property
    def token(self) -> int:
        """The token for `Client.check`. It equals the fence, except in shared mode."""
        return self._grant(self._name())[1]

    @property
    def slot(self) -> int:
        """The semaphore slot, from 0. The resource must track one fence per slot."""
        return self._grant(self._name())[2]

    @property
    def session(self) -> str:
        """The session that holds the lock, for `Client.check`."""
        return self._grant(self._name())[3]

    @property
    def held(self) -> bool:
        """Whether the lock is held now. Once this is false, it stays false."""
        return self.remaining > 0

    @property
    def remaining(self) -> float:
        """The seconds for which the lock is certain to last. Each keep-alive extends this."""
        checkpoint()
        remaining = 0.0 if self._is_released else self._hold.remaining()
        if remaining == 0:
            self._check_loss()
        return remaining

    @property
    def release_requested(self) -> bool:
        """Whether an operator has asked for the lock with `lockstep revoke`."""
        return self._hold.is_release_requested()

    @property
    def stop_requested(self) -> bool:
        """Whether the work must return, because of a loss, a release request, a handover or a shutdown.

        Except after a loss, the fence stays valid until the work returns, so that it can save a checkpoint.
        """
        return not self.held or self._hold.is_stop_requested() or bool(self._stop and self._stop.is_set())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {', '.join(self._names)} {'held' if self.held else 'not held'}>"

    def _name(self) -> str:
        if len(self._names) > 1:
            raise InvalidRequestError(f"this hold covers {', '.join(self._names)}; use fence_of(name)")
        return self._names[0]

    @property
    def _is_released(self) -> bool:
        return self._hold.is_released()

    def _check_usable(self) -> None:
        if self._is_released:
            raise self._lost_error()

    def _count_block(self) -> None:
        """Make the client keep the lock for a block. Raises if the block must not start."""
        is_term = self._stop is not None
        self._hold.start_block(is_term)
        # That call refuses only a loss that the client has noticed. A leader's work checks its own hold.
        if not is_term and self._hold.remaining() == 0 and not self._hold.is_inherited():
            self._release_in_background()
            raise self._lost_error()

    def _grant(self, name: str) -> tuple[int, int, int, str]:
        try:
            if self._is_released:
                raise self._lost_error()
            return self._hold.grant(name)
        except LockLostError:
            self._check_loss()
            raise
        finally:
            checkpoint()

    def _check_loss(self) -> None:
        """Start the timer of a block that keeps a lost lock."""
        if self._loss_timer and not self._is_released and self._hold.remaining() == 0:
            self._loss_timer.start()

    def _lost_error(self) -> LockLostError:
        return LockLostError(f"{', '.join(self._names)} is no longer held; stop any work that depends on it")

    def _set_value(self, value: bytes | str) -> "_native.Task[object]":
        self._grant(self._names[0])
        return self._hold.set_value(encode(value))

    def _ending(self, margin: Duration) -> "_native.Task[object]":
        margin = timedelta.max if self._is_released else duration(margin, "margin")
        return self._hold.ending(margin, False)

    def _stopping(self) -> "_native.Task[object]":
        return self._ending(0) if self._is_released else self._hold.stopping()

    def _excuse(self, error: Exception) -> bool:
        """Return whether a leader's error follows a loss or a release request, and log it if so."""
        if self._was_lost and isinstance(error, LockLostError):
            return True
        if not self._was_lost and not self.release_requested:
            return False
        locks = ", ".join(self._names)
        log(logging.WARNING, "the work of the leader of %s failed after it had to stop", locks, error=error)
        return True

    def _log_election_end(self, error: Exception) -> None:
        """An election often runs in a task or thread whose result is not read before the shutdown."""
        if not self._client._is_closed and not (self._stop and self._stop.is_set()):
            message = "election ended because its work failed; this client no longer campaigns for %s: %r"
            log(logging.WARNING, message, ", ".join(self._names), error, error=error)

    def _release_in_background(self) -> None:
        self._hold.release_in_background()
        if self._loss_timer:
            self._loss_timer.cancel()
        self._client._forget(self._hold)

    def _releasing(self) -> "_Releasing":
        return _Releasing(self)


class _Releasing:
    """Provides the task that releases a hold. Every block ends here, and a generator would be slower."""

    def __init__(self, hold: BaseHold) -> None:
        self._hold = hold

    def __enter__(self) -> "_native.Task[object]":
        hold = self._hold
        task = hold._hold.release()
        hold._was_lost |= not hold._is_released and not hold.held
        return task

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        hold = self._hold
        try:
            if isinstance(error, LockLostError):
                hold._was_lost = True
            elif hold._was_lost and isinstance(error, _UNCONFIRMED):
                raise hold._lost_error() from None
        finally:
            hold._release_in_background()


class BaseLease(Scoped):
    _REUSE_ADVICE = "acquire a new lease for another block"

    def __init__(self, client: BaseClient, name: str, lease: _native.Lease, scope: _native.Scope) -> None:
        self._client = client
        self._name = name
        self._lease = lease
        self._token = lease.grant()[1]
        self._is_lost = False
        self._has_called_release = False
        self._scope = scope

    @property
    def name(self) -> str:
        """The lock name."""
        return self._name

    @property
    def key(self) -> str:
        """The secret with which any process can renew or release the lease. Do not log it."""
        return self._lease.key()

    @property
    def fence(self) -> int:
        """The number to send with every write. Raises `LockLostError` once no time remains."""
        return self._grant()[0]

    @property
    def token(self) -> int:
        """The token, which equals the fence except in shared mode."""
        return self._grant()[1]

    @property
    def slot(self) -> int:
        """The semaphore slot, from 0."""
        return self._grant()[2]

    @property
    def held(self) -> bool:
        """Whether any time remains. A lease learns of a revoke only when it is renewed."""
        return self.remaining > 0

    @property
    def remaining(self) -> float:
        """The seconds until the local deadline, which always comes before the cluster expires the lease."""
        return 0.0 if self._is_lost or self._is_released else self._lease.remaining()

    @property
    def release_requested(self) -> bool:
        """Whether an operator had asked for a release by the time of the latest renewal."""
        return self._lease.is_release_requested()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name} {'held' if self.held else 'not held'}>"

    @property
    def _is_released(self) -> bool:
        # The scope releases the lease if an exception interrupts `__exit__`.
        return self._has_called_release or self._scope.is_released()

    def _check_usable(self) -> None:
        if not self.held:
            # Another process may have renewed the lease, so a refused block must not release it.
            self._scope.disown()
            self._grant()

    def _grant(self) -> tuple[int, int, int]:
        if self._is_lost or self._is_released:
            raise self._lost_error()
        return self._lease.grant()

    def _lost_error(self) -> LockLostError:
        return LockLostError(f"the lease on {self._name} has ended; stop any work that depends on it")

    @contextlib.contextmanager
    def _renewing(self, ttl: Duration) -> Iterator["_native.Task[_native.Lease]"]:
        try:
            yield self._client._client().renew_lease(self._name, self.key, duration(ttl, "ttl"), self._scope)
        except (LockLostError, ClusterChangedError):
            self._is_lost = True
            raise

    def _adopt(self, renewal: _native.Lease) -> None:
        # A different token means that the cluster forgot the ended key, and it was used again.
        self._is_lost |= renewal.grant()[1] != self._token
        self._lease = renewal
        self._grant()

    @contextlib.contextmanager
    def _releasing(self) -> Iterator["_native.Task[object]"]:
        self._client._client()  # Raises if the client is closed.
        task = self._lease.release()
        self._is_lost |= not self._is_released and not self.held
        self._has_called_release = True
        try:
            yield task
        except LockstepError as error:
            self._scope.disown()
            if self._is_lost and isinstance(error, _UNCONFIRMED):
                raise self._lost_error() from None
            raise
        self._scope.disown()


def ending_block(error: BaseException | None) -> contextlib.suppress:
    """Select the release errors that the end of a `with` block ignores.

    An unconfirmed release does not invalidate the work, and no release error may replace the block's own.
    """
    if error is None:
        return contextlib.suppress(*_UNCONFIRMED)
    return contextlib.suppress(WaitTimeoutError, LockstepError)


def _close_clients() -> None:
    begin_exit()
    for client in list(_native_clients):
        close_now(client)


# This delivers the pending warnings and events before `logging` closes its handlers.
atexit.register(checkpoint)
after_exit_handlers(_close_clients)
