//! Feeds the membership oracle and decides which nodes may fail.
//!
//! A node may be damaged or left down only if every possible configuration of every cell, committed or not,
//! keeps a majority.

use std::collections::BTreeSet;

use lockstep_core::{Cell, CellConfig};
use lockstep_wire::peer::Manifest;
use lockstep_wire::{CellId, LogIndex, NodeId, Term};

use super::World;
use super::checker::{CellCheckers, Checkers, Mirror};
use super::machine::{Contacts, Damage};
use super::plan::Plan;
use crate::mark::Mark;
use crate::oracle::Verdict;
use crate::oracle::membership::{Config, NewLeader};

impl CellCheckers {
    /// Checks that a committed entry is durable on a majority of the latest configuration in `mirror`. A
    /// follower may have received a newer one since the commit, so its previous one also counts.
    pub(super) fn check_majority(
        &self,
        index: LogIndex,
        term: Term,
        is_leader: bool,
        mirror: &Mirror,
    ) -> Verdict {
        let mut configs = self.memberships.configs_in(mirror).take(if is_leader { 1 } else { 2 });
        let newest = configs.next().expect("the initial configuration exists");
        let verdict = self.disks.on_committed(index, term, newest.voters());
        verdict.or_else(|violation| {
            let mut verdicts = configs.map(|config| self.disks.on_committed(index, term, config.voters()));
            if verdicts.any(|verdict| verdict.is_ok()) { Ok(()) } else { Err(violation) }
        })
    }
}

pub(super) fn decode_manifest(manifest: &[u8]) -> Manifest<'_> {
    Manifest::decode(manifest).expect("stored manifest is valid")
}

impl Checkers {
    pub(super) fn on_manifest_stored(&mut self, id: CellId, node: NodeId, manifest: &[u8]) {
        let manifest = decode_manifest(manifest);
        self.cell(id).bootstrap.on_stored(node, &manifest);
        let verdict = self.hosting.on_manifest(id, &manifest);
        self.record(verdict);
    }

    pub(super) fn on_bootstrapped(&mut self, id: CellId, node: NodeId, manifest: &[u8]) {
        let manifest = decode_manifest(manifest);
        let checkers = self.cell(id);
        checkers.is_bootstrapped = true;
        checkers.memberships.on_bootstrapped(&manifest);
        let verdict = checkers.bootstrap.on_bootstrapped(node, &manifest);
        self.record(verdict);
    }

    /// Checks an append that may be a configuration. `mirror` is the log before it.
    pub(super) fn check_config_append(
        &mut self,
        id: CellId,
        node: NodeId,
        mirror: &Mirror,
        term: Term,
        payload: &[u8],
    ) {
        let checkers = self.cell(id);
        let committed = checkers.committed_log.last();
        let verdict = checkers.memberships.on_appended(node, mirror, term, payload, committed);
        self.record(verdict);
    }

    /// Called before a snapshot record is applied to `mirror`.
    pub(super) fn on_snapshot_record(&mut self, id: CellId, mirror: &Mirror, index: LogIndex) {
        let checkers = self.cell(id);
        checkers.memberships.on_installed(mirror, checkers.committed_log.through(index));
    }

    pub(super) fn check_leader_votes(&mut self, id: CellId, node: NodeId, cell: &Cell, mirror: &Mirror) {
        let voters: BTreeSet<NodeId> = cell.raft().membership().voters().collect();
        let leader = NewLeader { node, term: cell.raft().term(), log: mirror, voters: &voters };
        let verdict = self.cell(id).memberships.on_leading(&leader);
        self.record(verdict);
    }

    /// Checks a replica that retires.
    pub(super) fn on_removed(&mut self, id: CellId, node: NodeId) {
        self.hosting.on_retiring(node, id);
        let verdict = self.cell(id).memberships.on_removed(node);
        self.record(verdict);
    }

