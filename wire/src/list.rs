//! Paginated listings (`docs/reference/protocol.md`, section 4.3).
//!
//! A client passes each page's opaque `next` cursor to the following request. An item that exists for the
//! whole listing is returned exactly once.

use crate::cursor::{DecodeResult, Reader, Writer};
use crate::diagnosis::{Findings, Topic};
use crate::limit::{CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, VIEW_ROWS_MAX};
use crate::reply::{ClaimView, HolderView, WaiterView};
use crate::request::Mode;
use crate::rows::{Row, Rows};
use crate::{FencingToken, Revision, SessionId};

/// Maximum length of [`Page::next`], which may contain a lock name.
pub const CURSOR_BYTES_MAX: usize = NAME_BYTES_MAX;

/// The collection to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListTarget<'a> {
    /// The locks at or below a path, in name order. An empty path lists the whole cell.
    Locks {
        /// A path such as `/ls/shop`.
        path: &'a str,
    },
    /// The holders of a lock, in grant order.
    Holders {
        /// The lock.
        name: &'a str,
    },
    /// The waiters of a lock, in queue order.
    Waiters {
        /// The lock.
        name: &'a str,
    },
    /// The sessions of the cell, by id.
    Sessions,
    /// The holds and waits of a session, by request id.
    Claims {
        /// The session.
        session: SessionId,
    },
    /// A diagnostic list.
    Diagnosis(Topic<&'a str>),
}

/// A request for one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct List<'a> {
    /// The collection to list.
    pub target: ListTarget<'a>,
    /// [`Page::next`] of the previous page, or empty for the first page.
    pub after: &'a [u8],
}

impl<'a> List<'a> {
    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        match self.target {
            ListTarget::Locks { path } => {
                out.put_u8(1);
                out.put_bytes(path.as_bytes());
            }
            ListTarget::Holders { name } => {
                out.put_u8(2);
                out.put_bytes(name.as_bytes());
            }
            ListTarget::Waiters { name } => {
                out.put_u8(3);
                out.put_bytes(name.as_bytes());
            }
            ListTarget::Diagnosis(topic) => topic.put(out),
            ListTarget::Sessions => out.put_u8(4),
            ListTarget::Claims { session } => {
                out.put_u8(5);
                out.put_u64(session.0);
            }
        }
        out.put_bytes(self.after);
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn read(reader: &mut Reader<'a>) -> DecodeResult<List<'a>> {
        let target = match reader.u8("list")? {
            1 => ListTarget::Locks { path: reader.text(NAME_BYTES_MAX, "path")? },
            2 => ListTarget::Holders { name: reader.text(NAME_BYTES_MAX, "name")? },
            3 => ListTarget::Waiters { name: reader.text(NAME_BYTES_MAX, "name")? },
            4 => ListTarget::Sessions,
            5 => ListTarget::Claims { session: SessionId(reader.u64("session")?) },
            code => ListTarget::Diagnosis(Topic::read(code, reader)?),
        };
        Ok(List { target, after: reader.bytes(CURSOR_BYTES_MAX, "after")? })
    }
}

/// A lock in a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRow<'a> {
    /// The lock.
    pub name: &'a str,
    /// See [`crate::reply::LockView::mode`]. Unspecified without a holder.
    pub mode: Mode,
    /// Number of holders.
    pub holders: u32,
    /// Number of waiters.
    pub waiters: u32,
    /// Number of delays.
    pub delays: u32,
    /// Session of the oldest hold. Without a holder, this and the following fields are 0 or empty.
    pub session: SessionId,
    /// Token of the oldest hold.
    pub token: FencingToken,
    /// Grant time of the oldest hold. See [`HolderView::since_ms`].
    pub since_ms: u64,
    /// Client name of the oldest holder.
    pub client_id: &'a str,
    /// Principal of the oldest holder.
    pub principal: &'a str,
    /// Whether the oldest hold is a lease.
    pub is_lease: bool,
}

