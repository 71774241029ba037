//! `lockstep members replace`: replaces a member with a new node in each of its cells.
//!
//! All steps are validated before the first change, and each leaves a reachable quorum. Steps are idempotent,
//! so a second run resumes an interrupted one.

use std::time::{Duration, Instant};

use clap::Args;
use lockstep_client::Error;
use lockstep_client::core::MembershipChange;
use lockstep_core::MembershipError;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::text::format_cells;
use lockstep_wire::{CellId, CellSet, NodeId};
use serde_json::json;

use super::disposal::{Disposal, Subject};
use super::survey::Survey;
use super::target::{Target, assign_ids, format_empty};
use super::validate::{check_skipped_ids, to_membership};
use super::view::{CellView, query_leaders};
use super::wait::{self, Goal};
use super::{Failure, MembersArgs, NodeArg, apply_change, wrong_cells};
use crate::connection::parse_endpoint;
use crate::output::{print, print_stderr};

/// Replace a member with a new node in all its cells.
///
/// The new node must be waiting to join, or have an empty directory. It is added as a learner and promoted
/// once it catches up. The old node then transfers any leadership and is permanently removed. If interrupted,
/// rerun the command with the old node's id to resume.
#[derive(Args, Debug)]
pub(super) struct ReplaceArgs {
    /// Id or name of the node to replace; it may be down.
    old: NodeArg,
    /// Client address of the new node.
    #[arg(value_name = "HOST:PORT", value_parser = parse_endpoint)]
    new: String,
    /// Maximum time to wait for the new node to catch up.
    #[arg(long, default_value = "10m", value_parser = humantime::parse_duration, value_name = "DURATION")]
    wait: Duration,
    // Shadows the global option to hide it from the help.
    #[arg(long, hide = true)]
    cell: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Add,
    Promote,
    Remove,
}

impl Step {
    /// Returns whether the step would change the cell.
    fn is_needed(self, view: &CellView, old: NodeId, new: NodeId) -> bool {
        match self {
            Step::Add => view.member(new).is_none(),
            Step::Promote => !view.is_voter(new),
            Step::Remove => view.member(old).is_some(),
        }
    }
}

/// Removing the old node last preserves fault tolerance throughout.
const DEFAULT_ORDER: [Step; 3] = [Step::Add, Step::Promote, Step::Remove];
/// Used when the new node reuses an address of the old one, which must then be down. Two members cannot share
/// an address.
const SAME_ADDRESS_ORDER: [Step; 3] = [Step::Remove, Step::Add, Step::Promote];

pub(super) async fn run(mut args: MembersArgs, options: &ReplaceArgs) -> Result<u8, Error> {
    if args.cell.or(options.cell).is_some() {
        let detail = "replace applies to all cells of the node; omit --cell".to_owned();
        return Err(Error::Invalid { operation: "replacing a node".to_owned(), detail });
    }
    args.cluster.discover_unique(None).await?;
    let replacement = match prepare(&args.cluster, options).await {
        Ok(replacement) => replacement,
        Err(failure) => return Ok(failure.report_unchanged()),
    };
    let Replacement { old, steps, ref cells, .. } = replacement;
    let (new, all) = (replacement.new.node, replacement.cell_ids());
    if let Err(failure) = run_steps(&args.cluster, &replacement, Instant::now() + options.wait).await {
        let code = failure.report();
        print_stderr(&format!(
            "replacement incomplete; to resume, run `lockstep members replace {old} {}`",
            options.new
        ));
        return Ok(code);
    }
    let is_changed = cells.iter().any(|view| steps.iter().any(|step| step.is_needed(view, old, new)));
    if args.json {
        let cells: Vec<u16> = all.iter().map(|cell| cell.0).collect();
        print(
            &json!({ "cells": cells, "node": new.0, "replaced": old.0, "changed": is_changed }).to_string(),
        );
    } else if !is_changed {
        print(&format!("node {new} is already a voter and node {old} is not a member; nothing to do"));
    } else {
        // A new node at the same address may also use the same directory.
        let removed = cells.iter().filter_map(|view| view.member(old)).filter(|_| steps == DEFAULT_ORDER);
        let advice = Disposal::check(&args.cluster, removed.map(Subject::from)).await.describe();
        print(&format!("{}: node {new} replaced node {old}\n{advice}", format_cells(&all)));
    }
    Ok(0)
}

