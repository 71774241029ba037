//! Verifies the state that `lockstep restore` sends to an empty node (`docs/design/snapshots.md`).
//!
//! The state stays in memory until all of it has been verified, so a broken transfer leaves nothing behind.

use lockstep_wire::provision::{DELIVERY_BYTES_MAX, DeliveredSnapshot, Delivery, EmptyNode};
use lockstep_wire::{CellId, ClusterId, Epoch, LogIndex, NodeId, SnapshotId, Status, Term};

use super::{RESTARTED, Rejection};
use crate::table::{Limits, Table, TableLoader};

const CORRUPT: Rejection<'static> =
    (Status::Invalid, "the state is corrupt, or needs a newer version than the node's");

/// The state that a restored cell starts from.
#[derive(Debug)]
pub struct InitialState {
    /// The cell to restore.
    pub cell: CellId,
    /// Index and term of the last entry included in `table`.
    pub id: SnapshotId,
    /// The restored lock table.
    pub table: Table,
}

/// Loads the snapshots of one delivery.
#[derive(Debug)]
pub struct Receiver {
    /// The announced snapshots, each with the number of bytes that are still missing.
    expected: Vec<DeliveredSnapshot>,
    /// The cell that `loader` is loading.
    cell: CellId,
    loader: TableLoader,
    states: Vec<InitialState>,
}

impl Receiver {
    /// Checks a delivery against the node that received it.
    ///
    /// # Errors
    ///
    /// Fails if it was meant for an earlier process, the node is no initial member, or the state is empty or
    /// larger than [`DELIVERY_BYTES_MAX`].
    pub fn new(node: &EmptyNode<'_>, delivery: &Delivery<'_>) -> Result<Receiver, Rejection<'static>> {
        if delivery.nonce != node.nonce {
            return Err(RESTARTED);
        }
        if node.own.node == NodeId(0) || delivery.cluster == ClusterId::default() {
            return Err((Status::Invalid, "the node is no initial member, or the cluster id is invalid"));
        }
        let expected = Vec::from_iter(delivery.snapshots.iter());
        let bytes = expected.iter().map(|snapshot| snapshot.bytes).fold(0, u64::saturating_add);
        if !(1..=DELIVERY_BYTES_MAX).contains(&bytes) {
            return Err((Status::Invalid, "the state is empty, or larger than 128 MiB"));
        }
        let loader = TableLoader::new(Limits::default());
        Ok(Receiver { expected, cell: CellId(0), loader, states: Vec::new() })
    }

    /// Consumes the next part. After the last one, returns the state of every cell.
    ///
    /// # Errors
    ///
    /// Fails unless each snapshot has its announced size, its index and its digest, and is an empty table in
    /// the same restored epoch as the others. Drop the receiver after an error.
    pub fn push(&mut self, part: &[u8]) -> Result<Option<Vec<InitialState>>, Rejection<'static>> {
        let snapshot = self.expected.get_mut(usize::from(self.cell.0)).ok_or(CORRUPT)?;
        if part.is_empty() || part.len() as u64 > snapshot.bytes {
            return Err(CORRUPT);
        }
        self.loader.push(part).map_err(|_| CORRUPT)?;
        snapshot.bytes -= part.len() as u64;
        if snapshot.bytes > 0 {
            return Ok(None);
        }
        let id = snapshot.id;
        let table = self.loader.finish().map_err(|_| CORRUPT)?;
        let has_id = id.index == table.applied() && id.index > LogIndex(0) && id.term > Term(0);
        let is_restored = table.epoch() > Epoch(0) && table.sessions_len() == 0 && table.locks_len() == 0;
        if !has_id || !is_restored || self.states.iter().any(|other| other.table.epoch() != table.epoch()) {
            return Err(CORRUPT);
        }
        self.states.push(InitialState { cell: self.cell, id, table });
        self.cell.0 += 1;
        self.loader = TableLoader::new(Limits::default());
        Ok((self.states.len() == self.expected.len()).then(|| std::mem::take(&mut self.states)))
    }
}

#[cfg(test)]
mod tests;
