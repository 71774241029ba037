//! A node's simulated disk: latency, errors and injected damage.
//!
//! Synced data survives unless the disk is corrupted or wiped. Snapshot corruption is recoverable from an
//! older snapshot or from the leader.
//!
//! Lost or misdirected synced writes are not modeled, because guarantee 8 excludes them.

use lockstep_core::Directory;
use lockstep_wal::disk::{DiskError, FileName, SegmentSequence, ShardId, Storage, StorageRead};
use lockstep_wal::layout::SECTOR_BYTES;
use lockstep_wal::memory::{Corruption, FaultRates, MemoryDisk};
use lockstep_wal::{Failure, Inspection, RecoveryError, SnapshotFileError, Superblock, format};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, CellSet, Incarnation};

use super::plan::Plan;
use super::schedule::SimTime;
use crate::random::{Purpose, SimRng};

/// Permanent damage to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// A bit flip in the WAL.
    Corruption(Corruption),
    /// The disk was replaced and formatted.
    Wiped,
}

/// The configuration of a move's target.
#[derive(Debug)]
pub(super) struct Contacts {
    pub(super) nodes: Vec<usize>,
    pub(super) is_joining: bool,
}

/// The file `directory`, which is replaced atomically in the background.
#[derive(Debug)]
pub(super) struct DirectoryFile {
    rng: SimRng,
    stored: Vec<u8>,
    /// The last write, which a crash may lose.
    pending: Option<Vec<u8>>,
}

impl DirectoryFile {
    pub(super) fn save(&mut self, directory: &Directory) {
        let mut bytes = Vec::new();
        directory.encode(&mut bytes);
        if let Some(previous) = self.pending.replace(bytes) {
            self.stored = previous;
        }
    }

    pub(super) fn load(&mut self, hosted: CellSet) -> Directory {
        if let Some(last) = self.pending.take().filter(|_| self.rng.percent(60)) {
            self.stored = last;
        }
        Directory::decode(hosted, &self.stored).unwrap_or_else(|| Directory::new(hosted))
    }

    pub(super) fn delete(&mut self) {
        self.stored.clear();
        self.pending = None;
    }
}

#[derive(Debug)]
pub(super) struct Machine {
    /// The cells that the disk is formatted with.
    pub(super) hosted: CellSet,
    pub(super) contacts: Option<Contacts>,
    pub(super) directory_file: DirectoryFile,
    pub(super) disk: MemoryDisk,
    /// Decides crash outcomes and disk faults.
    pub(super) fault_rng: Rng,
    pub(super) identity: SimRng,
    /// Decides the shard count of each disk, and which shard is corrupted.
    sharding: SimRng,
    shards: u16,
    latencies: SimRng,
    latency_mean: u64,
    slow_until: SimTime,
    extra_delay_mean: u64,
    damage: Option<Damage>,
    corrupt_snapshots: Vec<Corruption>,
    incarnation: Incarnation,
    segment_bytes: u64,
}

impl Machine {
    /// Creates a machine with a formatted disk.
    pub(super) fn new(plan: &Plan, index: usize) -> Machine {
        let number = index as u64;
        let mut identity = SimRng::new(plan.seed, Purpose::Identity, number);
        let incarnation = Incarnation(identity.bytes_16());
        let mut sharding = SimRng::new(plan.seed, Purpose::Shards, number);
        let hosted = CellSet::all(plan.cells);
        let (disk, superblock) = formatted(plan, index, hosted, incarnation, &mut sharding);
        let rng = SimRng::new(plan.seed, Purpose::Groups, 1 + number);
        let mut crash = SimRng::new(plan.seed, Purpose::Crash, number);
        let mut machine = Machine {
            hosted,
            contacts: None,
            directory_file: DirectoryFile { rng, stored: Vec::new(), pending: None },
            disk,
            fault_rng: Rng::new(crash.next_u64()),
            identity,
            sharding,
            shards: superblock.shards,
            latencies: SimRng::new(plan.seed, Purpose::Disk, number),
            latency_mean: plan.disk_latency_mean,
            slow_until: 0,
            extra_delay_mean: 0,
            damage: None,
            corrupt_snapshots: Vec::new(),
            incarnation,
            segment_bytes: plan.segment_bytes,
        };
        machine.set_error_rate(plan.disk_error_ppm);
        machine
    }

    pub(super) fn damage(&self) -> Option<Damage> {
        self.damage
    }

    /// Whether a snapshot was ever corrupted, even one that has since been deleted.
    pub(super) fn has_corrupt_snapshot(&self) -> bool {
        !self.corrupt_snapshots.is_empty()
    }

