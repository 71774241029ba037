//! The snapshots that a replica has on its disk (`docs/design/snapshots.md`).
//!
//! Invariant: snapshot records never go backwards, even if the latest one names a corrupt snapshot.

use lockstep_wire::{LogIndex, SnapshotId};

use super::Restored;
use crate::{Span, Time};

#[derive(Debug)]
pub(super) struct SnapshotCatalog {
    newest: Option<SnapshotId>,
    older: Option<SnapshotId>,
    /// The index of the latest snapshot record, durable or not.
    record_index: LogIndex,
    missing: Option<SnapshotId>,
    /// When the leader was last asked to replace the missing snapshot.
    requested_at: Time,
}

impl SnapshotCatalog {
    pub(super) fn new(restored: &Restored) -> SnapshotCatalog {
        SnapshotCatalog {
            newest: restored.loaded,
            older: None,
            record_index: restored.recorded_snapshot.map_or(LogIndex(0), |snapshot| snapshot.index),
            missing: restored.recorded_snapshot.filter(|_| restored.lacks_state()),
            requested_at: Time(0),
        }
    }

    /// The newest recorded snapshot that is not known to be corrupt.
    pub(super) fn newest(&self) -> Option<SnapshotId> {
        self.newest
    }

    /// The previous snapshot, retained for a while.
    pub(super) fn older(&self) -> Option<SnapshotId> {
        self.older
    }

    /// The newest recorded snapshot, if neither it nor an older one could be loaded. The node then has no
    /// state.
    pub(super) fn missing(&self) -> Option<SnapshotId> {
        self.missing
    }

    pub(super) fn contains(&self, snapshot: SnapshotId) -> bool {
        self.newest == Some(snapshot) || self.older == Some(snapshot)
    }

    /// Whether a snapshot at `index` would be the newest, and may follow the latest record.
    pub(super) fn may_record(&self, index: LogIndex) -> bool {
        let newest = self.newest.map_or(LogIndex(0), |snapshot| snapshot.index);
        index > newest && index >= self.record_index
    }

    pub(super) fn on_record_appended(&mut self, snapshot: SnapshotId) {
        self.record_index = snapshot.index;
    }

    pub(super) fn on_record_durable(&mut self, snapshot: SnapshotId) {
        if self.newest != Some(snapshot) {
            self.older = self.newest.replace(snapshot);
        }
    }

    /// Records that the leader's snapshot has replaced the state machine.
    pub(super) fn on_state_installed(&mut self) {
        self.missing = None;
    }

    pub(super) fn forget(&mut self, snapshot: SnapshotId) {
        self.newest.take_if(|newest| *newest == snapshot);
        self.older.take_if(|older| *older == snapshot);
    }

    /// Returns the missing snapshot to request from the leader, at most once per `interval`.
    pub(super) fn poll_request(&mut self, interval: Span, now: Time) -> Option<SnapshotId> {
        let missing = self.missing.filter(|_| now >= self.requested_at + interval)?;
        self.requested_at = now;
        Some(missing)
    }
}
