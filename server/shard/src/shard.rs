//! The shard and its event-loop iteration.
//!
//! An iteration calls [`Shard::begin_iteration`] with the time, [`Shard::on_event`] for each event that had
//! arrived by then, and [`Shard::end_iteration`]. No event may be newer than the iteration's time, or leases
//! would expire early.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_core::hello::{Identity, Port};
use lockstep_core::{
    CacheBytes, Cell, ConnectionId, Directory, Effects, Input, LogRead, Member, Restore, SnapshotRead, Span,
    Time, WriteBacklog,
};
use lockstep_wal::disk::DiskDone;
use lockstep_wal::{Log, SnapshotDone, SnapshotOutcome};
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, CellSet, NodeId, Term, mutant};

use crate::budget::{ClientBudget, DeferredInput};
use crate::caches::CACHE_BUDGET;
use crate::connections::{Connection, Connections};
use crate::delayed_hello::DelayedHellos;
use crate::drain::Drains;
use crate::exchange::Exchanges;
use crate::host::{Host, LogEvent};
use crate::link::Peer;
use crate::listener::Listener;
use crate::log::{ReadResult, ShardLog};
use crate::metrics::{CellMetrics, CellStatus, ShardMetrics, ShardStatus};
use crate::schedule::Schedule;
use crate::tenants::Tenants;

/// How long a graceful shutdown waits for leadership transfers.
const STOP_TIMEOUT: Span = Span::from_ms(3_000);
/// How often the cells receive the wall-clock time.
const WALL_CLOCK_INTERVAL: Span = Span::from_ms(1_000);
/// Time allowed for flushing final replies at shutdown.
const LINGER: Span = Span::from_ms(100);

/// The configuration of a shard.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// The shard number.
    pub shard: u16,
    /// The local node's identity.
    pub identity: Identity,
    /// The advertised peer address, as `host:port`.
    pub peer_address: String,
    /// The node's connection limit, which its shards share.
    pub connections_max: usize,
    /// Limits on the work and memory that clients can cause.
    pub budget: ClientBudget,
    /// A snapshot is due once this many entries, across all cells, are not covered by one. A large state
    /// raises the limit: see [`lockstep_wal::layout::scale_uncovered_max`].
    pub uncovered_entries_max: u64,
}

/// Why a shard exited other than by graceful shutdown. The shard must not be used afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardExit {
    /// A replica halted and must not restart without operator intervention.
    Halted(String),
    /// The disk has failed.
    Failed(String),
}

/// A network event from the host. `S` is the host's socket type.
#[derive(Debug)]
pub enum Event<'a, S> {
    /// A connection was accepted.
    Accepted {
        /// The listening port.
        port: Port,
        /// The connection.
        socket: S,
        /// What the transport layer has verified.
        transport: Transport,
        /// The plaintext that the host read to find the connection's shard.
        bytes: &'a [u8],
    },
    /// An outgoing connection was established.
    Connected {
        /// The connection.
        id: ConnectionId,
    },
    /// An outgoing connection attempt failed.
    DialFailed {
        /// The connection.
        id: ConnectionId,
        /// The error message.
        error: String,
        /// Whether the error was "connection refused", which means that the peer's process is down.
        is_refused: bool,
    },
    /// Data was received.
    Received {
        /// The connection.
        id: ConnectionId,
        /// The data. Empty if the read was stopped or the host ran out of buffers.
        bytes: &'a [u8],
        /// Whether the host keeps reading without another call to [`crate::Network::read`].
        is_still_reading: bool,
    },
    /// A send completed.
    Sent {
        /// The connection.
        id: ConnectionId,
        /// The buffer, returned for reuse.
        buffer: Vec<u8>,
        /// Whether all bytes were sent.
        is_complete: bool,
    },
    /// The remote side closed the connection or became unreachable.
    Disconnected {
        /// The connection.
        id: ConnectionId,
    },
    /// A [`crate::Network::close`] completed.
    Closed {
        /// The connection.
        id: ConnectionId,
    },
}

