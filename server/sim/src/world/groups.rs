//! A simulated operator that moves cells to new node groups, with the planner of `lockstep cells move`.
//!
//! Each step follows from the committed member lists, as in a rerun of the command. The operator may pause at
//! any step, aborts some moves before their first promotion, and replaces dead targets.

mod faults;
mod liveness;

use std::ops::Range;

use lockstep_core::MemberInfo;
use lockstep_core::planner::{CellState, Leaving, Step, Wanted};
use lockstep_wire::{CellId, CellSet, MemberChange, NodeId};

use super::World;
use super::defect::Defect;
use super::fault::Fault;
use super::machine::Contacts;
use super::membership::node_index;
use super::operator::Change;
use super::plan::Plan;
use super::schedule::{Event, MS};
use crate::mark::Mark;
use crate::oracle::membership::Config;
use crate::oracle::violated;
use crate::random::{Purpose, SimRng};
pub(super) use faults::Notice;

/// An assignment has room for this many contacts.
const CONTACTS_MAX: usize = 14;

#[derive(Debug)]
pub(super) struct Groups {
    rng: SimRng,
    /// The nodes that were provisioned together, starting with the initial members. Later nodes are empty.
    provisioned: Vec<Range<usize>>,
    current: Option<CellMove>,
    /// The removal notices that replicas have acted on in this epoch.
    notices: Vec<Notice>,
}

#[derive(Debug)]
struct CellMove {
    cells: CellSet,
    /// In id order. Empty once the move is aborted.
    targets: Vec<usize>,
    /// Former targets, which are wiped once no cell lists them.
    dropped: Vec<usize>,
    has_promoted: bool,
}

impl Groups {
    pub(super) fn new(plan: &Plan) -> Groups {
        Groups {
            rng: SimRng::new(plan.seed, Purpose::Groups, 0),
            provisioned: std::iter::once(0..plan.nodes).collect(),
            current: None,
            notices: Vec::new(),
        }
    }

    fn first_empty(&self) -> usize {
        self.provisioned.last().expect("the initial members are a group").end
    }
}

impl World {
    /// Provisions `count` empty nodes, to which the operator then moves `cells`. Returns false if there are
    /// too few.
    ///
    /// # Panics
    ///
    /// Panics if another move is in progress.
    pub fn move_cells(&mut self, cells: CellSet, count: usize) -> bool {
        assert!(!self.is_moving_cells(), "moves run one at a time");
        let Some(targets) = self.provision(cells, count) else { return false };
        let targets = targets.collect();
        self.groups.current = Some(CellMove { cells, targets, dropped: Vec::new(), has_promoted: false });
        true
    }

    /// Whether a move of cells is in progress.
    pub fn is_moving_cells(&self) -> bool {
        self.groups.current.is_some()
    }

    /// Takes the operator's next step. A move that has begun continues in the liveness phase.
    pub(super) fn operate_groups(&mut self) {
        // Without a nemesis, a scenario starts the moves.
        let is_random = self.plan.faults.gap_mean.is_some() && !self.faults_stopped;
        if is_random && self.is_moving_cells() {
            self.disturb_promotions();
        }
        match self.groups.current.take() {
            Some(current) => self.groups.current = self.continue_move(current, is_random),
            None if self.faults_stopped => return,
            None if is_random => self.draw_move(),
            None => {}
        }
        let pause_percent = if self.is_moving_cells() { 2 } else { 50 };
        let rng = &mut self.groups.rng;
        let is_pausing = is_random && rng.percent(pause_percent);
        let delay = rng.exponential(if is_pausing { 2_500 * MS } else { self.plan.operator_gap_mean });
        self.fabric.schedule.after(delay, Event::Operate);
    }

    fn draw_move(&mut self) {
        let all = CellSet::all(self.plan.cells);
        if all.iter().any(|cell| self.leader(cell).is_none()) {
            return;
        }
        let rng = &mut self.groups.rng;
        let cells = CellSet(rng.between(1, all.0));
        let count = rng.one_of(&[1, 3, 3, self.plan.nodes]);
        if self.move_cells(cells, count) {
            self.disturb_move(cells, count);
        }
    }

    /// Formats and starts the next `count` empty nodes, if there are that many.
    fn provision(&mut self, cells: CellSet, count: usize) -> Option<Range<usize>> {
        let first = self.groups.first_empty();
        let targets = Some(first..first + count).filter(|targets| targets.end <= self.nodes.len())?;
        self.groups.provisioned.push(targets.clone());
        // A hand-written configuration may list the new group as if it were a cluster of its own.
        let is_mistaken = cells != CellSet::all(self.plan.cells) && self.groups.rng.percent(20);
        let nodes = if is_mistaken { targets.clone().collect() } else { self.contacts(cells) };
        for index in targets.clone() {
            let contacts = Contacts { nodes: nodes.clone(), is_joining: !is_mistaken };
            self.nodes[index].machine.provision(&self.plan, index, cells, contacts);
            self.checkers.hosting.on_formatted(Plan::node_id(index), cells);
            self.join(index);
        }
        Some(targets)
    }

