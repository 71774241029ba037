//! A simulated operator that changes cell membership.
//!
//! It uses only public information and never leaves a cell without an undamaged majority. It also sends
//! invalid, repeated and premature changes. A change without a reply has an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::{ConnectionId, Time};
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Correlation, Incarnation, MemberChange, NodeId};

use super::World;
use super::fault::Fault;
use super::host::SimulatedHost;
use super::membership::node_index;
use super::plan::Plan;
use super::process::{NodeEnv, Process};
use super::schedule::{Event, SimTime};
use super::trace::hash_debug;
use crate::mark::Mark;
use crate::random::{Purpose, SimRng};

/// A reserved connection id for membership requests.
pub(super) const MEMBERSHIP_CONNECTION: ConnectionId = ConnectionId(u64::MAX - 1);
const MEMBERS_MAX: usize = 7;

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner.
    Add {
        /// The new node.
        node: NodeId,
        /// The incarnation of its data directory.
        incarnation: Incarnation,
        /// Its peer and client address.
        address: String,
    },
    /// Promotes a learner to voter.
    Promote(NodeId),
    /// Promotes a learner as the planner does.
    Replace {
        /// The learner.
        node: NodeId,
        /// The voter to remove next, or 0.
        replaces: NodeId,
    },
    /// Removes a member.
    Remove(NodeId),
    /// Changes a member's address.
    Move {
        /// The member.
        node: NodeId,
        /// The new address.
        address: String,
    },
}

impl Change {
    pub(super) fn as_request(&self) -> MemberChange<'_> {
        match self {
            Change::Add { node, incarnation, address } => MemberChange::AddLearner {
                node: *node,
                incarnation: *incarnation,
                peer_address: address,
                client_address: address,
            },
            // Covers both encodings of a voter in entries and snapshots.
            Change::Promote(node) => MemberChange::Promote { node: *node, replaces: NodeId(node.0 % 2) },
            Change::Replace { node, replaces } => MemberChange::Promote { node: *node, replaces: *replaces },
            Change::Remove(node) => MemberChange::Remove { node: *node },
            Change::Move { node, address } => {
                MemberChange::SetAddresses { node: *node, peer_address: address, client_address: address }
            }
        }
    }
}

/// Changes awaiting a reply, each with the number of committed configurations at request time.
#[derive(Debug, Default)]
pub(super) struct PendingChanges {
    last_correlation: u64,
    waiting: BTreeMap<Correlation, (CellId, Change, usize)>,
}

#[derive(Debug)]
pub(super) struct Operator {
    rng: SimRng,
    /// Decides which node ids to skip.
    skip_rng: SimRng,
    cells: u16,
    /// Mean time between actions, or `None` without spares.
    gap_mean: Option<SimTime>,
    moves: u64,
    last: Option<(CellId, Change)>,
    /// A leader to remove once it has transferred leadership.
    leaving: Option<(CellId, NodeId)>,
}

impl Operator {
    pub(super) fn new(plan: &Plan) -> Operator {
        Operator {
            rng: SimRng::new(plan.seed, Purpose::Fault, 3),
            skip_rng: SimRng::new(plan.seed, Purpose::Fault, 4),
            cells: plan.cells,
            gap_mean: (plan.spares > 0).then_some(plan.operator_gap_mean),
            moves: 0,
            last: None,
            leaving: None,
        }
    }

    /// Time until the next action in ns, or `None` without spares.
    pub(super) fn next_delay(&mut self) -> Option<SimTime> {
        Some(self.rng.exponential(self.gap_mean?))
    }
}

impl World {
    pub(super) fn on_operate(&mut self) {
        if self.faults_stopped {
            return;
        }
        let cells: Vec<u16> = (0..self.operator.cells).collect();
        let cell = CellId(self.operator.rng.one_of(&cells));
        if let Some(leader) = self.leader(cell) {
            self.operate(cell, leader);
            // Sometimes request two changes concurrently.
            if self.operator.rng.percent(10) {
                self.operate(cell, leader);
            }
        }
        if let Some(next_delay) = self.operator.next_delay() {
            self.fabric.schedule.after(next_delay, Event::Operate);
        }
    }

    fn operate(&mut self, cell: CellId, leader: usize) {
        let Some(change) = self.draw_change(cell, leader) else { return };
        let node =
            if self.operator.rng.percent(10) { self.operator.rng.index(self.nodes.len()) } else { leader };
        self.operator.last = Some((cell, change.clone()));
        self.request_change(node, cell, &change);
    }

