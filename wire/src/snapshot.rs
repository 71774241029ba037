//! Messages that transfer snapshots to followers and backup clients (`docs/design/snapshots.md`).
//!
//! Snapshots with the same index and term are byte-identical on all members, so a transfer can resume from a
//! different member.

use std::fmt;

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::field::{Field, arbitrary_bytes};
use crate::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use crate::rng::Rng;
use crate::{LogIndex, Term};

structs! {
    /// Identifies a snapshot by its last included entry.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct SnapshotId {
        /// The last included index.
        pub index: LogIndex = "snapshot.index",
        /// That entry's term.
        pub term: Term = "snapshot.term",
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (term {})", self.index, self.term)
    }
}

/// A snapshot chunk sent to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotChunk<'a> {
    /// The leader's term.
    pub term: Term,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Zero-based chunk number.
    pub chunk: u32,
    /// Whether this is the last chunk.
    pub is_last: bool,
    /// The contents. Every chunk except the last has the maximum size.
    pub bytes: &'a [u8],
}

impl<'a> Field<'a> for SnapshotChunk<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.term.0);
        let SnapshotChunk { snapshot, chunk, is_last, bytes, .. } = *self;
        BackupChunk { snapshot, chunk, is_last, bytes }.put(out);
    }

    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<SnapshotChunk<'a>> {
        let term = Term(reader.u64("term")?);
        let BackupChunk { snapshot, chunk, is_last, bytes } = BackupChunk::read(reader, "chunk")?;
        Ok(SnapshotChunk { term, snapshot, chunk, is_last, bytes })
    }

    fn arbitrary(rng: &mut Rng) -> Self {
        let BackupChunk { snapshot, chunk, is_last, bytes } = BackupChunk::arbitrary(rng);
        SnapshotChunk { term: Term::arbitrary(rng), snapshot, chunk, is_last, bytes }
    }
}

/// A snapshot chunk sent to a backup client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupChunk<'a> {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Zero-based chunk number.
    pub chunk: u32,
    /// Whether this is the last chunk.
    pub is_last: bool,
    /// The contents. Every chunk except the last has the maximum size.
    pub bytes: &'a [u8],
}

impl<'a> Field<'a> for BackupChunk<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.snapshot.put(out);
        out.put_u32(self.chunk);
        out.put_bool(self.is_last);
        out.put_u32(u32::try_from(self.bytes.len()).expect("chunk length fits in u32"));
        out.put(self.bytes);
    }

    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<BackupChunk<'a>> {
        let snapshot = SnapshotId::read(reader, "snapshot")?;
        let chunk = reader.u32("chunk")?;
        let is_last = reader.bool("is_last")?;
        // Chunks are too large for the usual `u16` length prefix.
        let count = reader.u32("bytes")? as usize;
        if count > SNAPSHOT_CHUNK_BYTES_MAX {
            return Err(DecodeError::TooLarge("bytes"));
        }
        if !is_last && count < SNAPSHOT_CHUNK_BYTES_MAX {
            return Err(DecodeError::Invalid("bytes"));
        }
        Ok(BackupChunk { snapshot, chunk, is_last, bytes: reader.take(count, "bytes")? })
    }

    fn arbitrary(rng: &mut Rng) -> Self {
        let bytes = arbitrary_bytes(rng, SNAPSHOT_CHUNK_BYTES_MAX);
        let is_last = bytes.len() < SNAPSHOT_CHUNK_BYTES_MAX || rng.percent(50);
        BackupChunk { snapshot: SnapshotId::arbitrary(rng), chunk: u32::arbitrary(rng), is_last, bytes }
    }
}

variants! {
    /// A follower's state in a snapshot transfer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum SnapshotOutcome: u8 as "outcome" {
        /// The follower has all chunks before `chunk`. After a restart it starts again at 0.
        NeedChunk {
            /// The next chunk to send.
            chunk: u32,
        } = 0,
        /// The follower installed the snapshot, or has already committed all entries that it covers.
        Installed = 1,
        /// The follower's disk is full or it cannot load the snapshot. The leader should retry later.
        Rejected = 2,
        /// The follower's copy of this snapshot is corrupt. It needs this snapshot or a newer one.
        Missing = 3,
    }
}

structs! {
    /// A follower's reply in a snapshot transfer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct SnapshotReply {
        /// The follower's term.
        pub term: Term,
        /// The snapshot.
        pub snapshot: SnapshotId,
        /// The state of the transfer.
        pub outcome: SnapshotOutcome,
    }
}
