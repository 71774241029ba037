//! Takes local snapshots and installs the leader's, chunk by chunk between other inputs
//! (`docs/design/snapshots.md`).
//!
//! Invariants:
//! - At most one chunk is being written to disk. A chunk is built one slice per iteration, so other input
//!   waits for at most one slice.
//! - At most one snapshot is in progress, until its snapshot record is durable.
//! - A snapshot takes effect only through that record, which is appended after all its data is durable.
//! - An install replaces the local state atomically.

use std::collections::VecDeque;

use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::mutant;
use lockstep_wire::{CellId, FeatureLevel, NodeId, SnapshotChunk, SnapshotId, SnapshotOutcome};

use super::garbage::Garbage;
use crate::cell::config::CellConfig;
use crate::effect::{Effect, Effects, Report};
use crate::raft::Raft;
use crate::table::{Limits, Table, TableLoader};
use crate::time::{Span, Time};

/// Default number of snapshot bytes serialized per iteration (about 0.4 ms). A few large slices hurt median
/// latency less than many small ones, because each slice delays every request in its iteration.
pub const SNAPSHOT_SLICE_BYTES: usize = 64 * 1024;
/// Number of initial slices written without a pause. By default they make up one chunk, enough for a small
/// state.
const UNPACED_SLICES: usize = 2;
/// Interval between later slices while the snapshot is on schedule.
const SLICE_INTERVAL: Span = Span::from_ms(16);
/// Interval between slices while the snapshot is behind. Leaves at least half of the time for commits.
const SLICE_INTERVAL_BEHIND: Span = Span::from_ms(1);
/// Share of the log budget within which the snapshot must be written, in parts per million. The rest covers
/// the sync, the rename and the snapshot record.
const WRITE_BUDGET_MILLIONTHS: u64 = 875_000;
/// Delay before retrying a snapshot that ran out of disk space.
const RETRY_DELAY: Span = Span::from_ms(1_000);
/// Maximum number of received chunks waiting to be written. The leader's send window is smaller.
const WAITING_MAX: usize = 16;

/// Snapshots in progress.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    cell: CellId,
    limits: Limits,
    slice_bytes: usize,
    pub(crate) garbage: Garbage,
    /// The local snapshot being taken.
    taking: Option<SnapshotId>,
    /// Number of the chunk being built.
    building: Option<u32>,
    /// When the last slice was written.
    sliced_at: Time,
    slices_written: usize,
    /// Share of the log budget consumed during this snapshot, in parts per million.
    log_budget_used_millionths: u64,
    /// The snapshot record is appended but not yet durable.
    is_recording: bool,
    retry_at: Time,
    receiving: Option<Receiving>,
    /// A chunk write is in flight.
    is_staging: bool,
    /// Bytes of the chunk being built.
    chunk: Vec<u8>,
}

/// A snapshot being received from the leader.
#[derive(Debug)]
struct Receiving {
    snapshot: SnapshotId,
    /// Next expected chunk.
    next: u32,
    /// Number of chunks written to disk.
    staged: u32,
    /// Partially loaded state, until the last chunk arrives.
    loader: Option<TableLoader>,
    /// Fully loaded state, after the last chunk.
    table: Option<Table>,
    /// Chunks waiting to be written to disk.
    waiting: VecDeque<Vec<u8>>,
}

impl Snapshots {
    pub(crate) fn new(config: &CellConfig) -> Snapshots {
        Snapshots {
            cell: config.cell,
            limits: config.limits,
            slice_bytes: config.snapshot_slice_bytes,
            ..Snapshots::default()
        }
    }

    pub(crate) fn on_log_budget_used(&mut self, millionths: u64) {
        self.log_budget_used_millionths = millionths;
    }

    /// Starts a snapshot, unless one is in progress or nothing has been applied since the last one.
    pub(crate) fn start(
        &mut self,
        table: &mut Table,
        raft: &mut Raft,
        is_replaying: bool,
        now: Time,
        fx: &mut Effects,
    ) {
        let applied = table.applied();
        // The incoming snapshot is obsolete: a later leader replicated the entries instead.
        if self.receiving.as_ref().is_some_and(|receiving| receiving.snapshot.index <= applied) {
            self.abort(table, fx);
        }
        if self.is_taking()
            // Replay would trigger copy-on-write for a snapshot that is immediately stale. The host requests
            // it again later.
            || is_replaying
            || self.receiving.is_some()
            || self.is_staging
            || now < self.retry_at
            || table.has_garbage()
        {
            return;
        }
        let Some(snapshot) = raft.next_snapshot() else { return };
        assert!(snapshot.index == applied, "every entry polled from Raft has been applied");
        mutant!(SnapshotIndexAhead, snapshot = SnapshotId { index: raft.last_index(), ..snapshot });
        table.begin_snapshot();
        self.taking = Some(snapshot);
        self.sliced_at = now;
        self.slices_written = 0;
        self.log_budget_used_millionths = 0;
        self.start_chunk(0);
    }

