//! Applies faults to machines, links and processes. `fault` decides which faults occur and when.

use lockstep_shard::ShardExit;
use lockstep_wal::Failure;
use lockstep_wal::disk::SegmentSequence;
use lockstep_wal::memory::Corruption;
use lockstep_wire::{FeatureLevel, LogIndex};

use super::World;
use super::checker::CellCheckers;
use super::client::Client;
use super::defect::Defect;
use super::fault::Fault;
use super::network::Site;
use super::plan::Plan;
use super::process::{NodeEnv, Process};
use super::schedule::{Event, MS, SimTime};
use super::trace::hash_debug;
use crate::mark::Mark;

impl World {
    /// Handles a process that exited after a graceful shutdown or a disk failure.
    pub(super) fn end_process(&mut self, node: usize) {
        let now = self.fabric.now();
        let state = &self.nodes[node];
        let failure = state.process.as_ref().and_then(Process::failure);
        let has_met_error = state.process.as_ref().is_some_and(|process| process.host_state.has_met_error);
        let exit = state.process.as_ref().and_then(|process| process.exit.clone());
        self.fabric.trace.record(now, &[21, node as u64, hash_debug(&failure)], || match failure {
            Some(failure) => format!("node {node} exits: {failure}"),
            None => format!("node {node} exits"),
        });
        match failure {
            Some(failure) if !state.machine.explains_failure(&failure, has_met_error) => {
                self.checkers.on_log_stopped(Plan::node_id(node), &failure.to_string());
            }
            Some(Failure::Disk { .. }) => self.checkers.hit(Mark::DiskFailed),
            Some(Failure::Damaged(_)) | None => {}
        }
        self.nodes[node].kill();
        self.checkers.space.on_ended(Plan::node_id(node));
        self.fabric.close_all(Site::Node(node));
        let restarts = match exit {
            Some(ShardExit::Halted(reason)) if reason.contains("has been restored") => {
                self.on_outdated_halt(node, &reason)
            }
            Some(ShardExit::Halted(_) | ShardExit::Failed(_)) | None => true,
        };
        if restarts {
            self.fabric.schedule.after(500 * MS, Event::Fault(Fault::Start(node)));
        }
    }

    pub(super) fn on_nemesis(&mut self) {
        if self.faults_stopped {
            return;
        }
        let cell = self.nemesis.draw_cell();
        let leader = self.leader(cell);
        if let Some((fault, end)) = self.nemesis.draw(leader) {
            self.faults += u64::from(self.inject(&fault));
            if let Some((span, end)) = end {
                self.fabric.schedule.after(span, Event::Fault(end));
            }
        }
        if let Some(gap) = self.nemesis.next_delay(self.fabric.now()) {
            self.fabric.schedule.after(gap, Event::Nemesis);
        }
    }

    /// Applies a fault or its recovery now. Returns whether it had any effect.
    pub fn inject(&mut self, fault: &Fault) -> bool {
        let now = self.fabric.now();
        self.fabric.trace.record(now, &[60, hash_debug(fault)], || format!("fault: {fault:?}"));
        let has_effect = match fault {
            Fault::Kill(_)
            | Fault::PowerLoss(_)
            | Fault::Start(_)
            | Fault::Stop(_)
            | Fault::Pause { .. }
            | Fault::Resume(_)
            | Fault::Snapshot(_)
            | Fault::Transfer(..)
            | Fault::Stall(..) => self.inject_process_fault(fault, now),
            Fault::Cut(cuts) => cuts.iter().filter(|(from, to)| self.fabric.cut(*from, *to)).count() > 0,
            Fault::Heal(cuts) => cuts.iter().filter(|(from, to)| self.fabric.heal(*from, *to)).count() > 0,
            Fault::Reset(one, other) => {
                let wires = self.fabric.wires_between(*one, *other);
                wires.iter().for_each(|wire| self.fabric.reset(*wire));
                !wires.is_empty()
            }
            Fault::Lag(cuts, span, by) => {
                cuts.iter().for_each(|(from, to)| self.fabric.network.lag(*from, *to, now + *span, *by));
                !cuts.is_empty()
            }
            Fault::MtuBlackHole(links, span) => {
                links
                    .iter()
                    .for_each(|(from, to)| self.fabric.network.drop_large_packets(*from, *to, now + span));
                true
            }
            Fault::SlowDisk(node, span, by) => {
                self.nodes[*node].machine.slow_down(now + span, *by);
                true
            }
            Fault::FullDisk(node, bytes) => {
                self.nodes[*node].machine.set_free_space(Some(*bytes));
                true
            }
            Fault::FreeSpace(node) => {
                self.nodes[*node].machine.set_free_space(None);
                true
            }
            Fault::CorruptLog(node) => self.corrupt_log(*node),
            Fault::CorruptSnapshot(node) => self.corrupt_snapshot(*node),
            Fault::Wipe(node) => self.wipe(*node),
            Fault::Restore { node, is_older } => self.restore(*node, *is_older),
            Fault::ClockRate(site, drift_ppm) => {
                self.change_clock(*site, *drift_ppm);
                true
            }
            Fault::ClientCrash(client) => self.clients[*client].crash(&mut self.fabric),
            Fault::ClientStart(client) => self.start_client(*client),
            Fault::ClientPause(client) => self.pause_client(*client),
            Fault::ClientResume(client) => self.resume_client(*client),
        };
        self.observe_leaders();
        has_effect
    }

