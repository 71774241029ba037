//! A simulated server process: startup, event loop and operator requests for production shards. `host`
//! executes their I/O.
//!
//! An iteration of the process runs one iteration of each shard. The shards have their own input, connections
//! and WAL, and share the disk. A shard that fails takes the process down at once.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::hello::{Identity, route};
use lockstep_core::{Cell, ConnectionId, Input, Time};
use lockstep_shard::{
    ClientBudget, Event, Recovery, Shard, ShardConfig, ShardExit, ShardRecoveryError, UnusableSnapshot,
    load_candidate,
};
use lockstep_wal::disk::{DiskDone, DiskError, ShardId};
use lockstep_wal::memory::Completion;
use lockstep_wal::{Failure, Inspection, RecoveryError, Superblock, lock_directory};
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::FIRST_FRAME_BYTES_MAX;
use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::{CellId, CellSet, Correlation, Levels, NodeId, Placement};

use super::checker::Checkers;
use super::defect::Defect;
use super::host::{HostState, SimulatedHost};
use super::machine::Machine;
use super::network::{End, Fabric, Listener, WireId};
use super::node::IterationStart;
use super::plan::{Plan, SHARDS_MAX};
use super::shard_io::ShardIo;
use super::sockets::{self, Segment};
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
    Writable { wire: WireId },
    Disk { shard: u16, completion: Completion },
}

impl Arrival {
    pub(super) fn bytes(&self) -> Option<(WireId, &[u8])> {
        let Arrival::Bytes { wire, bytes } = self else { return None };
        Some((*wire, bytes))
    }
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
    /// The state of each shard's WAL at startup.
    pub(super) recovered: Vec<Inspection>,
    /// Recorded snapshots that failed to load.
    pub(super) snapshot_errors: Vec<UnusableSnapshot>,
    placement: Placement,
    cells_total: u16,
    threads: Vec<ShardThread>,
    /// Accepted connections whose first frame is incomplete, with their input so far.
    unrouted: BTreeMap<WireId, (Listener, Vec<u8>)>,
    /// The shard of each accepted connection.
    routes: BTreeMap<WireId, u16>,
    defect: Option<Defect>,
    /// Maximum number of arrivals delivered to a shard per iteration.
    arrivals_max: u64,
    /// Why a shard has failed.
    pub(super) exit: Option<ShardExit>,
}

#[derive(Debug)]
struct ShardThread {
    shard: Shard<WireId>,
    io: ShardIo,
    /// The shard has completed a graceful shutdown.
    has_stopped: bool,
}

impl Process {
    /// Recovers from disk and creates the shards.
    ///
    /// # Errors
    ///
    /// Fails if the disk or a WAL is unusable.
    pub(super) fn start(
        plan: &Plan,
        index: usize,
        incarnation: u64,
        levels: Levels,
        now: Time,
        machine: &mut Machine,
        checkers: &Checkers,
    ) -> Result<Process, RecoveryError> {
        let salt = machine.identity.next_u64();
        let Machine { disk, contacts, directory_file, .. } = machine;
        let superblock = lock_directory(disk)?;
        let placement = superblock.placement();
        let mut process = Process {
            host_state: HostState::new(plan, index, incarnation, directory_file.load(placement.cells)),
            recovered: Vec::new(),
            snapshot_errors: Vec::new(),
            placement,
            threads: Vec::new(),
            cells_total: plan.cells,
            unrouted: BTreeMap::new(),
            routes: BTreeMap::new(),
            defect: plan.defect,
            arrivals_max: plan.arrivals_max,
            exit: None,
        };
        let unreadable = |error| match error {
            ShardRecoveryError::Wal(cause) => cause,
            ShardRecoveryError::UnknownCell { .. } => panic!("{error}"),
        };
        for number in 0..placement.shards {
            let mut configs =
                plan.cell_configs(index, incarnation, superblock.incarnation, placement.shard(number));
            for config in &mut configs {
                config.levels = levels;
                checkers.configure_joiner(plan, index, contacts.as_ref(), config);
            }
            let mut recovery = Recovery::new(&configs, disk).expect("listing a memory disk cannot fail");
            let guesses = recovery.candidates().iter();
            let loaded =
                guesses.filter_map(|guess| Some((guess.cell, load_candidate(disk, guess)?))).collect();
            let (mut log, recovered) = recovery
                .read_log(disk, &superblock, ShardId(number), salt, &mut |record| {
                    process.host_state.on_recovered_record(record, checkers)
                })
                .map_err(unreadable)?;
            let (restores, snapshot_errors) =
                recovery.finish(disk, &superblock, ShardId(number), &mut log, loaded).map_err(unreadable)?;
            process.recovered.push(recovered);
            process.snapshot_errors.extend(snapshot_errors);
            process.threads.push(ShardThread {
                shard: Shard::new(
                    shard_config(plan, index, &superblock, number),
                    log,
                    restores,
                    configs,
                    &mut process.host_state.directory,
                    now,
                ),
                io: ShardIo::new(number),
                has_stopped: false,
            });
        }
        Ok(process)
    }