/// A group of cells that share one event loop, log and set of connections.
pub struct Shard<S> {
    pub(crate) config: ShardConfig,
    pub(crate) cells: BTreeMap<CellId, Cell>,
    /// The keys of `cells`.
    pub(crate) cell_set: CellSet,
    /// The cells that have removed this node in this iteration.
    pub(crate) removed: CellSet,
    /// The nodes in the configuration.
    pub(crate) contacts: Vec<Member>,
    pub(crate) exchanges: Exchanges,
    pub(crate) schedule: Schedule,
    pub(crate) cache_budget: CacheBytes,
    write_backlog: WriteBacklog,
    pub(crate) log: ShardLog,
    pub(crate) connections: Connections<S>,
    pub(crate) deferred: DeferredInput,
    pub(crate) listener: Listener,
    pub(crate) tenants: Tenants,
    pub(crate) delayed_hellos: DelayedHellos,
    pub(crate) peers: BTreeMap<NodeId, Peer>,
    /// `peers` may no longer match the cells' peers.
    pub(crate) are_links_stale: bool,
    pub(crate) duplicate_check_due: Time,
    /// A node that is running twice, or 0 if there is none.
    pub(crate) duplicate_node: NodeId,
    pub(crate) fx: Effects,
    /// Reusable buffer for encoding a frame.
    pub(crate) scratch: Vec<u8>,
    /// Connections to close for exceeding their send backlog limit.
    pub(crate) overflowed: Vec<ConnectionId>,
    /// Connections to check for writability on behalf of a cell.
    pub(crate) awaiting_writable: Vec<(CellId, ConnectionId)>,
    pub(crate) drains: Drains,
    pub(crate) stopped: CellSet,
    stop_deadline: Option<Time>,
    wall_clock_due: Time,
    /// Set once the cells have stopped. Final replies are flushed until this time.
    linger_until: Option<Time>,
    pub(crate) metrics: ShardMetrics,
    pub(crate) now: Time,
}

impl<S> fmt::Debug for Shard<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("config", &self.config).finish_non_exhaustive()
    }
}

impl<S: Copy + fmt::Debug> Shard<S> {
    /// Creates a shard from its recovered log and cell state. Retired cells are omitted, also from the directory.
    pub fn new(
        config: ShardConfig,
        (log, mut restores): (Log, BTreeMap<CellId, Restore>),
        mut cells: Vec<lockstep_core::CellConfig>,
        directory: &mut Directory,
        now: Time,
    ) -> Shard<S> {
        let contacts = cells.first().map(|cell| cell.members.clone()).unwrap_or_default();
        let retired = log.retired_cells();
        mutant!(RetiredReplicaRecreated, retired = CellSet::default());
        directory.on_retired(retired);
        cells.retain(|cell| !retired.contains(cell.cell));
        // Other groups may be serving the missing cells, so only a node with all of them may create a cluster.
        let is_partial = config.identity.placement.cells != CellSet::all(config.identity.cells);
        mutant!(PartialNodeBootstraps, is_partial = false);
        let cell_metrics = cells.iter().map(|cell| (cell.cell, CellMetrics::default())).collect();
        let cell_set = cells.iter().map(|cell| cell.cell).collect();
        let schedule = Schedule::new(cells.iter().map(|cell| cell.cell));
        let cells = cells.into_iter().map(|mut config| {
            config.is_joining |= is_partial;
            let id = config.cell;
            let mut cell = Cell::new(config, restores.remove(&id).unwrap_or_default(), now);
            cell.set_shard_cells(cell_set);
            (id, cell)
        });
        Shard {
            cells: cells.collect(),
            cell_set,
            removed: CellSet::default(),
            contacts,
            exchanges: Exchanges::new(directory.epoch()),
            schedule,
            cache_budget: CACHE_BUDGET,
            write_backlog: WriteBacklog::default(),
            log: ShardLog::new(log, config.uncovered_entries_max, now),
            config,
            deferred: DeferredInput::new(),
            connections: Connections::new(),
            listener: Listener::default(),
            tenants: Tenants::new(),
            delayed_hellos: DelayedHellos::default(),
            peers: BTreeMap::new(),
            are_links_stale: true,
            duplicate_check_due: now,
            duplicate_node: NodeId(0),
            fx: Effects::new(),
            scratch: Vec::new(),
            overflowed: Vec::new(),
            awaiting_writable: Vec::new(),
            drains: Drains::default(),
            stopped: CellSet::default(),
            stop_deadline: None,
            wall_clock_due: now,
            linger_until: None,
            metrics: ShardMetrics { cells: cell_metrics, ..ShardMetrics::default() },
            now,
        }
    }

