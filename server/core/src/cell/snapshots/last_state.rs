//! Computes the state at the end of a replica's log, for an offline backup.
//!
//! Every entry is applied, committed or not, so nothing that this replica acknowledged is missing. Because
//! some entries may never have committed, the result is only valid for restoring a cell under a new epoch.
//! With several replicas, the caller picks the most up-to-date log.

use lockstep_wire::entry::Command;
use lockstep_wire::{BootstrapId, Epoch, SnapshotId};

use super::loading::Restore;
use crate::table::{Limits, Outcomes, Table};

impl Restore {
    /// Returns the id in the replica's manifest, if it has one.
    pub fn bootstrap_id(&self) -> Option<BootstrapId> {
        self.restored.bootstrap_id()
    }

    /// Returns the id of the last log entry and the state after applying it. Call [`Restore::load`] first.
    ///
    /// # Errors
    /// Fails if the log is empty, if it is compacted and no intact snapshot covers the prefix, or if an entry
    /// cannot be decoded.
    pub fn into_last_state(self, limits: Limits) -> Result<(SnapshotId, Table), String> {
        let Restore { restored, table, .. } = self;
        if restored.lacks_state() {
            return Err("the log is compacted and no intact snapshot covers the missing entries".to_owned());
        }
        let last = restored.last_entry().ok_or("the log has no entries")?;
        let mut table = table.unwrap_or_else(|| Table::new(Epoch(0), limits));
        let mut outcomes = Outcomes::new();
        while table.applied() < last.index {
            let index = table.applied().next();
            let payload = restored.payload(index).expect("entries after the snapshot are contiguous");
            let command = Command::decode(payload)
                .map_err(|error| format!("failed to apply entry {index}: {error}"))?;
            table.apply(index, &command, &mut outcomes);
            outcomes.clear();
        }
        Ok((last, table))
    }
}
