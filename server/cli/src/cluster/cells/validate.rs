//! Checks a move before any node is formatted or any cell is changed.

use lockstep_client::admin::MemberDetailInfo;
use lockstep_core::planner::Leaving;
use lockstep_wire::{CellSet, NodeId};

use crate::cluster::members::describe_cells;
use crate::cluster::members::plan::Plan;
use crate::cluster::members::survey::Survey;
use crate::cluster::members::target::Target;
use crate::cluster::members::view::CellView;

/// Checks that `cells` can move to `targets`, whose ids must have been assigned.
pub(super) fn validate(survey: &Survey, cells: &[CellView], targets: &[Target]) -> Result<(), String> {
    let moved: CellSet = cells.iter().map(|view| view.cell).collect();
    for (index, target) in targets.iter().enumerate() {
        validate_hosted(survey, moved, target)?;
        target.check_unused(survey, moved)?;
        targets[..index].iter().try_for_each(|earlier| validate_distinct(survey, earlier, target))?;
    }
    validate_source_ids(cells)?;
    let plan = Plan::hand_over(targets, Leaving::Others);
    plan.check(survey, cells)?;
    if plan.is_finished(cells) { Ok(()) } else { validate_voters(cells, targets) }
}

fn validate_distinct(survey: &Survey, first: &Target, second: &Target) -> Result<(), String> {
    let both = format!("{} and {}", first.endpoint, second.endpoint);
    if first.has_address(&second.client_address) || first.has_address(&second.peer_address) {
        return Err(format!("a target is listed twice: {both} advertise the same address"));
    }
    if first.node == second.node {
        let unused = if second.is_member(survey) { first } else { second };
        return Err(format!(
            "{both} were both formatted as node {}, so {} cannot join; {}",
            first.node,
            unused.endpoint,
            unused.reuse_advice(survey)
        ));
    }
    Ok(())
}

/// Checks that a formatted target hosts exactly the moved cells.
fn validate_hosted(survey: &Survey, moved: CellSet, target: &Target) -> Result<(), String> {
    let Target { endpoint, node, .. } = target;
    let Some(hosted) = target.hosted().filter(|hosted| *hosted != moved).map(describe_cells) else {
        return Ok(());
    };
    Err(if target.is_member(survey) {
        format!(
            "{endpoint} is in use: it is node {node} and hosts {hosted}. Pass empty nodes, \
             or resume a move with the cells that it was started with"
        )
    } else {
        format!(
            "{endpoint} was formatted for {hosted}, not {}; {}",
            describe_cells(moved),
            target.reuse_advice(survey)
        )
    })
}

/// A target has one link per node id, so it could not tell two sources with the same id apart.
fn validate_source_ids(cells: &[CellView]) -> Result<(), String> {
    let members = cells.iter().flat_map(|view| &view.members.members);
    for member in members.clone() {
        let is_twin =
            |other: &&MemberDetailInfo| other.node == member.node && other.incarnation != member.incarnation;
        if let Some(twin) = members.clone().find(is_twin) {
            let first = &member.client_address;
            let second = &twin.client_address;
            return Err(format!(
                "{first} and {second} both have the id {}, so their cells cannot share a group; first run \
                 `lockstep members replace {second} NEW_NODE`",
                member.node
            ));
        }
    }
    Ok(())
}

/// Accepts a voter as a target only if this resumes a move.
fn validate_voters(cells: &[CellView], targets: &[Target]) -> Result<(), String> {
    if cells.iter().any(CellView::is_unfinished) {
        return Ok(());
    }
    // A run may have stopped between removing a dead learner and adding its successor.
    let has_successor = targets.iter().any(|it| it.hosted().is_some() && cells[0].member(it.node).is_none());
    for Target { endpoint, node, .. } in targets {
        let mut voters = cells.iter().filter_map(|view| view.member(*node));
        if voters.any(|voter| !has_successor || voter.replaces == NodeId(0)) {
            return Err(format!(
                "{endpoint} is in use: it is node {node}, a voter of these cells. Pass empty nodes, \
                 or change single members with `lockstep members`"
            ));
        }
    }
    Ok(())
}

/// Refuses a move that would leave a cell with fewer voters, and so with fewer copies of its data.
pub(super) fn validate_voter_count(cells: &[CellView], targets: &[Target]) -> Result<(), String> {
    for view in cells {
        let members = &view.members.members;
        // A voter that awaits its removal is counted as its replacement.
        let is_replaced = |node| members.iter().any(|member| member.replaces == node);
        let voters = members.iter().filter(|member| member.is_voter && !is_replaced(member.node)).count();
        if targets.len() < voters {
            return Err(format!(
                "cell {} has {voters} voters, but would have only {}, and all other members would delete \
                 their replicas. List more targets. If you accept the lower fault tolerance, \
                 pass --allow-fewer-voters",
                view.cell,
                targets.len()
            ));
        }
    }
    Ok(())
}
