//! Table snapshots: a canonical encoding of the state, written incrementally while entries are applied
//! (`docs/design/snapshots.md`).
//!
//! A snapshot is a sequence of items, each prefixed with a `u32` length. Integers are little-endian. Strings
//! and values are prefixed with a `u16` length. The items are, in order:
//!
//! - **Header**: feature level u16, epoch u16, applied u64, digest u64, last reap seq u64, last promotion seq
//!   u64, cell time u64, `wall_ms` u64, 13 limits u32, ended key
//!   count u32, session count u32, lock count u32, marker count u64 (only at the test level), hash of the
//!   preceding fields u64.
//! - **Members**: empty for the bootstrap membership. Otherwise highest node id u16, count u16, and for each
//!   member by id: node u16, incarnation (16 bytes), voter u8, peer address, client address.
//! - **Policy**: empty if there is none. Otherwise version u64, staged length u32, the staged bytes, and the
//!   encoded policy unless the version is 0.
//! - **Routes**: empty if there are none. Otherwise token offset u64, and for each row by namespace:
//!   namespace, cell u16, generation u64, state (as in `docs/reference/protocol.md`), adoption revision u64,
//!   sweep cursor.
//! - **Grace**: empty if all durations are 0. Otherwise the grace periods and then the longest leases, each
//!   as: default u32, count u16, and for each exception by namespace: namespace, milliseconds u32.
//! - **Ended keys**, oldest first: seq u64, key hash (16 bytes), namespace hash u64, due time u64, token u64,
//!   reason u8.
//! - **Sessions**, by id: id u64, client id, `ttl_ms` u32, hashed nonce (16 bytes), principal name,
//!   `silence_ms` u32, highest u64,
//!   ended u8 (if set: reason u8, reap seq u64), gap count u16, each gap u64, result count u32, and for each
//!   result: id u64, fingerprint u64, kind u8 and its fields. A proxied session, and no other, ends with
//!   changes u32.
//! - **Locks**, by name: name, promotion seq u64 (0 if none), hold count u32, wait count u32.
//!
//! Each lock is followed by its holds and waits:
//!
//! - **Holds**, in grant order: session u64, acquire id u64, fingerprint u64, permits u16, token u64, fence
//!   u64, slot u16, `since_ms` u64, value, seen u8.
//! - **Waits**, in queue order: session u64, acquire id u64, fingerprint u64, permits u16, value, timeout
//!   u64, position u32, enqueue index u64, `since_ms` u64.
//!
//! A hold or wait with terms continues with: 3 options u32, grant time u64, release requested u8, end of the
//! delay u64 (0 unless it is one), lease u8 (if set: key hash, owner, `ttl_ms` u32, expiry u64, confirmed
//! u8).
//!
//! Result kinds are 1 timed out, 2 cancelled, 3 lost (followed by token u64 and reason u8), 4 done, 5
//! stale token and 6 moved (followed by cell u16 and generation u64).
//!
//! The loader rebuilds claims from the holds and waits, and the reap and promotion queues from the sequence
//! numbers. Equal states encode to equal bytes regardless of their history, and the bytes fully determine the
//! state.

mod arena;
mod item;
mod keys;
mod loader;
mod originals;
mod prefetch;
pub(super) mod restore;
mod writer;

use std::fmt;

use lockstep_wire::DecodeError;

pub use loader::{LockLoader, SessionLoader, TableLoader};
pub(crate) use writer::SnapshotWriter;

/// An error from loading a table snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotError {
    /// An item is malformed.
    Decode(DecodeError),
    /// The snapshot's limits differ from the cell's.
    LimitsMismatch,
    /// The named field is inconsistent with earlier items.
    Inconsistent(&'static str),
    /// Bytes follow the last item.
    Trailing,
    /// The snapshot is truncated.
    Incomplete,
    /// The digest of the loaded state does not match the header.
    DigestMismatch {
        /// The digest in the header.
        recorded: u64,
        /// The digest of the loaded state.
        loaded: u64,
    },
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotError::Decode(error) => write!(f, "malformed snapshot item: {error}"),
            SnapshotError::LimitsMismatch => f.write_str("snapshot limits differ from the cell's limits"),
            SnapshotError::Inconsistent(field) => {
                write!(f, "snapshot field `{field}` is inconsistent with earlier items")
            }
            SnapshotError::Trailing => f.write_str("trailing bytes after the snapshot"),
            SnapshotError::Incomplete => f.write_str("snapshot is truncated"),
            SnapshotError::DigestMismatch { recorded, loaded } => {
                write!(f, "snapshot digest mismatch: expected {recorded:016x}, computed {loaded:016x}")
            }
        }
    }
}

impl std::error::Error for SnapshotError {}

impl From<DecodeError> for SnapshotError {
    fn from(error: DecodeError) -> SnapshotError {
        SnapshotError::Decode(error)
    }
}
