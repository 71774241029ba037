//! Tests for the plan of a move, and for the checks that need unusual member lists.

use lockstep_client::admin::{MembersInfo, MembershipChange};
use lockstep_core::MembershipError;
use lockstep_core::planner::Leaving;
use lockstep_wire::{CellSet, NodeId};

use super::validate::{validate, validate_voter_count};
use crate::cluster::members::plan::{Plan, describe};
use crate::cluster::members::target::{State, Target};
use crate::cluster::members::tests::{apply, empty, groups_with_one_id, survey, view};
use crate::cluster::members::view::CellView;

/// A node that was formatted for cell 0.
fn formatted(node: u16) -> Target {
    let info = MembersInfo { hosted: CellSet(1), ..view(0, 0, &[]).members };
    Target { state: State::Formatted(Box::new(info)), ..empty(node) }
}

fn steps(view: &CellView, targets: &[Target]) -> Result<Vec<MembershipChange>, MembershipError> {
    Plan::hand_over(targets, Leaving::Others).steps(view)
}

fn check(view: &CellView, targets: &[Target]) -> Result<(), String> {
    validate(&survey([view.clone()]), std::slice::from_ref(view), targets)
}

fn plan(view: &CellView, targets: &[u16]) -> Vec<String> {
    let targets: Vec<Target> = targets.iter().copied().map(formatted).collect();
    steps(view, &targets).unwrap().iter().map(describe).collect()
}

#[test]
fn rerun_continues_the_plan_and_keeps_enough_voters() {
    for (voters, count) in (1..=7).flat_map(|voters| (1..=7).map(move |count| (voters, count))) {
        // Every minority of the old voters may be dead.
        for dead in (0..1_u32 << voters).filter(|dead| dead.count_ones() * 2 < u32::from(voters)) {
            let mut view = view(0, voters, &Vec::from_iter(1..=voters));
            for (index, member) in view.members.members.iter_mut().enumerate() {
                member.is_reachable = dead >> index & 1 == 0;
            }
            let targets: Vec<Target> = (voters + 1..=voters + count).rev().map(formatted).collect();
            let all = steps(&view, &targets).unwrap();
            for (index, step) in all.iter().enumerate() {
                assert_eq!(steps(&view, &targets).as_deref(), Ok(&all[index..]));
                assert_eq!((check(&view, &targets), view.is_unfinished()), (Ok(()), index > 0));
                if count >= voters || index <= usize::from(count) {
                    let checked = validate_voter_count(std::slice::from_ref(&view), &targets);
                    assert_eq!(checked.is_ok(), count >= voters, "step {index} of {all:?}");
                }
                apply(&mut view, step);
                let left = view.members.members.iter().filter(|member| member.is_voter).count();
                assert!(left >= usize::from(voters.min(count)), "{all:?}");
            }
            assert!(targets.iter().all(|target| view.is_voter(target.node)));
            assert_eq!((view.members.members.len(), view.is_unfinished()), (targets.len(), false));
            assert_eq!(check(&view, &targets), Ok(()), "a finished move can be repeated");
        }
    }
}

#[test]
fn targets_join_in_id_order_and_replace_voters_in_the_given_order() {
    let mut view = view(0, 3, &[1, 2, 3]);
    view.members.members[1].is_reachable = false;
    let expected = [
        "add node 4 as a learner",
        "add node 5 as a learner",
        "add node 6 as a learner",
        "promote node 4 to replace node 2",
        "remove node 2",
        "promote node 6 to replace node 1",
        "remove node 1",
        "promote node 5 to replace node 3",
        "remove node 3",
    ];
    assert_eq!(plan(&view, &[6, 4, 5]), expected);
}

#[test]
fn lost_learner_can_be_replaced_at_every_step() {
    let mut view = view(0, 3, &[1, 2, 3]);
    for step in &steps(&view, &[4, 5, 6].map(formatted)).unwrap()[..7] {
        apply(&mut view, step);
    }
    let expected =
        ["remove node 6", "add node 7 as a learner", "promote node 7 to replace node 3", "remove node 3"];
    assert_eq!(plan(&view, &[4, 5, 7]), expected);
    let targets = [4, 5, 7].map(formatted);
    for step in steps(&view, &targets).unwrap() {
        assert_eq!(check(&view, &targets), Ok(()));
        apply(&mut view, &step);
    }
}

#[test]
fn impossible_moves_are_explained() {
    let three = view(0, 5, &[1, 2, 3]);
    let nine = view(0, 9, &Vec::from_iter(1..=9));
    let twin = Target { node: NodeId(6), ..formatted(7) };
    for (view, targets, expected) in [
        (&nine, (10..=16).map(empty).collect(), "more than 15 members"),
        (&three, vec![formatted(4)], "already used or skipped"),
        (&three, vec![formatted(6), twin], "both formatted as node 6"),
        (&three, vec![empty(6), Target { node: NodeId(7), ..empty(6) }], "listed twice"),
        (&three, vec![formatted(1), formatted(6), formatted(7)], "in use: it is node 1, a voter"),
    ] {
        let reason = check(view, &targets).unwrap_err();
        assert!(reason.contains(expected), "{reason}");
    }
    assert_eq!(check(&nine, &Vec::from_iter((10..=15).map(empty))), Ok(()));
}

#[test]
fn groups_with_the_same_id_move_only_separately() {
    let cells = groups_with_one_id();
    let survey = survey(cells.clone());
    assert!(validate(&survey, &cells, &[empty(6)]).unwrap_err().contains("both have the id 4"));
    assert_eq!(validate(&survey, &cells[..1], &[empty(6)]), Ok(()));
    assert!(validate(&survey, &cells[..1], &[formatted(5)]).is_err(), "a member of the other group");
}

#[test]
fn unusable_target_is_not_wiped_while_a_cell_may_need_it() {
    let mut cells = [view(0, 5, &[1, 2, 3]), view(1, 5, &[1, 2, 3])];
    let advice =
        |cells: &[CellView]| validate(&survey(cells.to_vec()), &cells[..1], &[formatted(4)]).unwrap_err();
    assert!(advice(&cells).contains("delete its data"));
    cells[1].members.leader = NodeId(0);
    assert!(advice(&cells).contains("the members of cell 1; keep its data"));
}
