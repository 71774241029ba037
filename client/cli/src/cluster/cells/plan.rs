//! Plans the membership changes that leave a cell with exactly the targets as its voters.
//!
//! A plan depends only on the cell's member list, so planning again after any step continues the same plan. From
//! the first addition to the last step, the list also shows that a move is [unfinished](CellView::is_unfinished).

use lockstep_client::core::MembershipChange;
use lockstep_core::{MemberInfo, Membership, MembershipError};
use lockstep_wire::NodeId;

use crate::cluster::members::target::Target;
use crate::cluster::members::validate::to_membership;
use crate::cluster::members::view::CellView;

/// Returns the remaining steps, or why one of them would fail.
///
/// The targets count as healthy: they just responded, and a promotion waits for its node.
pub(super) fn steps(view: &CellView, targets: &[Target]) -> Result<Vec<MembershipChange>, MembershipError> {
    let (mut membership, mut steps) = (to_membership(&view.members), Vec::new());
    while let Some(step) = admit(&membership, targets).or_else(|| hand_over(&membership, view, targets)) {
        membership = membership.with_change(&step.as_change(), &[])?;
        membership.check_quorum(|node| is_target(targets, node) || view.is_healthy(node))?;
        steps.push(step);
    }
    Ok(steps)
}

pub(super) fn is_target(targets: &[Target], node: NodeId) -> bool {
    targets.iter().any(|target| target.node == node)
}

/// Returns the next step towards every target being a member.
fn admit(membership: &Membership, targets: &[Target]) -> Option<MembershipChange> {
    // Such a learner is usually the dead target of an earlier run. A member whose address a target has is dead too.
    let is_in_the_way = |member: &&MemberInfo| {
        let has_address =
            |it: &Target| it.has_address(&member.client_address) || it.has_address(&member.peer_address);
        !is_target(targets, member.node) && (!member.is_voter || targets.iter().any(has_address))
    };
    if let Some(member) = membership.members().iter().find(is_in_the_way) {
        return Some(MembershipChange::Remove { node: member.node });
    }
    let is_missing =
        |target: &&Target| membership.get(target.node).is_none_or(|it| it.incarnation != target.incarnation);
    // A cell treats a skipped id as removed.
    targets.iter().filter(is_missing).min_by_key(|target| target.node).map(Target::addition)
}

/// Returns the next promotion or removal, once every target is a member.
fn hand_over(membership: &Membership, view: &CellView, targets: &[Target]) -> Option<MembershipChange> {
    let is_replaced = |node: &NodeId| {
        membership.members().iter().any(|member| member.replaces == *node && is_target(targets, member.node))
    };
    let (replaced, old): (Vec<NodeId>, Vec<NodeId>) =
        membership.voters().filter(|node| !is_target(targets, *node)).partition(is_replaced);
    let learners: Vec<NodeId> =
        targets.iter().map(|target| target.node).filter(|node| !membership.is_voter(*node)).collect();
    if let Some(node) = replaced.first() {
        return Some(MembershipChange::Remove { node: *node });
    }
    // Surplus voters leave just before the last promotion. A dead one goes first, and the leader last.
    if learners.len() <= 1 && old.len() > learners.len() {
        let surplus =
            old.iter().rev().min_by_key(|node| (view.is_healthy(**node), **node == view.members.leader));
        return surplus.map(|node| MembershipChange::Remove { node: *node });
    }
    // Replacing a dead voter first restores the cell's fault tolerance.
    let pairs = learners.into_iter().zip(old.into_iter().map(Some).chain(std::iter::repeat(None)));
    let (node, replaces) = pairs.min_by_key(|(_, old)| old.is_none_or(|old| view.is_healthy(old)))?;
    Some(MembershipChange::Promote { node, replaces: replaces.unwrap_or_default() })
}

/// Describes a step as a command.
pub(super) fn describe(step: &MembershipChange) -> String {
    match step {
        MembershipChange::AddLearner { node, .. } => format!("add node {node} as a learner"),
        MembershipChange::Promote { node, replaces: NodeId(0) } => format!("promote node {node}"),
        MembershipChange::Promote { node, replaces } => {
            format!("promote node {node} to replace node {replaces}")
        }
        MembershipChange::Remove { node } => format!("remove node {node}"),
        MembershipChange::SetAddresses { node, .. } => format!("update the addresses of node {node}"),
    }
}