    /// Whether a local snapshot is being written or its record is not yet durable.
    pub(crate) fn is_taking(&self) -> bool {
        self.taking.is_some() || self.is_recording
    }

    /// Whether a local snapshot is being written.
    pub(super) fn is_writing(&self) -> bool {
        self.taking.is_some()
    }

    fn start_chunk(&mut self, chunk: u32) {
        self.building = Some(chunk);
        self.chunk.clear();
    }

    /// Serializes the next slice if it is due, and stages the chunk once it is complete.
    pub(crate) fn write_slice(&mut self, table: &mut Table, now: Time, fx: &mut Effects) {
        let is_due = now >= self.slice_deadline(table);
        let Snapshots { taking: Some(snapshot), building: Some(chunk), .. } = *self else { return };
        if !is_due {
            return;
        }
        let bytes = &mut self.chunk;
        let capacity = SNAPSHOT_CHUNK_BYTES_MAX - bytes.len();
        let is_last = table.write_snapshot(bytes, capacity.min(self.slice_bytes));
        if is_last || bytes.len() == SNAPSHOT_CHUNK_BYTES_MAX {
            fx.stage(snapshot, chunk, is_last, bytes);
            self.building = None;
            self.is_staging = true;
        }
        self.slices_written += 1;
        self.sliced_at = now;
    }

    /// When the next slice is due. It is sooner if the snapshot lags behind WAL growth.
    pub(crate) fn slice_deadline(&self, table: &Table) -> Time {
        let Snapshots { building: Some(_), sliced_at, slices_written, .. } = *self else {
            return Time::NEVER;
        };
        match slices_written {
            0..UNPACED_SLICES => sliced_at,
            _ if self.is_behind(table) => sliced_at + SLICE_INTERVAL_BEHIND,
            _ => sliced_at + SLICE_INTERVAL,
        }
    }

    /// Whether the fraction of records written is below the fraction of the write budget used. Records vary
    /// in size, so once the budget is spent the snapshot counts as behind until it completes.
    fn is_behind(&self, table: &Table) -> bool {
        let Some((written, records)) = table.snapshot_progress() else { return false };
        let written = written as u64;
        let records = records as u64;
        let used = self.log_budget_used_millionths;
        used >= WRITE_BUDGET_MILLIONTHS || written * WRITE_BUDGET_MILLIONTHS < records * used
    }

    /// Handles the local snapshot's record becoming durable.
    pub(crate) fn on_recorded(&mut self) {
        self.is_recording = false;
    }

    /// Handles a completed chunk write and starts the next one.
    pub(crate) fn on_staged(&mut self, snapshot: SnapshotId, chunk: u32, raft: &mut Raft, fx: &mut Effects) {
        self.is_staging = false;
        if self.taking == Some(snapshot) {
            return self.start_chunk(chunk + 1);
        }
        let Some(receiving) = &mut self.receiving else { return };
        if receiving.snapshot == snapshot {
            receiving.staged = chunk + 1;
            if receiving.is_loading() {
                raft.send_snapshot_reply(snapshot, SnapshotOutcome::NeedChunk { chunk: chunk + 1 }, fx);
            }
        }
        self.stage_received(fx);
    }

    fn stage_received(&mut self, fx: &mut Effects) {
        let Some(receiving) = self.receiving.as_mut().filter(|_| !self.is_staging) else {
            return;
        };
        if let Some(bytes) = receiving.waiting.pop_front() {
            let is_last = receiving.waiting.is_empty() && !receiving.is_loading();
            fx.stage(receiving.snapshot, receiving.staged, is_last, &bytes);
            self.is_staging = true;
        }
    }

    /// Appends the snapshot record once the snapshot is durable under its final name. Returns whether it was
    /// the leader's, and has replaced `table`.
    pub(crate) fn on_stored(
        &mut self,
        snapshot: SnapshotId,
        table: &mut Table,
        raft: &mut Raft,
        now: Time,
        fx: &mut Effects,
    ) -> bool {
        self.is_staging = false;
        if self.taking == Some(snapshot) {
            self.taking = None;
            self.is_recording = true;
            raft.record_snapshot(snapshot, now, fx);
        }
        let is_received = |receiving: &mut Receiving| receiving.snapshot == snapshot;
        if let Some(receiving) = self.receiving.take_if(is_received)
            && let Some(received) = receiving.table
        {
            if snapshot.index <= table.applied() || raft.quarantine().is_some() {
                // In the meantime, another leader replicated the entries, or the log became read-only.
                self.garbage.add(received);
                fx.push(Effect::DropSnapshot);
                return false;
            }
            let members = received.members().cloned();
            mutant!(InstallKeepsTable, {
                raft.install(snapshot, members, now, fx);
                return false;
            });
            self.garbage.add(std::mem::replace(table, received));
            raft.set_level(table.level(), fx);
            raft.install(snapshot, members, now, fx);
            return true;
        }

        false
    }

