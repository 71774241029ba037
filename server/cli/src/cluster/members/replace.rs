//! `lockstep members replace`: replaces a member with a new node in each of its cells.
//!
//! All steps are validated before the first change, and each leaves a reachable quorum. Steps are idempotent,
//! so a second run resumes an interrupted one.

use std::time::{Duration, Instant};

use clap::Args;
use lockstep_client::Error;
use lockstep_core::planner::Leaving;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::text::format_cells;
use lockstep_wire::{CellId, CellSet, NodeId};
use serde_json::json;

use super::disposal::{Disposal, Subject};
use super::name::Listed;
use super::plan::Plan;
use super::survey::Survey;
use super::target::{AddressCheck, Target, assign_ids, format_empty};
use super::validate::{check_skipped_ids, to_membership};
use super::view::CellView;
use super::{Failure, MembersArgs, NodeArg, wrong_cells};
use crate::connection::parse_endpoint;
use crate::output::{print, print_stderr};

/// Replace a member with a new node in all its cells.
///
/// The new node must be running with an empty data directory. It is added as a learner and promoted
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
    #[command(flatten)]
    address_check: AddressCheck,
    // Shadows the global option to hide it from the help.
    #[arg(long, hide = true)]
    cell: Option<u16>,
}

pub(super) async fn run(mut args: MembersArgs, options: &ReplaceArgs) -> Result<u8, Error> {
    if args.cell.or(options.cell).is_some() {
        let detail = "replace applies to all cells of the node; omit --cell".to_owned();
        return Err(Error::Invalid { operation: "replacing a node".to_owned(), detail });
    }
    args.cluster.discover_unique(None).await?;
    let Replacement { old, targets, cells } = match prepare(&args.cluster, options).await {
        Ok(replacement) => replacement,
        Err(failure) => return Ok(failure.report_unchanged()),
    };
    let new = targets[0].node;
    let plan = Plan::hand_over(&targets, Leaving::Only(vec![old]));
    if let Err(failure) = plan.execute(&args.cluster, &cells, Instant::now() + options.wait).await {
        let code = failure.report();
        print_stderr(&format!(
            "replacement incomplete; to resume, run `lockstep members replace {old} {}{}`",
            options.new,
            options.address_check.as_option()
        ));
        return Ok(code);
    }
    let is_changed = !plan.is_finished(&cells);
    let all: Vec<CellId> = cells.iter().map(|view| view.cell).collect();
    if args.json {
        let cells: Vec<u16> = all.iter().map(|cell| cell.0).collect();
        print(
            &json!({ "cells": cells, "node": new.0, "replaced": old.0, "changed": is_changed }).to_string(),
        );
    } else if !is_changed {
        print(&format!("node {new} is already a voter and node {old} is not a member; nothing to do"));
    } else {
        // A new node at the same address may also use the same directory.
        let removed = cells.iter().filter_map(|view| view.member(old));
        let removed = removed.filter(|it| {
            !targets[0].has_address(&it.client_address) && !targets[0].has_address(&it.peer_address)
        });
        let advice = Disposal::check(&args.cluster, removed.map(Subject::from)).await.describe();
        print(&format!("{}: node {new} replaced node {old}\n{advice}", format_cells(&all)));
    }
    Ok(0)
}

/// A replacement that has passed all checks.
struct Replacement {
    old: NodeId,
    targets: [Target; 1],
    /// The affected cells, as they were at the start.
    cells: Vec<CellView>,
}

/// Selects the cells, checks all steps, and formats the new node if it is empty.
async fn prepare(cluster: &Cluster, options: &ReplaceArgs) -> Result<Replacement, Failure> {
    let mut targets = [Target::query(cluster, &options.new, Instant::now() + cluster.timeout).await?];
    let hosted = targets[0].hosted();
    let mut survey = Survey::take(cluster).await;
    options.address_check.run(cluster, &survey, &targets[0]).await?;
    targets[0].check_lineage(cluster, &survey).await?;
    let old = options.old.find(&survey, hosted.unwrap_or(CellSet::ALL))?;
    // An earlier run may have removed the old node from some or all of its cells.
    let (needed, group) = if old.cells.is_empty() {
        let group = survey.default_group(hosted)?;
        (group, group)
    } else {
        (old.cells.union(cells_left_by(&survey, old)), survey.group_of(old.cells))
    };
    let selected = hosted.unwrap_or(needed);
    if !old.cells.without(selected).is_empty() || !selected.without(group).is_empty() {
        return Err(wrong_cells(&survey, &targets[0], needed).into());
    }
    let mut cells = survey.committed(cluster, selected).await?;
    assign_ids(cluster, &mut targets, &cells, selected)?;
    targets[0].check_unused(&survey, selected)?;
    targets[0].check(cluster, &cells).await?;
    check_skipped_ids(cluster, &survey, survey.views(), &cells, targets[0].node).await?;
    Plan::hand_over(&targets, Leaving::Only(vec![old.node])).await_contact(cluster, &mut cells).await;
    validate(&survey, &cells, old.node, &targets)?;
    format_empty(cluster, &mut targets, &cells, Instant::now() + options.wait).await?;
    Ok(Replacement { old: old.node, targets, cells })
}

