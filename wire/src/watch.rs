//! Watches: ordered streams of changes to holds (`docs/design/watches.md`).
//!
//! A client that applies complete batches in order has the state at the last batch's revision. Waits are not
//! reported; use `GetLock` to read them.

use crate::field::Max;
use crate::limit::{CLIENT_ID_BYTES_MAX, VALUE_BYTES_MAX, WATCH_ROWS_MAX};
use crate::reply::EndReason;
use crate::request::Mode;
use crate::rows::Rows;
use crate::{FencingToken, RequestId, Revision, SessionId};

structs! {
    /// A request to watch a lock or a subtree.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Watch<'a> {
        /// A lock name, or a path prefix if `is_prefix` is set. Prefixes match whole segments:
        /// `/ls/shop/workers` matches `/ls/shop/workers/1` but not `/ls/shop/workers-old`.
        pub path: &'a str,
        /// Whether to also watch all locks below `path`.
        pub is_prefix: bool,
        /// The revision to resume after, or 0 to start with the initial state.
        pub since: Revision,
        /// The replica sends nothing until it has reached this revision.
        pub at_least: Revision,
    }
}

variants! {
    /// A change to a hold.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Change<'a>: u8 as "change" {
        /// A hold was granted or its value changed. In the initial state, an existing hold.
        Held {
            /// The lock.
            name: &'a str,
            /// The session.
            session: SessionId,
            /// The request id of the acquire that made the hold.
            acquire_id: RequestId,
            /// The lock mode.
            mode: Mode,
            /// Semaphore slot, or 0 in other modes.
            slot: u16,
            /// The hold's token.
            token: FencingToken,
            /// The hold's fence.
            fence: FencingToken,
            /// See [`crate::reply::HolderView::since_ms`].
            since_ms: u64,
            /// Human-readable client name.
            client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
            /// The holder's value.
            value: &'a [u8] as Max<VALUE_BYTES_MAX>,
        } = 1,
        /// A hold has ended.
        Ended {
            /// The lock.
            name: &'a str,
            /// The session.
            session: SessionId,
            /// The request id of the acquire that had made the hold.
            acquire_id: RequestId,
            /// Token of the ended hold.
            token: FencingToken,
            /// Why the hold ended.
            reason: EndReason,
            /// Length of the delay that the hold left, or 0 if it left none.
            delay_ms: u32,
        } = 2,
    }
}

impl<'a> Change<'a> {
    /// Returns the lock name.
    pub fn name(&self) -> &'a str {
        match self {
            Change::Held { name, .. } | Change::Ended { name, .. } => name,
        }
    }

    /// Returns the total size of the variable-length fields in bytes.
    pub fn variable_len(&self) -> usize {
        match self {
            Change::Held { name, client_id, value, .. } => name.len() + client_id.len() + value.len(),
            Change::Ended { name, .. } => name.len(),
        }
    }
}

structs! {
    /// One part of a batch of changes.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct Changes<'a> {
        /// The revision that the watcher reaches with the batch. Only meaningful in the last part.
        pub revision: Revision,
        /// Whether the batch is a full state that replaces the watcher's current one. Its rows must be
        /// applied in order: they can repeat a hold, or end one that is known or unknown.
        pub is_initial_state: bool,
        /// Whether this is the last part. An incomplete batch must be discarded.
        pub is_complete: bool,
        /// The changes, in order. Empty in a progress notification.
        pub rows: Rows<'a, Change<'a>> as Max<WATCH_ROWS_MAX> = "changes",
    }
}
