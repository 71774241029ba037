//! The shard and its event-loop iteration.
//!
//! An iteration calls [`Shard::begin_iteration`] with the time, [`Shard::on_event`] for each event that had
//! arrived by then, and [`Shard::end_iteration`]. No event may be newer than the iteration's time, or leases
//! would expire early.
//!
//! Invariant: only this module and its children see [`Shard`] and step cells. Each part owns its state,
//! and borrows only what it needs.

mod dispatch;
mod handshake;
mod links;
mod streams;

use std::collections::BTreeMap;
use std::fmt;

use lockstep_core::hello::Port;
use lockstep_core::{Cell, Directory, Input, LogRead, Restore, SnapshotRead, Span, Time};
use lockstep_wal::disk::DiskDone;
use lockstep_wal::{AllocationError, DiskUsage, Log, SnapshotDone, SnapshotOutcome};
use lockstep_wire::{CellId, CellSet, NodeId, Term, mutant};

use crate::barrier::Barriers;
use crate::budget::DeferredInput;
use crate::cells::{Cells, Step};
use crate::config::ShardConfig;
use crate::connections::Connections;
use crate::effects::Executor;
use crate::exchange::Exchanges;
use crate::forwarding::Forwarding;
use crate::host::{Host, LogEvent, ShardExit};
use crate::lifecycle::{Lifecycle, Phase};
use crate::listener::Listener;
use crate::log::{ReadResult, ShardLog};
use crate::metrics::{CellMetrics, CellStatus, ShardMetrics, ShardStatus};
use crate::peers::Peers;
use crate::tenants::Tenants;
use crate::trunks::Trunks;

/// A group of cells that share one event loop, log and set of connections.
pub struct Shard<S> {
    pub(crate) config: ShardConfig,
    pub(crate) cells: Cells,
    log: ShardLog,
    pub(crate) connections: Connections<S>,
    listener: Listener,
    forwarding: Forwarding,
    trunks: Trunks,
    tenants: Tenants,
    pub(crate) deferred: DeferredInput,
    barriers: Barriers,
    pub(crate) peers: Peers,
    exchanges: Exchanges,
    lifecycle: Lifecycle,
    pub(crate) metrics: ShardMetrics,
    pub(crate) now: Time,
}

impl<S> fmt::Debug for Shard<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("config", &self.config).finish_non_exhaustive()
    }
}

impl<S: Copy + fmt::Debug> Shard<S> {
    /// Creates a shard from its recovered log and cell state. Retired cells are omitted, also from the
    /// directory.
    pub fn new(
        config: ShardConfig,
        log: Log,
        restores: BTreeMap<CellId, Restore>,
        mut cells: Vec<lockstep_core::CellConfig>,
        directory: &mut Directory,
        now: Time,
    ) -> Shard<S> {
        let contacts = cells.first().map(|cell| cell.members.clone()).unwrap_or_default();
        let retired = log.retired_cells();
        mutant!(RetiredReplicaRecreated, retired = CellSet::default());
        directory.on_retired(retired);
        cells.retain(|cell| !retired.contains(cell.cell));
        let cell_metrics = cells.iter().map(|cell| (cell.cell, CellMetrics::default())).collect();
        Shard {
            cells: Cells::new(&config.identity, cells, restores, now),
            log: ShardLog::new(log, config.uncovered_entries_max, now),
            config,
            connections: Connections::new(),
            listener: Listener::default(),
            forwarding: Forwarding::default(),
            trunks: Trunks::default(),
            tenants: Tenants::new(),
            deferred: DeferredInput::new(),
            barriers: Barriers::default(),
            peers: Peers::new(now),
            exchanges: Exchanges::new(directory.epoch(), contacts),
            lifecycle: Lifecycle::default(),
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
        self.cells.replicas()
    }

    /// The nodes that the shard has links to, or is dialing.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.nodes().keys().copied()
    }

    /// The shard's WAL.
    pub fn log(&self) -> &Log {
        self.log.log()
    }