    /// Configures a spare to join through its `contacts`, or else the current members. Does nothing for an
    /// initial member.
    pub(super) fn configure_joiner(
        &self,
        plan: &Plan,
        index: usize,
        contacts: Option<&Contacts>,
        config: &mut CellConfig,
    ) {
        if index < plan.nodes {
            return;
        }
        if let Some(Contacts { nodes, is_joining }) = contacts {
            let nodes: BTreeSet<usize> = nodes.iter().copied().chain([index]).collect();
            config.members = nodes.into_iter().map(Plan::member).collect();
            config.is_joining = *is_joining;
            return;
        }
        let known = self.each_cell().find(|(id, _)| *id == config.cell);
        let known: BTreeSet<NodeId> =
            known.into_iter().flat_map(|(_, checkers)| checkers.memberships.newest().members()).collect();
        let others = (0..plan.nodes_total()).filter(|other| *other != index);
        config.is_joining = true;
        config.members =
            others.filter(|other| known.contains(&Plan::node_id(*other))).map(Plan::member).collect();
        if config.members.is_empty() {
            config.members = (0..plan.nodes).map(Plan::member).collect();
        }
    }
}

impl World {
    /// Whether all cells tolerate permanently losing `nodes` in addition to the damaged ones.
    pub(super) fn can_lose(&self, nodes: &BTreeSet<usize>) -> bool {
        let mut configs =
            self.checkers.each_cell().flat_map(|(_, checkers)| checkers.memberships.possible_configs());
        configs.all(|config| self.have_majority_without(config.voters(), nodes))
    }

    /// Whether a majority of `voters` is undamaged and not in `nodes`.
    pub(super) fn have_majority_without(&self, voters: &BTreeSet<NodeId>, nodes: &BTreeSet<usize>) -> bool {
        let is_out = |index: &usize| {
            let is_damaged = self.nodes.get(*index).is_none_or(|node| node.machine.is_damaged());
            is_damaged || nodes.contains(index)
        };
        let out = voters.iter().map(|voter| node_index(*voter)).filter(is_out).count();
        out * 2 < voters.len()
    }

    /// Whether the node is in the cell's latest committed configuration.
    pub(super) fn is_member(&self, node: usize, cell: CellId) -> bool {
        let checkers = self.checkers.each_cell().find(|(id, _)| *id == cell);
        checkers
            .is_some_and(|(_, checkers)| checkers.memberships.newest().member(Plan::node_id(node)).is_some())
    }

    /// Undamaged nodes that vote in at least one cell.
    pub(super) fn undamaged_voters(&self) -> Vec<usize> {
        let votes = |node: &usize| {
            let id = Plan::node_id(*node);
            self.checkers
                .each_cell()
                .any(|(_, checkers)| checkers.memberships.newest().voters().contains(&id))
        };
        let is_undamaged = |node: &usize| !self.nodes[*node].machine.is_damaged();
        (0..self.nodes.len()).filter(is_undamaged).filter(votes).collect()
    }

    /// Whether the node was wiped and removed from all cells. It must not restart, or wiped initial members
    /// could bootstrap the cells a second time.
    pub(super) fn is_discarded(&self, node: usize) -> bool {
        let id = Plan::node_id(node);
        let mut cells = self.checkers.each_cell().map(|(_, checkers)| &checkers.memberships);
        self.nodes[node].machine.damage() == Some(Damage::Wiped) && cells.all(|it| it.has_removed(id))
    }

    /// How many arbitrary voters all cells can lose in addition to the damaged ones.
    pub(super) fn tolerable_failures(&self) -> usize {
        let tolerance = |config: &Config| {
            let is_damaged = |voter: &&NodeId| {
                self.nodes.get(node_index(**voter)).is_none_or(|node| node.machine.is_damaged())
            };
            let damaged = config.voters().iter().filter(is_damaged).count();
            ((config.voters().len() - 1) / 2).saturating_sub(damaged)
        };
        let configs =
            self.checkers.each_cell().flat_map(|(_, checkers)| checkers.memberships.possible_configs());
        configs.map(tolerance).min().unwrap_or_default()
    }

