//! Reads each cell's membership from its leader.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use lockstep_client::Error;
use lockstep_client::admin::{MemberDetailInfo, MembersInfo, StatusInfo, members_of};
use lockstep_core::MembershipError;
use lockstep_core::planner::CellState;
use lockstep_inspect::cluster::{Cluster, select_cells};
use lockstep_inspect::groups::known_members;
use lockstep_inspect::status;
use lockstep_wire::{CellId, Lineage, NodeId, ReplicaRole};

use super::validate::to_membership;
use crate::output::print_stderr;

/// Timeout for a query to a member that was just seen as leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// The least [`contact_time`].
const CONTACT_TIME_MIN: Duration = Duration::from_secs(3);

/// A cell's membership according to its leader. For display only, it may come from another member.
#[derive(Clone, Debug)]
pub(crate) struct CellView {
    pub(crate) cell: CellId,
    pub(crate) members: MembersInfo,
    /// Role of the responding node.
    pub(crate) role: ReplicaRole,
    /// Members that store no entries, according to the leader.
    pub(crate) stalled: Vec<NodeId>,
    /// Members that store none yet, because a snapshot or a backlog is in transit.
    pub(crate) catching_up: Vec<NodeId>,
    /// Checksum of the responding node's `admins` and deny-list.
    pub(crate) access_checksum: u64,
    /// The responding replica's epoch and bootstrap id.
    pub(crate) lineage: Lineage,
}

/// What is known of a cell that may be down.
#[derive(Debug)]
pub(crate) struct Located {
    pub(crate) cell: CellId,
    /// The client addresses of its last known members. Empty if no node knows them.
    pub(crate) addresses: BTreeSet<String>,
    /// An error if no member responded.
    pub(crate) view: Result<CellView, Error>,
}

impl From<CellView> for Located {
    fn from(view: CellView) -> Located {
        let addresses = view.members.members.iter().map(|member| member.client_address.clone());
        Located {
            cell: view.cell,
            addresses: addresses.filter(|it| !it.is_empty()).collect(),
            view: Ok(view),
        }
    }
}

impl CellView {
    pub(crate) fn member(&self, node: NodeId) -> Option<&MemberDetailInfo> {
        self.members.members.iter().find(|member| member.node == node)
    }

    pub(crate) fn is_voter(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.is_voter)
    }

    pub(crate) fn is_healthy(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.is_reachable)
            && !self.stalled.contains(&node)
            && !self.catching_up.contains(&node)
    }

    pub(crate) fn to_state(&self) -> CellState {
        let nodes = self.members.members.iter().map(|member| member.node);
        CellState {
            cell: self.cell,
            membership: to_membership(&self.members),
            unhealthy: nodes.filter(|node| !self.is_healthy(*node)).collect(),
            leader: self.members.leader,
        }
    }

    pub(crate) fn is_from_leader(&self) -> bool {
        self.members.leader == self.members.node
    }

    /// Whether the members are committed and a majority of the voters is healthy.
    pub(crate) fn is_settled(&self) -> bool {
        let has_quorum = to_membership(&self.members).check_quorum(|node| self.is_healthy(node)).is_ok();
        self.is_from_leader() && !self.members.is_changing && has_quorum
    }

    /// Whether a move or a replacement is in progress: there is a learner, or a replaced voter is still
    /// listed.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.members.members.iter().any(|member| !member.is_voter || self.member(member.replaces).is_some())
    }
}

/// Returns each cell's membership according to its leader.
pub(crate) async fn all_memberships(cluster: &Cluster) -> Result<Vec<MembersInfo>, Error> {
    let mut all = Vec::new();
    for cell in select_cells(cluster.cells, None)? {
        all.push(leader_membership(cluster, cell).await?);
    }
    Ok(all)
}

/// Like [`all_memberships`], for one cell.
pub(crate) async fn leader_membership(cluster: &Cluster, cell: CellId) -> Result<MembersInfo, Error> {
    Ok(query_leader(cluster, cell, true).await?.members)
}

/// Queries a cell's leader, and waits until the cell [is settled](CellView::is_settled).
pub(crate) async fn query_settled(cluster: &Cluster, cell: CellId) -> Result<CellView, Error> {
    let deadline = Instant::now() + cluster.timeout;
    let last_error = loop {
        match query_leader(cluster, cell, false).await {
            Ok(view) if view.is_settled() => return Ok(view),
            _ if Instant::now() < deadline => tokio::time::sleep(status::RETRY_INTERVAL).await,
            Ok(_) => {
                break "a majority of its voters does not store entries; run `lockstep health`".to_owned();
            }
            Err(error) => break status::error_cause(&error),
        }
    };
    Err(Error::Unavailable { operation: format!("cell {cell} has no healthy quorum"), last_error })
}

/// Returns how long to wait for a leader to hear from its members. After an election or a stall, it reports
/// healthy ones as unreachable until then.
pub(crate) fn contact_time(cluster: &Cluster) -> Duration {
    CONTACT_TIME_MIN.max(cluster.timeout / 3)
}

