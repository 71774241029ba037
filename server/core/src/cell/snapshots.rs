//! Snapshots: taking them, installing the leader's, loading them at startup, and serving them to backup
//! clients (`docs/design/snapshots.md`).

pub(super) mod backup;
mod garbage;
mod last_state;
pub(super) mod loading;
pub(super) mod progress;

use lockstep_wire::{SnapshotId, Status};

use super::Cell;
use super::calls::Call;
use super::reads::query::Query;
use crate::effect::Effects;
use crate::time::Time;

impl Cell {
    /// Deadline for the next [`Input::SliceDue`](crate::Input::SliceDue).
    pub fn slice_deadline(&self) -> Time {
        if self.is_halted { Time::NEVER } else { self.snapshots.slice_deadline(&self.table) }
    }

    pub(crate) fn take_snapshot(&mut self, now: Time, fx: &mut Effects) {
        let is_replaying = self.is_replaying();
        self.snapshots.start(&mut self.table, &mut self.raft, is_replaying, now, fx);
    }

    pub(crate) fn on_snapshot_stored(&mut self, snapshot: SnapshotId, now: Time, fx: &mut Effects) {
        if self.snapshots.on_stored(snapshot, &mut self.table, &mut self.raft, now, fx) {
            self.watches.on_state_replaced(self.table.revision());
        }
    }

    pub(crate) fn on_snapshot_dropped(&mut self, snapshot: SnapshotId, now: Time, fx: &mut Effects) {
        if self.snapshots.is_writing() {
            self.saves.reject_waiting(
                Status::NoSpace,
                "the leader has no disk space for a snapshot, or its data directory is missing",
                fx,
            );
        }
        self.snapshots.on_dropped(snapshot, &mut self.table, &mut self.raft, now, fx);
    }

    /// Handles a backup client's request for a chunk.
    pub(crate) fn on_save(
        &mut self,
        call: Call,
        snapshot: SnapshotId,
        chunk: u32,
        now: Time,
        fx: &mut Effects,
    ) {
        if self.saves.on_request(call, snapshot, chunk, now, fx)
            && let Some((round, charge)) = self.admit_query(call, fx)
        {
            self.queries.push(round, call, Query::Snapshot, charge);
            self.saves.begin(call.connection, now);
        }
    }

    /// Continues a save after a ReadIndex round has confirmed leadership.
    pub(crate) fn on_save_confirmed(&mut self, call: Call, now: Time, fx: &mut Effects) {
        self.saves.on_confirmed(call, self.table.applied());
        self.advance_saves(now, fx);
    }

    pub(crate) fn advance_saves(&mut self, now: Time, fx: &mut Effects) {
        if self.saves.advance(&self.raft, self.snapshots.is_taking(), now, fx) {
            self.take_snapshot(now, fx);
        }
    }
}
