//! Looks for running nodes of the cluster that is being restored (`docs/design/snapshots.md`).
//!
//! A group that outlives a restore would grant the same locks as the restored cells. Cells may have moved
//! since the backup, so the search continues to every address that a node lists.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lockstep_client::Error;
use lockstep_client::admin::{StatusInfo, members_of, provision, status_of};
use lockstep_core::provision::restore::{CellStateId, Member, StateId};
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status::{error_cause, listed_members};
use lockstep_wire::limit::{CELLS_MAX, MEMBERS_MAX};
use lockstep_wire::{CellId, CellSet, ClusterId, Epoch, NodeId, ReplicaRole, SnapshotId, Status};

use super::source::EpochRecord;
use crate::command::failure::Failure;

/// Timeout for each request to a node.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_NODES_MAX: usize = 64;
/// Twice the largest cluster, which leaves room for former members.
const ADDRESSES_MAX: usize = 2 * CELLS_MAX * MEMBERS_MAX;

/// What runs at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// Nothing answered.
    Unreachable,
    /// A node that cannot grant locks of this cluster: it is empty, or only redirects.
    Idle,
    /// A node of this other cluster.
    Foreign(ClusterId),
    /// A node whose cells are not bootstrapped, such as one that was just restored.
    Waiting(StateId),
    /// A node with replicas of bootstrapped cells.
    Serving {
        cells: CellSet,
        epoch: Epoch,
        /// The cells in which it votes, and knows a leader.
        with_leader: CellSet,
        /// Counts the cells that are still bootstrapping too.
        hosts_every_cell: bool,
    },
    /// A process that did not report its cells, for this reason. It may be serving.
    Unknown(String),
}

/// The findings by client address.
#[derive(Debug, Default)]
pub(super) struct Survivors(BTreeMap<String, Finding>);

impl Survivors {
    /// Queries `addresses`, and all that their nodes list.
    pub(super) async fn find(
        mut addresses: BTreeSet<String>,
        cluster: &Cluster,
    ) -> Result<Survivors, Failure> {
        let mut queue = Vec::from_iter(addresses.iter().cloned());
        let mut findings = BTreeMap::new();
        let mut in_flight = FuturesUnordered::new();
        while addresses.len() <= ADDRESSES_MAX {
            while in_flight.len() < CONCURRENT_NODES_MAX
                && let Some(address) = queue.pop()
            {
                in_flight.push(async move {
                    let mut listed = Vec::new();
                    let finding = examine(&address, cluster, &mut listed).await;
                    (address, finding.unwrap_or_else(|error| Finding::Unknown(error_cause(&error))), listed)
                });
            }
            let Some((address, finding, listed)) = in_flight.next().await else {
                return Ok(Survivors(findings));
            };
            findings.insert(address, finding);
            queue.extend(listed.into_iter().filter(|it| !it.is_empty() && addresses.insert(it.clone())));
        }
        Err(Failure::new(format!(
            "nothing was changed: the backups and the running nodes list more than {ADDRESSES_MAX} \
             addresses; stop the old nodes, and pass fewer backups"
        )))
    }

    /// Describes the nodes that may be granting locks, one per line.
    pub(super) fn running(&self) -> Option<String> {
        let lines = self.0.iter().filter_map(|(address, finding)| match finding {
            Finding::Serving { cells, epoch, .. } => {
                let noun = if cells.count() == 1 { "cell" } else { "cells" };
                Some(format!("  {address} serves {noun} {cells} in epoch {epoch}"))
            }
            Finding::Unknown(cause) => Some(format!("  {address} answers, but cannot be checked: {cause}")),
            Finding::Unreachable | Finding::Idle | Finding::Foreign(_) | Finding::Waiting(_) => None,
        });
        lines.reduce(|text, line| format!("{text}\n{line}"))
    }

    /// Describes the nodes outside `cluster` that hold another restore, one per line.
    pub(super) fn rivals(&self, cluster: &Cluster, members: &[Member]) -> Option<String> {
        let lines = self.0.iter().filter_map(|(address, finding)| {
            let Finding::Waiting(state) = finding else { return None };
            // A backup may list a member under another address, so its state identifies it too.
            let is_ours =
                cluster.endpoints.contains(address) || members.contains(&Member::Restored(state.clone()));
            let is_rival = state.epoch > Epoch(0) && !is_ours;
            is_rival.then(|| format!("  {address} holds another restore with epoch {}", state.epoch))
        });
        lines.reduce(|text, line| format!("{text}\n{line}"))
    }

    /// Returns the cells of which some voter knows a leader.
    pub(super) fn cells_with_leader(&self) -> CellSet {
        let mut cells = CellSet::default();
        for finding in self.0.values() {
            if let Finding::Serving { with_leader, .. } = finding {
                cells = cells.union(*with_leader);
            }
        }
        cells
    }

    /// Returns whether every node that may be granting locks is in this epoch.
    pub(super) fn are_all_in(&self, expected: Epoch) -> bool {
        self.0.values().all(|finding| match finding {
            Finding::Serving { epoch, .. } => *epoch == expected,
            Finding::Unknown(_) => false,
            Finding::Unreachable | Finding::Idle | Finding::Foreign(_) | Finding::Waiting(_) => true,
        })
    }

