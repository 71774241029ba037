//! Applies one membership change to one cell, through its leader.

use std::time::Instant;

use lockstep_client::Error;
use lockstep_client::admin::{
    MemberInfo, MembersInfo, MembershipChange, change_members, status_of, transfer_leader,
};
use lockstep_inspect::cluster::{Cluster, SHORT_TIMEOUT};
use lockstep_inspect::status;
use lockstep_wire::{NodeId, Status};

use super::Failure;
use super::view::{CellView, contact_time};
use crate::output::print_stderr;

/// Returns the node that must not lead during the change: one being removed, or one being moved, since
/// clients would keep using its old address. A moved node may stay leader if it is the only voter or its
/// addresses are unchanged.
fn node_to_step_down(members: &MembersInfo, request: &MembershipChange) -> Option<NodeId> {
    match request {
        MembershipChange::Remove { node } => Some(*node),
        MembershipChange::SetAddresses { node, peer_address, client_address } => {
            let is_alone = members.members.iter().filter(|member| member.is_voter).count() < 2;
            let is_unchanged = members.members.iter().any(|member| {
                member.node == *node
                    && member.peer_address == *peer_address
                    && member.client_address == *client_address
            });
            (!is_alone && !is_unchanged).then_some(*node)
        }
        MembershipChange::AddLearner { .. } | MembershipChange::Promote { .. } => None,
    }
}

/// Applies the change to one cell, following leader changes and retrying conflicts until `wait_deadline`.
pub(crate) async fn apply_to_cell(
    cluster: &Cluster,
    view: &CellView,
    request: &MembershipChange,
    wait_deadline: Instant,
) -> Result<(), Failure> {
    let cell = view.cell;
    let deadline = Instant::now() + cluster.timeout;
    let mut conflict_deadline = wait_deadline.max(Instant::now() + contact_time(cluster));
    let mut leader_deadline = deadline;
    let mut unknown = None;
    let mut is_retry_reported = false;
    // A leader needs a moment to reach a node that was just added.
    let quiet_until = Instant::now() + 2 * status::SETTLE_TIME;
    loop {
        // A learner's disk can fill up while the leader waits for it to catch up.
        if unknown.is_none() {
            check_space(cluster, view, request).await?;
        }
        let (deadline, error) = match try_once(cluster, view, request).await {
            Ok(Attempt::Done) => return Ok(()),
            Ok(Attempt::LeadershipTransferred) => {
                conflict_deadline = conflict_deadline.max(deadline);
                let operation = format!("changing the members of cell {cell}");
                let last_error = "timed out after the leadership transfer".to_owned();
                (deadline, Error::Unavailable { operation, last_error })
            }
            Err(error @ Error::Rejected { status: Status::Conflict, .. }) => {
                // The wait for a learner can outlast the timeout, which then applies to the next election.
                leader_deadline = Instant::now() + cluster.timeout;
                let left = conflict_deadline.saturating_duration_since(Instant::now());
                if Instant::now() >= quiet_until
                    && left > status::SETTLE_TIME
                    && !std::mem::replace(&mut is_retry_reported, true)
                {
                    print_stderr(&format!("{error}; retrying for {} s", left.as_secs()));
                }
                (conflict_deadline, error)
            }
            Err(
                error @ (Error::Rejected {
                    status: Status::NotLeader | Status::NoQuorum | Status::ShuttingDown,
                    ..
                }
                | Error::Unavailable { .. }
                | Error::NotHosted { .. }),
            ) => (leader_deadline, error),
            // The next attempt may conflict with this one.
            Err(error @ Error::OutcomeUnknown { .. }) => {
                conflict_deadline = conflict_deadline.max(deadline);
                unknown = Some(error.clone());
                (deadline, error)
            }
            Err(error) => return Err(error.into()),
        };
        if Instant::now() >= deadline {
            // An earlier attempt may still commit.
            return Err(unknown.unwrap_or(error).into());
        }
        tokio::time::sleep(status::RETRY_INTERVAL).await;
    }
}

/// Refuses to promote a learner that is out of disk space. One that does not respond passes, because this
/// host may reach only a forwarded port.
async fn check_space(cluster: &Cluster, view: &CellView, request: &MembershipChange) -> Result<(), String> {
    let MembershipChange::Promote { node, .. } = *request else { return Ok(()) };
    let Some(learner) = view.member(node).filter(|member| !member.is_voter) else { return Ok(()) };
    let reply =
        status_of(&learner.client_address, cluster.id, view.cell, SHORT_TIMEOUT, &cluster.credentials).await;
    if reply.is_ok_and(|status| status.node == node && (status.is_low_on_space || status.is_disk_full)) {
        return Err(format!(
            "cell {}: node {node} is out of disk space; free some before it is promoted",
            view.cell
        ));
    }
    Ok(())
}

enum Attempt {
    Done,
    /// The affected node stepped down, so the next attempt can apply the change.
    LeadershipTransferred,
}

async fn try_once(cluster: &Cluster, view: &CellView, request: &MembershipChange) -> Result<Attempt, Error> {
    let (address, leader) = status::find_leader(cluster, view.cell).await?;
    let credentials = &cluster.credentials;
    if node_to_step_down(&view.members, request) == Some(leader.node) {
        // Any other voter may be the next to be removed.
        let is_replacement =
            |it: &&MemberInfo| view.member(it.node).is_some_and(|it| it.replaces == leader.node);
        let mut healthy = leader
            .members
            .iter()
            .filter(|it| it.is_voter && it.is_reachable && !it.is_stalled && !it.is_catching_up);
        let successor = healthy.find(is_replacement).map(|member| member.node);
        transfer_leader(&address, cluster.id, view.cell, successor, cluster.timeout, credentials).await?;
        return Ok(Attempt::LeadershipTransferred);
    }
    change_members(&address, cluster.id, view.cell, request.clone(), cluster.timeout, credentials).await?;
    Ok(Attempt::Done)
}
