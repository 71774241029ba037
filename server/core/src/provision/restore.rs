//! The decisions of `lockstep restore` (`docs/design/snapshots.md`).
//!
//! The command observes the members once, the empty ones first, and fills only the processes that it has seen
//! empty. A cell bootstraps only when all members hold the same state. Therefore:
//!
//! - While a member can still be filled, no cell has bootstrapped since the observation.
//! - Of two commands that fill in the same order and stop at a refusal, one fails at its first member.

use lockstep_wire::{ClusterId, Epoch, SnapshotId};

use super::delivery::InitialState;

/// Identifies the initial state of one cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellStateId {
    /// The last entry that it includes.
    pub snapshot: SnapshotId,
    /// The table's digest, which covers the policy and the grace periods.
    pub digest: u64,
}

/// Identifies the state that a restore gives to every member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateId {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The new epoch.
    pub epoch: Epoch,
    /// By cell id.
    pub cells: Vec<CellStateId>,
}

impl StateId {
    /// Identifies `states`, which are ordered by cell id.
    pub fn of(cluster: ClusterId, states: &[InitialState]) -> StateId {
        let epoch = states.first().map_or(Epoch(0), |state| state.table.epoch());
        let cells = states.iter().map(|it| CellStateId { snapshot: it.id, digest: it.table.digest() });
        StateId { cluster, epoch, cells: cells.collect() }
    }
}

/// What `lockstep restore` has observed of an initial member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Member {
    /// It did not respond.
    Unknown,
    /// It waits with an empty data directory.
    Empty {
        /// Identifies its process.
        nonce: u64,
    },
    /// It is the stopped node on the command's host. Its directory is empty, or has the old cluster's data.
    Local,
    /// It holds a restored state, and has bootstrapped no cell.
    Restored(StateId),
    /// It runs a bootstrapped cell of this cluster.
    Running {
        /// The epoch of its cells.
        epoch: Epoch,
        /// False if some cells are in another node group.
        hosts_every_cell: bool,
    },
    /// It runs with the data of this other cluster.
    Foreign(ClusterId),
    /// It has any other data.
    Occupied,
}

impl Member {
    /// Returns whether the member can take part in a restore.
    pub fn is_ready(&self) -> bool {
        matches!(self, Member::Empty { .. } | Member::Local | Member::Restored(_))
    }

    fn restored_epoch(&self) -> Option<Epoch> {
        if let Member::Restored(state) = self { Some(state.epoch) } else { None }
    }
}

/// Returns the epoch of a restore that a member holds without having bootstrapped.
pub fn unfinished_epoch(members: &[Member]) -> Option<Epoch> {
    members.iter().filter_map(Member::restored_epoch).max()
}

/// Returns the epoch of a restore that every member holds, and whose cluster has started.
///
/// Once a cell has moved to another node group, the members cannot show that it still runs.
pub fn finished_epoch(members: &[Member]) -> Option<Epoch> {
    let epoch = members
        .iter()
        .find_map(|it| if let Member::Running { epoch, .. } = it { Some(*epoch) } else { None })?;
    let running = Member::Running { epoch, hosts_every_cell: true };
    let holds = |member: &Member| *member == running || member.restored_epoch() == Some(epoch);
    (epoch > Epoch(0) && members.iter().all(holds)).then_some(epoch)
}

/// Returns whether a restore may use `epoch`, if `claimed` is the highest one that a restore has claimed.
///
/// A claim alone does not show that its cluster has never run, because a second disaster looks like a rerun.
pub fn is_epoch_free(members: &[Member], epoch: Epoch, claimed: Epoch) -> bool {
    epoch > claimed || (epoch == claimed && unfinished_epoch(members) == Some(epoch))
}

/// Returns the positions of the members that still need `state`, in the order in which to fill them. The
/// local one is last, so that its old data stays in place if a rival wins.
///
/// # Errors
///
/// Returns the position of a member that is not ready, or that holds another restore's state.
pub fn fill_order(members: &[Member], state: &StateId) -> Result<Vec<usize>, usize> {
    let mut order = Vec::new();
    let mut local = None;
    for (position, member) in members.iter().enumerate() {
        match member {
            Member::Empty { .. } => order.push(position),
            Member::Local => local = Some(position),
            Member::Restored(held) if held == state => {}
            Member::Restored(_)
            | Member::Unknown
            | Member::Running { .. }
            | Member::Foreign(_)
            | Member::Occupied => {
                return Err(position);
            }
        }
    }
    order.extend(local);
    Ok(order)
}

#[cfg(test)]
mod tests;
