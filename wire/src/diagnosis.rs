//! Lists that explain contention (`docs/reference/protocol.md`, section 4.3). They are for display only.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::limit::{CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, VIEW_ROWS_MAX};
use crate::list::{LockRow, SessionRow};
use crate::reply::EndReason;
use crate::request::Mode;
use crate::rows::{Row, Rows};
use crate::{FencingToken, RequestId, SessionId};

/// Maximum number of rows in each ranking of an [`Overview`].
pub const RANKING_ROWS_MAX: usize = 16;

/// A diagnostic list. A `path` is a filter that any cell accepts. If it is empty, all readable locks match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic<S> {
    /// The waits at or below a path, oldest first.
    Blocked {
        /// A path such as `/ls/shop`.
        path: S,
    },
    /// The grants and ends of a lock that are still in the watch history, newest first.
    History {
        /// The lock.
        name: S,
    },
    /// One page that summarizes the cell.
    Overview {
        /// A path such as `/ls/shop`.
        path: S,
    },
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

impl<'a> Topic<&'a str> {
    /// Returns the topic with owned text.
    pub fn into_owned(self) -> Topic<String> {
        match self {
            Topic::Blocked { path } => Topic::Blocked { path: path.into() },
            Topic::History { name } => Topic::History { name: name.into() },
            Topic::Overview { path } => Topic::Overview { path: path.into() },
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u8(match self {
            Topic::Blocked { .. } => 6,
            Topic::History { .. } => 7,
            Topic::Overview { .. } => 8,
        });
        out.put_bytes(self.path().as_bytes());
    }

    pub(crate) fn read(code: u8, reader: &mut Reader<'a>) -> DecodeResult<Self> {
        Ok(match code {
            6 => Topic::Blocked { path: reader.text(NAME_BYTES_MAX, "path")? },
            7 => Topic::History { name: reader.text(NAME_BYTES_MAX, "name")? },
            8 => Topic::Overview { path: reader.text(NAME_BYTES_MAX, "path")? },
            _ => return Err(DecodeError::Invalid("list")),
        })
    }
}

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
    pub client_id: &'a str,
    /// The waiter's principal.
    pub principal: &'a str,
    /// The lock and its oldest holder.
    pub lock: LockRow<'a>,
}

impl<'a> Row<'a> for BlockedRow<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u64(self.acquire_id.0);
        self.mode.put(out);
        out.put_u64(self.since_ms);
        out.put_bytes(self.client_id.as_bytes());
        out.put_bytes(self.principal.as_bytes());
        self.lock.put(out);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<Self> {
        Ok(BlockedRow {
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
            mode: Mode::read(reader)?,
            since_ms: reader.u64("since_ms")?,
            client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
            principal: reader.text(PRINCIPAL_BYTES_MAX, "principal")?,
            lock: LockRow::read(reader)?,
        })
    }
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
    pub client_id: &'a str,
    /// For an end, its reason and its time in Unix milliseconds.
    pub end: Option<(EndReason, u64)>,
}

impl<'a> Row<'a> for HistoryRow<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u64(self.acquire_id.0);
        out.put_u64(self.token.0);
        out.put_u64(self.since_ms);
        out.put_bytes(self.client_id.as_bytes());
        out.put_bool(self.end.is_some());
        if let Some((reason, ended_ms)) = self.end {
            out.put_u8(reason as u8);
            out.put_u64(ended_ms);
        }
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<Self> {
        Ok(HistoryRow {
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
            token: FencingToken(reader.u64("token")?),
            since_ms: reader.u64("since_ms")?,
            client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
            end: match reader.bool("is_end")? {
                true => Some((EndReason::read(reader)?, reader.u64("ended_ms")?)),
                false => None,
            },
        })
    }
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

impl<'a> Row<'a> for UsageRow<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.namespace.as_bytes());
        out.put_u32(self.holds);
        out.put_u32(self.waits);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<Self> {
        let namespace = reader.text(NAME_BYTES_MAX, "namespace")?;
        Ok(UsageRow { namespace, holds: reader.u32("holds")?, waits: reader.u32("waits")? })
    }
}