    fn inject_process_fault(&mut self, fault: &Fault, now: SimTime) -> bool {
        match *fault {
            Fault::Kill(node) => {
                let was_running = self.nodes[node].kill();
                self.checkers.space.on_ended(Plan::node_id(node));
                if was_running {
                    self.fabric.close_all(Site::Node(node));
                }
                was_running
            }
            Fault::PowerLoss(node) => {
                let had_power = !self.nodes[node].is_powered_off;
                self.nodes[node].lose_power();
                self.checkers.space.on_ended(Plan::node_id(node));
                self.fabric.drop_all(Site::Node(node));
                had_power
            }
            Fault::Start(node) => self.start(node),
            Fault::Stop(node) => self.stop(node),
            Fault::Transfer(node, to) => self.transfer(node, to),
            Fault::Pause { node, stops_clock } => {
                let was_active = !self.nodes[node].is_paused && self.nodes[node].process.is_some();
                self.nodes[node].pause(now, stops_clock);
                was_active
            }
            Fault::Resume(node) => {
                let was_paused = self.nodes[node].is_paused;
                self.nodes[node].resume(now);
                self.nodes[node].schedule_iteration(now, &mut self.fabric.schedule);
                was_paused
            }
            Fault::Snapshot(node) => self.take_snapshots(node),
            Fault::Stall(node, span) => {
                let state = &mut self.nodes[node];
                let has_begun = state.stall_iteration(now, span);
                if has_begun {
                    state.schedule_iteration(now + span, &mut self.fabric.schedule);
                }
                has_begun
            }
            Fault::Cut(_)
            | Fault::Heal(_)
            | Fault::Reset(..)
            | Fault::SlowDisk(..)
            | Fault::Lag(..)
            | Fault::MtuBlackHole(..)
            | Fault::FullDisk(..)
            | Fault::FreeSpace(_)
            | Fault::CorruptLog(_)
            | Fault::CorruptSnapshot(_)
            | Fault::Wipe(_)
            | Fault::Restore { .. }
            | Fault::ClockRate(..)
            | Fault::ClientCrash(_)
            | Fault::ClientStart(_)
            | Fault::ClientPause(_)
            | Fault::ClientResume(_) => false,
        }
    }

    fn pause_client(&mut self, client: usize) -> bool {
        let now = self.fabric.now();
        let stops_clock = self.plan.defect == Some(Defect::ClientClockStops);
        let state = &mut self.clients[client];
        let was_active = state.is_running && !state.is_paused;
        state.is_paused = true;
        if stops_clock {
            state.clock.stop(now);
        }
        was_active
    }

    fn resume_client(&mut self, client: usize) -> bool {
        let now = self.fabric.now();
        let state = &mut self.clients[client];
        let was_paused = std::mem::take(&mut state.is_paused);
        if was_paused {
            state.clock.resume(now);
            state.next_wake = None;
            self.fabric.schedule.at(now, Event::Wake { client });
        }
        was_paused
    }

    fn start(&mut self, node: usize) -> bool {
        let now = self.fabric.now();
        let state = &self.nodes[node];
        if state.process.is_some() || state.is_spare || self.is_discarded(node) || !self.check_version(node) {
            return false;
        }
        self.maybe_delete_directory(node);
        let state = &mut self.nodes[node];
        match state.start(&self.plan, now, &self.checkers) {
            Ok(()) => {
                let recovered = state.process.as_ref().map_or(&[][..], |process| &process.recovered);
                if state.machine.must_fail_recovery(recovered) {
                    let location = format!("{:?}", state.machine.damage());
                    self.checkers.on_undetected_corruption(Plan::node_id(node), &location);
                }
                self.check_recovery(node);
                self.fabric.reset_stale(Site::Node(node));
                self.nodes[node].schedule_iteration(now, &mut self.fabric.schedule);
                true
            }
            Err(error) => {
                let is_explained = state.machine.explains_recovery_error(&error);
                let words = [22, node as u64, hash_debug(&error)];
                self.fabric.trace.record(now, &words, || format!("node {node} does not start: {error}"));
                if is_explained {
                    self.checkers.hit(Mark::CorruptLogRejected);
                } else {
                    self.checkers.on_recovery_failed(Plan::node_id(node), &error.to_string());
                }
                false
            }
        }
    }

