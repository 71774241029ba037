"""The results of reads and watches. Durations are in seconds, and accurate to about 1 s."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, TypeAlias, cast

from . import _native
from ._arguments import integer

Mode: TypeAlias = Literal["exclusive", "shared", "semaphore"]
EndReason: TypeAlias = Literal["released", "cancelled", "expired", "closed", "revoked", "max-hold"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """A holder of a lock."""

    client_id: str
    """The holder's client id, or the owner label of a lease."""
    principal: str
    """The authenticated identity, such as `cert:shop` or `anonymous`."""
    session: str
    token: int
    fence: int
    slot: int
    value: bytes
    since: datetime | None
    is_lease: bool
    remaining: float | None
    """The time until the lease expires or max-hold is reached, if either applies."""
    release_requested: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Waiter:
    """A request in a lock's wait queue."""

    client_id: str
    principal: str
    session: str
    mode: Mode
    position: int
    """Starts at 1."""
    since: datetime | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Delay:
    """An ended hold that still blocks grants, because of its lock-delay or min-hold."""

    token: int
    slot: int
    remaining: float


@dataclass(frozen=True, slots=True, kw_only=True)
class LockInfo:
    """The state of a lock. Long lists are truncated, but the counts are exact."""

    revision: int
    mode: Mode | None
    """`None` if the lock has no holder."""
    holder_count: int
    waiter_count: int
    holders: list[Holder]
    waiters: list[Waiter]
    delays: list[Delay]


@dataclass(frozen=True, slots=True, kw_only=True)
class LockSummary:
    """A lock that has a holder, a waiter or a delay."""

    name: str
    mode: Mode | None
    holder_count: int
    waiter_count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenInfo:
    """The result of checking a token. It is true if the token is current."""

    is_current: bool
    latest_token: int
    """0 if the lock is free."""
    fence_floor: int
    """All past tokens are at most this value, and all future tokens are greater. 0 while the lock is held."""

    def __bool__(self) -> bool:
        return self.is_current


@dataclass(frozen=True, slots=True, kw_only=True)
class Held:
    """A hold was granted, or its value changed."""

    name: str
    hold_id: str
    """Identifies the hold among those of its lock. Tokens do not: holds granted together can share one."""
    client_id: str
    session: str
    mode: Mode
    token: int
    fence: int
    slot: int
    value: bytes
    since: datetime | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Ended:
    """A hold ended."""

    name: str
    hold_id: str
    token: int
    reason: EndReason
    delay: float
    """How long its lock-delay or min-hold still blocks grants."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """The changes up to one revision, oldest first."""

    revision: int
    is_initial_state: bool
    """The batch lists all holds, and replaces all earlier ones. Set on the first batch and after a gap."""
    changes: list[Held | Ended]


class Assignment:
    """The owners of a pool's partitions at one moment. An owner's `value` is its worker's address."""

    def __init__(self, owners: _native.Assignment) -> None:
        self._owners = owners

    @property
    def count(self) -> int:
        """The partition count in effect, or 0 if the pool has no workers."""
        return self._owners.count() or 0

    def owner(self, index: int) -> Held | None:
        """Return the owner of a partition, or `None` if it is unowned or does not exist."""
        index = integer(index, "index")
        return build(self._owners.owner(index)) if 0 <= index < self.count else None

    def owner_of(self, key: bytes | str) -> Held | None:
        """Return the owner of the key's partition, or `None`. See `partition_of`."""
        return cast(Held | None, build(self._owners.owner_of(key.encode() if isinstance(key, str) else key)))

    def __repr__(self) -> str:
        return f"<Assignment count={self.count}>"


def build(value: Any) -> Any:
    """Replace the dicts in the result of a native task with the classes that they name."""
    if isinstance(value, list):
        return [build(item) for item in value]
    if isinstance(value, dict):
        return globals()[value.pop("class")](**{name: build(field) for name, field in value.items()})
    return value