impl<'a> Row<'a> for LockRow<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.name.as_bytes());
        self.mode.put(out);
        out.put_u32(self.holders);
        out.put_u32(self.waiters);
        out.put_u32(self.delays);
        out.put_u64(self.session.0);
        out.put_u64(self.token.0);
        out.put_u64(self.since_ms);
        out.put_bytes(self.client_id.as_bytes());
        out.put_bytes(self.principal.as_bytes());
        out.put_bool(self.is_lease);
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<LockRow<'a>> {
        Ok(LockRow {
            name: reader.text(NAME_BYTES_MAX, "name")?,
            mode: Mode::read(reader)?,
            holders: reader.u32("holders")?,
            waiters: reader.u32("waiters")?,
            delays: reader.u32("delays")?,
            session: SessionId(reader.u64("session")?),
            token: FencingToken(reader.u64("token")?),
            since_ms: reader.u64("since_ms")?,
            client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
            principal: reader.text(PRINCIPAL_BYTES_MAX, "principal")?,
            is_lease: reader.bool("is_lease")?,
        })
    }
}

/// A session in a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionRow<'a> {
    /// The session.
    pub session: SessionId,
    /// The session's TTL.
    pub ttl_ms: u32,
    /// Time without keep-alives, as known to the current leader. The session expires when this reaches its
    /// TTL.
    pub silence_ms: u32,
    /// Number of holds.
    pub holds: u32,
    /// Number of waits.
    pub waits: u32,
    /// Human-readable client name.
    pub client_id: &'a str,
    /// The principal that opened the session.
    pub principal: &'a str,
}

impl<'a> Row<'a> for SessionRow<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u32(self.ttl_ms);
        out.put_u32(self.silence_ms);
        out.put_u32(self.holds);
        out.put_u32(self.waits);
        out.put_bytes(self.client_id.as_bytes());
        out.put_bytes(self.principal.as_bytes());
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<SessionRow<'a>> {
        Ok(SessionRow {
            session: SessionId(reader.u64("session")?),
            ttl_ms: reader.u32("ttl_ms")?,
            silence_ms: reader.u32("silence_ms")?,
            holds: reader.u32("holds")?,
            waits: reader.u32("waits")?,
            client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
            principal: reader.text(PRINCIPAL_BYTES_MAX, "principal")?,
        })
    }
}

/// The rows of a page.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ListRows<'a> {
    /// [`ListTarget::Locks`].
    Locks(Rows<'a, LockRow<'a>>),
    /// [`ListTarget::Holders`].
    Holders(Rows<'a, HolderView<'a>>),
    /// [`ListTarget::Waiters`].
    Waiters(Rows<'a, WaiterView<'a>>),
    /// [`ListTarget::Sessions`].
    Sessions(Rows<'a, SessionRow<'a>>),
    /// [`ListTarget::Claims`].
    Claims(Rows<'a, ClaimView<'a>>),
    /// [`ListTarget::Diagnosis`].
    Diagnosis(Findings<'a>),
}

/// One page of a listing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Page<'a> {
    /// The revision of this page. Later pages may have later revisions.
    pub revision: Revision,
    /// Cursor for the next page, or empty on the last page. Any page may be short or have no rows.
    pub next: &'a [u8],
    /// At most [`VIEW_ROWS_MAX`].
    pub rows: ListRows<'a>,
}

impl<'a> Page<'a> {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.revision.0);
        out.put_bytes(self.next);
        match &self.rows {
            ListRows::Locks(rows) => put_rows(1, rows, out),
            ListRows::Holders(rows) => put_rows(2, rows, out),
            ListRows::Waiters(rows) => put_rows(3, rows, out),
            ListRows::Sessions(rows) => put_rows(4, rows, out),
            ListRows::Claims(rows) => put_rows(5, rows, out),
            ListRows::Diagnosis(findings) => findings.put(out),
        }
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> DecodeResult<Page<'a>> {
        let revision = Revision(reader.u64("revision")?);
        let next = reader.bytes(CURSOR_BYTES_MAX, "next")?;
        let rows = match reader.u8("list")? {
            1 => ListRows::Locks(Rows::read(reader, VIEW_ROWS_MAX, "locks")?),
            2 => ListRows::Holders(Rows::read(reader, VIEW_ROWS_MAX, "holders")?),
            3 => ListRows::Waiters(Rows::read(reader, VIEW_ROWS_MAX, "waiters")?),
            4 => ListRows::Sessions(Rows::read(reader, VIEW_ROWS_MAX, "sessions")?),
            5 => ListRows::Claims(Rows::read(reader, VIEW_ROWS_MAX, "claims")?),
            code => ListRows::Diagnosis(Findings::read(code, reader)?),
        };
        Ok(Page { revision, next, rows })
    }
}

fn put_rows<'a, T: Row<'a>>(code: u8, rows: &Rows<'a, T>, out: &mut Vec<u8>) {
    out.put_u8(code);
    rows.put(out);
}