    /// Whether the disk has permanent damage or had a snapshot corrupted.
    pub(super) fn is_damaged(&self) -> bool {
        self.damage.is_some() || self.has_corrupt_snapshot()
    }

    /// The incarnation of the data directory.
    pub(super) fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Flips a bit in the WAL and returns its location, or `None` if no data is eligible.
    pub(super) fn corrupt_log(&mut self) -> Option<Corruption> {
        let shard = ShardId(draw_below(self.shards, &mut self.sharding));
        let corruption = self.disk.corrupt_log(shard, &mut self.fault_rng)?;
        self.damage = Some(Damage::Corruption(corruption));
        Some(corruption)
    }

    /// Flips a bit in a snapshot and returns its location, or `None` if there is no snapshot.
    pub(super) fn corrupt_snapshot(&mut self) -> Option<Corruption> {
        let corruption = self.disk.corrupt_snapshot(&mut self.fault_rng)?;
        self.corrupt_snapshots.push(corruption);
        Some(corruption)
    }

    pub(super) fn segments(&mut self) -> Vec<SegmentSequence> {
        let files = self.disk.list().expect("listing a memory disk cannot fail");
        let sequence = |file| match file {
            FileName::Segment { sequence, .. } => Some(sequence),
            FileName::Staging { .. }
            | FileName::Snapshot { .. }
            | FileName::SnapshotStaging { .. }
            | FileName::Superblock
            | FileName::SuperblockStaging
            | FileName::FormatMarker => None,
        };
        files.into_iter().filter_map(|(file, _)| sequence(file)).collect()
    }

    pub(super) fn cells_with_snapshots(&self) -> CellSet {
        let files = self.disk.clone().list().expect("listing a memory disk cannot fail");
        let cell = |file| if let FileName::Snapshot { cell, .. } = file { Some(cell) } else { None };
        files.into_iter().filter_map(|(file, _)| cell(file)).collect()
    }

    /// Formats the machine as the target of a move.
    pub(super) fn provision(&mut self, plan: &Plan, index: usize, hosted: CellSet, contacts: Contacts) {
        self.hosted = hosted;
        self.contacts = Some(contacts);
        self.replace_disk(plan, index);
        self.set_error_rate(plan.disk_error_ppm);
    }

    /// Replaces the disk and marks the machine as damaged.
    pub(super) fn wipe(&mut self, plan: &Plan, index: usize) {
        self.replace_disk(plan, index);
        self.set_error_rate(plan.disk_error_ppm);
        self.damage = Some(Damage::Wiped);
    }

    /// Installs a formatted disk with error injection disabled.
    pub(super) fn replace_disk(&mut self, plan: &Plan, index: usize) -> Superblock {
        self.incarnation = Incarnation(self.identity.bytes_16());
        let (disk, superblock) = formatted(plan, index, self.hosted, self.incarnation, &mut self.sharding);
        self.directory_file.delete();
        self.disk = disk;
        self.shards = superblock.shards;
        self.damage = None;
        self.corrupt_snapshots.clear();
        superblock
    }

    /// Limits the free space, or removes the limit with `None`.
    pub(super) fn set_free_space(&mut self, bytes: Option<u64>) {
        let capacity = bytes.map_or(u64::MAX, |bytes| self.disk.used_bytes() + bytes);
        self.disk.set_capacity(capacity);
    }

    /// Whether there is no space for another segment.
    pub(super) fn is_full(&mut self) -> bool {
        self.disk.free_bytes().is_ok_and(|free| free < self.segment_bytes)
    }

    /// Whether injected damage accounts for a failed recovery.
    pub(super) fn explains_recovery_error(&self, error: &RecoveryError) -> bool {
        let Some(Damage::Corruption(corruption)) = self.damage else { return false };
        match (corruption.extent, error) {
            (Some(offset), RecoveryError::Corrupt(found)) => {
                (found.file, found.offset) == (corruption.file, offset)
            }
            (Some(offset), RecoveryError::LastBatchDamaged { damage, sector }) => {
                let is_flipped = (*sector..sector + SECTOR_BYTES as u64).contains(&corruption.offset);
                let is_same_batch = (damage.file, damage.offset) == (corruption.file, offset);
                is_flipped && (is_same_batch || may_be_recycled_as(corruption.file, damage.file))
            }
            (None, RecoveryError::BadSegmentHeader { file }) => *file == corruption.file,
            (_, _) => false,
        }
    }