/// Refreshes the members' health in each view for which `check` finds no majority, for up to the
/// [`contact_time`]. The membership in the views stays the same.
pub(crate) async fn await_contact(
    cluster: &Cluster,
    views: &mut [CellView],
    check: impl Fn(&CellView) -> Result<(), MembershipError>,
) {
    let deadline = Instant::now() + contact_time(cluster);
    let mut is_reported = false;
    for view in views {
        while let Err(error @ MembershipError::NoMajority { .. }) = check(view)
            && Instant::now() < deadline
        {
            if !std::mem::replace(&mut is_reported, true) {
                let seconds = contact_time(cluster).as_secs();
                print_stderr(&format!("cell {}: {error}; retrying for {seconds} s", view.cell));
            }
            tokio::time::sleep(status::RETRY_INTERVAL).await;
            if let Ok(next) = query_leader(cluster, view.cell, false).await
                && !next.members.is_changing
                && to_membership(&next.members) == to_membership(&view.members)
            {
                *view = next;
            }
        }
    }
}

/// Queries a cell's leader, falling back to the most up-to-date member, and then to other nodes' directories.
pub(crate) async fn locate(cluster: Cluster, cell: CellId) -> Located {
    let cluster = &cluster;
    let statuses = status::query_until_leader(cluster, cell).await;
    let view = match status::leader_of(cell, &statuses) {
        Ok((address, leader)) => match leader_view(cluster, cell, &address, leader).await {
            Ok(Some(view)) => Ok(view),
            Ok(None) | Err(_) => query_leader(cluster, cell, false).await,
        },
        Err(error) => Err(error),
    };
    let without_leader = match view {
        Ok(view) => return view.into(),
        Err(error) => error,
    };
    let timeout = LEADER_TIMEOUT.min(cluster.timeout);
    let replies = statuses.iter().filter_map(|(address, reply)| Some((address, reply.as_ref().ok()?)));
    let mut replies: Vec<_> = replies.collect();
    replies.sort_by_key(|(_, status)| Reverse(status.applied));
    for (address, status) in replies {
        if let Ok(members) = members_of(address, cluster.id, cell, timeout, &cluster.credentials).await {
            let StatusInfo { role, access_checksum, lineage, .. } = status.clone();
            return CellView {
                cell,
                members,
                role,
                stalled: Vec::new(),
                catching_up: Vec::new(),
                access_checksum,
                lineage,
            }
            .into();
        }
    }
    let addresses = known_members(&statuses);
    // A new node learns the other groups in the background. Until then, the cell would pass for one of its
    // own group.
    if addresses.is_empty()
        && let Ok(view) = query_leader(cluster, cell, true).await
    {
        return view.into();
    }
    Located { cell, addresses, view: Err(without_leader) }
}

/// Queries a cell's leader. With `is_change`, waits for one to be elected, since only a leader knows which
/// changes are committed.
pub(crate) async fn query_leader(
    cluster: &Cluster,
    cell: CellId,
    is_change: bool,
) -> Result<CellView, Error> {
    let deadline = Instant::now() + cluster.timeout;
    loop {
        let (error, should_retry) = match status::find_leader(cluster, cell).await {
            Ok((address, leader)) => match leader_view(cluster, cell, &address, leader).await {
                Ok(Some(view)) => return Ok(view),
                Ok(None) => {
                    let operation = format!("looking for the leader of cell {cell}");
                    let last_error = format!("{address} is no longer the leader");
                    (Error::Unavailable { operation, last_error }, true)
                }
                Err(error) => (error, is_change),
            },
            Err(error @ Error::Invalid { .. }) => return Err(error),
            Err(error) => (error, is_change),
        };
        if !should_retry || Instant::now() >= deadline {
            return Err(error);
        }
        tokio::time::sleep(status::RETRY_INTERVAL).await;
    }
}

/// Completes the status of the leader at `address` to a view. Returns `None` if it no longer leads.
async fn leader_view(
    cluster: &Cluster,
    cell: CellId,
    address: &str,
    leader: StatusInfo,
) -> Result<Option<CellView>, Error> {
    // Use a short timeout: if this leader just failed, another is elected soon.
    let timeout = LEADER_TIMEOUT.min(cluster.timeout);
    let members = members_of(address, cluster.id, cell, timeout, &cluster.credentials).await?;
    let followers = leader.members.iter().filter(|it| it.is_stalled).map(|it| it.node);
    let stalled = followers.chain(leader.is_disk_stalled.then_some(leader.node)).collect();
    let catching_up = leader.members.iter().filter(|it| it.is_catching_up).map(|it| it.node).collect();
    let StatusInfo { role, access_checksum, lineage, .. } = leader;
    let view = CellView { cell, members, role, stalled, catching_up, access_checksum, lineage };
    Ok(Some(view).filter(CellView::is_from_leader))
}
