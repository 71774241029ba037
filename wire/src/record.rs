//! WAL record kinds, shared by the core, the WAL and the shard.
//!
//! The codes are part of the on-disk format. The record layout is defined in `lockstep-wal`.

/// The kind of a WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordKind {
    /// A Raft entry at `(term, index)`. A cell's indexes are contiguous.
    Entry,
    /// The current term and vote (a `u16` node id, or 0 for none). The latest record wins.
    HardState,
    /// Discards the cell's entries from `index` on. No other record truncates. An index at or below the first
    /// entry empties the log, and an installed snapshot's record may follow.
    Truncate,
    /// A durable snapshot covers the log through `(term, index)`. The latest record wins, and the previous
    /// snapshot is retained.
    Snapshot,
    /// The initial membership, written once. See [`crate::peer::Manifest`].
    Manifest,
    /// Every member has confirmed the manifest.
    Bootstrapped,
    /// The replica was removed from its cell. All other records of the cell are void.
    Retired,
}

impl RecordKind {
    /// Returns the on-disk code.
    pub fn code(self) -> u8 {
        match self {
            RecordKind::Entry => 1,
            RecordKind::HardState => 2,
            RecordKind::Truncate => 3,
            RecordKind::Snapshot => 4,
            RecordKind::Manifest => 5,
            RecordKind::Bootstrapped => 6,
            RecordKind::Retired => 7,
        }
    }

    /// Returns the kind with this code, if any.
    pub fn from_code(code: u8) -> Option<RecordKind> {
        match code {
            1 => Some(RecordKind::Entry),
            2 => Some(RecordKind::HardState),
            3 => Some(RecordKind::Truncate),
            4 => Some(RecordKind::Snapshot),
            5 => Some(RecordKind::Manifest),
            6 => Some(RecordKind::Bootstrapped),
            7 => Some(RecordKind::Retired),
            _ => None,
        }
    }
}