    pub(super) fn has_unhealthy_member(&self) -> bool {
        let cells = self.checkers.each_cell().map(|(cell, _)| cell);
        cells.into_iter().any(|cell| {
            (0..self.nodes.len()).any(|node| self.is_member(node, cell) && !self.is_healthy(node))
        })
    }

    /// Starts a spare that is in a current or pending configuration.
    pub(super) fn join_if_expected(&mut self, node: usize) {
        let id = Plan::node_id(node);
        let configs =
            self.checkers.each_cell().flat_map(|(_, checkers)| checkers.memberships.possible_configs());
        let is_expected = configs.into_iter().any(|config| config.member(id).is_some());
        if is_expected && !self.plan.faults.cell_moves {
            self.join(node);
        }
    }

    /// Finds a healthy joining node, added or not, that has not learned that the cell is bootstrapped.
    pub(super) fn stranded_joiner(&self, cell: CellId) -> Option<usize> {
        let (_, checkers) = self.checkers.each_cell().find(|(id, _)| *id == cell)?;
        (self.plan.nodes..self.nodes.len()).find(|node| {
            let is_free = !checkers.memberships.has_removed(Plan::node_id(*node));
            let is_not_bootstrapped = |cell: &Cell| !cell.raft().is_bootstrapped();
            is_free && self.is_healthy(*node) && self.nodes[*node].cell(cell).is_some_and(is_not_bootstrapped)
        })
    }

    /// Finds a removed replica that has not retired although it could get a notice. Its log must list a
    /// healthy member, unless it was moved: the directory then leads it to one.
    pub(super) fn lingering_removed_node(&self, cell: CellId) -> Option<usize> {
        let (_, checkers) = self.checkers.each_cell().find(|(id, _)| *id == cell)?;
        let memberships = &checkers.memberships;
        (0..self.nodes.len()).find(|node| {
            let Some(process) = &self.nodes[*node].process else { return false };
            let is_removed = memberships.has_removed(Plan::node_id(*node));
            let is_notified =
                process.cell(cell).is_none() || !process.host_state.manifests.contains_key(&cell);
            if !is_removed || is_notified || !self.is_healthy(*node) {
                return false;
            }
            let known = process.host_state.mirrors.get(&cell).map_or(&[][..], Vec::as_slice);
            let newest = memberships.configs_in(known).next();
            self.plan.faults.cell_moves
                || newest.into_iter().flat_map(Config::members).any(|member| {
                    let index = node_index(member);
                    index < self.nodes.len() && self.is_member(index, cell) && self.is_healthy(index)
                })
        })
    }

    /// Checks acknowledged changes, and hits a mark when a dead node was replaced.
    pub(super) fn check_membership_changes(&mut self) {
        for (cell, change, count) in std::mem::take(&mut self.checkers.changes_done) {
            let checkers = self.checkers.cell(cell);
            let newest = checkers.elections.newest().map_or(Term(0), |(term, _)| term);
            let verdict = checkers.memberships.on_change_acknowledged(&change.as_request(), count, newest);
            self.checkers.record(verdict);
        }
        for (cell, removed) in std::mem::take(&mut self.checkers.removals) {
            let newest = self.checkers.cell(cell).memberships.newest();
            let has_new_voter = newest.voters().iter().any(|voter| node_index(*voter) >= self.plan.nodes);
            let node = self.nodes.get(node_index(removed));
            let is_dead = node.is_some_and(|node| node.process.is_none() || node.machine.damage().is_some());
            if has_new_voter && is_dead {
                self.checkers.hit(Mark::DeadNodeReplaced);
            }
        }
    }
}

pub(super) fn node_index(node: NodeId) -> usize {
    usize::from(node.0) - 1
}
