//! Lists that explain contention (`docs/reference/protocol.md`, section 4.3). They are for display only.

use std::fmt;

use crate::field::{Flagged, Max};
use crate::limit::{CLIENT_ID_BYTES_MAX, PRINCIPAL_BYTES_MAX, VALUE_BYTES_MAX, VIEW_ROWS_MAX};
use crate::list::{LockRow, SessionRow};
use crate::reply::EndReason;
use crate::request::Mode;
use crate::rows::Rows;
use crate::{FencingToken, RequestId, SessionId};

/// Maximum number of rows in each ranking of an [`Overview`].
pub const RANKING_ROWS_MAX: usize = 16;
/// Room for the row that sums the unlisted namespaces.
const USAGE_ROWS_MAX: usize = VIEW_ROWS_MAX + 1;
/// The longest time that [`UsageRow::expired_holders`] covers.
pub const EXPIRY_WINDOW_MINUTES: usize = 5;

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
        /// The shared holds of sessions that have a value, oldest first. Members of a group register with
        /// one.
        Registrations {
            /// A path such as `/ls/shop`.
            path: S,
        } = 9,
    }
}

impl<S: AsRef<str>> Topic<S> {
    /// Returns the lock name or path.
    pub fn path(&self) -> &str {
        match self {
            Topic::Blocked { path }
            | Topic::History { name: path }
            | Topic::Overview { path }
            | Topic::Registrations { path } => path.as_ref(),
        }
    }

    /// Returns the topic with borrowed text.
    pub fn borrowed(&self) -> Topic<&str> {
        match self {
            Topic::Blocked { .. } => Topic::Blocked { path: self.path() },
            Topic::History { .. } => Topic::History { name: self.path() },
            Topic::Overview { .. } => Topic::Overview { path: self.path() },
            Topic::Registrations { .. } => Topic::Registrations { path: self.path() },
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
            Topic::Registrations { path } => Topic::Registrations { path: path.into() },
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

    /// A session's shared hold that has a value.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct RegistrationRow<'a> {
        /// The lock.
        pub lock: &'a str,
        /// The holder's session.
        pub session: SessionId,
        /// The holder's client name.
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// The hold's value.
        pub value: &'a [u8] as Max<VALUE_BYTES_MAX>,
        /// The session's TTL.
        pub ttl_ms: u32,
        /// Time since the session's last keep-alive.
        pub silence_ms: u32,
    }

    /// A namespace's requests during [`Overview::window_ms`].
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct RecentCounts {
        /// Log entries that name one of its locks.
        pub writes: u64,
        /// Acquires that were granted.
        pub grants: u64,
        /// Acquires that found the lock taken, timed out or were cancelled.
        pub failures: u64,
        /// Writes that a permission, quota or limit refused.
        pub refusals: u64,
    }

    /// Where an event happened. A field is empty if it is unknown.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Example<'a> {
        /// The lock.
        pub lock: &'a str,
        /// The client's name.
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
    }

    /// The highest fraction that is used of any of a cell's limits: memory, locks and sessions
    /// (`docs/design/overload.md`). It displays as a percentage.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Fullness {
        /// Thousandths. It can exceed 1,000, such as after a limit was lowered.
        pub permille: u16,
    }

    /// The user of the largest part of a cell. At most one of its names is set.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct LargestUser<'a> {
        /// The namespace whose locks use that part.
        pub namespace: &'a str,
        /// The principal or host whose sessions do.
        pub caller: &'a str as Max<PRINCIPAL_BYTES_MAX>,
        /// The part.
        pub fullness: Fullness,
    }

    /// A namespace that has locks or recent requests.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct UsageRow<'a> {
        /// The namespace.
        pub namespace: &'a str,
        /// Number of holds and delays.
        pub holds: u32,
        /// Number of waits.
        pub waits: u32,
        /// The part of the cell that it uses. It is zero in the row without a name.
        pub fullness: Fullness,
        /// Its recent requests.
        pub recent: RecentCounts,
        /// Number of sessions and leases that expired with a hold, within [`EXPIRY_WINDOW_MINUTES`].
        pub expired_holders: u32,
        /// The latest try-lock that failed.
        pub latest_busy: Example<'a>,
        /// The latest holder that expired. A lease has no client name.
        pub latest_expiry: Example<'a>,
        /// Time since that expiry, or 0 without one.
        pub expiry_age_ms: u32,
    }

    /// A bucket of a latency histogram.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct BucketRow {
        /// Inclusive upper bound, or `u32::MAX` if there is none.
        pub bound_us: u32,
        /// Number of samples above the previous bound.
        pub count: u64,
    }

    /// A cell's load and contention. The counters are local to the leader, so compare them only within a
    /// term.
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
        /// The time that [`UsageRow::recent`] covers: usually 5 to 10 s.
        pub window_ms: u32,
        /// The namespaces with recent requests or expiries, and then those with locks.
        /// If the request covers all namespaces, a last row without a name sums the unlisted ones.
        pub namespaces: Rows<'a, UsageRow<'a>> as Max<USAGE_ROWS_MAX>,
        /// How full the cell is.
        pub fullness: Fullness,
        /// Empty if the caller may not read it. The request's path does not filter it.
        pub largest_user: LargestUser<'a>,
    }
}

impl Fullness {
    /// From here on, a cell needs attention. No request is refused below 80%.
    pub const HIGH: Fullness = Fullness { permille: 700 };

    /// Returns `used / limit`, rounded down.
    pub fn of(used: usize, limit: usize) -> Fullness {
        let permille = (used as u64).saturating_mul(1_000) / (limit as u64).max(1);
        Fullness { permille: u16::try_from(permille).unwrap_or(u16::MAX) }
    }

    /// Returns the fraction, where 1 is full.
    pub const fn ratio(self) -> f64 {
        self.permille as f64 / 1e3
    }
}

impl fmt::Display for Fullness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0}%", 100.0 * self.ratio())
    }
}

impl RegistrationRow<'_> {
    /// Whether the session has been silent for half of its TTL. A healthy client renews after a third.
    pub fn is_late(&self) -> bool {
        self.silence_ms >= self.ttl_ms / 2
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
        /// [`Topic::Registrations`].
        Registrations(registrations: Rows<'a, RegistrationRow<'a>> as Max<VIEW_ROWS_MAX>) = 9,
    }
}
