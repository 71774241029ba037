"""The exception hierarchy."""


class LockstepError(Exception):
    """The base class of all Lockstep errors."""


class LockBusyError(LockstepError):
    """The lock was still taken when the timeout expired. The message names its holder."""


class LockLostError(LockstepError):
    """The lock or lease is no longer held. Stop the work that depends on it."""


class UnavailableError(LockstepError):
    """The request was not executed, and is safe to retry."""


class QuotaExceededError(UnavailableError):
    """The request exceeded a quota of its namespace or principal."""


class OutcomeUnknownError(LockstepError):
    """The request may have executed.

    The client releases any lock that it acquired this way, except a lease with the caller's own key.
    """


class InvalidRequestError(LockstepError, ValueError):
    """An argument or setting is invalid. Retrying will not help."""


class PermissionDeniedError(LockstepError):
    """The credentials were rejected, or the policy does not permit the request."""


class ClusterChangedError(LockstepError):
    """The endpoints now belong to another cluster, whose fences may be lower."""


class ClosedError(LockstepError):
    """The client or watch is closed."""


class ForkedError(LockstepError):
    """A forked child used a hold, lease or watch of its parent."""