    /// Whether this node's disk may be damaged. A majority of every possible configuration must stay intact,
    /// and all disks must until a restored cell has bootstrapped.
    fn may_damage(&self, node: usize) -> bool {
        if self
            .checkers
            .each_cell()
            .any(|(_, checkers)| checkers.restored_index > LogIndex(0) && !checkers.is_bootstrapped)
        {
            return false;
        }
        let is_member = self
            .checkers
            .each_cell()
            .any(|(_, checkers)| checkers.memberships.newest().member(Plan::node_id(node)).is_some());
        is_member
            && !self.nodes[node].machine.is_damaged()
            && self.can_lose(&[node].into())
            && self.can_group_lose(node)
    }

    fn corrupt_log(&mut self, node: usize) -> bool {
        if !self.may_damage(node) {
            return false;
        }
        let corruption = self.nodes[node].machine.corrupt_log();
        self.trace_corruption(node, corruption)
    }

    /// Unlike other damage, this may hit the same machine repeatedly, or a single-node cluster.
    fn corrupt_snapshot(&mut self, node: usize) -> bool {
        let is_alone = self.plan.nodes_total() == 1;
        if !is_alone && !self.nodes[node].machine.has_corrupt_snapshot() && !self.may_damage(node) {
            return false;
        }
        let corruption = self.nodes[node].machine.corrupt_snapshot();
        self.trace_corruption(node, corruption)
    }

    fn trace_corruption(&mut self, node: usize, corruption: Option<Corruption>) -> bool {
        if let Some(corruption) = corruption {
            let words = [61, node as u64, hash_debug(&corruption)];
            self.fabric.trace.record(self.fabric.schedule.now(), &words, || {
                format!(
                    "node {node} corrupted: {} at {}, {:?}",
                    corruption.file, corruption.offset, corruption.extent
                )
            });
        }
        corruption.is_some()
    }

    fn wipe(&mut self, node: usize) -> bool {
        // A wiped sole initial member would bootstrap a second cluster. An operator would not restart it with
        // that configuration.
        let is_sole_initial_member = self.plan.nodes == 1 && node == 0;
        if is_sole_initial_member || !self.may_damage(node) {
            return false;
        }
        self.inject(&Fault::PowerLoss(node));
        let id = Plan::node_id(node);
        let was_member = |checkers: &CellCheckers| {
            let is_known = checkers.memberships.possible_configs().any(|list| list.member(id).is_some());
            checkers.is_bootstrapped && (is_known || checkers.memberships.has_removed(id))
        };
        let bootstrapped =
            self.checkers.each_cell().filter(|(_, checkers)| was_member(checkers)).map(|(cell, _)| cell);
        let state = &mut self.nodes[node];
        state.lost_cells = bootstrapped.collect();
        state.machine.wipe(&self.plan, node);
        self.checkers.hosting.on_formatted(id, state.machine.hosted);
        self.checkers.on_disk_lost(Plan::node_id(node));
        true
    }

    fn change_clock(&mut self, site: Site, drift_ppm: i64) {
        let now = self.fabric.now();
        match site {
            Site::Node(node) => {
                self.nodes[node].clock.set_drift(now, drift_ppm);
                self.nodes[node].schedule_iteration(now, &mut self.fabric.schedule);
            }
            Site::Client(client) => {
                let state = &mut self.clients[client];
                state.clock.set_drift(now, drift_ppm);
                state.next_wake = None;
                self.fabric.schedule.at(now, Event::Wake { client });
            }
        }
    }

    fn check_cell_set(&mut self, node: usize) {
        let id = Plan::node_id(node);
        let running = self.hosted(node);
        if self.nodes[node].is_outdated {
            return;
        }
        if self.checkers.hosting.was_interrupted(id, running) {
            self.checkers.hit(Mark::RetirementInterrupted);
        }
        if running != self.nodes[node].machine.hosted {
            self.checkers.hit(Mark::StartedWithRetiredCell);
        }
        let verdict = self.checkers.hosting.on_started(id, running);
        self.checkers.record(verdict);
    }

