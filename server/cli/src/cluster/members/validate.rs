//! Checks a membership change before any cell is changed.

use lockstep_client::admin::{MemberDetailInfo, MembersInfo, MembershipChange, cluster_at};
use lockstep_client::internal::is_endpoint;
use lockstep_core::{MemberInfo, Membership, MembershipError};
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status::SETTLE_TIME;
use lockstep_wire::{CellSet, NodeId, ReplicaRole};

use super::survey::Survey;
use super::view::CellView;

/// Returns why a node cannot join, if there is a reason. Adding an existing member again is allowed.
pub(super) fn join_error(members: &MembersInfo, new: &MembersInfo, role: ReplicaRole) -> Option<String> {
    let node = new.node;
    if !new.levels.contains(members.level) {
        return Some(
            MembershipError::UnsupportedLevel { node, levels: new.levels, level: members.level }.to_string(),
        );
    }
    let is_same = |it: &MemberDetailInfo| it.node == node && it.incarnation == new.incarnation;
    if members.members.iter().any(is_same) {
        return None;
    }
    if role == ReplicaRole::Bootstrapping {
        return Some(format!(
            "node {node} is not waiting to join, but to bootstrap a cluster; pass an empty node instead"
        ));
    }
    let lacks_address = !is_endpoint(&new.peer_address);
    lacks_address.then(|| format!("node {node} does not advertise a peer address"))
}

/// Predicts whether the leader would reject a request. This avoids partially applied changes and needless
/// leadership transfers.
pub(super) fn validate_change(view: &CellView, request: &MembershipChange) -> Result<(), MembershipError> {
    let next = to_membership(&view.members).with_change(&request.as_change(), &[])?;
    // A stall is lasting, whereas a new leader may not have heard from every member yet.
    if let MembershipChange::Remove { node } = *request
        && (node == view.members.leader
            || (view.is_voter(node) && !(view.stalled.is_empty() && view.catching_up.is_empty())))
    {
        next.check_quorum(|node| view.is_healthy(node))?;
    }
    Ok(())
}

pub(crate) fn to_membership(members: &MembersInfo) -> Membership {
    let listed = |member: &MemberDetailInfo| MemberInfo {
        node: member.node,
        incarnation: member.incarnation,
        is_voter: member.is_voter,
        replaces: member.replaces,
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
    };
    Membership::new(members.node_max, members.members.iter().map(listed).collect())
}

/// Checks the addition of `node` to `cells` against `others`, which no single leader can do. A cell can never
/// use an id that it has skipped, so the addition must not skip a node that hosts the cell and that another
/// cell lists.
pub(crate) async fn check_skipped_ids<'a>(
    cluster: &Cluster,
    survey: &Survey,
    others: impl Iterator<Item = &'a CellView>,
    cells: &[CellView],
    node: NodeId,
) -> Result<(), String> {
    let mut checked = Vec::new();
    for (other, member) in
        others.flat_map(|view| view.members.members.iter().map(|member| (view.cell, member)))
    {
        let skipping = cells.iter().filter(|view| view.members.node_max < member.node && member.node < node);
        let skipping: CellSet = skipping.map(|view| view.cell).collect();
        if skipping.is_empty() || checked.contains(&member.incarnation) {
            continue;
        }
        checked.push(member.incarnation);
        let address = std::slice::from_ref(&member.client_address);
        let hosted = match cluster_at(address, Some(cluster.id), SETTLE_TIME, &cluster.credentials).await {
            Ok(info) if info.node == member.node => info.hosted,
            // A node that does not respond presumably hosts the cells of its group.
            Ok(_) | Err(_) => survey.group_of(CellSet::of(other)),
        };
        if let Some(cell) = skipping.intersection(hosted).iter().next() {
            let skipped = member.node;
            return Err(format!(
                "node {skipped} is a member of cell {other} but not of cell {cell}, \
                 and could not join it after node {node}; finish adding node {skipped} or remove it first"
            ));
        }
    }
    Ok(())
}