    pub(super) fn cells(&self) -> impl Iterator<Item = (&CellId, &Cell)> {
        self.threads.iter().flat_map(|thread| thread.shard.cells())
    }

    pub(super) fn cell_set(&self) -> CellSet {
        self.cells().map(|(cell, _)| *cell).collect()
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.threads.iter().flat_map(|thread| thread.shard.peers())
    }

    pub(super) fn cell(&self, cell: CellId) -> Option<&Cell> {
        self.threads.iter().find_map(|thread| thread.shard.cells().get(&cell))
    }

    /// Queues an arrival for its shard. Like the real acceptor, this holds a new connection back until its
    /// first frame selects a shard. A sole shard gets it at once, which exercises the shard's own handshake
    /// timers.
    pub(super) fn enqueue(&mut self, arrival: Arrival, clock: Time) {
        let shard = match arrival {
            Arrival::Accepted { wire, listener } if self.threads.len() > 1 => {
                self.unrouted.insert(wire, (listener, Vec::new()));
                return;
            }
            Arrival::Bytes { wire, bytes } if self.unrouted.contains_key(&wire) => {
                return self.route(wire, &bytes, clock);
            }
            Arrival::Closed { wire } if self.unrouted.remove(&wire).is_some() => return,
            Arrival::Disk { shard, .. } => shard,
            Arrival::Accepted { wire, .. }
            | Arrival::Connected { wire }
            | Arrival::Refused { wire }
            | Arrival::Closed { wire }
            | Arrival::Writable { wire }
            | Arrival::Bytes { wire, .. } => {
                let dialer = || self.threads.iter().find(|it| it.io.connection(wire).is_some());
                // Shard 0 ignores the input of a connection that another shard has closed.
                self.routes.get(&wire).copied().or_else(|| Some(dialer()?.io.number)).unwrap_or(0)
            }
        };
        self.threads[usize::from(shard)].io.inbox.push_back((arrival, clock));
    }

    fn route(&mut self, wire: WireId, more: &[u8], clock: Time) {
        let Some((listener, mut bytes)) = self.unrouted.remove(&wire) else { return };
        bytes.extend_from_slice(more);
        if matches!(Assembler::default().next(&mut &bytes[..], FIRST_FRAME_BYTES_MAX), Ok(None)) {
            self.unrouted.insert(wire, (listener, bytes));
            return;
        }
        let shard = route(self.placement, self.cells_total, &bytes);
        self.routes.insert(wire, shard);
        let arrivals = [Arrival::Accepted { wire, listener }, Arrival::Bytes { wire, bytes }];
        self.threads[usize::from(shard)].io.inbox.extend(arrivals.map(|arrival| (arrival, clock)));
    }

    /// Each shard's total number of arrivals, delivered or not.
    pub(super) fn arrived(&self) -> [u64; SHARDS_MAX] {
        std::array::from_fn(|shard| self.threads.get(shard).map_or(0, |thread| thread.io.arrived()))
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.threads.iter().any(|thread| thread.shard.is_stopping())
    }