    fn check_recovery(&mut self, node: usize) {
        self.check_cell_set(node);
        let state = &self.nodes[node];
        let Some(process) = state.process.as_ref().filter(|_| !state.is_outdated) else { return };
        let host_state = &process.host_state;
        for (cell, mirror) in host_state.mirrors.iter().filter(|(cell, _)| process.cell(**cell).is_some()) {
            let hard_state = host_state.hard_states.get(cell).copied().unwrap_or_default();
            self.checkers.on_recovered(*cell, Plan::node_id(node), mirror, hard_state);
            // The mirror includes the entries of a snapshot, even if it is corrupt.
            let level = mirror.iter().filter_map(|(_, payload)| FeatureLevel::of_entry(payload)).max();
            if let Some(level) = level.filter(|_| process.snapshot_errors.is_empty()) {
                let verdict = self.checkers.versions.on_stored(Plan::node_id(node), level);
                self.checkers.record(verdict);
            }
        }
        for (cell, manifest) in &host_state.manifests {
            self.checkers.on_manifest_stored(*cell, Plan::node_id(node), manifest);
        }
        for (id, cell) in process.cells() {
            self.checkers.on_replica_started(*id, Plan::node_id(node), cell);
        }
        for problem in &process.snapshot_errors {
            if self.nodes[node].machine.explains_snapshot_error(problem.error) {
                self.checkers.hit(Mark::CorruptSnapshotSkipped);
            } else {
                self.checkers.on_snapshot_rejected(problem.cell, Plan::node_id(node), &problem.message);
            }
        }
        if host_state.is_joining && self.checkers.each_cell().any(|(_, checkers)| !checkers.is_bootstrapped) {
            self.checkers.hit(Mark::JoinerBeforeBootstrap);
        }
        if host_state.has_hard_state {
            self.checkers.hit(Mark::HardStateRead);
        }
        let found = process.recovered.clone();
        let shards = |other: &Process| other.recovered.len();
        if self.nodes.iter().flat_map(|node| &node.process).any(|other| shards(other) != shards(process)) {
            self.checkers.hit(Mark::ShardCountsDiffer);
        }
        if self.nodes[node].machine.is_full() {
            self.checkers.hit(Mark::StartedFull);
        }
        if found.iter().any(|log| log.is_torn) {
            self.checkers.hit(Mark::TornBatchCut);
        }
        if found.iter().any(|log| log.newest > log.oldest) {
            self.checkers.hit(Mark::SegmentsRotated);
        }
        if found.iter().any(|log| log.oldest > SegmentSequence(1)) {
            self.checkers.hit(Mark::SegmentsRecycled);
        }
    }

    fn stop(&mut self, node: usize) -> bool {
        let now = self.fabric.now();
        let state = &mut self.nodes[node];
        if state.is_paused || state.process.as_ref().is_none_or(Process::is_stopping) {
            return false;
        }
        let start = state.take_iteration_start(now);
        let Some(process) = &mut state.process else { return false };
        let mut env =
            NodeEnv { fabric: &mut self.fabric, checkers: &mut self.checkers, machine: &mut state.machine };
        process.stop(start.clock, &mut env);
        state.schedule_iteration(now, &mut self.fabric.schedule);
        true
    }

    /// Forces a snapshot of every cell on the node.
    fn take_snapshots(&mut self, node: usize) -> bool {
        let now = self.fabric.now();
        let state = &mut self.nodes[node];
        if state.is_stalled() || state.process.is_none() {
            return false;
        }
        let start = state.take_iteration_start(now);
        let Some(process) = &mut state.process else { return false };
        let mut env =
            NodeEnv { fabric: &mut self.fabric, checkers: &mut self.checkers, machine: &mut state.machine };
        process.take_snapshots(start.clock, &mut env);
        state.schedule_iteration(now, &mut self.fabric.schedule);
        true
    }

    fn transfer(&mut self, node: usize, to: Option<usize>) -> bool {
        let now = self.fabric.now();
        let state = &mut self.nodes[node];
        if state.is_paused || state.process.is_none() {
            return false;
        }
        let start = state.take_iteration_start(now);
        let Some(process) = &mut state.process else { return false };
        let mut env =
            NodeEnv { fabric: &mut self.fabric, checkers: &mut self.checkers, machine: &mut state.machine };
        let has_begun = process.transfer(to.map(Plan::node_id), start.clock, &mut env);
        state.schedule_iteration(now, &mut self.fabric.schedule);
        has_begun
    }

    fn start_client(&mut self, client: usize) -> bool {
        let now = self.fabric.now();
        let old = &self.clients[client];
        if old.is_running {
            return false;
        }
        let incarnation = old.incarnation + 1;
        let clock = old.clock.clone();
        let cell = old.cell;
        let mut new = Client::new(&self.plan, client, cell, self.plan.endpoints(), incarnation, clock, now);
        new.driver.inherit_keys(&old.driver);
        self.clients[client] = new;
        if self.is_winding_down {
            self.clients[client].driver.wind_down();
            self.clients[client].worker = None;
        }
        self.fabric.schedule.at(now, Event::Wake { client });
        true
    }
}
