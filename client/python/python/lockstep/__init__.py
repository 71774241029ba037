"""Distributed locks, semaphores, leases and leader election.

    client = lockstep.Client("db1:7400,db2:7400,db3:7400")
    with client.lock("/ls/shop/import", timeout=30) as hold:
        for row in rows:
            write(row, fence=hold.fence)  # Raises LockLostError once the lock is lost.

`AsyncClient` is the asyncio version, and `lockstep.testing` provides pytest fixtures.
"""

from ._async import AsyncClient, AsyncHold, AsyncLease, AsyncLock, AsyncPartition, AsyncPartitions, AsyncWatch
from ._base import Duration, LockOptions, Tls, escape_segment
from ._errors import (
    ClosedError,
    ClusterChangedError,
    ForkedError,
    InvalidRequestError,
    LockBusyError,
    LockLostError,
    LockstepError,
    OutcomeUnknownError,
    PermissionDeniedError,
    QuotaExceededError,
    UnavailableError,
)
from ._listener import Listener
from ._partition import partition_of
from ._records import (
    Assignment,
    Batch,
    Delay,
    Ended,
    EndReason,
    Held,
    Holder,
    LockInfo,
    LockSummary,
    Mode,
    TokenInfo,
    Waiter,
)
from ._sync import Client, Hold, Lease, Lock, Partition, Partitions, Watch

__all__ = [
    "Assignment",
    "AsyncClient",
    "AsyncHold",
    "AsyncLease",
    "AsyncLock",
    "AsyncPartition",
    "AsyncPartitions",
    "AsyncWatch",
    "Batch",
    "Client",
    "ClosedError",
    "ClusterChangedError",
    "Delay",
    "Duration",
    "EndReason",
    "Ended",
    "ForkedError",
    "Held",
    "Hold",
    "Holder",
    "InvalidRequestError",
    "Lease",
    "Listener",
    "Lock",
    "LockBusyError",
    "LockInfo",
    "LockLostError",
    "LockOptions",
    "LockSummary",
    "LockstepError",
    "Mode",
    "OutcomeUnknownError",
    "Partition",
    "Partitions",
    "PermissionDeniedError",
    "QuotaExceededError",
    "Tls",
    "TokenInfo",
    "UnavailableError",
    "Waiter",
    "Watch",
    "escape_segment",
    "partition_of",
]

# Show the public names in tracebacks.
for _error in (LockstepError, QuotaExceededError, *LockstepError.__subclasses__()):
    _error.__module__ = __name__
