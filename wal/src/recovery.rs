//! Locking, inspecting and recovering a data directory.
//!
//! Recovery modifies nothing until the whole log has been verified. It then zeroes any torn write, repairs
//! the headers of spares, and removes staging files and unretained snapshots. These steps are idempotent and
//! need no free space. Last, it fills the segments' holes, as far as there is space. `decision` classifies damage.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use lockstep_wire::{CellId, CellSet, SnapshotId};

use crate::batch::{Remains, claimed_extent_bytes};
use crate::catalog::Catalog;
use crate::disk::{DiskError, FileName, SegmentSequence, ShardId, Storage, StorageRead};
use crate::error::RecoveryError;
use crate::holes::Holes;
use crate::layout::{BATCH_BYTES_MAX, BLOCK_BYTES};
use crate::log::{Log, Recovered};
use crate::record::Lsn;
use crate::scan::{DamagedLastBatch, Scan, Visitor, scan};
use crate::snapshot::{Snapshots, StoredSnapshot};
use crate::superblock::{SegmentHeader, Superblock};

/// Summary of a shard's on-disk log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The oldest segment.
    pub oldest: SegmentSequence,
    /// The tail segment.
    pub newest: SegmentSequence,
    /// End offset of the valid batches in the tail segment.
    pub end_offset: u64,
    /// LSN of the last record, or 0 if there is none.
    pub last_lsn: Lsn,
    /// Number of fully or partly prepared segments after the tail.
    pub spares: usize,
    /// Whether a partly written batch starts at `end_offset`. Opening the log discards it.
    pub is_torn: bool,
    /// Whether [`salvage`] skipped a damaged batch at `end_offset`. Otherwise, such a batch is an error.
    pub has_damaged_last_batch: bool,
    /// All segments, oldest first.
    pub segments: Vec<SegmentInspection>,
    /// Each cell's retained snapshots, newest first. Their files are not checked.
    pub snapshots: BTreeMap<CellId, Vec<SnapshotId>>,
    /// The retired cells, whose other records are void.
    pub retired: CellSet,
}

/// Summary of an on-disk segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentInspection {
    /// The sequence number.
    pub sequence: SegmentSequence,
    /// The lifecycle state.
    pub state: SegmentState,
    /// End offset of the batches.
    pub end_offset: u64,
    /// Number of batches, including the seal.
    pub batches: u64,
    /// Number of records.
    pub records: u64,
}

/// The lifecycle state of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentState {
    /// Sealed and no longer needed.
    Retired,
    /// Closed to writes but still needed.
    Sealed,
    /// Currently being appended to.
    Tail,
    /// Fully or partly prepared for future use.
    Spare,
}

impl Inspection {
    /// The file of the tail segment, in which the log of `shard` ends at `end_offset`.
    pub fn tail_file(&self, shard: ShardId) -> FileName {
        FileName::Segment { shard, sequence: self.newest }
    }

    fn from_scan(scan: &Scan) -> Inspection {
        let retained = |cell: CellId| scan.catalog.retained(cell).newest_first().collect();
        Inspection {
            oldest: scan.catalog.oldest(),
            newest: scan.tail.position.segment,
            end_offset: scan.tail.position.offset,
            last_lsn: scan.last_lsn,
            spares: scan.spares.len(),
            is_torn: scan.remains == Remains::Torn,
            has_damaged_last_batch: matches!(scan.remains, Remains::Damaged { .. }),
            segments: scan.segments.clone(),
            snapshots: scan.catalog.cells().map(|cell| (cell, retained(cell))).collect(),
            retired: scan.catalog.retired_cells(),
        }
    }
}

/// Locks a formatted directory and returns its superblock. Call before [`Log::open`].
///
/// # Errors
///
/// Fails if the directory is in use or has no valid superblock, or on an I/O error.
pub fn lock_directory(storage: &mut dyn Storage) -> Result<Superblock, RecoveryError> {
    storage.lock().map_err(RecoveryError::disk(None))?;
    let superblock = Superblock::load(storage)?;
    // Remove a marker left by a format that was interrupted before its last step. It could otherwise permit
    // reformatting.
    let files = storage.list().map_err(RecoveryError::disk(None))?;
    if files.iter().any(|(file, _)| *file == FileName::FormatMarker) {
        storage.remove(FileName::FormatMarker).map_err(RecoveryError::disk(Some(FileName::FormatMarker)))?;
        storage.sync_directory().map_err(RecoveryError::disk(None))?;
    }
    Ok(superblock)
}

/// Verifies a shard's whole log and passes every record to `visitor`, without writing.
///
/// # Errors
///
/// Fails if the log is corrupt, incomplete or unreadable.
pub fn inspect(
    storage: &mut dyn StorageRead,
    superblock: &Superblock,
    shard: ShardId,
    visitor: &mut Visitor<'_>,
) -> Result<Inspection, RecoveryError> {
    Ok(Inspection::from_scan(&scan(storage, superblock, shard, DamagedLastBatch::Reject, visitor)?))
}

