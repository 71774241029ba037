//! A simulated server process: startup, event loop and operator requests for a production shard. `host`
//! executes its I/O.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::hello::Identity;
use lockstep_core::{Cell, ConnectionId, Input, Time};
use lockstep_shard::{
    ClientBudget, Event, Recovery, Shard, ShardConfig, ShardExit, ShardRecoveryError, UnusableSnapshot,
    load_candidate,
};
use lockstep_wal::disk::{DiskDone, DiskError, ShardId};
use lockstep_wal::memory::Completion;
use lockstep_wal::{Failure, Inspection, RecoveryError, lock_directory};
use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, Correlation, Levels, NodeId};

use super::checker::Checkers;
use super::defect::Defect;
use super::host::{HostState, SimulatedHost};
use super::machine::Machine;
use super::network::{Fabric, Listener, WireId};
use super::node::IterationStart;
use super::plan::Plan;
use crate::mark::Mark;

/// A reserved connection id for leadership transfer requests.
pub(super) const TRANSFER_CONNECTION: ConnectionId = ConnectionId(u64::MAX);
/// Entries per shard that trigger a snapshot. Low, so that runs often reach it.
const UNCOVERED_ENTRIES_MAX: u64 = 2_048;
/// High enough to never be reached.
const CONNECTIONS_MAX: usize = 10_000;

/// A network or disk event for a process.
#[derive(Debug)]
pub(super) enum Arrival {
    Accepted { wire: WireId, listener: Listener },
    Connected { wire: WireId },
    Refused { wire: WireId },
    Closed { wire: WireId },
    Bytes { wire: WireId, bytes: Vec<u8> },
    Disk(Completion),
}

/// The parts of the world that a process uses.
pub(super) struct NodeEnv<'a> {
    pub(super) fabric: &'a mut Fabric,
    pub(super) checkers: &'a mut Checkers,
    pub(super) machine: &'a mut Machine,
}

#[derive(Debug)]
pub(super) struct IterationEnd {
    /// The time of the next iteration, on the node's clock.
    pub(super) deadline: Time,
    /// Another iteration must run immediately.
    pub(super) is_unfinished: bool,
    pub(super) has_exited: bool,
}

#[derive(Debug)]
pub(super) struct Process {
    pub(super) host_state: HostState,
    /// The state of the WAL at startup.
    pub(super) recovered: Inspection,
    /// Recorded snapshots that failed to load.
    pub(super) snapshot_errors: Vec<UnusableSnapshot>,
    shard: Shard<WireId>,
    defect: Option<Defect>,
    /// Maximum number of arrivals delivered per iteration.
    arrivals_max: u64,
    has_exited: bool,
}

impl Process {
    /// Recovers from disk and creates the shard.
    ///
    /// # Errors
    ///
    /// Fails if the disk or its WAL is unusable.
    pub(super) fn start(
        plan: &Plan,
        (index, incarnation, levels): (usize, u64, Levels),
        now: Time,
        (machine, checkers): (&mut Machine, &Checkers),
    ) -> Result<Process, RecoveryError> {
        let salt = machine.identity.next_u64();
        let disk = &mut machine.disk;
        let superblock = lock_directory(disk)?;
        let mut configs = plan.cell_configs(index, incarnation, superblock.incarnation);
        for config in &mut configs {
            config.levels = levels;
            checkers.configure_joiner(plan, index, config);
        }
        let cells: Vec<CellId> = configs.iter().map(|config| config.cell).collect();
        let mut host_state = HostState::new(plan, index, incarnation, &cells);
        let shard = ShardId(0);
        let unreadable = |error| match error {
            ShardRecoveryError::Wal(cause) => cause,
            ShardRecoveryError::UnknownCell { .. } => panic!("{error}"),
        };
        let mut recovery = Recovery::new(&configs, disk).expect("listing a memory disk cannot fail");
        let guesses = recovery.candidates().iter();
        let loaded = guesses.filter_map(|guess| Some((guess.cell, load_candidate(disk, guess)?))).collect();
        let (mut log, recovered) = recovery
            .read_log(disk, &superblock, (shard, salt), &mut |record| {
                host_state.on_recovered_record(record, checkers)
            })
            .map_err(unreadable)?;
        let (restores, snapshot_errors) =
            recovery.finish(disk, &superblock, (shard, &mut log), loaded).map_err(unreadable)?;
        let config = ShardConfig {
            shard: 0,
            identity: Identity {
                cluster: plan.cluster(),
                node: Plan::node_id(index),
                incarnation: superblock.incarnation,
                cells: plan.cells,
                shards: 1,
                timing: plan.timing(index),
            },
            peer_address: Plan::address(index),
            connections_max: CONNECTIONS_MAX,
            budget: ClientBudget {
                input_per_iteration: plan.apply_per_iteration,
                ..ClientBudget::per_shard(1)
            },
            uncovered_entries_max: UNCOVERED_ENTRIES_MAX,
        };
        Ok(Process {
            host_state,
            recovered,
            snapshot_errors,
            shard: Shard::new(config, (log, restores), configs, now),
            defect: plan.defect,
            arrivals_max: plan.arrivals_max,
            has_exited: false,
        })
    }