/// A replacement that has passed all checks.
struct Replacement {
    old: NodeId,
    new: Target,
    steps: [Step; 3],
    /// The affected cells, as they were at the start.
    cells: Vec<CellView>,
}

impl Replacement {
    fn cell_ids(&self) -> Vec<CellId> {
        self.cells.iter().map(|view| view.cell).collect()
    }
}

/// Selects the cells, checks all steps, and formats the new node if it is empty.
async fn prepare(cluster: &Cluster, options: &ReplaceArgs) -> Result<Replacement, Failure> {
    let mut targets = [Target::query(cluster, &options.new, Instant::now() + cluster.timeout).await?];
    let hosted = targets[0].hosted();
    let mut survey = Survey::take(cluster).await;
    targets[0].check_lineage(cluster, &survey).await?;
    let old = options.old.find(&survey, hosted.unwrap_or(CellSet::ALL))?;
    // An earlier run may have removed the old node from some or all of its cells.
    let (needed, group) = if old.cells.is_empty() {
        let group = survey.default_group(hosted)?;
        (group, group)
    } else {
        (old.cells, survey.group_of(old.cells))
    };
    let selected = hosted.unwrap_or(needed);
    if !old.cells.without(selected).is_empty() || !selected.without(group).is_empty() {
        return Err(wrong_cells(&options.new, selected, needed).into());
    }
    let cells = survey.leaders(cluster, selected).await?;
    assign_ids(&mut targets, &survey)?;
    targets[0].check_unused(&survey, selected)?;
    targets[0].check(cluster, &cells).await?;
    check_skipped_ids(cluster, &survey, survey.views(), &cells, targets[0].node).await?;
    let add = targets[0].addition();
    let steps = order(&cells, old.node, &add);
    if let Some(reason) = validation_error(&cells, old.node, &add, &steps) {
        return Err(reason.into());
    }
    format_empty(cluster, &mut targets, &cells, Instant::now() + options.wait).await?;
    let [new] = targets;
    Ok(Replacement { old: old.node, new, steps, cells })
}

/// Runs the steps and reports progress.
async fn run_steps(cluster: &Cluster, replacement: &Replacement, deadline: Instant) -> Result<(), Failure> {
    let (old, new, all) = (replacement.old, replacement.new.node, replacement.cell_ids());
    for step in replacement.steps {
        let (request, progress) = match step {
            Step::Add => (replacement.new.addition(), format!("node {new} added; catching up")),
            Step::Promote => (
                MembershipChange::Promote { node: new, replaces: old },
                format!("node {new} promoted to voter"),
            ),
            Step::Remove => (MembershipChange::Remove { node: old }, format!("node {old} removed")),
        };
        let left = deadline.saturating_duration_since(Instant::now()).max(cluster.timeout);
        let wait = if step == Step::Promote { left } else { Duration::ZERO };
        // Apply even a step that looks complete: it may not be committed yet.
        let before = apply_change(cluster, query_leaders(cluster, &all).await?, &request, wait).await?.done;
        let changed = before.iter().filter(|view| step.is_needed(view, old, new));
        let changed: Vec<CellId> = changed.map(|view| view.cell).collect();
        if !changed.is_empty() {
            print_stderr(&format!("{}: {progress}", format_cells(&changed)));
        }
        if step == Step::Add {
            wait::until_caught_up(cluster, &all, (new, Goal::Member), deadline).await?;
        }
    }
    Ok(())
}