    /// Number of sockets, in any state. See [`Host::other_connections`].
    pub fn connections_len(&self) -> usize {
        self.connections.len()
    }

    /// Returns a copy of the shard's status and metrics.
    pub fn status(&self) -> ShardStatus {
        let own = self.config.identity.node;
        ShardStatus {
            shard: self.config.shard,
            metrics: self.metrics.clone(),
            cells: self.cells().iter().map(|(id, cell)| CellStatus::new(own, *id, cell, self.now)).collect(),
            client_connections: self.connections.clients_len() as u64,
            peer_connections: self.connections.peers_len() as u64,
            throttled_connections: self.deferred.throttled().count() as u64,
            forwarded_clients: self.connections.forwarded_len() as u64,
            is_stopping: self.is_stopping(),
            peer_bytes: self.connections.peer_bytes,
            is_low_on_space: self.log.log().is_low_on_space(),
            free_bytes: self.log.free_bytes(),
            disk_usage: self.log.log().disk_usage(),
        }
    }

    /// Records the duration of the iteration that ended at `now`.
    pub fn record_iteration(&mut self, now: Time) {
        self.metrics.iterations.observe(now.since(self.now));
    }

    /// Whether a graceful shutdown has started.
    pub fn is_stopping(&self) -> bool {
        self.lifecycle.phase() != Phase::Running
    }

    /// When the next iteration must run even if no event arrives.
    pub fn deadline(&self) -> Time {
        if let Some(end) = self.lifecycle.linger_until() {
            return end;
        }
        if !self.deferred.is_empty()
            || self.barriers.is_ready()
            || self.forwarding.has_due()
            || self.connections.has_work()
        {
            return self.now;
        }
        let deadlines = [
            self.peers.deadline(),
            self.listener.deadline(),
            self.exchanges.deadline(),
            self.log.deadline(),
            self.phase_deadline(),
        ];
        deadlines.into_iter().fold(self.cells.deadline(), Time::min)
    }

    /// Whether [`Shard::run_slice`] has work to do.
    pub fn is_slice_due(&self, now: Time) -> bool {
        self.lifecycle.linger_until().is_none()
            && self.cells.active().any(|(_, cell)| cell.slice_deadline() <= now)
    }

