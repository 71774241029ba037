//! The results of a proxy's calls.

use std::ops::Range;

use lockstep_client_core::{Batch, LockInfo, LockSummary, SessionInfo, Time};
use lockstep_wire::reply::{EndReason, Grant, Rejection};
use lockstep_wire::{ClusterId, FencingToken, SessionName, Status};

use crate::{Cursor, SessionHandle};

/// A call that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {detail}", status.name())]
pub struct Error {
    /// The cause. `docs/guide/proxy.md` lists which ones mean that the call was not executed.
    pub status: Status,
    /// A human-readable explanation.
    pub detail: String,
    /// The minimum delay before a retry. Set for `OVERLOADED`, `NO_SPACE` and `QUOTA_EXCEEDED`.
    pub retry_after_ms: u32,
}

impl Error {
    /// Whether the cluster or this proxy is unavailable. Repeating the same call, on any proxy, is safe.
    pub fn is_unavailable(&self) -> bool {
        matches!(
            self.status,
            Status::NoQuorum | Status::OutcomeUnknown | Status::ShuttingDown | Status::Moving
        )
    }

    /// Creates an error without a retry delay.
    pub fn new(status: Status, detail: impl Into<String>) -> Error {
        Error { status, detail: detail.into(), retry_after_ms: 0 }
    }

    /// Creates the error for malformed input.
    pub fn invalid(detail: impl Into<String>) -> Error {
        Error::new(Status::Invalid, detail)
    }

    pub(crate) fn overloaded(detail: &str) -> Error {
        Error { retry_after_ms: 100, ..Error::new(Status::Overloaded, detail) }
    }

    /// Creates the error for a call that ends because the proxy stops.
    pub fn stopping() -> Error {
        Error::new(Status::ShuttingDown, "the proxy is shutting down; retry on another one")
    }

    pub(crate) fn rejected(rejection: &Rejection<'_>) -> Error {
        // The lock table's rejections name only a field.
        let detail = match (rejection.status, rejection.detail) {
            (Status::Invalid, "request_id") => {
                "request_id: must be 1 to 2^63-1, and not used for another acquire"
            }
            (Status::Invalid, "acquire_id") => {
                "acquire_id: must be the request id of an acquire, and identify one hold"
            }
            (Status::Invalid, "version") => "version: must be at least 1",
            (Status::Invalid, "client_id") => "client_id: must not be empty",
            (Status::StaleRequest, _) => {
                "this request id was already used and holds nothing; use a higher one"
            }
            (Status::SessionExpired | Status::SessionUnknown, _) => "the session has ended; open a new one",
            (Status::Denied, "") => "the session's secret is wrong, or another principal owns it",
            (Status::Unauthenticated, "") => "the caller's credentials are missing or not accepted",
            (_, detail) => detail,
        };
        Error { retry_after_ms: rejection.retry_after_ms, ..Error::new(rejection.status, detail) }
    }
}

/// How long a session or hold lasts. Both durations allow for clock drift.
///
/// The caller's deadline is the time at which it sent the request, plus [`Validity::since_send_ms`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// A lower bound on the time that the call spent in the proxy before the deadline.
    pub waited_ms: u32,
    /// The time left when the call completed.
    pub valid_ms: u32,
}

impl Validity {
    /// Converts a deadline for a caller whose call was in the proxy during `call`.
    pub(crate) fn until(deadline: Time, call: Range<Time>) -> Validity {
        let narrow = |ms: u64| u32::try_from(ms).unwrap_or(u32::MAX);
        // The caller adds both durations, so the time after the deadline does not count.
        let waited_ms = call.end.min(deadline).ms_since(call.start);
        // This clock may run faster than the caller's.
        let waited_until = call.start.plus_validity(narrow(waited_ms));
        Validity {
            waited_ms: narrow(waited_until.ms_since(call.start)),
            valid_ms: narrow(deadline.ms_since(call.end)),
        }
    }

    /// Returns the time from the caller's send to its deadline.
    pub fn since_send_ms(self) -> u64 {
        u64::from(self.waited_ms) + u64::from(self.valid_ms)
    }
}

/// A new session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opened {
    /// The secret handle.
    pub session: SessionHandle,
    /// The public name, as shown in reads.
    pub name: SessionName,
    /// The granted TTL.
    pub ttl_ms: u32,
    /// How long the session lasts without a keep-alive.
    pub validity: Validity,
}

/// An acknowledged keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewed {
    /// How long the session lasts without another keep-alive.
    pub validity: Validity,
    /// Starts at 0, and changes when a hold is asked to release or ends involuntarily. It wraps.
    pub changes: u32,
}