    /// Starts accepting client and peer connections.
    pub fn start_accepting(&self, host: &mut impl Host<Socket = S>) {
        host.accept(Port::Client);
        host.accept(Port::Peer);
    }

    /// The shard's cells.
    pub fn cells(&self) -> &BTreeMap<CellId, Cell> {
        &self.cells
    }

    /// The nodes that the shard has links to, or is dialing.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    /// The shard's WAL.
    pub fn log(&self) -> &Log {
        self.log.log()
    }

    /// Number of connections, in any state. See [`Host::other_connections`].
    pub fn connections_len(&self) -> usize {
        self.connections.len()
    }

    /// Returns a copy of the shard's status and metrics.
    pub fn status(&self) -> ShardStatus {
        ShardStatus {
            shard: self.config.shard,
            metrics: self.metrics.clone(),
            cells: self.cells.iter().map(|(id, cell)| CellStatus::new(*id, cell, self.now)).collect(),
            connections: self.connections.counts(),
            throttled_connections: self.deferred.throttled().count() as u64,
            peer_bytes: self.connections.peer_bytes,
            is_low_on_space: self.log.log().is_low_on_space(),
            free_bytes: self.log.free_bytes(),
            disk_bytes: self.log.log().disk_bytes(),
        }
    }

    /// Records the duration of the iteration that ended at `now`.
    pub fn record_iteration(&mut self, now: Time) {
        self.metrics.iterations.observe(now.since(self.now));
    }

    /// Whether a graceful shutdown has started.
    pub fn is_stopping(&self) -> bool {
        self.stop_deadline.is_some()
    }

    /// When the next iteration must run even if no event arrives.
    pub fn deadline(&self, host: &impl Host<Socket = S>) -> Time {
        if let Some(end) = self.linger_until {
            return end;
        }
        if !self.deferred.is_empty() || self.drains.is_ready() {
            return self.now;
        }
        let links = self.peers.values().flat_map(|peer| &peer.links);
        let links = links.filter(|link| !link.is_up).map(|link| link.due);
        let others = [
            self.listener.deadline(),
            self.hello_deadline(),
            self.exchanges.deadline(),
            self.log.deadline(host),
            self.stop_deadline.unwrap_or(Time::NEVER),
        ];
        links.chain(others).fold(self.cells_deadline(), Time::min)
    }

    /// Whether [`Shard::run_slice`] has work to do.
    pub fn is_slice_due(&self, now: Time) -> bool {
        self.linger_until.is_none() && self.active_cells().any(|(_, cell)| cell.slice_deadline() <= now)
    }