    /// Runs the most overdue slice of snapshot work, if any. Call this between iterations, so that it does
    /// not delay the previous iteration's output.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn run_slice(&mut self, now: Time, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        self.now = now;
        let next = self.cells.active().map(|(id, cell)| (cell.slice_deadline(), id)).min();
        match next.filter(|(due, _)| *due <= now && self.lifecycle.linger_until().is_none()) {
            Some((_, cell)) => self.step(cell, Input::SliceDue, host),
            None => Ok(()),
        }
    }

    /// Starts an iteration for the events that have arrived by `now`.
    pub fn begin_iteration(&mut self, now: Time) {
        self.now = now;
        self.connections.now = now;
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
        if let Some(end) = self.lifecycle.linger_until() {
            self.connections.shutdown_idle(host);
            return Ok(self.now >= end);
        }
        self.decode_deferred(host)?;
        self.deliver_durable(host)?;
        self.advance_barriers(host)?;
        self.deliver_writable(host)?;
        self.run_timers(host)?;
        self.deliver_snapshots(host)?;
        let stepped = self.cells.active_ids().collect();
        self.flush_cells(host)?;
        self.retire_removed(host)?;
        self.run_exchanges(host);
        self.peers.flush_heartbeats(&mut self.connections);
        if self.lifecycle.poll_dismissal(self.cells.ids(), self.now) {
            host.stop_accepting(Port::Client);
            self.forwarding.dismiss_all();
        }
        self.flush_streams(stepped, host)?;
        self.close_marked(host)?;
        self.enforce_buffer_budget(host)?;
        self.connections.flush(host);
        self.log.submit(self.now, host)?;
        if matches!(self.lifecycle.phase(), Phase::Dismissing { .. }) && self.now >= self.phase_deadline() {
            self.lifecycle.on_dismissed();
        }
        if self.lifecycle.phase() == Phase::Dismissed
            && (host.poll_node_ready_to_exit() || self.lifecycle.is_hurried())
        {
            self.lifecycle.begin_linger(self.now);
            host.stop_accepting(Port::Peer);
            self.connections.shutdown_idle(host);
        }
        Ok(false)
    }

    /// Starts a graceful shutdown: the cells transfer leadership, the clients move to other members, and the
    /// shard exits.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn stop(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if self.is_stopping() {
            return Ok(());
        }
        self.lifecycle.begin_stop(self.now);
        self.step_all(|_| Input::Stop, host)
    }

    /// Makes a graceful shutdown end without waiting for the clients to move.
    pub fn hurry(&mut self) {
        self.lifecycle.hurry();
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
        let Some(Step { replica, fx, applied_before }) = self.cells.step(id, input, self.now) else {
            return Ok(());
        };
        self.exchanges.check_epoch(id, replica)?;
        let mut executor = Executor {
            cell: id,
            replica,
            log: &mut self.log,
            connections: &mut self.connections,
            barriers: &mut self.barriers,
            peers: &mut self.peers,
            exchanges: &mut self.exchanges,
            lifecycle: &mut self.lifecycle,
            metrics: &mut self.metrics,
            now: self.now,
        };
        executor.execute(fx, host)?;
        mutant!(BarrierWithoutInput, {
            for (cell, barrier) in self.barriers.take_requested() {
                self.step(cell, Input::BarrierReached { barrier, skipped: &[] }, host)?;
            }
        });
        if let Some(replica) = self.cells.finish_step(id, &mut self.metrics, self.now) {
            host.on_stepped(replica, id, applied_before);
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
        self.cells.ids().iter().try_for_each(|cell| self.step(cell, input(cell), host))
    }

    /// When the current phase of a shutdown ends.
    fn phase_deadline(&self) -> Time {
        match self.lifecycle.phase() {
            Phase::Running | Phase::Dismissed => Time::NEVER,
            Phase::Transferring { until } | Phase::Lingering { until } => until,
            Phase::Dismissing { .. } if self.lifecycle.is_hurried() => self.now,
            Phase::Dismissing { until, .. } => {
                let election_max = Span::from_ms(self.config.identity.timing.election_ms_max.into());
                let own = self.config.identity.node;
                let has_other_voter = |cell: &Cell| cell.raft().membership().voters().any(|node| node != own);
                let cells = self.cells().iter().filter(|(_, cell)| has_other_voter(cell));
                let needed = cells.filter_map(|(id, _)| self.forwarding.needed_until(*id, election_max));
                needed.fold(self.now, Time::max).min(until)
            }
        }
    }

    fn deliver_durable(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        self.log.check()?;
        if self.log.poll_allocation_change() {
            let DiskUsage { segment_bytes, snapshot_bytes } = self.log.log().disk_usage();
            let error = self.log.log().allocation_error();
            host.log(match error {
                Some(AllocationError::NoSpace) => LogEvent::NoSpace { segment_bytes, snapshot_bytes },
                Some(AllocationError::NoDirectory) => LogEvent::NoDirectory,
                None => LogEvent::SpaceAvailable,
            });
            let is_low = error.is_some();
            self.step_all(|_| Input::DiskSpace { is_low }, host)?;
        }
        if let Some(is_full) = self.log.poll_fullness_change() {
            self.step_all(|_| Input::DiskFull(is_full), host)?;
        }
        host.on_durable(self.log.log().durable());
        while let Some((cell, append)) = self.log.poll_durable() {
            self.step(cell, Input::Durable(append), host)?;
        }
        while let Some(read) = self.log.poll_read(host) {
            self.deliver_read(&read, host)?;
        }
        if self.log.poll_snapshot_check(self.now, self.cells().len()) {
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
                SnapshotOutcome::NotStored => {
                    host.log(LogEvent::SnapshotNotStored { cell });
                    Input::SnapshotDropped { snapshot }
                }
            };
            self.step(cell, input, host)?;
        }
        Ok(())
    }

    /// Advances all barriers. Call after decoding deferred input, before the host delivers more.
    fn advance_barriers(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if self.barriers.advance(&mut self.deferred, &mut self.connections, self.config.budget, host) {
            let skipped = self.barriers.skipped();
            for (cell, barrier) in self.barriers.take_current() {
                self.step(cell, Input::BarrierReached { barrier, skipped: &skipped }, host)?;
            }
            self.barriers.clear_skipped();
        }
        for (cell, connection) in self.barriers.take_caught_up(&self.deferred, &mut self.connections, host) {
            self.step(cell, Input::CaughtUp { connection }, host)?;
        }
        Ok(())
    }

    /// Notifies cells of connections that have become writable.
    fn deliver_writable(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        for (cell, connection) in self.connections.take_writable_checks() {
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
        if self.cells.poll_wall_clock(now) {
            let ms = host.wall_clock_ms();
            self.step_all(|_| Input::WallClock { ms }, host)?;
            self.reset_silent_members(host)?;
            for id in self.tenants.poll_locked_out(self.cells.replicas(), now) {
                // Without flushing: a client that reads nothing could keep its socket, and hold back every
                // barrier.
                self.close_connection(id, false, host)?;
            }
        }
        self.tick_cells(host)?;
        self.listener.close_timed_out_handshakes(&mut self.connections, now, host);
        while let Some(id) = self.listener.poll_stalled(&mut self.connections, now, host) {
            self.close_connection(id, false, host)?;
        }
        if let Some(latency) = self.log.latency.poll_change() {
            host.log(LogEvent::DiskLatency(latency));
        }
        self.reconcile_links(host)?;
        if let Some(node) = self.peers.check_duplicates(&self.connections, now, host) {
            self.step_all(|_| Input::DuplicateNode { node }, host)?;
        }
        self.maintain_links(host)
    }

    /// Ticks the cells whose deadline has passed.
    fn tick_cells(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let now = self.now;
        self.cells.activate_due(&mut self.log, &self.peers, now);
        for id in self.cells.active_ids() {
            if self.cells.replicas()[&id].deadline() <= now {
                self.step(id, Input::Tick, host)?;
            }
        }
        Ok(())
    }

    /// Ends the iteration for the active cells.
    fn flush_cells(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let watching = self.cells.active().filter(|(_, cell)| cell.has_watch_work(self.now)).count();
        for id in self.cells.active_ids() {
            self.cells.share_watch_budget(id, watching);
            self.step(id, Input::EndOfIteration, host)?;
            self.cells.deactivate_if_idle(id, self.now);
        }
        Ok(())
    }

    /// Retires the cells that have reported their removal in this iteration (`docs/design/groups.md`).
    ///
    /// Invariant: a node's cell set only shrinks. The WAL releases a replica's data only once its `Retired`
    /// record is durable, so a restart finds either the whole replica or none, and no vote is forgotten.
    fn retire_removed(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let removed = self.lifecycle.take_removed();
        if removed.is_empty() {
            return Ok(());
        }
        // The directory will redirect the clients, so it needs the last members.
        self.exchanges.publish_locations(self.cells.replicas(), host);
        removed.iter().try_for_each(|cell| self.retire(cell, host))?;
        host.directory().on_retired(removed);
        self.cells.redistribute_budgets();
        self.peers.mark_stale();
        self.disconnect_unrelated_peers(host)
    }

    fn retire(&mut self, id: CellId, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        self.reset_forwarded_of(id, self.connections.clients_of(id), host)?;
        for connection in self.connections.clients_of(id) {
            self.close_connection(connection, false, host)?;
        }
        self.log.retire(id)?;
        self.metrics.cells.remove(&id);
        host.log(LogEvent::Removed { cell: id });
        host.discard(self.cells.remove(id));
        Ok(())
    }
}