    /// Picks the next change. May also start a node or a leadership transfer to prepare for it.
    fn draw_change(&mut self, cell: CellId, leader: usize) -> Option<Change> {
        if let Some((target_cell, node)) = self.operator.leaving
            && target_cell == cell
            && node_index(node) != leader
        {
            self.operator.leaving = None;
            return self.removal(cell, node);
        }
        match self.operator.rng.below(100) {
            0..12 => {
                let (target_cell, change) = self.operator.last.clone()?;
                // A disk may have been damaged since the first attempt.
                let is_safe = match &change {
                    Change::Promote(node) | Change::Replace { node, .. } => {
                        self.is_safe(cell, |voters| voters.insert(*node))
                    }
                    Change::Remove(node) => self.is_safe(cell, |voters| voters.remove(node)),
                    Change::Add { .. } | Change::Move { .. } => true,
                };
                (target_cell == cell && is_safe).then_some(change)
            }
            12..24 => self.draw_invalid(cell),
            24..60 => self.draw_growth(cell),
            60..90 => self.draw_removal(cell, leader),
            _ => {
                let members: Vec<NodeId> = self.members(cell);
                let node = self.operator.rng.one_of(&members);
                self.operator.moves += 1;
                let address = Plan::address_after(node_index(node), self.operator.moves);
                Some(Change::Move { node, address })
            }
        }
    }

    fn members(&mut self, cell: CellId) -> Vec<NodeId> {
        self.checkers.cell(cell).memberships.newest().members().collect()
    }

    /// Picks a change with an unknown id, a reused id or an empty address.
    fn draw_invalid(&mut self, cell: CellId) -> Option<Change> {
        let unknown = Plan::node_id(self.nodes.len() + self.operator.rng.index(3));
        let used: Vec<NodeId> = (0..self.nodes.len())
            .map(Plan::node_id)
            .filter(|node| {
                self.is_member(node_index(*node), cell)
                    || self.checkers.cell(cell).memberships.has_removed(*node)
            })
            .collect();
        let rng = &mut self.operator.rng;
        let node = rng.one_of(&used);
        Some(match rng.below(5) {
            0 => Change::Promote(unknown),
            1 => Change::Remove(unknown),
            2 => Change::Move { node, address: String::new() },
            _ => Change::Add {
                node,
                incarnation: Incarnation(rng.bytes_16()),
                address: Plan::address(node_index(node)),
            },
        })
    }

    /// Starts, adds or promotes a spare. A spare may be added before it starts.
    fn draw_growth(&mut self, cell: CellId) -> Option<Change> {
        let members = self.members(cell);
        let memberships = &self.checkers.cell(cell).memberships;
        let learners: Vec<NodeId> = members
            .iter()
            .copied()
            .filter(|node| memberships.newest().member(*node).is_some_and(|member| !member.is_voter))
            .collect();
        let is_new = |index: &usize| {
            let node = Plan::node_id(*index);
            // A wiped node needs a new id, because another cell may know its old data directory.
            !members.contains(&node)
                && !memberships.has_removed(node)
                && !self.nodes[*index].machine.is_damaged()
        };
        let candidates: Vec<usize> = (self.plan.nodes..self.nodes.len()).filter(is_new).collect();
        let candidate = candidates.first().copied();
        let unstarted = learners.iter().map(|node| node_index(*node)).find(|index| self.is_unstarted(*index));
        if let Some(index) = unstarted {
            self.join(index);
        }
        if !learners.is_empty() && (candidate.is_none() || self.operator.rng.percent(60)) {
            let node = self.operator.rng.one_of(&learners);
            return self.is_safe(cell, |voters| voters.insert(node)).then_some(Change::Promote(node));
        }
        let index = candidate.filter(|_| members.len() < MEMBERS_MAX)?;
        if self.is_unstarted(index) && self.operator.rng.percent(60) {
            self.join(index);
            if self.operator.rng.percent(50) {
                return None;
            }
        }
        // The skipped node may already be running as a member of another cell.
        let others = &candidates[1..];
        let skips_id = !others.is_empty() && self.operator.skip_rng.percent(25);
        let index = if skips_id { self.operator.skip_rng.one_of(others) } else { index };
        Some(self.addition(index))
    }

    /// Picks a member to remove, preferring dead ones. A leader usually transfers leadership first.
    fn draw_removal(&mut self, cell: CellId, leader: usize) -> Option<Change> {
        let members = self.members(cell);
        let is_dead = |node: &&NodeId| {
            let node = self.nodes.get(node_index(**node));
            node.is_some_and(|node| node.process.is_none() || node.machine.is_damaged())
        };
        let dead: Vec<NodeId> = members.iter().filter(is_dead).copied().collect();
        let rng = &mut self.operator.rng;
        if members.len() < 3 || members.len() <= self.plan.nodes && rng.percent(70) {
            return None;
        }
        let node = if !dead.is_empty() && rng.percent(70) { rng.one_of(&dead) } else { rng.one_of(&members) };
        if node_index(node) == leader && rng.percent(70) {
            self.operator.leaving = Some((cell, node));
            self.inject(&Fault::Transfer(leader, None));
            return None;
        }
        self.removal(cell, node)
    }