    /// Adds the epochs of the running nodes. A waiting node may belong to this restore, so it counts as a
    /// claim.
    pub(super) fn add_epochs(&self, mut epochs: EpochRecord) -> EpochRecord {
        for (address, finding) in &self.0 {
            match *finding {
                Finding::Serving { epoch, .. } => epochs.add_used(epoch, format!("the node at {address}")),
                Finding::Waiting(StateId { epoch, .. }) => {
                    epochs.add_claimed(epoch, format!("on the node at {address}"))
                }
                Finding::Unreachable | Finding::Idle | Finding::Foreign(_) | Finding::Unknown(_) => {}
            }
        }
        epochs
    }

    /// Returns the addresses at which nothing answered.
    pub(super) fn unreachable(&self) -> impl Iterator<Item = &String> {
        self.0.iter().filter(|(_, finding)| **finding == Finding::Unreachable).map(|(address, _)| address)
    }
}

/// Asks a node about every cell, and adds the members that it names to `listed`.
pub(super) async fn examine(
    address: &str,
    cluster: &Cluster,
    listed: &mut Vec<String>,
) -> Result<Finding, Error> {
    let credentials = &cluster.credentials;
    // Unlike the other requests, this one is not retried, so a stopped node causes no delay.
    match provision(address, None, TIMEOUT, credentials).await {
        Ok(None) => {}
        // A conflict means that an empty node is formatting its directory.
        Ok(Some(_)) | Err(Error::Rejected { status: Status::Conflict, .. }) => return Ok(Finding::Idle),
        Err(Error::Unavailable { .. }) => return Ok(Finding::Unreachable),
        Err(error) => return Err(error),
    }
    let id = match members_of(address, ClusterId::default(), CellId(0), TIMEOUT, credentials).await {
        Ok(members) => members.cluster,
        Err(Error::NotHosted { node, .. }) => node.cluster,
        Err(error) => return Err(error),
    };
    if id != cluster.id {
        return Ok(Finding::Foreign(id));
    }
    let mut cells = CellSet::default();
    let mut with_leader = CellSet::default();
    let mut highest = None;
    let mut states = Vec::new();
    for cell in (0..cluster.cells).map(CellId) {
        let reply = status_of(address, id, cell, TIMEOUT, credentials).await;
        listed.extend(listed_members(&reply).into_iter().cloned());
        let StatusInfo { lineage, applied, term, digest, leader, role, .. } = match reply {
            Ok(status) => status,
            Err(Error::NotHosted { .. }) => continue,
            Err(error) => return Err(error),
        };
        states.push(CellStateId { snapshot: SnapshotId { index: applied, term }, digest });
        highest = highest.max(Some(lineage.epoch));
        if lineage.is_bootstrapped() {
            cells = cells.union(CellSet::of(cell));
        }
        // Only a voter notices that its leader is gone.
        if leader != NodeId(0) && matches!(role, ReplicaRole::Leader | ReplicaRole::Follower) {
            with_leader = with_leader.union(CellSet::of(cell));
        }
    }
    let hosts_every_cell = states.len() == usize::from(cluster.cells);
    Ok(match highest {
        None => Finding::Idle,
        Some(epoch) if cells.is_empty() => Finding::Waiting(StateId { cluster: id, epoch, cells: states }),
        Some(epoch) => Finding::Serving { cells, epoch, with_leader, hosts_every_cell },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_node_only_claims_its_epoch() {
        let survivors = Survivors(BTreeMap::from([
            (
                "a:1".to_owned(),
                Finding::Serving {
                    cells: CellSet::all(2),
                    epoch: Epoch(3),
                    with_leader: CellSet::default(),
                    hosts_every_cell: true,
                },
            ),
            (
                "b:1".to_owned(),
                Finding::Waiting(StateId { epoch: Epoch(7), ..StateId::of(ClusterId::default(), &[]) }),
            ),
        ]));
        let epochs = survivors.add_epochs(EpochRecord::default());
        assert_eq!(epochs.used.epoch, Epoch(3));
        assert_eq!(epochs.claimed.epoch, Epoch(7));
        assert_eq!(survivors.running().as_deref(), Some("  a:1 serves cells 0,1 in epoch 3"));
    }

    #[test]
    fn only_another_restore_outside_the_members_is_a_rival() {
        let state = |epoch| StateId { epoch: Epoch(epoch), ..StateId::of(ClusterId::default(), &[]) };
        let findings = [("member:1", 1), ("alias:1", 2), ("joining:1", 0), ("rival:1", 3)]
            .map(|(address, epoch)| (address.to_owned(), Finding::Waiting(state(epoch))));
        let cluster = Cluster { endpoints: vec!["member:1".to_owned()], ..Cluster::default() };
        let rivals = Survivors(findings.into()).rivals(&cluster, &[Member::Restored(state(2))]);
        assert_eq!(rivals.as_deref(), Some("  rival:1 holds another restore with epoch 3"));
    }
}
