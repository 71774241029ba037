//! Paginated listings (`docs/reference/protocol.md`, section 4.3).
//!
//! A client passes each page's opaque `next` cursor to the following request. An item that exists for the
//! whole listing is returned exactly once.

use crate::diagnosis::{Findings, Topic};
use crate::field::Max;
use crate::limit::{CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, VIEW_ROWS_MAX};
use crate::reply::{ClaimView, HolderView, WaiterView};
use crate::request::Mode;
use crate::rows::Rows;
use crate::{FencingToken, Revision, SessionId};

/// Maximum length of [`Page::next`], which may contain a lock name.
pub const CURSOR_BYTES_MAX: usize = NAME_BYTES_MAX;

variants! {
    /// The collection to list.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum ListTarget<'a>: u8 as "list" {
        /// The locks at or below a path, in name order. An empty path lists the whole cell.
        Locks {
            /// A path such as `/ls/shop`.
            path: &'a str,
        } = 1,
        /// The holders of a lock, in grant order.
        Holders {
            /// The lock.
            name: &'a str,
        } = 2,
        /// The waiters of a lock, in queue order.
        Waiters {
            /// The lock.
            name: &'a str,
        } = 3,
        /// The sessions of the cell, by id.
        Sessions = 4,
        /// The holds and waits of a session, by request id.
        Claims {
            /// The session.
            session: SessionId,
        } = 5,
    }
    nests {
        /// A diagnostic list.
        Diagnosis(Topic<&'a str>),
    }
}

structs! {
    /// A request for one page.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct List<'a> {
        /// The collection to list.
        pub target: ListTarget<'a>,
        /// [`Page::next`] of the previous page, or empty for the first page.
        pub after: &'a [u8] as Max<CURSOR_BYTES_MAX>,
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
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// Principal of the oldest holder.
        pub principal: &'a str as Max<PRINCIPAL_BYTES_MAX>,
        /// Whether the oldest hold is a lease.
        pub is_lease: bool,
    }

    /// A session in a list.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct SessionRow<'a> {
        /// The session.
        pub session: SessionId,
        /// The session's TTL.
        pub ttl_ms: u32,
        /// Time without keep-alives, as known to the current leader. The session expires when this reaches
        /// its TTL.
        pub silence_ms: u32,
        /// Number of holds.
        pub holds: u32,
        /// Number of waits.
        pub waits: u32,
        /// Human-readable client name.
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// The principal that opened the session.
        pub principal: &'a str as Max<PRINCIPAL_BYTES_MAX>,
    }
}

variants! {
    /// The rows of a page.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum ListRows<'a>: u8 as "list" {
        /// [`ListTarget::Locks`].
        Locks(locks: Rows<'a, LockRow<'a>> as Max<VIEW_ROWS_MAX>) = 1,
        /// [`ListTarget::Holders`].
        Holders(holders: Rows<'a, HolderView<'a>> as Max<VIEW_ROWS_MAX>) = 2,
        /// [`ListTarget::Waiters`].
        Waiters(waiters: Rows<'a, WaiterView<'a>> as Max<VIEW_ROWS_MAX>) = 3,
        /// [`ListTarget::Sessions`].
        Sessions(sessions: Rows<'a, SessionRow<'a>> as Max<VIEW_ROWS_MAX>) = 4,
        /// [`ListTarget::Claims`].
        Claims(claims: Rows<'a, ClaimView<'a>> as Max<VIEW_ROWS_MAX>) = 5,
    }
    nests {
        /// [`ListTarget::Diagnosis`].
        Diagnosis(Findings<'a>),
    }
}

structs! {
    /// One page of a listing.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct Page<'a> {
        /// The revision of this page. Later pages may have later revisions.
        pub revision: Revision,
        /// Cursor for the next page, or empty on the last page. Any page may be short or have no rows.
        pub next: &'a [u8] as Max<CURSOR_BYTES_MAX>,
        /// At most [`VIEW_ROWS_MAX`].
        pub rows: ListRows<'a>,
    }
}
