//! Plans membership changes, for the commands and for the simulator (`docs/design/membership.md`).
//!
//! A step depends only on the cells' current state, so planning again after any step continues the same plan.
//!
//! Invariant: a node joins the [home cell](home_cell) of its id before any other. That cell accepts the id
//! once, so no two members of a cluster have the same id, however commands interleave.

use lockstep_wire::{CellId, CellSet, MemberChange, NodeId};

use crate::members::{MemberInfo, Membership, MembershipError};

/// The members that some cells should have.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The nodes that become members. The voters among them replace the leaving voters in this order.
    pub targets: Vec<MemberInfo>,
    /// The members to remove. A target never leaves.
    pub leaving: Leaving,
}

/// The members that a plan removes.
#[derive(Clone, Debug)]
pub enum Leaving {
    /// These nodes, from the cells that list them.
    Only(Vec<NodeId>),
    /// Every member that is not a target.
    Others,
}

/// A cell as its leader sees it.
#[derive(Clone, Debug)]
pub struct CellState {
    /// The cell.
    pub cell: CellId,
    /// Its committed members.
    pub membership: Membership,
    /// The members that are unreachable or store no entries.
    pub unhealthy: Vec<NodeId>,
    /// Its leader, or 0.
    pub leader: NodeId,
}

/// The parts of a plan. All cells finish one before any starts the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Removes the leaving learners, and the leaving members whose address a target has taken.
    Clear,
    /// Adds this target. The targets join in id order, because a cell treats a skipped id as removed.
    Admit(NodeId),
    /// Promotes the targets and removes the leaving voters.
    HandOver,
}

/// One change to one cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step<'a> {
    /// The cell to change.
    pub cell: CellId,
    /// The part of the plan.
    pub phase: Phase,
    /// The request for the cell's leader.
    pub change: MemberChange<'a>,
}

/// Returns the cell that decides which node gets this id.
pub fn home_cell(node: NodeId, cell_count: u16) -> CellId {
    CellId(node.0 % cell_count)
}

/// Returns the lowest id above `highest` for a node that joins `cells`, or `None` if the ids have run out.
pub fn next_id(highest: NodeId, cells: CellSet, cell_count: u16) -> Option<NodeId> {
    (highest.0..=u16::MAX).skip(1).map(NodeId).find(|node| cells.contains(home_cell(*node, cell_count)))
}

impl Wanted {
    /// Returns the next step for `cells`, or `None` if they have the wanted members. The cluster has
    /// `cell_count` cells.
    pub fn next_step(&self, cells: &[CellState], cell_count: u16) -> Option<Step<'_>> {
        cells.iter().filter_map(|state| self.next_in_cell(state)).min_by_key(|step| {
            let is_claim =
                matches!(step.phase, Phase::Admit(node) if home_cell(node, cell_count) == step.cell);
            (step.phase, !is_claim)
        })
    }

    /// Returns all remaining changes to one cell.
    ///
    /// # Errors
    ///
    /// Fails if one of them is invalid, or if a plan that promotes nodes would at some point lack a healthy
    /// quorum.
    pub fn simulate(&self, state: &CellState) -> Result<Vec<MemberChange<'_>>, MembershipError> {
        let mut state = state.clone();
        let mut changes = Vec::new();
        while let Some(Step { change, .. }) = self.next_in_cell(&state) {
            state.membership = state.membership.with_change(&change, &[])?;
            if self.targets.iter().any(|target| target.is_voter) {
                state.membership.check_quorum(|node| self.is_healthy(&state, node))?;
            }
            changes.push(change);
        }
        Ok(changes)
    }

    fn next_in_cell(&self, state: &CellState) -> Option<Step<'_>> {
        let CellState { cell, membership, .. } = state;
        let step = |phase, change| Some(Step { cell: *cell, phase, change });
        if let Some(member) = membership.members().iter().find(|member| self.is_in_the_way(member)) {
            return step(Phase::Clear, MemberChange::Remove { node: member.node });
        }
        let is_missing = |target: &&MemberInfo| {
            membership.get(target.node).is_none_or(|member| member.incarnation != target.incarnation)
        };
        if let Some(target) = self.targets.iter().filter(is_missing).min_by_key(|target| target.node) {
            let MemberInfo { node, incarnation, ref peer_address, ref client_address, .. } = *target;
            let change = MemberChange::AddLearner { node, incarnation, peer_address, client_address };
            return step(Phase::Admit(node), change);
        }
        step(Phase::HandOver, self.hand_over(state)?)
    }

    /// A leaving learner is usually the dead target of an earlier run. A member whose address a target has is
    /// dead too.
    fn is_in_the_way(&self, member: &MemberInfo) -> bool {
        let mut taken = self.targets.iter().flat_map(|target| [&target.peer_address, &target.client_address]);
        let is_displaced =
            taken.any(|address| [&member.peer_address, &member.client_address].contains(&address));
        self.is_leaving(member.node) && (!member.is_voter || is_displaced)
    }

    /// Returns the next promotion or removal, once every target is a member.
    fn hand_over(&self, state: &CellState) -> Option<MemberChange<'static>> {
        let membership = &state.membership;
        let is_healthy = |node| self.is_healthy(state, node);
        let is_replaced = |node: &NodeId| {
            membership.members().iter().any(|member| member.replaces == *node && self.is_target(member.node))
        };
        let (replaced, old): (Vec<NodeId>, Vec<NodeId>) =
            membership.voters().filter(|node| self.is_leaving(*node)).partition(is_replaced);
        if let Some(node) = replaced.into_iter().min_by_key(|node| is_healthy(*node)) {
            // If another old voter has died since the promotion, the quorum may need this one for now.
            let removal = MemberChange::Remove { node };
            let rest = membership.with_change(&removal, &[]);
            if old.is_empty() || rest.and_then(|rest| rest.check_quorum(is_healthy)).is_ok() {
                return Some(removal);
            }
        }
        let learners = self.targets.iter().filter(|it| it.is_voter && !membership.is_voter(it.node));
        let learners: Vec<NodeId> = learners.map(|target| target.node).collect();
        // Surplus voters leave just before the last promotion. A dead one goes first, and the leader last.
        if learners.len() <= 1 && old.len() > learners.len() {
            let surplus = old.into_iter().rev().min_by_key(|node| (is_healthy(*node), *node == state.leader));
            return surplus.map(|node| MemberChange::Remove { node });
        }
        // Replacing a dead voter first restores the cell's fault tolerance.
        let pairs = learners.into_iter().zip(old.into_iter().map(Some).chain(std::iter::repeat(None)));
        let (node, replaces) = pairs.min_by_key(|(_, old)| old.is_none_or(is_healthy))?;
        Some(MemberChange::Promote { node, replaces: replaces.unwrap_or_default() })
    }

    fn is_target(&self, node: NodeId) -> bool {
        self.targets.iter().any(|target| target.node == node)
    }

    fn is_leaving(&self, node: NodeId) -> bool {
        match &self.leaving {
            Leaving::Only(nodes) => nodes.contains(&node) && !self.is_target(node),
            Leaving::Others => !self.is_target(node),
        }
    }

    /// A target counts as healthy, because the leader delays its promotion until it is.
    fn is_healthy(&self, state: &CellState, node: NodeId) -> bool {
        self.is_target(node) || !state.unhealthy.contains(&node)
    }
}

#[cfg(test)]
mod tests;
