//! Retires the replicas that their cells have removed (`docs/design/groups.md`).
//!
//! Invariant: a node's cell set only shrinks. The WAL releases a replica's data only once its `Retired` record is
//! durable, so a restart finds either the whole replica or none, and no vote is forgotten.

use std::fmt::Debug;

use lockstep_wire::{CellId, CellSet};

use crate::host::{Host, LogEvent};
use crate::shard::{Shard, ShardExit};

impl<S: Copy + Debug> Shard<S> {
    /// Retires the cells that have reported their removal in this iteration.
    pub(crate) fn retire_removed(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let removed = std::mem::take(&mut self.removed);
        if removed.is_empty() {
            return Ok(());
        }
        // The directory will redirect the clients, so it needs the last members.
        self.publish_locations(host);
        removed.iter().try_for_each(|cell| self.retire(cell, host))?;
        host.directory().on_retired(removed);
        let cells = self.cell_set;
        self.cells.values_mut().for_each(|cell| cell.set_shard_cells(cells));
        self.are_links_stale = true;
        self.disconnect_unrelated_peers(host)
    }

    fn retire(&mut self, id: CellId, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        for connection in self.connections.clients_of(id) {
            self.close_connection(connection, false, host)?;
        }
        self.log.retire(id)?;
        self.cell_set = self.cell_set.without(CellSet::of(id));
        self.schedule.remove(id);
        self.metrics.cells.remove(&id);
        host.log(LogEvent::Removed { cell: id });
        host.discard(self.cells.remove(&id).expect("only a local cell reports its removal"));
        Ok(())
    }
}
