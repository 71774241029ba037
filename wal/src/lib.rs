//! A sans-io write-ahead log with group commit, segment recycling and crash recovery. See
//! `docs/design/wal.md`.
//!
//! Every record reported as durable is recovered in order, and recovery never invents records. Payloads are
//! opaque. The crate uses no I/O, clocks, threads or randomness: [`disk`] defines the driver interface and
//! [`layout`] the on-disk format.
//!
//! # Usage
//!
//! 1. Call [`format()`] once. Optionally, use [`Log::restore`] to seed a cell from a snapshot before the
//!    first start.
//! 2. At each start, call [`lock_directory`], then [`Log::open`] per shard and [`load_snapshot`] per cell.
//! 3. In the shard loop, append records, drive [`Log::poll_op`] and [`Log::on_disk_done`], and check
//!    [`Log::durable`].
//! 4. For each cell in [`Log::snapshots_due`], call [`Log::begin_snapshot`], pass chunks to
//!    [`Log::write_snapshot`] as [`Log::poll_snapshot`] requests them, and then append the snapshot record.

mod batch;
mod bytes;
mod catalog;
mod catch_up;
mod cell_index;
mod chunk;
mod decision;
pub mod disk;
mod error;
mod format;
mod holes;
pub mod layout;
mod log;
#[cfg(feature = "memory")]
pub mod memory;
mod preallocation;
mod record;
mod recovered;
mod recovery;
mod restore;
mod retention;
mod scan;
mod sector;
mod snapshot;
mod snapshot_read;
mod superblock;

pub use catch_up::{ReadDone, ReadId, ReadOutcome, ReadsFull};
pub use chunk::{
    SnapshotFileError, SnapshotInspection, encode_snapshot_chunk, inspect_snapshot, load_snapshot,
    peek_snapshot_header,
};
pub use error::{Damage, RecordLocation, RecoveryError};
pub use format::format;
pub use lockstep_wire::{RecordKind, SnapshotId};
pub use log::{AppendError, Failure, Log};
pub use preallocation::AllocationError;
pub use record::{CARRIED_KINDS, LoggedRecord, Lsn, Record};
pub use recovered::{RecoveredCells, RecoveredRecords};
pub use recovery::{
    Inspection, SegmentInspection, SegmentState, inspect, lock_directory, salvage, sealed_segments,
};
pub use retention::RECOMMENDED_SEGMENTS;
pub use scan::Visitor;
pub use snapshot::{DiskUsage, SnapshotDone, SnapshotOutcome};
pub use superblock::Superblock;