/// Returns the cells from which the old node was removed, and which have gained no other member. They need
/// the replacement too. A cell that has gained a member may be moving to another group.
fn cells_left_by(survey: &Survey, old: Listed) -> CellSet {
    let own = survey.views().filter(|view| old.cells.contains(view.cell));
    let voters = own.flat_map(|view| &view.members.members).filter(|member| member.is_voter);
    let addresses: Vec<&String> = voters.map(|voter| &voter.client_address).collect();
    let is_left = |view: &&CellView| {
        view.is_from_leader()
            && old.node <= view.members.node_max
            && view.members.members.iter().all(|member| addresses.contains(&&member.client_address))
    };
    survey.views().filter(is_left).map(|view| view.cell).collect()
}

fn validate(survey: &Survey, cells: &[CellView], old: NodeId, targets: &[Target; 1]) -> Result<(), String> {
    let new = targets[0].node;
    if old == new {
        return Err(format!("that address belongs to node {old} itself; pass the address of the new node"));
    }
    if cells.iter().all(|view| view.members.node_max < old) {
        return Err(format!("node {old} was never a member; see `lockstep members`"));
    }
    let is_joining = |view: &&CellView| {
        view.member(old).is_some_and(|member| !member.is_voter || view.member(member.replaces).is_some())
    };
    if let Some(view) = cells.iter().find(is_joining) {
        return Err(format!(
            "node {old} has not finished joining cell {}, so a replacement would add a voter. If it is a \
             target of `cells move`, rerun that move. Otherwise, run `lockstep members remove {old}`, and \
             then rerun the command that added it",
            view.cell
        ));
    }
    if !cells.iter().all(|view| to_membership(&view.members).may_replace(old, new)) {
        return Err(format!(
            "node {new} is already a voter and is not replacing node {old}; pass the address of a new node"
        ));
    }
    Plan::hand_over(targets, Leaving::Only(vec![old])).check(survey, cells)
}

#[cfg(test)]
mod tests {
    use lockstep_client::admin::MembersInfo;

    use super::super::plan::describe;
    use super::super::tests::{apply, cell, empty, member, survey, view};
    use super::*;

    const THREE: NodeId = NodeId(3);

    /// A new node with the addresses of node `at`.
    fn add(node: u16, at: u16) -> [Target; 1] {
        [Target { node: NodeId(node), ..empty(at) }]
    }

    fn validation_error(cells: &[CellView], old: NodeId, new: &[Target; 1]) -> Option<String> {
        validate(&survey(cells.to_vec()), cells, old, new).err()
    }

    #[test]
    fn voter_is_not_replaced_while_the_node_that_it_replaces_remains() {
        let four = NodeId(4);
        let mut cells = [view(0, 4, &[1, 2, 3, 4])];
        cells[0].members.members[3].replaces = THREE;
        let error = validation_error(&cells, four, &add(5, 5)).unwrap_or_default();
        assert!(error.contains("`lockstep members remove 4`"), "{error}");
        cells[0].members.members.remove(2);
        assert_eq!(validation_error(&cells, four, &add(5, 5)), None);
    }

    fn rejection(members: MembersInfo, old: u16, new: &[Target; 1]) -> Option<String> {
        validation_error(&[CellView { members, ..view(0, 0, &[]) }], NodeId(old), new)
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
        let order = |new: [Target; 1]| -> Vec<String> {
            let steps = Plan::hand_over(&new, Leaving::Only(vec![THREE])).steps(&view(0, 3, &[1, 2, 3]));
            steps.unwrap().iter().map(describe).collect()
        };
        assert_eq!(
            order(add(4, 4)),
            ["add node 4 as a learner", "promote node 4 to replace node 3", "remove node 3"]
        );
        assert_eq!(order(add(4, 3)), ["remove node 3", "add node 4 as a learner", "promote node 4"]);
        assert_eq!(rejection(cell(), 3, &add(4, 3)), None);
        let message = rejection(cell(), 3, &add(4, 2)).expect("address is in use");
        assert!(message.contains("use `lockstep members replace 2 10.0.0.2:7400`"), "{message}");
        let alone = MembersInfo { members: vec![member(3, true, true, 90)], ..cell() };
        assert!(
            rejection(alone, 3, &add(4, 3)).expect("no voter would remain").contains("is the last voter")
        );
    }

    fn cluster(voters: u16, cells: u16) -> Vec<CellView> {
        (0..cells).map(|cell| view(cell, voters, &Vec::from_iter(1..=voters))).collect()
    }

    #[test]
    fn rerun_is_valid_after_every_change() {
        for (voters, cells) in [(1, 1), (3, 1), (3, 2), (4, 2), (5, 8), (6, 8)] {
            let mut cells = cluster(voters, cells);
            let old = NodeId(1);
            let new = voters + 1;
            for step in Plan::hand_over(&add(new, new), Leaving::Only(vec![old])).steps(&cells[0]).unwrap() {
                for index in 0..cells.len() {
                    apply(&mut cells[index], &step);
                    let error = validation_error(&cells, old, &add(new, new));
                    assert_eq!(error, None, "{voters} voters, after {step:?} in cell {index}");
                }
            }
        }
    }

    #[test]
    fn existing_voter_cannot_be_the_replacement() {
        for (voters, cells) in [(3, 1), (4, 1), (4, 8), (5, 8)] {
            for new in (1..=voters).filter(|new| *new != THREE.0) {
                let error = validation_error(&cluster(voters, cells), THREE, &add(new, new));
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
                assert!(validation_error(&cells, THREE, &add(new, new)).is_some());
            }
        }
    }

    #[test]
    fn unknown_node_and_self_replacement_are_rejected() {
        assert!(rejection(cell(), 9, &add(4, 4)).expect("unknown node").contains("never a member"));
        assert!(rejection(cell(), 3, &add(3, 3)).expect("same node").contains("belongs to node 3 itself"));
    }
}
