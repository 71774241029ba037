//! Lists that explain contention (`docs/reference/protocol.md`, section 4.3). They are for display only.

use crate::field::{Flagged, Max};
use crate::limit::{CLIENT_ID_BYTES_MAX, PRINCIPAL_BYTES_MAX, VIEW_ROWS_MAX};
use crate::list::{LockRow, SessionRow};
use crate::reply::EndReason;
use crate::request::Mode;
use crate::rows::Rows;
use crate::{FencingToken, RequestId, SessionId};

/// Maximum number of rows in each ranking of an [`Overview`].
pub const RANKING_ROWS_MAX: usize = 16;

variants! {
    /// A diagnostic list. A `path` is a filter that any cell accepts. If it is empty, all readable locks
    /// match.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Topic<S>: u8 as "list" {
        /// The waits at or below a path, oldest first.
        Blocked {
            /// A path such as `/ls/shop`.
            path: S,
        } = 6,
        /// The grants and ends of a lock that are still in the watch history, newest first.
        History {
            /// The lock.
            name: S,
        } = 7,
        /// One page that summarizes the cell.
        Overview {
            /// A path such as `/ls/shop`.
            path: S,
        } = 8,
    }
}

impl<S: AsRef<str>> Topic<S> {
    /// Returns the lock name or path.
    pub fn path(&self) -> &str {
        match self {
            Topic::Blocked { path } | Topic::History { name: path } | Topic::Overview { path } => {
                path.as_ref()
            }
        }
    }

    /// Returns the topic with borrowed text.
    pub fn borrowed(&self) -> Topic<&str> {
        match self {
            Topic::Blocked { .. } => Topic::Blocked { path: self.path() },
            Topic::History { .. } => Topic::History { name: self.path() },
            Topic::Overview { .. } => Topic::Overview { path: self.path() },
        }
    }
}

impl Topic<&str> {
    /// Returns the topic with owned text.
    pub fn into_owned(self) -> Topic<String> {
        match self {
            Topic::Blocked { path } => Topic::Blocked { path: path.into() },
            Topic::History { name } => Topic::History { name: name.into() },
            Topic::Overview { path } => Topic::Overview { path: path.into() },
        }
    }
}

structs! {
    /// A wait, and the lock that it waits for.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct BlockedRow<'a> {
        /// The waiter's session, or the id of its lease.
        pub session: SessionId,
        /// Request id of the acquire, or [`RequestId::LEASE`].
        pub acquire_id: RequestId,
        /// The requested mode.
        pub mode: Mode,
        /// Start of the wait in Unix milliseconds, or 0 if unknown.
        pub since_ms: u64,
        /// The waiter's client name.
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// The waiter's principal.
        pub principal: &'a str as Max<PRINCIPAL_BYTES_MAX>,
        /// The lock and its oldest holder.
        pub lock: LockRow<'a>,
    }

    /// The grant or the end of a hold.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct HistoryRow<'a> {
        /// The holder's session, or the id of its lease.
        pub session: SessionId,
        /// Request id of the acquire, or [`RequestId::LEASE`].
        pub acquire_id: RequestId,
        /// The hold's token.
        pub token: FencingToken,
        /// Grant time in Unix milliseconds, or 0 if unknown.
        pub since_ms: u64,
        /// The holder's client name. In an end, it is empty unless the session is still live.
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// For an end, its reason and its time in Unix milliseconds.
        pub end: Option<(EndReason, u64)> as Flagged,
    }

    /// A namespace that has locks.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct UsageRow<'a> {
        /// The namespace.
        pub namespace: &'a str,
        /// Number of holds and delays.
        pub holds: u32,
        /// Number of waits.
        pub waits: u32,
    }

    /// A bucket of a latency histogram.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct BucketRow {
        /// Inclusive upper bound, or `u32::MAX` if there is none.
        pub bound_us: u32,
        /// Number of samples above the previous bound.
        pub count: u64,
    }

    /// A cell's load and contention. The counters are local to the leader, so compare them only within a term.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct Overview<'a> {
        /// The leader's term.
        pub term: u64,
        /// Number of client requests received.
        pub requests: u64,
        /// Sampled latency from append to commit.
        pub commits: Rows<'a, BucketRow> as Max<VIEW_ROWS_MAX>,
        /// Whether the scan budget ran out, so that the rankings may miss a lock or session.
        pub is_partial: bool,
        /// The first waiter of each of the longest queues, longest first.
        pub contended: Rows<'a, BlockedRow<'a>> as Max<RANKING_ROWS_MAX>,
        /// The first waiter of each of the oldest queues, oldest first.
        pub blocked: Rows<'a, BlockedRow<'a>> as Max<RANKING_ROWS_MAX>,
        /// The sessions without a keep-alive for half of their TTL, closest to expiry first.
        pub late: Rows<'a, SessionRow<'a>> as Max<RANKING_ROWS_MAX>,
        /// The first [`VIEW_ROWS_MAX`] namespaces.
        pub namespaces: Rows<'a, UsageRow<'a>> as Max<VIEW_ROWS_MAX>,
    }
}

variants! {
    /// The rows of a diagnostic page.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum Findings<'a>: u8 as "list" {
        /// [`Topic::Blocked`].
        Blocked(blocked: Rows<'a, BlockedRow<'a>> as Max<VIEW_ROWS_MAX>) = 6,
        /// [`Topic::History`].
        History {
            /// The history is complete after this time, in Unix milliseconds. 0 if unknown.
            start_ms: u64,
            /// The grants and ends.
            rows: Rows<'a, HistoryRow<'a>> as Max<VIEW_ROWS_MAX> = "history",
        } = 7,
        /// [`Topic::Overview`].
        Overview(overview: Overview<'a>) = 8,
    }
}