fn node_of(request: &MembershipChange) -> NodeId {
    let (MembershipChange::AddLearner { node, .. }
    | MembershipChange::Promote { node, .. }
    | MembershipChange::Remove { node }
    | MembershipChange::SetAddresses { node, .. }) = request;
    *node
}

/// Chooses the order of the steps.
fn order(cells: &[CellView], old: NodeId, add: &MembershipChange) -> [Step; 3] {
    let MembershipChange::AddLearner { peer_address, client_address, .. } = add else { return DEFAULT_ORDER };
    let mut listed = cells.iter().flat_map(|view| &view.members.members).filter(|member| member.node == old);
    let is_taken = listed.any(|member| {
        [peer_address, client_address]
            .iter()
            .any(|at| [&member.peer_address, &member.client_address].contains(at))
    });
    if is_taken { SAME_ADDRESS_ORDER } else { DEFAULT_ORDER }
}

/// Returns why the replacement would fail, without changing anything.
fn validation_error(
    cells: &[CellView],
    old: NodeId,
    add: &MembershipChange,
    steps: &[Step; 3],
) -> Option<String> {
    let new = node_of(add);
    if old == new {
        return Some(format!("that address belongs to node {old} itself; pass the address of the new node"));
    }
    if cells.iter().all(|view| view.members.node_max < old) {
        return Some(format!("node {old} was never a member; see `lockstep members`"));
    }
    if !cells.iter().all(|view| to_membership(&view.members).may_replace(old, new)) {
        return Some(format!(
            "node {new} is already a voter and is not replacing node {old}; pass the address of a new node"
        ));
    }
    cells.iter().find_map(|view| {
        Some(match dry_run(view, old, add, steps).err()? {
            MembershipError::AddressTaken { by, .. } => format!(
                "node {by} has that address, not node {old}; if the data of node {by} is lost, use `lockstep \
                 members replace {by}`"
            ),
            error => format!("cell {}: {error}", view.cell),
        })
    })
}