    /// Runs the most overdue slice of snapshot work, if any. Call this between iterations, so that it does
    /// not delay the previous iteration's output.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn run_slice(&mut self, now: Time, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        self.now = now;
        let next = self.active_cells().map(|(id, cell)| (cell.slice_deadline(), id)).min();
        match next.filter(|(due, _)| *due <= now && self.linger_until.is_none()) {
            Some((_, cell)) => self.step(cell, Input::SliceDue, host),
            None => Ok(()),
        }
    }

    /// Starts an iteration for the events that have arrived by `now`.
    pub fn begin_iteration(&mut self, now: Time) {
        self.now = now;
        self.connections.now = now;
    }

    /// Handles a network event.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn on_event(
        &mut self,
        event: Event<'_, S>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        if self.linger_until.is_some() {
            if let Event::Sent { id, buffer, .. } = event {
                self.connections.on_sent(host, id, buffer);
            }
            return Ok(());
        }
        match event {
            Event::Accepted { port, socket, transport, bytes } => {
                return self.on_accepted(port, socket, transport, bytes, host);
            }
            Event::Connected { id } => self.on_connected(id, host),
            Event::DialFailed { id, error, is_refused } => {
                return self.on_dial_failed(id, &error, is_refused, host);
            }
            Event::Received { id, bytes, is_still_reading } => {
                // The handshake code issues its own next read.
                let is_in_handshake = self.connections.is_in_handshake(id);
                self.on_bytes(id, bytes, host)?;
                if !is_in_handshake {
                    self.schedule_read(id, bytes, is_still_reading, host);
                }
            }
            Event::Sent { id, buffer, is_complete } => {
                let should_close = self.connections.on_sent(host, id, buffer);
                if should_close || !is_complete {
                    return self.close_connection(id, false, host);
                }
                let writable = self.connections.get(id).and_then(Connection::take_writable);
                self.awaiting_writable.extend(writable.map(|cell| (cell, id)));
            }
            Event::Disconnected { id } => {
                if !self.deferred.defer_disconnect(id) {
                    return self.close_connection(id, false, host);
                }
            }
            Event::Closed { id } => {
                self.connections.remove(id);
            }
        }
        Ok(())
    }

    /// Handles a completed disk operation.
    pub fn on_disk_done(&mut self, done: DiskDone<'_>) {
        self.log.on_disk_done(done, self.now, &mut self.metrics);
    }

    /// Delivers disk completions, runs timers and flushes all output. Returns whether a graceful shutdown has
    /// completed.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn end_iteration(&mut self, host: &mut impl Host<Socket = S>) -> Result<bool, ShardExit> {
        if let Some(end) = self.linger_until {
            self.connections.shutdown_idle(host);
            return Ok(self.now >= end);
        }
        self.decode_deferred(host)?;
        self.deliver_durable(host)?;
        self.deliver_drained(host)?;
        self.deliver_writable(host)?;
        self.run_timers(host)?;
        self.deliver_snapshots(host)?;
        self.flush_cells(host)?;
        self.retire_removed(host)?;
        self.run_exchanges(host);
        self.flush_heartbeats();
        self.release_due_hellos(host);
        self.close_overflowed(host)?;
        self.enforce_buffer_budget(host)?;
        self.connections.flush(host);
        self.log.submit(self.now, host)?;
        let has_stopped = |deadline| self.cell_set.without(self.stopped).is_empty() || self.now >= deadline;
        if self.stop_deadline.is_some_and(has_stopped) {
            self.linger_until = Some(self.now + LINGER);
            host.stop_accepting();
            self.connections.shutdown_idle(host);
        }
        Ok(false)
    }

    /// Starts a graceful shutdown: the cells transfer leadership, then the shard exits.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn stop(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if self.stop_deadline.is_some() {
            return Ok(());
        }
        self.stop_deadline = Some(self.now + STOP_TIMEOUT);
        self.step_all(|_| Input::Stop, host)
    }

    /// Steps one cell and executes its effects.
    ///
    /// # Errors
    ///
    /// Fails if a replica halted or the log failed. The shard must not be used afterwards.
    pub fn step(
        &mut self,
        id: CellId,
        input: Input<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(cell) = self.cells.get_mut(&id) else { return Ok(()) };
        self.schedule.activate(id);
        let before = cell.applied();
        self.fx.clear();
        cell.step(&mut self.write_backlog, self.now, input, &mut self.fx);
        self.exchanges.check_epoch(id, cell)?;
        self.execute_effects(id, host)?;
        if let (Some(cell), Some(metrics)) = (self.cells.get_mut(&id), self.metrics.cells.get_mut(&id)) {
            let raft = cell.raft();
            if let Some(latency) = metrics.on_committed(raft.is_leader().then(|| raft.committed()), self.now)
            {
                cell.on_commit_sampled(latency);
            }
            host.on_stepped(cell, id, before);
        }
        Ok(())
    }

    /// Steps every cell.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn step_all<'a>(
        &mut self,
        input: impl Fn(CellId) -> Input<'a>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        self.cell_set.iter().try_for_each(|cell| self.step(cell, input(cell), host))
    }

    fn deliver_durable(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        self.log.check()?;
        if let Some(is_low) = self.log.poll_space() {
            let (segment_bytes, snapshot_bytes) = self.log.log().disk_bytes();
            host.log(if is_low {
                LogEvent::NoSpace { segment_bytes, snapshot_bytes }
            } else {
                LogEvent::SpaceAvailable
            });
            self.step_all(|_| Input::DiskSpace { is_low }, host)?;
        }
        host.on_durable(self.log.log().durable());
        while let Some((cell, append)) = self.log.poll_durable() {
            self.step(cell, Input::Durable(append), host)?;
        }
        while let Some(read) = self.log.poll_read(host) {
            self.deliver_read(&read, host)?;
        }
        if self.log.poll_snapshot_check(self.now, self.cells.len()) {
            for (cell, millionths) in self.log.snapshots_in_progress() {
                self.step(cell, Input::LogBudgetUsed { millionths }, host)?;
            }
            for cell in self.log.snapshots_due() {
                self.step(cell, Input::SnapshotDue, host)?;
            }
        }
        Ok(())
    }

    fn deliver_read(&mut self, read: &ReadResult, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        match read {
            ReadResult::Entries { cell, first, entries } => {
                let entries: Option<Vec<(Term, &[u8])>> = entries
                    .as_ref()
                    .map(|entries| entries.iter().map(|entry| (entry.term, &entry.payload[..])).collect());
                let read = LogRead { first: *first, entries: entries.as_deref() };
                self.step(*cell, Input::LogRead(read), host)
            }
            ReadResult::Chunk { cell, snapshot, chunk, found } => {
                let found = found.as_ref().map(|(bytes, is_last)| (&bytes[..], *is_last));
                let read = SnapshotRead { snapshot: *snapshot, chunk: *chunk, found };
                self.step(*cell, Input::SnapshotRead(read), host)
            }
        }
    }

    /// Delivers snapshot results, including those of this iteration: a chunk that the WAL only buffers causes
    /// no disk event to wake the loop.
    fn deliver_snapshots(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        while let Some(SnapshotDone { cell, id: snapshot, outcome }) = self.log.poll_snapshot() {
            let input = match outcome {
                SnapshotOutcome::Staged { chunk } => Input::SnapshotStaged { snapshot, chunk },
                SnapshotOutcome::Complete => Input::SnapshotStored { snapshot },
                SnapshotOutcome::NoSpace => {
                    host.log(LogEvent::NoSpaceForSnapshot { cell });
                    Input::SnapshotDropped { snapshot }
                }
            };
            self.step(cell, input, host)?;
        }
        Ok(())
    }

    /// Notifies cells of connections that have become writable.
    fn deliver_writable(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        for (cell, connection) in std::mem::take(&mut self.awaiting_writable) {
            // If it is not writable, it is checked again when its send completes.
            let writable = self.connections.get(connection).and_then(|it| it.await_writable(cell));
            if writable.is_some() {
                self.step(cell, Input::Writable { connection }, host)?;
            }
        }
        Ok(())
    }

    fn run_timers(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let now = self.now;
        if now >= self.wall_clock_due {
            self.wall_clock_due = now + WALL_CLOCK_INTERVAL;
            let ms = host.wall_clock_ms();
            self.step_all(|_| Input::WallClock { ms }, host)?;
            for id in self.tenants.poll_locked_out(&self.cells, now) {
                self.close_connection(id, true, host)?;
            }
        }
        self.tick_cells(host)?;
        self.close_timed_out(host)?;
        self.reconcile_links(host)?;
        self.check_duplicates(host)?;
        self.dial_due(host)
    }
}
