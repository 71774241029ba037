//! Tests for concurrent plans, and for failures during a plan. The commands' tests cover single plans.

use std::collections::BTreeSet;

use lockstep_wire::Incarnation;

use super::*;

const CELLS: u16 = 4;

fn voter(node: NodeId, owner: u8) -> MemberInfo {
    MemberInfo {
        node,
        incarnation: Incarnation([owner; 16]),
        is_voter: true,
        replaces: NodeId(0),
        peer_address: format!("{owner}-{node}:7401"),
        client_address: format!("{owner}-{node}:7400"),
    }
}

fn initial(cell: CellId, voters: u16) -> CellState {
    let membership = Membership::new(NodeId(voters), (1..=voters).map(|id| voter(NodeId(id), 0)).collect());
    CellState { cell, membership, unhealthy: Vec::new(), leader: NodeId(1) }
}

/// A command that reads the cells and changes them in separate steps, so each change may be stale.
/// It keeps only its targets between steps, so this also covers reruns.
#[derive(Clone, Debug)]
struct Command {
    cells: CellSet,
    count: usize,
    promotes: bool,
    wanted: Wanted,
    /// The state from which the next change is planned.
    seen: Option<CellState>,
    outcome: Option<Result<(), MembershipError>>,
}

fn command(cells: &str, count: usize, leaving: Leaving) -> Command {
    let wanted = Wanted { targets: Vec::new(), leaving };
    Command { cells: cells.parse().unwrap(), count, promotes: true, wanted, seen: None, outcome: None }
}

impl Command {
    fn advance(&mut self, owner: u8, cluster: &mut [CellState]) {
        if let Some(seen) = self.seen.take() {
            let Step { cell, change, .. } = self.wanted.next_in_cell(&seen).unwrap();
            let membership = &mut cluster[usize::from(cell.0)].membership;
            match membership.with_change(&change, &[]) {
                Ok(next) => *membership = next,
                Err(error) => self.outcome = Some(Err(error)),
            }
            return;
        }
        let own: Vec<CellState> = cluster.iter().filter(|it| self.cells.contains(it.cell)).cloned().collect();
        let mut highest = own.iter().map(|state| state.membership.node_max()).max().unwrap();
        while self.wanted.targets.len() < self.count {
            highest = next_id(highest, self.cells, CELLS).unwrap();
            self.wanted.targets.push(MemberInfo { is_voter: self.promotes, ..voter(highest, owner) });
        }
        match self.wanted.next_step(&own, CELLS) {
            Some(step) => self.seen = Some(cluster[usize::from(step.cell.0)].clone()),
            None => self.outcome = Some(Ok(())),
        }
    }
}

/// Visits every interleaving, and checks that ids are unique and that a refused command succeeds with empty
/// nodes. Returns whether any command was refused.
fn interleave(commands: &[Command; 2]) -> bool {
    let cluster: Vec<CellState> = (0..CELLS).map(|cell| initial(CellId(cell), 2)).collect();
    let mut pending = vec![(cluster, commands.clone())];
    let mut visited = BTreeSet::new();
    let mut is_refused = false;
    while let Some((cluster, running)) = pending.pop() {
        if !visited.insert(format!("{cluster:?}{running:?}")) {
            continue;
        }
        let members = cluster.iter().flat_map(|state| state.membership.members());
        let nodes: BTreeSet<_> = members.clone().map(|it| (it.node, it.incarnation.0)).collect();
        assert_eq!(nodes.len(), members.map(|it| it.node).collect::<BTreeSet<_>>().len(), "{cluster:?}");
        for (index, owner) in [(0, 1), (1, 2)] {
            let mut cluster = cluster.clone();
            let mut running = running.clone();
            if running[index].outcome.is_none() {
                running[index].advance(owner, &mut cluster);
                pending.push((cluster, running));
            } else if running[index].outcome != Some(Ok(())) && running[1 - index].outcome.is_some() {
                is_refused = true;
                let mut again = commands[index].clone();
                while again.outcome.is_none() {
                    again.advance(3, &mut cluster);
                }
                assert_eq!(again.outcome, Some(Ok(())));
            }
        }
    }
    is_refused
}

#[test]
fn moves_of_different_cells_succeed_in_every_order() {
    assert!(!interleave(&["0,1", "2,3"].map(|cells| command(cells, 3, Leaving::Others))));
}

#[test]
fn commands_with_a_common_cell_never_give_two_members_one_id() {
    let add = Command { promotes: false, ..command("0-3", 1, Leaving::Only(Vec::new())) };
    let replace = command("0-3", 1, Leaving::Only(vec![NodeId(1)]));
    for other in [add, replace, command("1,3", 2, Leaving::Others)] {
        assert!(interleave(&[command("2,3", 2, Leaving::Others), other]));
    }
}

#[test]
fn ids_are_consecutive_in_a_single_group_and_can_run_out() {
    for highest in 1..10 {
        assert_eq!(next_id(NodeId(highest), CellSet::all(CELLS), CELLS), Some(NodeId(highest + 1)));
    }
    assert_eq!(next_id(NodeId(u16::MAX - 1), CellSet::of(CellId(0)), CELLS), None);
}

#[test]
fn move_finishes_if_a_voter_dies_at_any_step_and_a_quorum_remains() {
    for (voters, count) in (1..=5).flat_map(|voters| (1..=5).map(move |count| (voters, count))) {
        let targets = (1..=count).map(|index| voter(NodeId(voters + index), 1)).collect();
        let wanted = Wanted { targets, leaving: Leaving::Others };
        let mut state = initial(CellId(0), voters);
        for change in wanted.simulate(&state).unwrap() {
            state.membership = state.membership.with_change(&change, &[]).unwrap();
            for dead in (1..=voters).map(NodeId) {
                let state = CellState { unhealthy: vec![dead], ..state.clone() };
                let has_quorum = state.membership.check_quorum(|node| node != dead).is_ok();
                assert!(!has_quorum || wanted.simulate(&state).is_ok(), "{state:?}");
            }
        }
    }
}