/// Like [`inspect`], but ends the log before a damaged last batch.
///
/// That batch may have been acknowledged, so a replica must not resume from the result. It is only suitable
/// for a backup, whose restore waits for the holders that it may not know.
///
/// # Errors
///
/// Fails like [`inspect`], except with [`RecoveryError::LastBatchDamaged`].
pub fn salvage(
    storage: &mut dyn StorageRead,
    superblock: &Superblock,
    shard: ShardId,
    visitor: &mut Visitor<'_>,
) -> Result<Inspection, RecoveryError> {
    Ok(Inspection::from_scan(&scan(storage, superblock, shard, DamagedLastBatch::Drop, visitor)?))
}

/// Lists the shard's segments that precede one with a batch. They are sealed, because a segment's first batch
/// is written only after the previous seal is durable. May omit sealed segments if the log is damaged.
///
/// # Errors
///
/// Fails if the directory or a segment cannot be read.
pub fn sealed_segments(storage: &mut dyn StorageRead, shard: ShardId) -> Result<Vec<FileName>, DiskError> {
    let is_own_segment =
        |file: &FileName| matches!(file, FileName::Segment { shard: owner, .. } if *owner == shard);
    let mut segments: Vec<_> = storage.list()?.into_iter().filter(|(file, _)| is_own_segment(file)).collect();
    segments.sort_unstable();
    let mut block = [0; BLOCK_BYTES];
    while let Some((file, bytes)) = segments.pop() {
        let FileName::Segment { sequence, .. } = file else { continue };
        if bytes < 2 * BLOCK_BYTES as u64 {
            continue;
        }
        storage.read(file, BLOCK_BYTES as u64, &mut block)?;
        if claimed_extent_bytes(&block, sequence).is_some() {
            break;
        }
    }
    Ok(segments.into_iter().map(|(file, _)| file).collect())
}

impl Log {
    /// Recovers a shard's log and opens it for appending.
    ///
    /// `visitor` receives all records in order, including truncations, which it must apply itself. `salt`
    /// must be a fresh random value for each start.
    ///
    /// # Errors
    ///
    /// Fails if the log is corrupt or incomplete, or on an I/O error. The caller must then discard the
    /// records already visited.
    pub fn open(
        storage: &mut dyn Storage,
        superblock: &Superblock,
        shard: ShardId,
        salt: u64,
        visitor: &mut Visitor<'_>,
    ) -> Result<(Log, Inspection), RecoveryError> {
        sync_before_reading(storage, shard)?;
        let mut scan = scan(storage, superblock, shard, DamagedLastBatch::Reject, visitor)?;
        let inspection = Inspection::from_scan(&scan);
        zero_after_tail(storage, superblock, shard, &scan)?;
        let spares = repair_spares(storage, superblock, shard, &scan)?;
        let stored = prune_snapshots(storage, &mut scan.catalog)?;
        let holes = Holes::fill_all(storage, shard, scan.tail.position)?;
        let recovered = Recovered {
            catalog: scan.catalog,
            tail: scan.tail,
            last_lsn: scan.last_lsn,
            announced_oldest: scan.announced_oldest,
            spares,
            holes,
            snapshots: Snapshots::with_stored(stored),
        };
        let mut log = Log::from_recovered(*superblock, shard, salt, recovered);
        log.update_snapshot_interval(storage.free_bytes().map_err(RecoveryError::disk(None))?);
        Ok((log, inspection))
    }
}

/// After a kill, batches and directory entries may be visible without being durable. Sync them first, because
/// recovery reports everything it reads as durable.
fn sync_before_reading(storage: &mut dyn Storage, shard: ShardId) -> Result<(), RecoveryError> {
    for (file, _) in storage.list().map_err(RecoveryError::disk(None))? {
        match file {
            FileName::Segment { shard: owner, .. } if owner == shard => {
                storage.sync(file).map_err(RecoveryError::disk(Some(file)))?;
            }
            FileName::Segment { .. }
            | FileName::Staging { .. }
            | FileName::Snapshot { .. }
            | FileName::SnapshotStaging { .. }
            | FileName::Superblock
            | FileName::SuperblockStaging
            | FileName::FormatMarker => {}
        }
    }
    storage.sync_directory().map_err(RecoveryError::disk(None))
}