    /// The error that stopped a WAL, if any.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.threads.iter().find_map(|thread| thread.shard.log().failure())
    }

    /// Runs one event-loop iteration of each shard, with the input that arrived before its clock reading.
    pub(super) fn run_iteration(&mut self, start: IterationStart, env: &mut NodeEnv<'_>) -> IterationEnd {
        let mut end = IterationEnd { deadline: Time::NEVER, is_unfinished: false, has_exited: false };
        for ShardThread { shard, io, has_stopped } in &mut self.threads {
            if self.exit.is_some() || *has_stopped {
                continue;
            }
            let arrived = match self.defect {
                Some(Defect::ClockBeforeArrivals) => io.arrived(),
                Some(Defect::ClientClockStops | Defect::MoveSkipsId) | None => {
                    start.arrived[usize::from(io.number)]
                }
            };
            let until = arrived.min(io.delivered.saturating_add(self.arrivals_max));
            let mut host = SimulatedHost { host_state: &mut self.host_state, io, env, now: start.clock };
            match drive_shard(shard, until, &mut host) {
                Ok(false) => {
                    end.deadline = end.deadline.min(shard.deadline());
                    end.is_unfinished |= io.is_unfinished();
                }
                Ok(true) => *has_stopped = true,
                Err(exit) => self.exit = Some(exit),
            }
            if let Some(cells) = io.poll_retired(shard.log()) {
                env.checkers.hosting.on_retired(self.host_state.node, cells);
            }
        }
        let has_stopped = self.threads.iter().all(|thread| thread.has_stopped);
        end.has_exited = self.exit.is_some() || has_stopped;
        if self.host_state.has_lost_write && !end.has_exited {
            env.checkers.on_failure_ignored(self.host_state.node);
        }
        if has_stopped && self.has_transferred() {
            env.checkers.hit(Mark::TransferredOnShutdown);
        }
        end
    }

    /// Whether the node was a leader when shutdown began and other nodes now lead all cells.
    fn has_transferred(&self) -> bool {
        let node = self.host_state.node;
        let is_led_by_another = |cell: &Cell| cell.raft().leader().is_some_and(|leader| leader != node);
        self.host_state.led_when_stopped && self.cells().all(|(_, cell)| is_led_by_another(cell))
    }

    /// Runs `action` between iterations, on the shard that runs `cell`.
    pub(super) fn with_shard(
        &mut self,
        cell: CellId,
        now: Time,
        env: &mut NodeEnv<'_>,
        action: impl FnOnce(&mut Shard<WireId>, &mut SimulatedHost<'_, '_>) -> Result<(), ShardExit>,
    ) {
        let number = self.placement.shard_of(cell).expect("the node was formatted with the cell");
        let ShardThread { shard, io, has_stopped } = &mut self.threads[usize::from(number)];
        if self.exit.is_some() || *has_stopped {
            return;
        }
        shard.begin_iteration(now);
        let mut host = SimulatedHost { host_state: &mut self.host_state, io, env, now };
        self.exit = action(shard, &mut host).err();
    }

    pub(super) fn take_snapshots(&mut self, now: Time, env: &mut NodeEnv<'_>) {
        for cell in self.placement.cells.iter() {
            self.with_shard(cell, now, env, |shard, host| shard.step(cell, Input::SnapshotDue, host));
        }
    }

    /// Starts a graceful shutdown.
    pub(super) fn stop(&mut self, now: Time, env: &mut NodeEnv<'_>) {
        let is_leader = self.cells().any(|(_, cell)| cell.raft().is_leader());
        self.host_state.is_stopping = true;
        self.host_state.led_when_stopped = is_leader;
        // A shard ignores repeated requests.
        for cell in self.placement.cells.iter() {
            self.with_shard(cell, now, env, |shard, host| shard.stop(host));
        }
    }

    /// Submits an operator request to a cell.
    pub(super) fn request(
        &mut self,
        cell: CellId,
        connection: ConnectionId,
        correlation: Correlation,
        request: Request<'_>,
        now: Time,
        env: &mut NodeEnv<'_>,
    ) {
        let input = Input::Request { connection, correlation, request };
        self.with_shard(cell, now, env, |shard, host| shard.step(cell, input, host));
    }

    /// Requests a transfer of every cell that this node leads. Returns whether the set of running transfers
    /// changed.
    pub(super) fn transfer(&mut self, to: Option<NodeId>, now: Time, env: &mut NodeEnv<'_>) -> bool {
        let was_transferring = std::mem::take(&mut self.host_state.transferring);
        let led = self.cells().filter(|(_, cell)| cell.raft().is_leader());
        for cell in led.map(|(cell, _)| *cell).collect::<Vec<_>>() {
            let request = Request::Admin(AdminRequest::TransferLeader { to: to.unwrap_or_default() });
            self.request(cell, TRANSFER_CONNECTION, Correlation(1), request, now, env);
        }
        let transferring = self.cells().filter(|(_, cell)| cell.raft().is_transferring());
        let transferring: BTreeSet<CellId> = transferring.map(|(cell, _)| *cell).collect();
        self.host_state.transferring = transferring;
        self.host_state.transferring != was_transferring
    }
}

