//! Carries the steps of moves between a node's cells, and injects faults at each step.
//!
//! Steps are lost, duplicated and delayed far beyond the move that sent them, and across restores.

use lockstep_core::{Input, Time};
use lockstep_wire::{CellId, Epoch};

use super::World;
use super::client::{ClientArrival, ClientEnv};
use super::fault::Fault;
use super::mover::Mover;
use super::plan::Plan;
use super::process::NodeEnv;
use super::schedule::{Event, MS};
use crate::random::{Purpose, SimRng};

#[derive(Debug)]
pub(super) struct Moves {
    pub(super) rng: SimRng,
    /// Their client indexes follow that of the proxies.
    pub(super) movers: Vec<Mover>,
}

impl Moves {
    pub(super) fn new(plan: &Plan) -> Moves {
        let movers = (0..plan.movers).map(|number| Mover::new(plan, number)).collect();
        Moves { rng: SimRng::new(plan.seed, Purpose::Moves, 0), movers }
    }
}

impl World {
    pub(super) fn mover_number(&self, client: usize) -> Option<usize> {
        client.checked_sub(self.plan.mover_index(0))
    }

    /// Runs a mover for an arrival, or for its timer.
    pub(super) fn poll_mover(&mut self, number: usize, arrival: Option<ClientArrival>) {
        let mover = &mut self.moves.movers[number];
        let now = self.fabric.now();
        let mut env = ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers };
        match arrival {
            Some(arrival) => mover.on_arrival(arrival, &mut env),
            None if mover.next_wake.is_some_and(|at| at > now) => return,
            None => {
                mover.next_wake = None;
                mover.poll(&mut env);
            }
        }
        if let Some(at) = mover.next_deadline(now)
            && mover.next_wake.is_none_or(|wake| at < wake)
        {
            mover.next_wake = Some(at);
            self.fabric.schedule.at(at, Event::Wake { client: mover.index });
        }
    }

    pub(super) fn wind_down_movers(&mut self) {
        self.moves.movers.iter_mut().for_each(Mover::wind_down);
    }

    /// Describes a move that has neither finished nor aborted, or a client that has not followed one.
    pub(super) fn unfinished_move(&self) -> Option<String> {
        let moves = self.checkers.each_cell().find_map(|(cell, checkers)| {
            checkers.table().moves().next().map(|row| format!("cell {cell} is still moving {row:?}"))
        });
        moves.or_else(|| self.moves.movers.iter().find_map(|mover| mover.pending_work(&self.checkers)))
    }

    pub(super) fn schedule_relays(&mut self) {
        for (node, cell, step) in std::mem::take(&mut self.checkers.relays) {
            let rng = &mut self.moves.rng;
            let is_faulty = !self.faults_stopped;
            let mut delays = vec![rng.below(MS / 10)];
            if is_faulty && rng.percent(20) {
                delays.clear();
            }
            if is_faulty && rng.percent(30) {
                let mean = rng.one_of(&[5 * MS, 300 * MS, 3_000 * MS]);
                delays.push(rng.exponential(mean));
            }
            for delay in delays {
                let step = step.clone();
                let epoch = self.epoch;
                self.fabric.schedule.after(delay, Event::Relay { node, cell, step, epoch });
            }
            if is_faulty {
                self.disturb_step(node, cell);
            }
        }
    }

    /// Sometimes crashes the sender or the recipient's leader around this step, or takes or restores a
    /// backup.
    fn disturb_step(&mut self, sender: usize, recipient: CellId) {
        let leader = self.leader(recipient).unwrap_or(sender);
        let rng = &mut self.moves.rng;
        let faults = &self.plan.faults;
        let node = rng.one_of(&[sender, leader]);
        let delay = rng.below(4 * self.plan.disk_latency_mean);
        let fault = match rng.below(150) {
            0 if faults.kills => Fault::Kill(node),
            1 if faults.power_losses => Fault::PowerLoss(node),
            2..12 if faults.snapshots => Fault::Snapshot(node),
            12 if faults.restores && rng.percent(50) => Fault::Restore { node, is_older: true },
            _ => return,
        };
        if matches!(fault, Fault::Kill(_) | Fault::PowerLoss(_)) {
            self.fabric.schedule.after(delay + rng.below(400 * MS) + 1, Event::Fault(Fault::Start(node)));
        }
        self.fabric.schedule.after(delay, Event::Fault(fault));
    }

    pub(super) fn on_relay(&mut self, node: usize, cell: CellId, step: &[u8], epoch: Epoch) {
        // With groups, steps of earlier epochs come from surviving nodes, and must not reach the cell.
        if epoch == self.epoch || !self.plan.faults.cell_moves {
            self.step_cell(node, cell, Input::Relayed(step));
        }
    }

    /// Delivers an input between iterations, unless the node is down or stalled.
    pub(super) fn step_cell(&mut self, node: usize, cell: CellId, input: Input<'_>) {
        let World { nodes, fabric, checkers, .. } = self;
        let state = &mut nodes[node];
        let now = fabric.now();
        let is_stalled = state.is_stalled();
        let Some(process) = state.process.as_mut().filter(|_| !is_stalled) else { return };
        let words = [60, node as u64, u64::from(cell.0)];
        fabric.trace.record(now, &words, || format!("node {} cell {cell} gets {input:?}", node + 1));
        checkers.on_iteration(now);
        let mut env = NodeEnv { fabric, checkers, machine: &mut state.machine };
        process.with_shard(cell, Time(state.clock.read(now)), &mut env, |shard, host| {
            shard.step(cell, input, host)
        });
        state.schedule_iteration(now, &mut fabric.schedule);
    }
}
