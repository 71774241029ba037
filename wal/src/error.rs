//! Errors from formatting or recovering a data directory.
//!
//! A failed recovery leaves all data needed for another attempt intact. Corruption is not repaired: the
//! operator must replace the replica.

use std::fmt;

use lockstep_wire::{CellId, LogIndex};

use crate::disk::{DiskError, FileName, SegmentSequence, ShardId};
use crate::record::{Lsn, Record};

/// Identifies a record in an error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordLocation {
    /// The record's position in the shard's log.
    pub lsn: Lsn,
    /// The owning cell.
    pub cell: CellId,
    /// The record's log index.
    pub index: LogIndex,
}

impl RecordLocation {
    pub(crate) fn new(lsn: Lsn, record: &Record<'_>) -> RecordLocation {
        RecordLocation { lsn, cell: record.cell, index: record.index }
    }
}

/// The location of corrupt data in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file.
    pub file: FileName,
    /// Byte offset of the damaged batch.
    pub offset: u64,
    /// The last valid entry that precedes the damage. Other records are not named, because their index is
    /// not a position in the cell's log.
    pub after: Option<RecordLocation>,
    /// The first valid entry that follows the damage, or the record that is inconsistent.
    pub before: Option<RecordLocation>,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at offset {}", self.file, self.offset)?;
        if let Some(record) = self.after {
            write!(f, ", after cell {} index {} (lsn {})", record.cell, record.index, record.lsn)?;
        }
        if let Some(record) = self.before {
            write!(f, ", before cell {} index {} (lsn {})", record.cell, record.index, record.lsn)?;
        }
        Ok(())
    }
}

/// An error that prevents a data directory from being formatted or opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryError {
    /// There is no superblock.
    NotFormatted,
    /// The directory cannot be formatted because it contains Lockstep files.
    AlreadyFormatted {
        /// One of the existing files.
        file: FileName,
    },
    /// Both superblock copies are corrupt.
    SuperblockDamaged,
    /// Both superblock copies are valid, but they differ.
    SuperblocksDiffer,
    /// The directory uses another format version.
    UnsupportedVersion {
        /// The file.
        file: FileName,
        /// The version found.
        version: u32,
    },
    /// The shard count, cell count or segment size is invalid.
    BadGeometry {
        /// The violated constraint.
        reason: &'static str,
    },
    /// The directory is formatted, but a shard has no segments. This can indicate an unmounted disk.
    NoSegments {
        /// The affected shard.
        shard: ShardId,
    },
    /// A required segment is missing.
    SegmentMissing {
        /// The segment file.
        file: FileName,
    },
    /// A required segment has an invalid header.
    BadSegmentHeader {
        /// The segment file.
        file: FileName,
    },
    /// A required segment does not have the formatted size.
    SegmentLength {
        /// The segment file.
        file: FileName,
        /// The actual size.
        bytes: u64,
    },
    /// A corrupt batch is followed by later batches, so it is not a torn write.
    Corrupt(Damage),
    /// The last batch is corrupt in a way that a torn write does not explain, so it may have been
    /// acknowledged. Wide damage can also hide later batches. [`salvage`](crate::salvage) can read the log up
    /// to the damage.
    LastBatchDamaged {
        /// The batch's location.
        damage: Damage,
        /// Byte offset of the first damaged sector in the file.
        sector: u64,
    },
    /// A batch has a valid checksum, but this log did not write it at that position.
    Foreign(Damage),
    /// A batch is malformed, or a cell has a gap within its entries or after its newest snapshot.
    Inconsistent(Damage),
    /// A reader of a running node's log met a different error in each attempt, so none is evidence of damage.
    KeepsChanging,
    /// The disk failed.
    Disk {
        /// The affected file, or `None` for the directory.
        file: Option<FileName>,
        /// The cause.
        error: DiskError,
    },
}

impl RecoveryError {
    pub(crate) fn disk(file: Option<FileName>) -> impl Fn(DiskError) -> RecoveryError {
        move |error| RecoveryError::Disk { file, error }
    }

    pub(crate) fn segment_missing(shard: ShardId, sequence: SegmentSequence) -> RecoveryError {
        RecoveryError::SegmentMissing { file: FileName::Segment { shard, sequence } }
    }
}

impl fmt::Display for RecoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const REMEDY: &str = "nothing was changed. Keep this directory, and repair the disk, or replace this \
            node if the other members have a majority; see docs/ops/runbook.md#a-disk-fails-or-data-is-corrupt";
        match self {
            RecoveryError::NotFormatted => f.write_str("the data directory is not formatted (no superblock)"),
            RecoveryError::AlreadyFormatted { file } => {
                write!(f, "the data directory is not empty (found {file}) and will not be formatted again")
            }
            RecoveryError::SuperblockDamaged => {
                write!(f, "both copies of the superblock are damaged; {REMEDY}")
            }
            RecoveryError::SuperblocksDiffer => {
                write!(f, "the two copies of the superblock are intact but differ; {REMEDY}")
            }
            RecoveryError::UnsupportedVersion { file, version } => {
                write!(f, "{file} has unsupported format version {version}")
            }
            RecoveryError::BadGeometry { reason } => f.write_str(reason),
            RecoveryError::NoSegments { shard } => {
                write!(
                    f,
                    "shard {shard} is formatted but has no segments; check that the right disk is mounted, and \
                     see docs/ops/runbook.md"
                )
            }
            RecoveryError::SegmentMissing { file } => write!(f, "{file} is missing; {REMEDY}"),
            RecoveryError::BadSegmentHeader { file } => {
                write!(f, "the header of {file} is damaged; {REMEDY}")
            }
            RecoveryError::SegmentLength { file, bytes } => {
                write!(f, "{file} is {bytes} bytes long, which is not the formatted segment size; {REMEDY}")
            }
            RecoveryError::Corrupt(damage) => write!(f, "the log is damaged: {damage}; {REMEDY}"),
            RecoveryError::LastBatchDamaged { damage, sector } => write!(
                f,
                "the log is damaged: {damage}. No valid batch follows, but a torn write does not explain the \
                 sector at offset {sector}, so the damage may hide acknowledged writes; {REMEDY}"
            ),
            RecoveryError::Foreign(damage) => {
                write!(f, "the log contains a misplaced batch: {damage}; {REMEDY}")
            }
            RecoveryError::Inconsistent(damage) => write!(f, "the log is inconsistent: {damage}; {REMEDY}"),
            RecoveryError::KeepsChanging => f.write_str(
                "the log changed during every attempt to read it; try again when the node is less busy",
            ),
            // The lock applies to the whole directory, so omit the file name.
            RecoveryError::Disk { file: _, error: DiskError::Locked } => DiskError::Locked.fmt(f),
            RecoveryError::Disk { file: Some(file), error } => write!(f, "{file}: {error}"),
            RecoveryError::Disk { file: None, error } => write!(f, "data directory: {error}"),
        }
    }
}

impl std::error::Error for RecoveryError {}