    pub(super) fn cells(&self) -> &BTreeMap<CellId, Cell> {
        self.shard.cells()
    }

    pub(super) fn enqueue(&mut self, arrival: Arrival, clock: Time) {
        self.host_state.inbox.push_back((arrival, clock));
    }

    /// Total number of arrivals, delivered or not.
    pub(super) fn arrived(&self) -> u64 {
        self.host_state.arrived()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.shard.is_stopping()
    }

    /// The error that stopped the WAL, if any.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.shard.log().failure()
    }

    /// Runs one event-loop iteration with the input that arrived before its clock reading.
    pub(super) fn run_iteration(&mut self, start: IterationStart, env: &mut NodeEnv<'_>) -> IterationEnd {
        let outcome = if self.has_exited { Ok(true) } else { self.drive_shard(start, env) };
        self.has_exited |= outcome != Ok(false);
        if self.host_state.has_lost_write && !self.has_exited {
            env.checkers.on_failure_ignored(self.host_state.node);
        }
        if outcome == Ok(true) && self.has_transferred() {
            env.checkers.hit(Mark::TransferredOnShutdown);
        }
        let is_unfinished = self.host_state.is_unfinished();
        let host = SimulatedHost { host_state: &mut self.host_state, env, now: start.clock };
        IterationEnd { deadline: self.shard.deadline(&host), is_unfinished, has_exited: self.has_exited }
    }

    fn drive_shard(&mut self, start: IterationStart, env: &mut NodeEnv<'_>) -> Result<bool, ShardExit> {
        let now = start.clock;
        let shard = &mut self.shard;
        let mut host = SimulatedHost { host_state: &mut self.host_state, env, now };
        shard.run_slice(now, &mut host)?;
        shard.begin_iteration(now);
        let end = match self.defect {
            Some(Defect::ClockBeforeArrivals) => host.host_state.arrived(),
            Some(Defect::ClientClockStops) | None => start.arrived,
        };
        let end = end.min(host.host_state.delivered.saturating_add(self.arrivals_max));
        for event in std::mem::take(&mut host.host_state.completions) {
            shard.on_event(event, &mut host)?;
        }
        while host.host_state.delivered < end
            && let Some((arrival, _)) = host.host_state.inbox.pop_front()
        {
            host.host_state.delivered += 1;
            match arrival {
                Arrival::Disk(completion) => {
                    let DiskDone { op, result } = completion.done();
                    host.host_state.on_disk_done(op, matches!(result, Err(DiskError::Io(_))));
                    shard.on_disk_done(DiskDone { op, result });
                }
                Arrival::Accepted { wire, listener } => {
                    let (port, transport) = (listener.port(), Transport::default());
                    shard
                        .on_event(Event::Accepted { port, socket: wire, transport, bytes: &[] }, &mut host)?;
                }
                Arrival::Connected { wire } => {
                    if let Some(id) = host.host_state.connection(wire) {
                        shard.on_event(Event::Connected { id }, &mut host)?;
                    }
                }
                Arrival::Refused { wire } => {
                    if let Some(id) = host.host_state.connection(wire) {
                        let error = "connection refused".to_owned();
                        shard.on_event(Event::DialFailed { id, error, is_refused: true }, &mut host)?;
                    }
                }
                Arrival::Closed { wire } => {
                    if let Some(id) = host.host_state.connection(wire) {
                        shard.on_event(Event::Disconnected { id }, &mut host)?;
                    }
                }
                Arrival::Bytes { wire, bytes } => {
                    if let Some(id) = host.host_state.connection(wire) {
                        shard.on_event(
                            Event::Received { id, bytes: &bytes, is_still_reading: true },
                            &mut host,
                        )?;
                    }
                }
            }
        }
        shard.end_iteration(&mut host)
    }

    /// Whether the node was a leader when shutdown began and other nodes now lead all cells.
    fn has_transferred(&self) -> bool {
        let node = self.host_state.node;
        let is_led_by_another = |cell: &Cell| cell.raft().leader().is_some_and(|leader| leader != node);
        self.host_state.led_when_stopped && self.cells().values().all(is_led_by_another)
    }

    /// Runs `action` on the shard between iterations.
    pub(super) fn with_shard(
        &mut self,
        now: Time,
        env: &mut NodeEnv<'_>,
        action: impl FnOnce(&mut Shard<WireId>, &mut SimulatedHost<'_, '_>) -> Result<(), ShardExit>,
    ) {
        if self.has_exited {
            return;
        }
        self.shard.begin_iteration(now);
        let mut host = SimulatedHost { host_state: &mut self.host_state, env, now };
        self.has_exited |= action(&mut self.shard, &mut host).is_err();
    }

    pub(super) fn take_snapshots(&mut self, now: Time, env: &mut NodeEnv<'_>) {
        self.with_shard(now, env, |shard, host| shard.step_all(|_| Input::SnapshotDue, host));
    }

    /// Starts a graceful shutdown.
    pub(super) fn stop(&mut self, now: Time, env: &mut NodeEnv<'_>) {
        self.host_state.is_stopping = true;
        self.host_state.led_when_stopped = self.cells().values().any(|cell| cell.raft().is_leader());
        self.with_shard(now, env, |shard, host| shard.stop(host));
    }

    /// Submits an operator request to a cell.
    pub(super) fn request(
        &mut self,
        cell: CellId,
        (connection, correlation): (ConnectionId, Correlation),
        request: Request<'_>,
        now: Time,
        env: &mut NodeEnv<'_>,
    ) {
        let input = Input::Request { connection, correlation, request };
        self.with_shard(now, env, |shard, host| shard.step(cell, input, host));
    }

    /// Requests a transfer of every cell that this node leads. Returns whether the set of running transfers changed.
    pub(super) fn transfer(&mut self, to: Option<NodeId>, now: Time, env: &mut NodeEnv<'_>) -> bool {
        let was_transferring = std::mem::take(&mut self.host_state.transferring);
        let led = self.cells().iter().filter(|(_, cell)| cell.raft().is_leader());
        for cell in led.map(|(cell, _)| *cell).collect::<Vec<_>>() {
            let request = Request::Admin(AdminRequest::TransferLeader { to: to.unwrap_or_default() });
            self.request(cell, (TRANSFER_CONNECTION, Correlation(1)), request, now, env);
        }
        let transferring = self.cells().iter().filter(|(_, cell)| cell.raft().is_transferring());
        let transferring: BTreeSet<CellId> = transferring.map(|(cell, _)| *cell).collect();
        self.host_state.transferring = transferring;
        self.host_state.transferring != was_transferring
    }
}
