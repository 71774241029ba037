//! Reads each cell's membership from its leader.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use lockstep_client::Error;
use lockstep_client::admin::members_of;
use lockstep_client::core::{MemberDetailInfo, MembersInfo};
use lockstep_inspect::cluster::{Cluster, select_cells};
use lockstep_inspect::status;
use lockstep_wire::{CellId, NodeId};

/// Timeout for a query to a member that was just seen as leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// A cell's membership according to its leader. For display only, it may come from another member.
pub(super) struct CellView {
    pub(super) cell: CellId,
    pub(super) members: MembersInfo,
    /// Role of the responding node.
    pub(super) role: String,
    /// Members that store no entries, according to the leader.
    pub(super) stalled: Vec<NodeId>,
}

impl CellView {
    pub(super) fn member(&self, node: NodeId) -> Option<&MemberDetailInfo> {
        self.members.members.iter().find(|member| member.node == node)
    }

    pub(super) fn is_voter(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.is_voter)
    }

    pub(super) fn is_healthy(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.is_reachable) && !self.stalled.contains(&node)
    }
}

/// Returns each cell's membership according to its leader.
///
/// # Errors
///
/// Fails if a cell has no reachable leader within the timeout.
pub async fn all_memberships(cluster: &Cluster) -> Result<Vec<MembersInfo>, Error> {
    Ok(all_cells(cluster).await?.into_iter().map(|view| view.members).collect())
}

/// Like [`all_memberships`], for one cell.
pub(crate) async fn leader_membership(cluster: &Cluster, cell: CellId) -> Result<MembersInfo, Error> {
    Ok(query_leader(cluster, cell, true).await?.members)
}

/// Queries every cell's leader, failing on the first error.
pub(super) async fn all_cells(cluster: &Cluster) -> Result<Vec<CellView>, Error> {
    let mut cells = Vec::new();
    for cell in select_cells(cluster.cells, None)? {
        cells.push(query_leader(cluster, cell, true).await?);
    }
    Ok(cells)
}

/// Queries a cell's leader, falling back to the most up-to-date member.
pub(super) async fn query_cell(cluster: &Cluster, cell: CellId) -> Result<CellView, Error> {
    let without_leader = match query_leader(cluster, cell, false).await {
        Err(error) if !matches!(error, Error::Invalid { .. }) => error,
        outcome => return outcome,
    };
    let timeout = LEADER_TIMEOUT.min(cluster.timeout);
    // Query concurrently so that timeouts do not add up during an outage.
    let statuses = status::query(cluster, cell).await;
    let replies = statuses.iter().filter_map(|(address, reply)| Some((address, reply.as_ref().ok()?)));
    let mut replies: Vec<_> = replies.collect();
    replies.sort_by_key(|(_, status)| Reverse(status.applied));
    for (address, status) in replies {
        if let Ok(members) = members_of(address, (cluster.id, cell), timeout, &cluster.credentials).await {
            return Ok(CellView { cell, members, role: status.role.clone(), stalled: Vec::new() });
        }
    }
    Err(without_leader)
}

/// Queries a cell's leader. With `is_change`, waits for one to be elected, since only a leader knows which
/// changes are committed.
pub(super) async fn query_leader(
    cluster: &Cluster,
    cell: CellId,
    is_change: bool,
) -> Result<CellView, Error> {
    let deadline = Instant::now() + cluster.timeout;
    let timeout = LEADER_TIMEOUT.min(cluster.timeout);
    loop {
        let (error, should_retry) = match status::find_leader(cluster, cell).await {
            // Use a short timeout: if this leader just failed, another is elected soon.
            Ok((address, leader)) => {
                match members_of(&address, (cluster.id, cell), timeout, &cluster.credentials).await {
                    Ok(members) if members.leader == members.node => {
                        let followers = leader.members.iter().filter(|it| it.is_stalled).map(|it| it.node);
                        let stalled =
                            followers.chain(leader.is_disk_stalled.then_some(leader.node)).collect();
                        return Ok(CellView { cell, members, role: leader.role, stalled });
                    }
                    Ok(_) => {
                        let operation = format!("looking for the leader of cell {cell}");
                        (
                            Error::Unavailable {
                                operation,
                                last_error: format!("{address} is no longer the leader"),
                            },
                            true,
                        )
                    }
                    Err(error) => (error, is_change),
                }
            }
            Err(error @ Error::Invalid { .. }) => return Err(error),
            Err(error) => (error, is_change),
        };
        if !should_retry || Instant::now() >= deadline {
            return Err(error);
        }
        tokio::time::sleep(status::RETRY_INTERVAL).await;
    }
}
