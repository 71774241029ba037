//! Simulates losing the whole cluster and restoring it from a backup.
//!
//! All initial members get new disks and incarnations with the same state, and bootstrap again. Clients keep
//! running. The state is built by the same call that the restore command uses.

use lockstep_core::table::{Limits, RestoredRoutes, Table, TableLoader};
use lockstep_wal::disk::ShardId;
use lockstep_wal::memory::MemoryDisk;
use lockstep_wal::{Log, RecordKind, Superblock, load_snapshot, lock_directory};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, CellSet, Epoch, LogIndex, SnapshotId};

use super::World;
use super::fault::Fault;
use super::machine::Machine;
use super::plan::Plan;

struct Backup {
    cell: CellId,
    snapshot: SnapshotId,
    table: Table,
}

impl World {
    /// Restores the cluster from `node`'s snapshots, and those of other groups. Returns false if a cell has
    /// no intact snapshot or the plan changes single members.
    pub(super) fn restore(&mut self, node: usize, is_older: bool) -> bool {
        let has_groups = self.plan.faults.cell_moves;
        if self.plan.spares > 0 && !has_groups {
            return false;
        }
        // A backup is not a consistent cut across cells, which only moves can notice.
        let older_cells = if self.plan.movers > 0 { self.moves.rng.next_u64() } else { u64::MAX };
        let is_older = |cell: CellId| is_older && older_cells >> cell.0 & 1 == 1;
        let mut backups: Vec<Backup> = Vec::new();
        let mut missing = CellSet::all(self.plan.cells);
        let sources =
            self.nodes.iter().cycle().skip(node).take(if has_groups { self.nodes.len() } else { 1 });
        for source in sources.filter(|source| !source.is_outdated && !source.is_spare) {
            backups.extend(source.machine.backups(missing, self.plan.limits, is_older).unwrap_or_default());
            missing = missing.without(backups.iter().map(|backup| backup.cell).collect());
        }
        if !missing.is_empty() {
            return false;
        }
        backups.sort_by_key(|backup| backup.cell);
        self.epoch = Epoch(self.epoch.0 + 1);
        let mut routes = RestoredRoutes::default();
        backups.iter().for_each(|backup| routes.add(&backup.table));
        let restore = |backup: Backup| Backup {
            table: backup.table.restored(self.epoch, &self.plan.grace).expect("the new epoch is higher"),
            ..backup
        };
        let mut restored: Vec<Backup> = backups.into_iter().map(restore).collect();
        restored.iter_mut().for_each(|backup| routes.write(backup.cell, &mut backup.table));
        let tables: Vec<_> = restored.iter().map(|backup| (backup.cell, &backup.table)).collect();
        let verdict = self.checkers.ownership.on_restored(&tables);
        self.checkers.record(verdict);
        self.abandon_groups();
        for node in 0..self.plan.nodes {
            self.inject(&Fault::Kill(node));
        }
        for (index, node) in self.nodes.iter_mut().enumerate().take(self.plan.nodes) {
            node.machine.restore(&self.plan, index, &mut restored);
            node.lost_cells.clear();
            self.checkers.hosting.on_formatted(Plan::node_id(index), node.machine.hosted);
        }
        self.checkers.now = self.fabric.now();
        self.checkers.on_cluster_restored();
        for Backup { cell, snapshot, table } in restored {
            self.checkers.on_cell_restored(cell, snapshot.term, table, &self.plan.grace);
        }
        for node in 0..self.plan.nodes {
            self.inject(&Fault::Start(node));
        }
        true
    }
}

impl Machine {
    /// Loads each cell's newest intact snapshot or, with `is_older`, the previous one if it exists. Omits
    /// cells that have none.
    fn backups(
        &self,
        cells: CellSet,
        limits: Limits,
        is_older: impl Fn(CellId) -> bool,
    ) -> Option<Vec<Backup>> {
        // Use a crashed copy, so that in-flight operations do not interfere.
        let mut disk = self.disk.clone();
        disk.kill(&mut Rng::new(1));
        let superblock = lock_directory(&mut disk).ok()?;
        let logs = open_logs(&mut disk, &superblock, 1)?;
        let backup = |cell| {
            let log = &logs[usize::from(superblock.placement().shard_of(cell)?)];
            let intact = log.snapshots(cell).filter_map(|snapshot| {
                let table = load(&mut disk, cell, snapshot, limits)?;
                Some(Backup { cell, snapshot, table })
            });
            let mut intact: Vec<Backup> = intact.collect();
            intact.truncate(if is_older(cell) { 2 } else { 1 });
            intact.pop()
        };
        Some(cells.iter().filter_map(backup).collect())
    }

    /// Installs a new disk that contains `states`.
    fn restore(&mut self, plan: &Plan, index: usize, states: &mut [Backup]) {
        let superblock = self.replace_disk(plan, index);
        let salt = self.identity.next_u64();
        let mut logs = open_logs(&mut self.disk, &superblock, salt).expect("a fresh disk holds empty logs");
        for Backup { cell, snapshot, table } in states {
            let shard = superblock.placement().shard_of(*cell).expect("a node has every cell");
            let log = &mut logs[usize::from(shard)];
            let mut bytes = Vec::new();
            table.begin_snapshot();
            assert!(table.write_snapshot(&mut bytes, usize::MAX), "an unbounded write completes");
            log.begin_snapshot(*cell, *snapshot);
            let count = bytes.len().div_ceil(SNAPSHOT_CHUNK_BYTES_MAX);
            for (chunk, bytes) in bytes.chunks(SNAPSHOT_CHUNK_BYTES_MAX).enumerate() {
                let number = u32::try_from(chunk).expect("chunk number fits in u32");
                log.write_snapshot(*cell, number, chunk + 1 == count, bytes);
                self.disk.run_until_idle(log, &mut self.fault_rng);
                log.poll_snapshot().expect("a fresh disk has free space");
            }
            let SnapshotId { index, term } = *snapshot;
            let first = LogIndex(1);
            log.append(*cell, RecordKind::Truncate, term, first, b"")
                .expect("a fresh log takes a truncation");
            log.append(*cell, RecordKind::Snapshot, term, index, b"")
                .expect("a fresh log accepts a snapshot record");
            self.disk.run_until_idle(log, &mut self.fault_rng);
        }
        self.set_error_rate(plan.disk_error_ppm);
    }
}

/// Opens the log of each shard.
fn open_logs(disk: &mut MemoryDisk, superblock: &Superblock, salt: u64) -> Option<Vec<Log>> {
    let open =
        |shard| Log::open(disk, superblock, ShardId(shard), salt, &mut |_, _| {}).ok().map(|(log, _)| log);
    (0..superblock.shards).map(open).collect()
}

fn load(disk: &mut MemoryDisk, cell: CellId, snapshot: SnapshotId, limits: Limits) -> Option<Table> {
    let mut loader = TableLoader::new(limits);
    let probe = &mut |bytes: &[u8]| {
        // `finish` reports the error again.
        let _ = loader.push(bytes);
    };
    load_snapshot(disk, cell, snapshot, probe).ok()?;
    loader.finish().ok()
}