/// Simulates all steps. The new node counts as reachable: it just responded, and promotion waits for it.
fn dry_run(
    view: &CellView,
    old: NodeId,
    add: &MembershipChange,
    steps: &[Step; 3],
) -> Result<(), MembershipError> {
    let new = node_of(add);
    let mut membership = to_membership(&view.members);
    for step in steps {
        let request = match step {
            Step::Add => add.clone(),
            Step::Promote => MembershipChange::Promote { node: new, replaces: old },
            // Skip cells that never had the old node.
            Step::Remove if old > view.members.node_max => continue,
            Step::Remove => MembershipChange::Remove { node: old },
        };
        membership = membership.with_change(&request.as_change(), &[])?;
        membership.check_quorum(|node| node == new || view.is_healthy(node))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lockstep_client::core::MembersInfo;
    use lockstep_wire::{Incarnation, Lineage};

    use super::super::tests::{cell, member};
    use super::*;

    const THREE: NodeId = NodeId(3);

    fn views(members: MembersInfo) -> [CellView; 1] {
        [CellView {
            cell: CellId(0),
            members,
            role: "leader".to_owned(),
            stalled: Vec::new(),
            access_checksum: 0,
            lineage: Lineage::default(),
        }]
    }

    fn add(node: u16, at: u16) -> MembershipChange {
        MembershipChange::AddLearner {
            node: NodeId(node),
            incarnation: Incarnation([7; 16]),
            peer_address: format!("10.0.0.{at}:7500"),
            client_address: format!("10.0.0.{at}:7400"),
        }
    }

    fn rejection(members: MembersInfo, old: u16, add: &MembershipChange) -> Option<String> {
        let (cells, old) = (views(members), NodeId(old));
        validation_error(&cells, old, add, &order(&cells, old, add))
    }

    #[test]
    fn replacing_dead_node_requires_quorum() {
        assert_eq!(rejection(cell(), 3, &add(4, 4)), None, "node 3 is unreachable");
        let alone = MembersInfo {
            members: vec![member(1, true, true, 90), member(2, true, false, 0), member(3, true, false, 0)],
            ..cell()
        };
        let message = rejection(alone, 3, &add(4, 4)).expect("one of three is not a quorum");
        assert!(message.contains("only 1 of 3 voters would be reachable"), "{message}");
    }

    #[test]
    fn same_address_removes_old_node_first() {
        assert_eq!(order(&views(cell()), THREE, &add(4, 4)), DEFAULT_ORDER);
        assert_eq!(order(&views(cell()), THREE, &add(4, 3)), SAME_ADDRESS_ORDER);
        assert_eq!(rejection(cell(), 3, &add(4, 3)), None);
        let message = rejection(cell(), 3, &add(4, 2)).expect("address is in use");
        assert!(message.contains("use `lockstep members replace 2`"), "{message}");
        let alone = MembersInfo { members: vec![member(3, true, true, 90)], ..cell() };
        assert!(
            rejection(alone, 3, &add(4, 3)).expect("no voter would remain").contains("is the last voter")
        );
    }

    fn cluster(voters: u16, cells: u16) -> Vec<CellView> {
        let members = (1..=voters).map(|node| member(node, true, true, 90)).collect();
        let members = MembersInfo { members, node_max: NodeId(voters), ..cell() };
        (0..cells)
            .map(|cell| CellView {
                cell: CellId(cell),
                members: members.clone(),
                role: "leader".to_owned(),
                stalled: Vec::new(),
                access_checksum: 0,
                lineage: Lineage::default(),
            })
            .collect()
    }

    #[test]
    fn rerun_is_valid_after_every_change() {
        for (voters, cells) in [(1, 1), (3, 1), (3, 2), (4, 2), (5, 8), (6, 8)] {
            let (mut cells, old, new) = (cluster(voters, cells), NodeId(1), voters + 1);
            for step in DEFAULT_ORDER {
                for index in 0..cells.len() {
                    let MembersInfo { members, node_max, .. } = &mut cells[index].members;
                    *node_max = NodeId(new);
                    match step {
                        Step::Add => members.push(member(new, false, true, 90)),
                        Step::Promote => {
                            let new = members.last_mut().unwrap();
                            new.is_voter = true;
                            new.replaces = old;
                        }
                        Step::Remove => members.retain(|member| member.node != old),
                    }
                    let error = validation_error(&cells, old, &add(new, new), &DEFAULT_ORDER);
                    assert_eq!(error, None, "{voters} voters, after {step:?} in cell {index}");
                }
            }
        }
    }

    #[test]
    fn existing_voter_cannot_be_the_replacement() {
        for (voters, cells) in [(3, 1), (4, 1), (4, 8), (5, 8)] {
            for new in (1..=voters).filter(|new| *new != THREE.0) {
                let error = validation_error(&cluster(voters, cells), THREE, &add(new, new), &DEFAULT_ORDER);
                assert!(error.is_some_and(|error| error.contains("is already a voter")), "{new} of {voters}");
            }
        }
    }

    #[test]
    fn partial_removal_is_not_mistaken_for_a_replacement() {
        for removed in 1..8 {
            let mut cells = cluster(5, 8);
            cells[..removed].iter_mut().for_each(|view| view.members.members.retain(|it| it.node != THREE));
            for new in [2, 4, 5] {
                assert!(validation_error(&cells, THREE, &add(new, new), &DEFAULT_ORDER).is_some());
            }
        }
    }

    #[test]
    fn unknown_node_and_self_replacement_are_rejected() {
        assert!(rejection(cell(), 9, &add(4, 4)).expect("unknown node").contains("never a member"));
        assert!(rejection(cell(), 3, &add(3, 3)).expect("same node").contains("belongs to node 3 itself"));
    }
}