    /// Whether injected damage accounts for a snapshot that failed to load.
    pub(super) fn explains_snapshot_error(&self, error: Option<SnapshotFileError>) -> bool {
        self.corrupt_snapshots.iter().any(|corruption| match error {
            Some(SnapshotFileError::Damaged { file, offset }) => {
                (file, Some(offset)) == (corruption.file, corruption.extent)
            }
            // The flipped bit was in a length field.
            Some(SnapshotFileError::Truncated { file, .. }) => file == corruption.file,
            Some(
                SnapshotFileError::Missing { .. }
                | SnapshotFileError::Foreign { .. }
                | SnapshotFileError::Disk { .. },
            )
            | None => false,
        })
    }

    /// Whether injected damage accounts for a halt: a sole member has no usable snapshot.
    pub(super) fn explains_halt(&self, reason: &str) -> bool {
        let is_corrupt = |cell: CellId| {
            let is_of_cell = |corruption: &Corruption| match corruption.file {
                FileName::Snapshot { cell: owner, .. } => owner == cell,
                _ => false,
            };
            self.corrupt_snapshots.iter().any(is_of_cell)
        };
        let parts = reason.strip_prefix("cell ").and_then(|rest| rest.split_once(": snapshot "));
        parts.is_some_and(|(cell, rest)| {
            cell.parse().is_ok_and(|cell| is_corrupt(CellId(cell)))
                && rest.contains("cannot be loaded, and this node knows no other member")
        })
    }

    /// Whether the corruption is in a segment that recovery has read. `recovered` is indexed by shard.
    pub(super) fn must_fail_recovery(&self, recovered: &[Inspection]) -> bool {
        let Some(Damage::Corruption(Corruption {
            file: FileName::Segment { shard, sequence },
            extent: Some(_),
            ..
        })) = self.damage
        else {
            return false;
        };
        sequence >= recovered[usize::from(shard.0)].oldest
    }

    /// Whether an injected I/O error or corruption accounts for a WAL failure.
    pub(super) fn explains_failure(&self, failure: &Failure, has_met_error: bool) -> bool {
        match (failure, self.damage) {
            (Failure::Disk { error: DiskError::Io(_), .. }, _) => has_met_error,
            (Failure::Damaged(found), Some(Damage::Corruption(corruption))) => {
                found.file == corruption.file && Some(found.offset) == corruption.extent
            }
            // Nothing else may stop the log, not even a full disk.
            (Failure::Disk { .. } | Failure::Damaged(_), _) => false,
        }
    }

    /// Sets the failure rate of reads, writes and syncs.
    pub(super) fn set_error_rate(&mut self, ppm: u32) {
        self.disk.set_rates(FaultRates {
            write_error_ppm: ppm,
            sync_error_ppm: ppm,
            read_error_ppm: ppm,
            ..FaultRates::default()
        });
    }

    pub(super) fn slow_down(&mut self, until: SimTime, delay: u64) {
        self.slow_until = until;
        self.extra_delay_mean = delay;
    }

    /// Draws the latency of the next operation.
    pub(super) fn disk_delay(&mut self, now: SimTime) -> u64 {
        let mut delay = self.latency_mean / 2 + self.latencies.exponential(self.latency_mean / 2);
        if now < self.slow_until {
            delay += self.latencies.exponential(self.extra_delay_mean);
        }
        delay
    }
}

/// Whether `new` is a later segment of the same shard. A flipped bit stays in a recycled segment until the log
/// overwrites it, and looks like a damaged write if the log ends there.
fn may_be_recycled_as(old: FileName, new: FileName) -> bool {
    let (FileName::Segment { shard, .. }, FileName::Segment { shard: owner, .. }) = (old, new) else {
        return false;
    };
    shard == owner && old < new
}

fn draw_below(bound: u16, rng: &mut SimRng) -> u16 {
    u16::try_from(rng.below(bound.into())).expect("the result is below the bound")
}

fn formatted(
    plan: &Plan,
    index: usize,
    hosted: CellSet,
    incarnation: Incarnation,
    sharding: &mut SimRng,
) -> (MemoryDisk, Superblock) {
    let mut disk = MemoryDisk::new();
    let superblock = Superblock {
        cluster: plan.cluster(),
        node: Plan::node_id(index),
        incarnation,
        shards: 1 + draw_below(plan.shards_max.min(hosted.count()), sharding),
        cells: plan.cells,
        hosted,
        segment_bytes: plan.segment_bytes,
    };
    format(&mut disk, &superblock).expect("formatting an empty disk succeeds");
    (disk, superblock)
}