    /// One member of each cell, and then those with the lowest ids.
    fn contacts(&self, cells: CellSet) -> Vec<usize> {
        let firsts: Vec<NodeId> =
            cells.iter().filter_map(|cell| self.config(cell).members().next()).collect();
        let mut members: Vec<NodeId> = cells.iter().flat_map(|cell| self.config(cell).members()).collect();
        members.sort_by_key(|node| (!firsts.contains(node), *node));
        members.dedup();
        members.into_iter().take(CONTACTS_MAX).map(node_index).collect()
    }

    /// Takes one step, and returns the move unless it has ended.
    fn continue_move(&mut self, mut current: CellMove, may_abort: bool) -> Option<CellMove> {
        if may_abort && !current.has_promoted && self.groups.rng.percent(2) {
            current.dropped.append(&mut current.targets);
        }
        if let Some(position) = current.targets.iter().position(|target| self.is_out(*target)) {
            current.dropped.push(current.targets.remove(position));
            let replacement = self.provision(current.cells, 1);
            current.targets.extend(replacement.into_iter().flatten());
            self.checkers.hit(Mark::TargetReplaced);
        }
        let Some((cell, change)) = self.next_change(&current) else { return self.end_move(current) };
        let Some(leader) = self.leader(cell) else { return Some(current) };
        match change {
            Change::Remove(node) if node_index(node) == leader => self.inject(&Fault::Transfer(leader, None)),
            Change::Add { node, .. } if self.checkers.cell(cell).memberships.has_removed(node) => {
                let detail = format!("cell {cell} treats node {node} as removed");
                self.checkers.record(violated("a move skips no target (docs/design/groups.md)", detail));
                false
            }
            _ => self.request_change(leader, cell, &change),
        };
        current.has_promoted |= matches!(change, Change::Replace { .. });
        Some(current)
    }

    fn next_change(&mut self, current: &CellMove) -> Option<(CellId, Change)> {
        if self.plan.defect == Some(Defect::MoveSkipsId)
            && let Some(last) = current.targets.last()
            && let Some(cell) = current.cells.iter().find(|cell| !self.is_member(*last, *cell))
        {
            return Some((cell, self.addition(*last)));
        }
        let voter = |index: &usize| MemberInfo {
            node: Plan::node_id(*index),
            incarnation: self.nodes[*index].machine.incarnation(),
            is_voter: true,
            replaces: NodeId(0),
            peer_address: Plan::address(*index),
            client_address: Plan::address(*index),
        };
        let dropped = current.dropped.iter().copied().map(Plan::node_id).collect();
        let leaving = if current.targets.is_empty() { Leaving::Only(dropped) } else { Leaving::Others };
        let wanted = Wanted { targets: current.targets.iter().map(voter).collect(), leaving };
        let state = |cell| CellState {
            cell,
            membership: self.checkers.cell(cell).memberships.to_membership(),
            unhealthy: self.config(cell).members().filter(|node| self.is_out(node_index(*node))).collect(),
            leader: self.leader(cell).map(Plan::node_id).unwrap_or_default(),
        };
        let states: Vec<CellState> = current.cells.iter().map(state).collect();
        let Step { cell, change, .. } = wanted.next_step(&states, self.plan.cells)?;
        let change = match change {
            MemberChange::AddLearner { node, .. } => self.addition(node_index(node)),
            MemberChange::Promote { node, replaces } => Change::Replace { node, replaces },
            MemberChange::Remove { node } => Change::Remove(node),
            MemberChange::SetAddresses { .. } => unreachable!("a plan changes no address"),
        };
        Some((cell, change))
    }

    /// Ends a move that has no steps left, unless a change without a reply may still commit.
    fn end_move(&mut self, current: CellMove) -> Option<CellMove> {
        if !current.cells.iter().all(|cell| self.is_membership_final(cell)) {
            return Some(current);
        }
        self.checkers.hit(if current.targets.is_empty() { Mark::CellMoveAborted } else { Mark::CellsMoved });
        current.dropped.into_iter().for_each(|node| self.decommission(node));
        None
    }

    /// Whether the latest leader is serving, and has applied its last membership change.
    fn is_membership_final(&mut self, cell: CellId) -> bool {
        let latest = self.checkers.cell(cell).elections.newest().map(|(term, _)| term);
        self.leader(cell).and_then(|leader| self.nodes[leader].cell(cell)).is_some_and(|replica| {
            let raft = replica.raft();
            let is_applied = raft.committed_membership().0 <= replica.applied();
            Some(raft.term()) == latest && !raft.is_membership_changing() && is_applied
        })
    }

    fn decommission(&mut self, node: usize) {
        self.inject(&Fault::Kill(node));
        self.nodes[node].is_spare = true;
    }

    /// The latest committed configuration of a cell.
    fn config(&self, cell: CellId) -> &Config {
        let (_, checkers) = self.checkers.each_cell().find(|(id, _)| *id == cell).expect("cell exists");
        checkers.memberships.newest()
    }

    /// Whether the node is damaged, or stays faulty in the liveness phase.
    fn is_out(&self, node: usize) -> bool {
        self.nodes[node].machine.is_damaged() || self.unhealed.contains(&node)
    }
}
