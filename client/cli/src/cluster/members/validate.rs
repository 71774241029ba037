//! Checks a membership change before any cell is changed.

use lockstep_client::core::{MemberDetailInfo, MembersInfo, MembershipChange};
use lockstep_client::is_endpoint;
use lockstep_core::{MemberInfo, Membership, MembershipError};
use lockstep_inspect::text::pluralize;
use lockstep_wire::CellId;

use super::view::CellView;

/// Returns why a node cannot join, if there is a reason. Adding an existing member again is allowed.
pub(super) fn join_error(members: &MembersInfo, new: &MembersInfo, role: &str) -> Option<String> {
    let node = new.node;
    if new.cluster != members.cluster {
        return Some(format!(
            "node {node} is part of cluster {}, not {}; reformat it with the correct --cluster",
            new.cluster, members.cluster
        ));
    }
    if new.cells != members.cells {
        return Some(format!(
            "node {node} was formatted with {}, but the cluster has {}; reformat it with --cells {}",
            pluralize(new.cells, "cell"),
            pluralize(members.cells, "cell"),
            members.cells
        ));
    }
    if !new.levels.contains(members.level) {
        return Some(
            MembershipError::UnsupportedLevel { node, levels: new.levels, level: members.level }.to_string(),
        );
    }
    let is_same = |it: &MemberDetailInfo| it.node == node && it.incarnation == new.incarnation;
    if members.members.iter().any(is_same) {
        return None;
    }
    if role == "bootstrapping" {
        return Some(format!(
            "node {node} is not waiting to join; set `join = true` in its configuration and restart it"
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
        && (node == view.members.leader || (view.is_voter(node) && !view.stalled.is_empty()))
    {
        next.check_quorum(|node| view.is_healthy(node))?;
    }
    Ok(())
}

pub(super) fn to_membership(members: &MembersInfo) -> Membership {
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

/// Checks an addition across cells, which no single leader can do. A cell can never use an id that it has
/// skipped, so the addition must not skip the id of another cell's member.
pub(super) fn id_gap_error(
    cells: &[CellView],
    is_selected: impl Fn(CellId) -> bool,
    request: &MembershipChange,
) -> Option<String> {
    let MembershipChange::AddLearner { node, .. } = request else { return None };
    for view in cells.iter().filter(|view| is_selected(view.cell)) {
        let is_skipped =
            |member: &&MemberDetailInfo| view.members.node_max < member.node && member.node < *node;
        for other in cells {
            if let Some(MemberDetailInfo { node: skipped, .. }) =
                other.members.members.iter().find(is_skipped)
            {
                return Some(format!(
                    "node {skipped} is a member of cell {} but not of cell {}, and could not join it \
                     after node {node}; add node {skipped} to all cells or remove it first",
                    other.cell, view.cell
                ));
            }
        }
    }
    None
}
