//! Decides which voters a quorum can rely on, before another voter is removed or stopped.
//!
//! The leader does not report a voter's full disk or lost directory, so each voter is queried too.

use std::time::Instant;

use lockstep_client::admin::{MemberInfo, StatusInfo};
use lockstep_inspect::cluster::{Cluster, query_cells};
use lockstep_inspect::status::{self, StatusReplies};
use lockstep_wire::{CellId, NodeId};

use super::view::{CellView, contact_time};

/// A voter, as described by its leader and by itself.
pub(super) struct Voter<'a> {
    pub(super) entry: &'a MemberInfo,
    /// `None` if it did not respond.
    pub(super) status: Option<&'a StatusInfo>,
}

impl<'a> Voter<'a> {
    /// Returns the voters that `leader` lists. A reply is matched by id, because an endpoint may be a
    /// forwarded port.
    pub(super) fn all(leader: &'a StatusInfo, replies: &'a StatusReplies) -> Vec<Voter<'a>> {
        let with_status = |entry: &'a MemberInfo| Voter {
            entry,
            status: replies.values().flatten().find(|status| status.node == entry.node),
        };
        leader.members.iter().filter(|entry| entry.is_voter).map(with_status).collect()
    }

    /// Returns why a quorum cannot rely on this voter, if there is a reason.
    pub(super) fn fault(&self) -> Option<String> {
        let MemberInfo { node, address, .. } = self.entry;
        let fault = match self.status {
            _ if !self.entry.is_reachable => "is unreachable",
            None => &format!("is not responding at {address}"),
            Some(status) if status.is_directory_lost => "has lost its data directory",
            Some(status) if status.is_low_on_space || status.is_disk_full => "is out of disk space",
            Some(status) if status.is_disk_stalled || self.entry.is_stalled => "is stalled",
            Some(_) if self.entry.is_catching_up => "is catching up",
            Some(_) => return None,
        };
        Some(format!("node {node} {fault}"))
    }

    /// Whether the voter reaches its leader, but did not respond to this host.
    fn is_hidden(&self) -> bool {
        self.entry.is_reachable && self.status.is_none()
    }
}

/// Checks that a majority of the other voters is healthy in each of the `cells` in which `node` votes.
pub(super) async fn check_removal(cluster: &Cluster, cells: &[CellView], node: NodeId) -> Result<(), String> {
    let cells: Vec<CellId> = cells.iter().filter(|view| view.is_voter(node)).map(|view| view.cell).collect();
    let start = Instant::now();
    let check = |cell| {
        let cluster = cluster.clone();
        async move {
            loop {
                let replies = status::query_voters(&cluster, cell).await;
                let timeout =
                    if status::leader(&replies).is_some() { contact_time(&cluster) } else { cluster.timeout };
                match check_remaining(&replies, node) {
                    Err(_) if start.elapsed() < timeout => tokio::time::sleep(status::RETRY_INTERVAL).await,
                    result => return result.map_err(|reason| format!("cell {cell}: {reason}")),
                }
            }
        }
    };
    query_cells(&cells, check).await.into_iter().collect()
}

fn check_remaining(replies: &StatusReplies, removed: NodeId) -> Result<(), String> {
    let leader = status::leader(replies).ok_or("no response from a leader")?;
    let mut voters = Voter::all(leader, replies);
    voters.retain(|voter| voter.entry.node != removed);
    let faults: Vec<String> = voters.iter().filter_map(Voter::fault).collect();
    let healthy = voters.len() - faults.len();
    let majority = voters.len() / 2 + 1;
    if healthy >= majority {
        return Ok(());
    }
    let hidden = voters.iter().filter(|voter| voter.is_hidden()).count();
    let advice = if healthy + hidden >= majority {
        "Run the command on a host that reaches every member. If `lockstep health` passes on such a host, \
         you can instead pass --skip-disk-check"
    } else {
        "Repair or replace the unhealthy voters first; see `lockstep health`"
    };
    Err(format!(
        "the cell would lose quorum: only {healthy} of the {} remaining voters would be healthy ({}). {advice}",
        voters.len(),
        faults.join(", ")
    ))
}