/// Zeroes the largest range that a torn batch can occupy, so that its remains cannot be mistaken for a later
/// batch, or for the new sectors of the next write.
fn zero_after_tail(
    storage: &mut dyn Storage,
    superblock: &Superblock,
    shard: ShardId,
    scan: &Scan,
) -> Result<(), RecoveryError> {
    let file = FileName::Segment { shard, sequence: scan.tail.position.segment };
    let offset = scan.tail.position.offset;
    let left = superblock.segment_bytes - offset;
    let mut extent = vec![0; usize::try_from(left).map_or(BATCH_BYTES_MAX, |left| left.min(BATCH_BYTES_MAX))];
    storage.read(file, offset, &mut extent).map_err(RecoveryError::disk(Some(file)))?;
    if extent.iter().all(|byte| *byte == 0) {
        return Ok(());
    }
    // Skip the holes, for which the disk may have no space.
    let end = offset + extent.len() as u64;
    let holes = storage.holes(file).map_err(RecoveryError::disk(Some(file)))?;
    let mut from = offset;
    for hole in holes.into_iter().chain(iter::once(end..end)) {
        let len = usize::try_from(hole.start.min(end).saturating_sub(from)).expect("within the extent");
        if len > 0 {
            storage.write_zeros(file, from, len).map_err(RecoveryError::disk(Some(file)))?;
        }
        from = from.max(hole.end);
    }
    storage.sync(file).map_err(RecoveryError::disk(Some(file)))
}

/// Turns the segments after the tail into spares and removes unusable ones. Returns the number of spares.
fn repair_spares(
    storage: &mut dyn Storage,
    superblock: &Superblock,
    shard: ShardId,
    scan: &Scan,
) -> Result<usize, RecoveryError> {
    let mut ready = 0;
    let mut expected = scan.tail.position.segment.next();
    let mut removed_any = scan.has_staging;
    for spare in &scan.spares {
        let file = FileName::Segment { shard, sequence: spare.sequence };
        let is_usable = spare.sequence == expected
            && spare.bytes == superblock.segment_bytes
            && (spare.has_header || write_header(storage, superblock, shard, spare.sequence)?);
        if !is_usable {
            storage.remove(file).map_err(RecoveryError::disk(Some(file)))?;
            removed_any = true;
            continue;
        }
        ready += 1;
        expected = expected.next();
    }
    if scan.has_staging {
        let file = FileName::Staging { shard };
        storage.remove(file).map_err(RecoveryError::disk(Some(file)))?;
    }
    if removed_any {
        storage.sync_directory().map_err(RecoveryError::disk(None))?;
    }
    Ok(ready)
}

/// Returns `false` if the header's block is a hole, and the disk is full.
fn write_header(
    storage: &mut dyn Storage,
    superblock: &Superblock,
    shard: ShardId,
    sequence: SegmentSequence,
) -> Result<bool, RecoveryError> {
    let file = FileName::Segment { shard, sequence };
    let mut block = [0; BLOCK_BYTES];
    SegmentHeader::new(superblock, shard, sequence).encode(&mut block);
    match storage.write_durable(file, 0, &block) {
        Err(DiskError::NoSpace) => Ok(false),
        result => result.map(|()| true).map_err(RecoveryError::disk(Some(file))),
    }
}

/// Removes unretained and partly written snapshots of this log's cells, and returns the remaining files. A
/// missing previous snapshot is dropped from the catalog. A missing newest snapshot is reported when the
/// caller loads it.
fn prune_snapshots(
    storage: &mut dyn Storage,
    catalog: &mut Catalog,
) -> Result<BTreeMap<CellId, Vec<StoredSnapshot>>, RecoveryError> {
    let cells: BTreeSet<CellId> = catalog.cells().collect();
    let mut stored = BTreeMap::<CellId, Vec<StoredSnapshot>>::new();
    let mut removed_any = false;
    for (file, bytes) in storage.list().map_err(RecoveryError::disk(None))? {
        match file {
            FileName::Snapshot { cell, index } if catalog.retained(cell).contains(index) => {
                stored.entry(cell).or_default().push(StoredSnapshot { index, bytes });
            }
            FileName::Snapshot { cell, .. } | FileName::SnapshotStaging { cell } if cells.contains(&cell) => {
                storage.remove(file).map_err(RecoveryError::disk(Some(file)))?;
                removed_any = true;
            }
            // The cell belongs to another shard or has no records.
            FileName::Snapshot { .. } | FileName::SnapshotStaging { .. } => {}
            FileName::Segment { .. }
            | FileName::Staging { .. }
            | FileName::Superblock
            | FileName::SuperblockStaging
            | FileName::FormatMarker => {}
        }
    }
    if removed_any {
        storage.sync_directory().map_err(RecoveryError::disk(None))?;
    }
    for cell in cells {
        let cell_files = stored.get(&cell);
        catalog.retain_previous_if(cell, |index| {
            cell_files.is_some_and(|stored| stored.iter().any(|stored| stored.index == index))
        });
    }
    Ok(stored)
}