fn shard_config(plan: &Plan, index: usize, superblock: &Superblock, shard: u16) -> ShardConfig {
    ShardConfig {
        shard,
        identity: Identity {
            cluster: plan.cluster(),
            node: Plan::node_id(index),
            incarnation: superblock.incarnation,
            cells: plan.cells,
            placement: superblock.placement(),
            timing: plan.timing(index),
        },
        peer_address: Plan::address(index),
        connections_max: CONNECTIONS_MAX,
        budget: plan.backpressure.budget.unwrap_or(ClientBudget {
            input_per_iteration: plan.apply_per_iteration,
            ..ClientBudget::per_shard(superblock.shards)
        }),
        uncovered_entries_max: UNCOVERED_ENTRIES_MAX,
    }
}

/// Runs one iteration, which delivers arrivals until their total reaches `until`. Returns whether the shard
/// has stopped.
fn drive_shard(
    shard: &mut Shard<WireId>,
    until: u64,
    host: &mut SimulatedHost<'_, '_>,
) -> Result<bool, ShardExit> {
    shard.run_slice(host.now, host)?;
    shard.begin_iteration(host.now);
    deliver_completions(shard, host)?;
    while let Some(wire) = host.io.sockets.next_ready() {
        deliver_input(shard, wire, host)?;
    }
    while host.io.delivered < until
        && let Some((arrival, arrived_at)) = host.io.inbox.pop_front()
    {
        host.io.delivered += 1;
        deliver_arrival(shard, arrival, arrived_at, host)?;
    }
    shard.end_iteration(host)
}

fn deliver_arrival(
    shard: &mut Shard<WireId>,
    arrival: Arrival,
    arrived_at: Time,
    host: &mut SimulatedHost<'_, '_>,
) -> Result<(), ShardExit> {
    let event = match arrival {
        Arrival::Disk { completion, .. } => {
            let DiskDone { op, result } = completion.done();
            let is_read = host.io.disk_ops.remove(&op).unwrap_or_default();
            if matches!(result, Err(DiskError::Io(_))) {
                host.host_state.has_met_error = true;
                host.host_state.has_lost_write |= !is_read;
            }
            shard.on_disk_done(DiskDone { op, result });
            None
        }
        Arrival::Accepted { wire, listener } => {
            host.io.sockets.open(wire, End::Acceptor);
            let dialer = host.env.fabric.network.site(wire, End::Dialer);
            let transport = dialer.map(|(site, _)| site.transport()).unwrap_or_default();
            Some(Event::Accepted { port: listener.port(), socket: wire, transport, bytes: &[] })
        }
        Arrival::Connected { wire } => host.io.connection(wire).map(|id| Event::Connected { id }),
        Arrival::Refused { wire } => host.io.connection(wire).map(|id| Event::DialFailed {
            id,
            error: "connection refused".to_owned(),
            is_refused: true,
        }),
        Arrival::Closed { wire } => {
            host.io.sockets.on_end_of_stream(wire);
            host.io.completions.extend(host.io.sockets.fail_send(wire));
            return deliver_input(shard, wire, host);
        }
        Arrival::Bytes { wire, bytes } => {
            host.io.sockets.on_segment(wire, Segment { bytes, arrived_at });
            return deliver_input(shard, wire, host);
        }
        Arrival::Writable { wire } => {
            host.io.completions.extend(host.io.sockets.poll_send(wire, host.env.fabric));
            // A completion starts the next send, which may complete at once.
            while !host.io.completions.is_empty() {
                deliver_completions(shard, host)?;
            }
            None
        }
    };
    event.map_or(Ok(()), |event| shard.on_event(event, host))
}

fn deliver_completions(shard: &mut Shard<WireId>, host: &mut SimulatedHost<'_, '_>) -> Result<(), ShardExit> {
    for event in std::mem::take(&mut host.io.completions) {
        if let Event::Sent { id, .. } = &event
            && let Some(wire) = host.io.wires.get(id)
        {
            host.io.sockets.on_send_reported(*wire);
        }
        shard.on_event(event, host)?;
    }
    Ok(())
}

/// Delivers a socket's input for as long as the shard reads it.
fn deliver_input(
    shard: &mut Shard<WireId>,
    wire: WireId,
    host: &mut SimulatedHost<'_, '_>,
) -> Result<(), ShardExit> {
    let buffer_bytes = host.host_state.backpressure.receive_buffer_bytes;
    while let Some(input) = host.io.sockets.poll_input(wire, buffer_bytes) {
        let id = host.io.connection(wire).expect("a socket that is read has a connection");
        let event = match input {
            sockets::Input::Bytes { ref bytes, is_still_reading } => {
                Event::Received { id, bytes, is_still_reading }
            }
            sockets::Input::End => Event::Disconnected { id },
        };
        shard.on_event(event, host)?;
    }
    Ok(())
}
