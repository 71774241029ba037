//! WAL record kinds, shared by the core, the WAL and the shard.
//!
//! The codes are part of the on-disk format. The record layout is defined in `lockstep-wal`.

use crate::cursor::DecodeResult;
use crate::field::{self, Field};
use crate::{NodeId, Quarantine};

/// The kind of a WAL record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordKind {
    /// A Raft entry at `(term, index)`. A cell's indexes are contiguous.
    Entry,
    /// The current term and a [`HardStatePayload`]. `index` is a lower bound on the commit index.
    /// The latest record wins.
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

/// The payload of a [`RecordKind::HardState`] record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HardStatePayload {
    /// The vote in the record's term: a `u16` node id, or 0 for none.
    pub vote: Option<NodeId>,
    /// A third byte, which only a quarantined replica writes.
    pub quarantine: Option<Quarantine>,
}

impl HardStatePayload {
    /// Appends the payload to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.vote.unwrap_or_default().put(out);
        if let Some(quarantine) = self.quarantine {
            quarantine.put(out);
        }
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn decode(payload: &[u8]) -> DecodeResult<HardStatePayload> {
        let (vote, rest) = payload.split_at(payload.len().min(size_of::<u16>()));
        let vote: NodeId = field::decode(vote, "vote")?;
        let quarantine = if rest.is_empty() { None } else { Some(field::decode(rest, "quarantine")?) };
        Ok(HardStatePayload { vote: (vote.0 != 0).then_some(vote), quarantine })
    }
}