/// A closed session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closed {
    /// Number of holds released.
    pub released_total: u32,
    /// The names of the first 128.
    pub released: Vec<String>,
}

/// The result of an acquire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acquired {
    /// The lock is held.
    Granted {
        /// The grant.
        grant: Grant,
        /// How long the hold lasts, if it is a lease or has a max-hold.
        validity: Option<Validity>,
    },
    /// There is no result yet. Repeat the request to keep waiting.
    Queued {
        /// The position at which the request joined the queue, starting at 1.
        position: u32,
    },
    /// The lock was not granted within `wait_ms`.
    TimedOut {
        /// Approximate time until the namespace's post-restore grace period ends, or 0 outside it.
        grace_left_ms: u32,
    },
    /// The acquire was cancelled.
    Cancelled,
    /// The hold, or the lease's key, has already ended.
    Lost {
        /// The hold's token, or 0 for a lease that was never granted.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    },
}

/// The result of renewing a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseRenewal {
    /// The lease is held.
    Renewed {
        /// The grant.
        grant: Grant,
        /// How long the lease lasts.
        validity: Validity,
    },
    /// The key has ended.
    Lost {
        /// The hold's token, or 0 if it was never granted.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    },
    /// The key is wrong, or ended long ago.
    Unknown,
}

/// The result of releasing a lease. The key has ended in every case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseRelease {
    /// This call ended the hold or wait.
    Released,
    /// The key had already ended.
    Lost {
        /// The hold's token, or 0 if it was never granted.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    },
    /// The key is wrong, or ended long ago.
    Unknown,
}

/// The result of checking a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checked {
    /// Whether the token belongs to a live hold.
    pub is_current: bool,
    /// The highest token among the live holds, or 0.
    pub latest_token: FencingToken,
    /// See [`LockInfo::fence_floor`].
    pub fence_floor: FencingToken,
}

/// One page of locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockPage {
    /// The locks, ordered by cell and then by name.
    pub locks: Vec<LockSummary>,
    /// Empty on the last page.
    pub next_page_token: String,
}

/// One batch of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchUpdate {
    /// Resumes the watch after this batch.
    pub cursor: Cursor,
    /// The changes. An initial state replaces everything received earlier.
    pub batch: Batch,
}

/// The result of an [`Operation`](super::Operation).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// For `OpenSession`.
    Opened(Opened),
    /// For `KeepAlive`.
    Renewed(Renewed),
    /// For `CloseSession`.
    Closed(Closed),
    /// For `GetSession`.
    Session(SessionInfo),
    /// For `Acquire` and `AcquireLease`.
    Acquired(Acquired),
    /// For `Release`, `Cancel` and `SetValue`: `false` if there was no hold or wait to release or change.
    Updated(bool),
    /// For `RenewLease`.
    LeaseRenewal(LeaseRenewal),
    /// For `ReleaseLease`.
    LeaseRelease(LeaseRelease),
    /// For `CheckToken`.
    Checked(Checked),
    /// For `GetLock`.
    Lock(LockInfo),
    /// For `ListLocks`.
    Page(LockPage),
    /// For `Watch`. More follow, until an error ends the call.
    Watched(WatchUpdate),
}

/// The counters and gauges of a proxy's upstream side.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Whether the leader of at least one cell is connected.
    pub is_ready: bool,
    /// Whether no cluster has been found yet, and a node has responded that it has no data.
    pub is_waiting_for_init: bool,
    /// The cluster that the proxy serves, once that is configured or learned. It never changes.
    pub cluster: Option<ClusterId>,
    /// Number of cells, or 0 until a member has responded.
    pub cells: u16,
    /// Number of cells whose leader is connected.
    pub cells_connected: u16,
    /// Requests sent to leaders, excluding keep-alives.
    pub request_frames: u64,
    /// Keep-alive batches sent.
    pub keep_alive_frames: u64,
    /// Rows in those batches.
    pub keep_alive_rows: u64,
    /// Established connections to leaders that ended.
    pub connections_lost: u64,
    /// Pending calls, excluding keep-alives and watches.
    pub calls: usize,
    /// Pending keep-alives.
    pub keep_alives: usize,
    /// Open watches.
    pub watches: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_reply_does_not_extend_the_deadline() {
        let arrival = Time(0).plus_ms(500);
        for delay_ms in [0, 1, 999, 1_000, 1_736, 60_000] {
            let validity = Validity::until(arrival.plus_ms(1_000), arrival..arrival.plus_ms(delay_ms));
            assert!((990..=1_000).contains(&validity.since_send_ms()), "{validity:?}");
        }
    }
}