    fn removal(&mut self, cell: CellId, node: NodeId) -> Option<Change> {
        let is_safe = self.is_safe(cell, |voters| voters.remove(&node));
        is_safe.then_some(Change::Remove(node))
    }

    /// Whether every possible configuration keeps an undamaged majority after `change`.
    fn is_safe(&self, cell: CellId, change: impl Fn(&mut BTreeSet<NodeId>) -> bool) -> bool {
        let checkers = self.checkers.each_cell().find(|(id, _)| *id == cell);
        checkers.into_iter().flat_map(|(_, checkers)| checkers.memberships.possible_configs()).all(|config| {
            let mut voters = config.voters().clone();
            change(&mut voters);
            self.have_majority_without(&voters, &[].into())
        })
    }

    fn is_unstarted(&self, index: usize) -> bool {
        self.nodes.get(index).is_some_and(|node| node.is_spare)
    }

    /// Starts a spare for the first time, in joining mode. Returns whether it started.
    pub fn join(&mut self, index: usize) -> bool {
        if !std::mem::take(&mut self.nodes[index].is_spare) {
            return false;
        }
        self.inject(&Fault::Start(index))
    }

    /// Builds the change that adds a node with its current incarnation.
    pub fn addition(&self, index: usize) -> Change {
        let incarnation = self.nodes[index].machine.incarnation();
        Change::Add { node: Plan::node_id(index), incarnation, address: Plan::address(index) }
    }

    /// Sends a change to the cell's leader. Returns false if there is none.
    pub fn change_members(&mut self, cell: CellId, change: &Change) -> bool {
        let leader = self.leader(cell);
        leader.is_some_and(|leader| self.request_change(leader, cell, change))
    }

    /// Sends a change to a node. Returns false if the node is down or paused.
    pub fn request_change(&mut self, node: usize, cell: CellId, change: &Change) -> bool {
        let now = self.fabric.now();
        let words = [62, node as u64, u64::from(cell.0), hash_debug(change)];
        self.fabric
            .trace
            .record(now, &words, || format!("node {node} cell {cell}: operator requests {change:?}"));
        let count = self.checkers.cell(cell).memberships.count();
        let state = &mut self.nodes[node];
        if state.is_paused || state.process.is_none() {
            return false;
        }
        let start = state.take_iteration_start(now);
        let Some(process) = &mut state.process else { return false };
        let mut env =
            NodeEnv { fabric: &mut self.fabric, checkers: &mut self.checkers, machine: &mut state.machine };
        process.change_members(cell, change, count, start.clock, &mut env);
        state.schedule_iteration(now, &mut self.fabric.schedule);
        true
    }

    /// The node indexes of the voters and learners in the latest committed configuration.
    pub fn membership(&mut self, cell: CellId) -> (Vec<usize>, Vec<usize>) {
        let newest = self.checkers.cell(cell).memberships.newest();
        let (voters, learners): (Vec<NodeId>, Vec<NodeId>) =
            newest.members().partition(|node| newest.voters().contains(node));
        let indexes = |nodes: Vec<NodeId>| nodes.into_iter().map(node_index).collect();
        (indexes(voters), indexes(learners))
    }
}

impl Process {
    fn change_members(
        &mut self,
        cell: CellId,
        change: &Change,
        count: usize,
        now: Time,
        env: &mut NodeEnv<'_>,
    ) {
        let changes = &mut self.host_state.changes;
        changes.last_correlation += 1;
        let correlation = Correlation(changes.last_correlation);
        changes.waiting.insert(correlation, (cell, change.clone(), count));
        let request = Request::ChangeMembers(change.as_request());
        self.request(cell, MEMBERSHIP_CONNECTION, correlation, request, now, env);
    }
}

impl SimulatedHost<'_, '_> {
    pub(super) fn on_change_reply(&mut self, bytes: &[u8]) {
        let mut rest = bytes;
        let mut assembler = Assembler::default();
        let frame = assembler.next(&mut rest, REPLY_FRAME_BYTES_MAX);
        let frame = frame.expect("valid frame").expect("complete frame");
        let Some((cell, change, count)) = self.host_state.changes.waiting.remove(&frame.header.correlation)
        else {
            return;
        };
        let reply = Reply::decode(&frame).expect("valid reply");
        let node = self.host_state.node;
        let words = [24, frame.header.correlation.0, hash_debug(&reply)];
        self.trace(&words, || format!("node {node} replies to {change:?} with {reply:?}"));
        match reply {
            // Checked later, because the checkers see the entry only after this step.
            Reply::Done => self.env.checkers.changes_done.push((cell, change, count)),
            Reply::Rejected(rejection) if rejection.detail.contains("would lose quorum") => {
                self.env.checkers.hit(Mark::ChangeLacksMajority);
            }
            _ => {}
        }
    }
}