/// A bucket of a latency histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketRow {
    /// Inclusive upper bound, or `u32::MAX` if there is none.
    pub bound_us: u32,
    /// Number of samples above the previous bound.
    pub count: u64,
}

impl Row<'_> for BucketRow {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.bound_us);
        out.put_u64(self.count);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<Self> {
        Ok(BucketRow { bound_us: reader.u32("bound_us")?, count: reader.u64("count")? })
    }
}

/// A cell's load and contention. The counters are local to the leader, so compare them only within a term.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Overview<'a> {
    /// The leader's term.
    pub term: u64,
    /// Number of client requests received.
    pub requests: u64,
    /// Sampled latency from append to commit.
    pub commits: Rows<'a, BucketRow>,
    /// Whether the scan budget ran out, so that the rankings may miss a lock or session.
    pub is_partial: bool,
    /// The first waiter of each of the longest queues, longest first.
    pub contended: Rows<'a, BlockedRow<'a>>,
    /// The first waiter of each of the oldest queues, oldest first.
    pub blocked: Rows<'a, BlockedRow<'a>>,
    /// The sessions without a keep-alive for half of their TTL, closest to expiry first.
    pub late: Rows<'a, SessionRow<'a>>,
    /// The first [`VIEW_ROWS_MAX`] namespaces.
    pub namespaces: Rows<'a, UsageRow<'a>>,
}

/// The rows of a diagnostic page.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Findings<'a> {
    /// [`Topic::Blocked`].
    Blocked(Rows<'a, BlockedRow<'a>>),
    /// [`Topic::History`].
    History {
        /// The history is complete after this time, in Unix milliseconds. 0 if unknown.
        start_ms: u64,
        /// The grants and ends.
        rows: Rows<'a, HistoryRow<'a>>,
    },
    /// [`Topic::Overview`].
    Overview(Overview<'a>),
}

impl<'a> Findings<'a> {
    /// Appends the list code and the rows to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        match self {
            Findings::Blocked(rows) => {
                out.put_u8(6);
                rows.put(out);
            }
            Findings::History { start_ms, rows } => {
                out.put_u8(7);
                out.put_u64(*start_ms);
                rows.put(out);
            }
            Findings::Overview(overview) => {
                out.put_u8(8);
                out.put_u64(overview.term);
                out.put_u64(overview.requests);
                overview.commits.put(out);
                out.put_bool(overview.is_partial);
                overview.contended.put(out);
                overview.blocked.put(out);
                overview.late.put(out);
                overview.namespaces.put(out);
            }
        }
    }

    /// Decodes the rows that follow the list code.
    ///
    /// # Errors
    /// Fails if the code is unknown or the input is malformed.
    pub fn read(code: u8, reader: &mut Reader<'a>) -> DecodeResult<Self> {
        Ok(match code {
            6 => Findings::Blocked(Rows::read(reader, VIEW_ROWS_MAX, "blocked")?),
            7 => Findings::History {
                start_ms: reader.u64("start_ms")?,
                rows: Rows::read(reader, VIEW_ROWS_MAX, "history")?,
            },
            8 => Findings::Overview(Overview {
                term: reader.u64("term")?,
                requests: reader.u64("requests")?,
                commits: Rows::read(reader, VIEW_ROWS_MAX, "commits")?,
                is_partial: reader.bool("is_partial")?,
                contended: Rows::read(reader, RANKING_ROWS_MAX, "contended")?,
                blocked: Rows::read(reader, RANKING_ROWS_MAX, "blocked")?,
                late: Rows::read(reader, RANKING_ROWS_MAX, "late")?,
                namespaces: Rows::read(reader, VIEW_ROWS_MAX, "namespaces")?,
            }),
            _ => return Err(DecodeError::Invalid("list")),
        })
    }
}
