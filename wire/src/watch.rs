//! Watches: ordered streams of changes to holds (`docs/design/watches.md`).
//!
//! A client that applies complete batches in order has the state at the last batch's revision. Waits are not
//! reported; use `GetLock` to read them.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::limit::{CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, VALUE_BYTES_MAX, WATCH_ROWS_MAX};
use crate::reply::EndReason;
use crate::request::Mode;
use crate::rows::{Row, Rows};
use crate::{FencingToken, RequestId, Revision, SessionId};

/// A request to watch a lock or a subtree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watch<'a> {
    /// A lock name, or a path prefix if `is_prefix` is set. Prefixes match whole segments: `/ls/shop/workers`
    /// matches `/ls/shop/workers/1` but not `/ls/shop/workers-old`.
    pub path: &'a str,
    /// Whether to also watch all locks below `path`.
    pub is_prefix: bool,
    /// The revision to resume after, or 0 to start with the initial state.
    pub since: Revision,
    /// The replica sends nothing until it has reached this revision.
    pub at_least: Revision,
}

impl<'a> Watch<'a> {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.path.as_bytes());
        out.put_bool(self.is_prefix);
        out.put_u64(self.since.0);
        out.put_u64(self.at_least.0);
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> DecodeResult<Watch<'a>> {
        Ok(Watch {
            path: reader.text(NAME_BYTES_MAX, "path")?,
            is_prefix: reader.bool("is_prefix")?,
            since: Revision(reader.u64("since")?),
            at_least: Revision(reader.u64("at_least")?),
        })
    }
}

/// A change to a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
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
        client_id: &'a str,
        /// The holder's value.
        value: &'a [u8],
    },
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
    },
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

impl<'a> Row<'a> for Change<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Change::Held {
                name,
                session,
                acquire_id,
                mode,
                slot,
                token,
                fence,
                since_ms,
                client_id,
                value,
            } => {
                out.put_u8(1);
                out.put_bytes(name.as_bytes());
                out.put_u64(session.0);
                out.put_u64(acquire_id.0);
                mode.put(out);
                out.put_u16(slot);
                out.put_u64(token.0);
                out.put_u64(fence.0);
                out.put_u64(since_ms);
                out.put_bytes(client_id.as_bytes());
                out.put_bytes(value);
            }
            Change::Ended { name, session, acquire_id, token, reason, delay_ms } => {
                out.put_u8(2);
                out.put_bytes(name.as_bytes());
                out.put_u64(session.0);
                out.put_u64(acquire_id.0);
                out.put_u64(token.0);
                out.put_u8(reason as u8);
                out.put_u32(delay_ms);
            }
        }
    }

    fn read(reader: &mut Reader<'a>) -> DecodeResult<Change<'a>> {
        let code = reader.u8("change")?;
        let name = reader.text(NAME_BYTES_MAX, "name")?;
        let (session, acquire_id) = (SessionId(reader.u64("session")?), RequestId(reader.u64("acquire_id")?));
        match code {
            1 => Ok(Change::Held {
                name,
                session,
                acquire_id,
                mode: Mode::read(reader)?,
                slot: reader.u16("slot")?,
                token: FencingToken(reader.u64("token")?),
                fence: FencingToken(reader.u64("fence")?),
                since_ms: reader.u64("since_ms")?,
                client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
                value: reader.bytes(VALUE_BYTES_MAX, "value")?,
            }),
            2 => Ok(Change::Ended {
                name,
                session,
                acquire_id,
                token: FencingToken(reader.u64("token")?),
                reason: EndReason::read(reader)?,
                delay_ms: reader.u32("delay_ms")?,
            }),
            _ => Err(DecodeError::Invalid("change")),
        }
    }
}

/// One part of a batch of changes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Changes<'a> {
    /// The revision that the watcher reaches with the batch. Only meaningful in the last part.
    pub revision: Revision,
    /// Whether the batch is a full state that replaces the watcher's current one. Its rows must be applied in
    /// order: they can repeat a hold, or end one that is known or unknown.
    pub is_initial_state: bool,
    /// Whether this is the last part. An incomplete batch must be discarded.
    pub is_complete: bool,
    /// The changes, in order. Empty in a progress notification.
    pub rows: Rows<'a, Change<'a>>,
}

impl<'a> Changes<'a> {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.revision.0);
        out.put_bool(self.is_initial_state);
        out.put_bool(self.is_complete);
        self.rows.put(out);
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> DecodeResult<Changes<'a>> {
        Ok(Changes {
            revision: Revision(reader.u64("revision")?),
            is_initial_state: reader.bool("is_initial_state")?,
            is_complete: reader.bool("is_complete")?,
            rows: Rows::read(reader, WATCH_ROWS_MAX, "changes")?,
        })
    }
}