    /// Handles a snapshot write that ran out of disk space.
    pub(crate) fn on_dropped(
        &mut self,
        snapshot: SnapshotId,
        table: &mut Table,
        raft: &mut Raft,
        now: Time,
        fx: &mut Effects,
    ) {
        self.is_staging = false;
        if self.taking.take().is_some() {
            self.building = None;
            table.abandon_snapshot();
            self.retry_at = now + RETRY_DELAY;
        }
        if self.stop_receiving() {
            raft.send_snapshot_reply(snapshot, SnapshotOutcome::Rejected, fx);
        }
    }

    /// Aborts the snapshot being taken or received. No further inputs arrive for it.
    pub(crate) fn abort(&mut self, table: &mut Table, fx: &mut Effects) {
        let was_taking = self.taking.take().is_some();
        // Nothing is on disk until the first chunk is complete.
        let is_on_disk = was_taking && self.building.take() != Some(0);
        if was_taking {
            table.abandon_snapshot();
        }
        if self.stop_receiving() || is_on_disk {
            self.is_staging = false;
            fx.push(Effect::DropSnapshot);
        }
    }

    /// Discards the incoming snapshot and returns whether there was one.
    fn stop_receiving(&mut self) -> bool {
        let Some(Receiving { loader, table, .. }) = self.receiving.take() else { return false };
        if let Some(table) = table {
            self.garbage.add(table);
        }
        if let Some(loader) = loader {
            self.garbage.add_loader(loader);
        }
        true
    }

    /// Handles a snapshot chunk from a peer.
    pub(crate) fn on_chunk(
        &mut self,
        from: NodeId,
        chunk: &SnapshotChunk<'_>,
        table: &mut Table,
        raft: &mut Raft,
        now: Time,
        fx: &mut Effects,
    ) {
        if !raft.accept_chunk(from, chunk, now, fx) {
            return;
        }
        let snapshot = chunk.snapshot;
        let level = FeatureLevel::of_snapshot(chunk.bytes).filter(|_| chunk.chunk == 0);
        if level.is_some_and(|level| !raft.check_level(from, level, fx)) {
            return raft.send_snapshot_reply(snapshot, SnapshotOutcome::Rejected, fx);
        }
        match &self.receiving {
            // Another snapshot is about to be installed, which may make this one unnecessary.
            Some(other) if other.snapshot != snapshot && !other.is_loading() => {
                return raft.send_snapshot_reply(snapshot, SnapshotOutcome::Rejected, fx);
            }
            Some(same) if same.snapshot == snapshot => {}
            Some(_) | None if chunk.chunk > 0 => {
                return raft.send_snapshot_reply(snapshot, SnapshotOutcome::NeedChunk { chunk: 0 }, fx);
            }
            Some(_) | None => {
                self.abort(table, fx);
                self.receiving = Some(Receiving::begin(snapshot, self.limits));
            }
        }
        let Some(receiving) = self.receiving.as_mut().filter(|receiving| receiving.is_loading()) else {
            return;
        };
        if chunk.chunk != receiving.next || receiving.waiting.len() >= WAITING_MAX {
            // A retransmission, possibly from a new leader that does not know our progress.
            let wanted = SnapshotOutcome::NeedChunk { chunk: receiving.staged };
            return raft.send_snapshot_reply(snapshot, wanted, fx);
        }
        match receiving.push_chunk(chunk) {
            Ok(()) => self.stage_received(fx),
            Err(reason) => {
                let cell = self.cell;
                let reason =
                    format!("cell {cell}: failed to load snapshot {snapshot} from node {from}: {reason}");
                fx.push(Effect::Report(Report::Rejected { peer: from, reason }));
                self.abort(table, fx);
                raft.send_snapshot_reply(snapshot, SnapshotOutcome::Rejected, fx);
            }
        }
    }
}

/// Returns the table from a loader that has received all bytes. On failure the partial state stays in the
/// loader, to be freed incrementally.
///
/// # Errors
/// Fails if the data is invalid or its applied index differs from `snapshot`.
pub(crate) fn finish_loading(loader: &mut TableLoader, snapshot: SnapshotId) -> Result<Table, String> {
    if let Some(applied) = loader.applied().filter(|applied| *applied != snapshot.index) {
        return Err(format!("index mismatch: the snapshot contains the state at entry {applied}"));
    }
    loader.finish().map_err(|error| error.to_string())
}

impl Receiving {
    fn begin(snapshot: SnapshotId, limits: Limits) -> Receiving {
        let loader = Some(TableLoader::new(limits));
        Receiving { snapshot, next: 0, staged: 0, loader, table: None, waiting: VecDeque::new() }
    }

    /// Whether more chunks are expected.
    fn is_loading(&self) -> bool {
        self.loader.is_some()
    }

    fn push_chunk(&mut self, chunk: &SnapshotChunk<'_>) -> Result<(), String> {
        let loader = self.loader.as_mut().expect("chunks are only pushed while loading");
        loader.push(chunk.bytes).map_err(|error| error.to_string())?;
        if chunk.is_last {
            self.table = Some(finish_loading(loader, self.snapshot)?);
            self.loader = None;
        }
        self.next += 1;
        self.waiting.push_back(chunk.bytes.to_vec());
        Ok(())
    }
}
