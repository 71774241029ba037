//! Faults that aim at moves of cells and at retirements, and the groups that survive a restore.
//!
//! A survivor keeps running in the old epoch, where no oracle follows it. Clients cannot reach it, because
//! the restore command requires that. It can reach the restored nodes, and must not affect them.

use lockstep_core::Input;
use lockstep_wire::peer::PeerMessage;
use lockstep_wire::{BootstrapId, CellId, CellSet, Incarnation};

use crate::mark::Mark;
use crate::world::World;
use crate::world::fault::{Cuts, Fault, cut_both};
use crate::world::membership::node_index;
use crate::world::network::Site;
use crate::world::plan::Plan;
use crate::world::schedule::{Event, MS, SimTime};

/// A removal notice, and the replica that it was sent to.
#[derive(Clone, Copy, Debug)]
pub struct Notice {
    pub(in crate::world) node: usize,
    pub(in crate::world) cell: CellId,
    pub(in crate::world) bootstrap_id: BootstrapId,
    pub(in crate::world) incarnation: Incarnation,
}

impl World {
    /// Whether a majority of the nodes that were provisioned with `node` would remain without it. Otherwise a
    /// client or a node that knows only that group could never find the cells.
    pub(in crate::world) fn can_group_lose(&self, node: usize) -> bool {
        let Some(group) = self.groups.provisioned.iter().find(|group| group.contains(&node)) else {
            return !self.plan.faults.cell_moves;
        };
        let out = group.clone().filter(|other| self.is_out(*other)).count();
        !self.plan.faults.cell_moves || (!self.is_out(node) && (out + 1) * 2 < group.len())
    }

    /// Sometimes deletes the stored directory of a node that is starting, if others of its group keep theirs.
    pub(in crate::world) fn maybe_delete_directory(&mut self, node: usize) {
        let is_first = self.groups.provisioned.iter().any(|group| group.start == node && group.len() > 1);
        if self.plan.faults.cell_moves && is_first && self.groups.rng.percent(30) {
            self.nodes[node].machine.directory_file.delete();
        }
    }

    /// Sometimes takes a source down for about as long as the move that is starting, or wipes one of its
    /// `count` targets.
    pub(super) fn disturb_move(&mut self, cells: CellSet, count: usize) {
        let sources: Vec<usize> =
            cells.iter().flat_map(|cell| self.config(cell).members()).map(node_index).collect();
        let rng = &mut self.groups.rng;
        if rng.percent(30) {
            let node = rng.one_of(&sources);
            let downtime = rng.exponential(6_000 * MS);
            self.crash(node, 0, downtime);
        }
        if self.plan.faults.wipes && self.groups.rng.percent(50) {
            let target = self.groups.first_empty() - 1 - self.groups.rng.index(count);
            let delay = self.groups.rng.exponential(10 * self.plan.operator_gap_mean);
            self.fabric.schedule.after(delay, Event::Fault(Fault::Wipe(target)));
            self.fabric.schedule.after(2 * delay + 1, Event::Fault(Fault::Start(target)));
        }
    }

    /// Sometimes crashes a node while its `Retired` record is being written, or its data deleted.
    pub(in crate::world) fn disturb_retirements(&mut self) {
        for notice in std::mem::take(&mut self.checkers.retirements) {
            self.groups.notices.push(notice);
            let rng = &mut self.groups.rng;
            if !self.faults_stopped && rng.percent(30) {
                let delay = rng.below(3 * self.plan.disk_latency_mean);
                let downtime = rng.below(500 * MS);
                self.crash(notice.node, delay, downtime);
            }
        }
    }

    /// Sometimes restores the cluster before another group has adopted a namespace, so that a survivor keeps
    /// offering it.
    pub(in crate::world) fn disturb_hand_off(&mut self) {
        let has_handed_off = std::mem::take(&mut self.checkers.has_handed_off);
        if has_handed_off && self.plan.faults.restores && !self.faults_stopped && self.groups.rng.percent(10)
        {
            self.fabric.schedule.after(0, Event::Fault(Fault::Restore { node: 0, is_older: false }));
        }
    }

    /// Sometimes restores the cluster while a move has given the later nodes a majority of every cell, and an
    /// initial member still votes. They either keep their leaders, or crash and are brought back together.
    pub(super) fn disturb_promotions(&mut self) {
        let initial = self.plan.nodes;
        let mut has_initial_voter = false;
        for cell in CellSet::all(self.plan.cells).iter() {
            let voters = self.config(cell).voters();
            let replaced = voters.iter().filter(|node| node_index(**node) < initial).count();
            if 2 * replaced >= voters.len() {
                return;
            }
            has_initial_voter |= replaced > 0;
        }
        if !has_initial_voter || !self.plan.faults.restores || !self.groups.rng.percent(30) {
            return;
        }
        if self.inject(&Fault::Restore { node: 0, is_older: false }) && self.groups.rng.percent(50) {
            let downtime = self.groups.rng.exponential(3_000 * MS);
            (initial..self.groups.first_empty()).for_each(|node| self.crash(node, 0, downtime));
        }
    }

    /// Schedules a crash of a kind that the plan enables, and the restart.
    fn crash(&mut self, node: usize, delay: SimTime, downtime: SimTime) {
        let faults = &self.plan.faults;
        let fault = match (faults.kills, faults.power_losses) {
            (true, true) if self.groups.rng.percent(50) => Fault::PowerLoss(node),
            (true, _) => Fault::Kill(node),
            (false, true) => Fault::PowerLoss(node),
            (false, false) => return,
        };
        self.fabric.schedule.after(delay, Event::Fault(fault));
        self.fabric.schedule.after(delay + downtime + 1, Event::Fault(Fault::Start(node)));
    }

    /// Leaves all nodes but the initial members behind in the old epoch. They usually keep running, at first
    /// behind a partition. The old epoch's removal notices arrive once more, at the restored nodes.
    pub(in crate::world) fn abandon_groups(&mut self) {
        self.groups.current = None;
        let survives = self.groups.rng.percent(80);
        let mut cuts = Cuts::new();
        for node in self.plan.nodes..self.groups.first_empty() {
            self.nodes[node].outlive_restore();
            self.checkers.space.on_ended(Plan::node_id(node));
            self.fabric.reset_clients(node);
            (0..self.plan.nodes).for_each(|other| cut_both(&mut cuts, Site::Node(node), Site::Node(other)));
            if !survives {
                self.decommission(node);
            }
        }
        if !cuts.is_empty() {
            self.inject(&Fault::Cut(cuts.clone()));
            self.fabric
                .schedule
                .after(self.groups.rng.exponential(1_000 * MS), Event::Fault(Fault::Heal(cuts)));
        }
        for notice in std::mem::take(&mut self.groups.notices) {
            self.fabric.schedule.after(self.groups.rng.exponential(2_000 * MS), Event::Notice(notice));
        }
    }

    pub(in crate::world) fn on_notice(&mut self, Notice { node, cell, bootstrap_id, incarnation }: Notice) {
        let from = Plan::node_id(self.plan.nodes);
        self.step_cell(
            node,
            cell,
            Input::Peer { from, message: PeerMessage::Removed { bootstrap_id, incarnation } },
        );
    }

    /// Checks a node that has halted because of a restore. Returns whether to start it again.
    pub(in crate::world) fn on_outdated_halt(&mut self, node: usize, reason: &str) -> bool {
        if self.nodes[node].is_outdated {
            self.checkers.hit(Mark::SurvivorHalted);
        } else {
            self.checkers.on_halted(Plan::node_id(node), reason);
        }
        self.groups.rng.percent(50)
    }
}
