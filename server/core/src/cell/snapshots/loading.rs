//! Recovers a replica's state at startup.
//!
//! The host may guess the newest snapshot, load it while the WAL is still being read, and skip the payloads
//! that it covers. The WAL remains authoritative: if it selects a different snapshot, the guess is discarded
//! and the records are replayed.

use lockstep_wire::{LogIndex, SnapshotId};

use super::progress::finish_loading;
use crate::cell::access::state::Access;
use crate::effect::RecordHead;
use crate::raft::Restored;
use crate::table::{Limits, Table, TableLoader};

/// A fully loaded snapshot that the WAL has not necessarily confirmed.
#[derive(Debug)]
pub struct LoadedSnapshot {
    pub(crate) snapshot: SnapshotId,
    pub(crate) table: Table,
}

impl LoadedSnapshot {
    /// Loads a snapshot. `read` passes its bytes in order to the callback and returns its id.
    ///
    /// # Errors
    /// Fails if `read` fails or the snapshot is incomplete or corrupt.
    pub fn load(
        limits: Limits,
        read: impl FnOnce(&mut dyn FnMut(&[u8])) -> Result<SnapshotId, String>,
    ) -> Result<LoadedSnapshot, String> {
        let mut loader = TableLoader::new(limits);
        let snapshot = read(&mut |bytes| {
            // `finish` reports the error again.
            let _ = loader.push(bytes);
        })?;
        LoadedSnapshot::finish(loader, snapshot)
    }

    /// Finishes a loader that has received all bytes of `snapshot`.
    ///
    /// # Errors
    /// Fails if the snapshot is incomplete or corrupt.
    pub fn finish(mut loader: TableLoader, snapshot: SnapshotId) -> Result<LoadedSnapshot, String> {
        let table = finish_loading(&mut loader, snapshot)?;
        Ok(LoadedSnapshot { snapshot, table })
    }
}

/// Recovers a replica at startup: first from its WAL records, in order, and then from a snapshot.
#[derive(Debug, Default)]
pub struct Restore {
    pub(crate) restored: Restored,
    pub(crate) table: Option<Table>,
    pub(crate) access: Access,
}

impl Restore {
    /// Creates an empty recovery state.
    pub fn new() -> Restore {
        Restore::default()
    }

    /// Replays the next WAL record.
    ///
    /// # Panics
    /// Panics if the payload does not match the record kind. The WAL has verified the checksum, so this is a
    /// bug.
    pub fn on_record(&mut self, head: RecordHead, payload: &[u8]) {
        self.restored.on_record(head, payload);
        self.access.on_record(head, payload);
    }

    /// Loads the first intact snapshot. Call this after the last record.
    ///
    /// `snapshots` lists those recorded in the WAL, newest first. `read` passes a snapshot's bytes in order
    /// to the callback. Returns one error per snapshot that failed to load. The replica falls back to an
    /// older one, or fetches the state from the leader.
    pub fn load(
        &mut self,
        limits: Limits,
        snapshots: impl IntoIterator<Item = SnapshotId>,
        mut read: impl FnMut(SnapshotId, &mut dyn FnMut(&[u8])) -> Result<(), String>,
    ) -> Vec<String> {
        let mut errors = Vec::new();
        for snapshot in snapshots {
            match LoadedSnapshot::load(limits, |visit| read(snapshot, visit).map(|()| snapshot)) {
                Ok(loaded) => {
                    self.adopt(loaded);
                    break;
                }
                Err(reason) => errors.push(format!("snapshot {snapshot}: {reason}")),
            }
        }
        errors
    }

    fn adopt(&mut self, LoadedSnapshot { snapshot, table }: LoadedSnapshot) {
        self.restored.on_loaded(snapshot, table.epoch(), table.digest(), table.members().cloned());
        self.restored.level = Some(table.level());
        self.table = Some(table);
    }

    /// Starts a recovery that expects a snapshot covering `through`, and discards entry payloads up to that
    /// index. Call [`Restore::resume_from`] after the last record.
    pub fn after_snapshot(through: LogIndex) -> Restore {
        Restore { restored: Restored::after_snapshot(through), ..Restore::default() }
    }

    /// Adopts `preloaded` if it is the newest snapshot recorded in the WAL. Call this after the last record.
    ///
    /// If it returns `false`, discard `self` and replay the records into a new instance.
    #[must_use]
    pub fn resume_from(&mut self, preloaded: LoadedSnapshot, newest: Option<SnapshotId>) -> bool {
        let is_newest = newest == Some(preloaded.snapshot);
        if is_newest {
            self.adopt(preloaded);
        }
        is_newest
    }

    /// Whether `snapshot` is recorded in the WAL but was skipped in favor of older state. Such a snapshot is
    /// corrupt, and the WAL must stop relying on it. Always `false` if the replica must fetch its state from
    /// the leader.
    pub fn recovers_without(&self, snapshot: SnapshotId) -> bool {
        self.restored.recovers_without(snapshot)
    }

    /// Whether a snapshot has been loaded.
    pub fn is_loaded(&self) -> bool {
        self.table.is_some()
    }
}
