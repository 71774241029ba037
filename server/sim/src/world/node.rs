//! A simulated node: a machine, its clock and its server process.
//!
//! While the process is paused, input queues up and submitted disk operations still complete.

use std::collections::BTreeSet;

use lockstep_core::{Cell, Time};
use lockstep_wal::RecoveryError;
use lockstep_wal::memory::{Completion, Ticket};
use lockstep_wire::{CellId, Levels};

use super::checker::Checkers;
use super::clock::Clock;
use super::machine::Machine;
use super::plan::{Plan, SHARDS_MAX};
use super::process::Process;
use super::schedule::{Event, Schedule, SimTime};

#[derive(Debug)]
pub(super) struct Node {
    pub(super) index: usize,
    pub(super) clock: Clock,
    pub(super) machine: Machine,
    pub(super) process: Option<Process>,
    pub(super) is_paused: bool,
    /// The installed version.
    pub(super) levels: Levels,
    pub(super) is_powered_off: bool,
    /// A spare that has not been started yet, or that was decommissioned.
    pub(super) is_spare: bool,
    /// The node's data predates a restore.
    pub(super) is_outdated: bool,
    /// Cells that were already bootstrapped when the disk was wiped. The node cannot rejoin them.
    pub(super) lost_cells: BTreeSet<CellId>,
    /// The end of the CPU time that the last iteration used.
    pub(super) busy_until: SimTime,
    incarnations: u64,
    next_iteration: Option<SimTime>,
    stalled: Option<Stall>,
}

/// An iteration that stalled after reading the clock.
#[derive(Clone, Copy, Debug)]
struct Stall {
    start: IterationStart,
    until: SimTime,
}

/// The clock reading and arrival counts at the start of an iteration.
#[derive(Clone, Copy, Debug)]
pub(super) struct IterationStart {
    /// The true time at which the clock was read.
    pub(super) at: SimTime,
    pub(super) clock: Time,
    /// By shard, counted from process start.
    pub(super) arrived: [u64; SHARDS_MAX],
}

impl Node {
    pub(super) fn new(plan: &Plan, index: usize, clock: Clock) -> Node {
        Node {
            index,
            clock,
            machine: Machine::new(plan, index),
            process: None,
            is_paused: false,
            levels: Levels::RELEASED,
            is_powered_off: false,
            is_spare: index >= plan.started(),
            is_outdated: false,
            lost_cells: BTreeSet::new(),
            busy_until: 0,
            incarnations: 0,
            next_iteration: None,
            stalled: None,
        }
    }

    /// The node's replica, if it belongs to the current epoch.
    pub(super) fn cell(&self, cell: CellId) -> Option<&Cell> {
        self.process.as_ref().filter(|_| !self.is_outdated)?.cell(cell)
    }

    /// Hides the node from the oracles, which follow the restored cluster.
    pub(super) fn outlive_restore(&mut self) {
        self.is_outdated = true;
        if let Some(process) = &mut self.process {
            process.host_state.is_outdated = true;
        }
    }

    /// Recovers from disk and starts the process.
    pub(super) fn start(
        &mut self,
        plan: &Plan,
        now: SimTime,
        checkers: &Checkers,
    ) -> Result<(), RecoveryError> {
        self.is_powered_off = false;
        self.incarnations += 1;
        let local = Time(self.clock.read(now));
        let mut process = Process::start(
            plan,
            self.index,
            self.incarnations,
            self.levels,
            local,
            &mut self.machine,
            checkers,
        )?;
        process.host_state.lost_cells.clone_from(&self.lost_cells);
        process.host_state.is_outdated = self.is_outdated;
        self.process = Some(process);
        Ok(())
    }

    /// Kills the process but not the machine. Returns whether it was running.
    pub(super) fn kill(&mut self) -> bool {
        let was_running = self.process.take().is_some();
        if was_running {
            self.machine.disk.kill(&mut self.machine.fault_rng);
        }
        self.forget_process();
        was_running
    }

    pub(super) fn lose_power(&mut self) {
        self.process = None;
        self.is_powered_off = true;
        self.machine.disk.lose_power(&mut self.machine.fault_rng);
        self.forget_process();
    }

    fn forget_process(&mut self) {
        self.next_iteration = None;
        self.stalled = None;
    }

    pub(super) fn on_disk_done(&mut self, incarnation: u64, ticket: Ticket) -> Option<Completion> {
        self.process.as_ref().filter(|process| process.host_state.incarnation == incarnation)?;
        Some(self.machine.disk.complete(ticket, &mut self.machine.fault_rng))
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_paused || self.stalled.is_some()
    }

    pub(super) fn pause(&mut self, now: SimTime, stops_clock: bool) {
        self.is_paused = true;
        if stops_clock {
            self.clock.stop(now);
        }
    }

    pub(super) fn resume(&mut self, now: SimTime) {
        if std::mem::take(&mut self.is_paused) {
            self.clock.resume(now);
        }
    }

    /// Starts an iteration that reads the clock and then stalls for `span`. Returns whether it could start.
    pub(super) fn stall_iteration(&mut self, now: SimTime, span: u64) -> bool {
        if self.is_paused || self.process.is_none() || self.stalled.is_some() {
            return false;
        }
        self.stalled = Some(Stall { start: self.iteration_start(now), until: now + span });
        self.next_iteration = None;
        true
    }

    /// Schedules an iteration at `at`, unless an earlier one is scheduled.
    pub(super) fn schedule_iteration(&mut self, at: SimTime, schedule: &mut Schedule) {
        if self.process.is_none() || self.is_paused {
            return;
        }
        let at = self.stalled.map_or(at, |stalled| at.max(stalled.until)).max(self.busy_until);
        if self.next_iteration.is_none_or(|next| at < next) {
            self.next_iteration = Some(at);
            schedule.at(at, Event::Iteration { node: self.index });
        }
    }

    /// Consumes the iteration scheduled for `now` and returns whether it should run.
    pub(super) fn take_due_iteration(&mut self, now: SimTime) -> bool {
        if self.next_iteration != Some(now) || self.process.is_none() {
            return false;
        }
        self.next_iteration = None;
        !self.is_paused
    }

    /// Returns the start of the stalled iteration, or else of a new one.
    pub(super) fn take_iteration_start(&mut self, now: SimTime) -> IterationStart {
        match self.stalled.take() {
            Some(stalled) => stalled.start,
            None => self.iteration_start(now),
        }
    }

    fn iteration_start(&self, now: SimTime) -> IterationStart {
        let arrived = self.process.as_ref().map(Process::arrived).unwrap_or_default();
        IterationStart { at: now, clock: Time(self.clock.read(now)), arrived }
    }
}
