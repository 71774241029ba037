//! Restarts nodes as the released or the next version, and tries to raise the feature level at random times.
//!
//! The operator is careless: it also downgrades nodes during and after a raise. It upgrades a node that
//! refuses to start, and all nodes before the liveness phase.

use lockstep_core::{Cell, ConnectionId, Time};
use lockstep_shard::find_unsupported_level;
use lockstep_wal::Superblock;
use lockstep_wire::entry::Command;
use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::{CellId, Correlation, FeatureLevel, Levels, NodeId};

use super::World;
use super::checker::Checkers;
use super::fault::Fault;
use super::plan::Plan;
use super::process::{NodeEnv, Process};
use super::schedule::{Event, MS};
use crate::mark::Mark;

/// A reserved connection id for raises. The replies are not checked.
pub(super) const UPGRADE_CONNECTION: ConnectionId = ConnectionId(u64::MAX - 2);

impl World {
    pub(super) fn on_upgrade(&mut self) {
        if self.faults_stopped {
            return;
        }
        let rng = &mut self.upgrade_rng;
        let gap = rng.exponential(500 * MS);
        self.fabric.schedule.after(gap, Event::Upgrade);
        let count = self.nodes.len();
        let cell = rng.one_of(&self.checkers.each_cell().map(|it| it.0).collect::<Vec<_>>());
        let first = rng.index(count);
        match rng.below(10) {
            0 => self.restart_as(first, Levels::RELEASED),
            1..5 => self.raise(cell),
            _ => {
                let mut nodes = (first..first + count).map(|node| node % count);
                if let Some(node) = nodes.find(|node| self.nodes[*node].levels == Levels::RELEASED) {
                    self.restart_as(node, Levels::WITH_TEST);
                }
            }
        }
    }

    /// Installs a version, and restarts the node if it is running.
    fn restart_as(&mut self, node: usize, levels: Levels) {
        self.nodes[node].levels = levels;
        if self.inject(&Fault::Kill(node)) {
            let delay = self.upgrade_rng.exponential(30 * MS);
            self.fabric.schedule.after(delay, Event::Fault(Fault::Start(node)));
        }
    }

    /// Requests a raise. If the leader proposes it, some followers may be downgraded before they receive it.
    fn raise(&mut self, cell: CellId) {
        let Some(leader) = self.leader(cell).filter(|leader| !self.nodes[*leader].is_stalled()) else {
            return;
        };
        let World { nodes, fabric, checkers, .. } = self;
        let state = &mut nodes[leader];
        let now = fabric.now();
        let Some(process) = &mut state.process else { return };
        let last_index = |process: &Process| process.cell(cell).map(|cell| cell.raft().last_index());
        let last = last_index(process);
        checkers.on_iteration(now);
        let mut env = NodeEnv { fabric, checkers, machine: &mut state.machine };
        let request = Request::Admin(AdminRequest::RaiseLevel(FeatureLevel::TEST));
        process.request(
            cell,
            UPGRADE_CONNECTION,
            Correlation(1),
            request,
            Time(state.clock.read(now)),
            &mut env,
        );
        let is_proposed = last_index(process) > last;
        state.schedule_iteration(now, &mut fabric.schedule);
        let percent = self.upgrade_rng.one_of(&[0, 40, 100]);
        for node in (0..self.nodes.len()).filter(|node| is_proposed && *node != leader) {
            if self.upgrade_rng.percent(percent) {
                self.restart_as(node, Levels::RELEASED);
            }
        }
    }

    /// Runs the server's check of the data directory. Returns whether the node may start.
    pub(super) fn check_version(&mut self, node: usize) -> bool {
        let state = &mut self.nodes[node];
        let id = Plan::node_id(node);
        if self.plan.faults.upgrades && state.levels == Levels::RELEASED {
            let disk = &mut state.machine.disk;
            match Superblock::load(disk).and_then(|it| find_unsupported_level(disk, &it, state.levels)) {
                Ok(None) => {}
                // After a read error, only a version that supports everything is safe without the check.
                result => {
                    if result.is_ok() {
                        self.checkers.hit(Mark::OldVersionRefused);
                        self.checkers.record(self.checkers.versions.on_refused(id));
                    }
                    state.levels = Levels::WITH_TEST;
                    self.fabric.schedule.after(100 * MS, Event::Fault(Fault::Start(node)));
                    return false;
                }
            }
        }
        self.checkers.versions.on_started(id, state.levels);
        true
    }

    /// Stops the nodes that run the old version, so that they restart as the new one.
    pub(super) fn finish_upgrade(&mut self) {
        for node in 0..self.nodes.len() {
            if self.plan.faults.upgrades && self.nodes[node].levels == Levels::RELEASED {
                self.nodes[node].levels = Levels::WITH_TEST;
                self.inject(&Fault::Kill(node));
            }
        }
    }
}

impl Checkers {
    /// Checks an entry that `node` appends to its replica `cell`.
    pub(super) fn check_entry_level(&mut self, node: NodeId, cell: &Cell, payload: &[u8]) {
        let Some(level) = FeatureLevel::of_entry(payload).filter(|level| *level > FeatureLevel::FIRST) else {
            return;
        };
        let verdict = self.versions.on_stored(node, level);
        self.record(verdict);
        if cell.raft().is_leader() {
            let command = Command::decode(payload).expect("a leader's entry decodes");
            let members = cell.raft().membership().members().iter().map(|member| member.node);
            self.record(self.versions.on_proposed(&command, cell.table().level(), members));
        }
    }
}
