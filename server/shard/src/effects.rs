//! Executes the effects of cells.
//!
//! Effects run in order, and none runs after a halt. Messages for a closed link or client are dropped; the
//! core never assumes delivery.

use lockstep_core::limits::CLIENT_UNSENT_BYTES_MAX;
use lockstep_core::{Cell, Effect, Effects, Halt, RecordKind, Report, Time};
use lockstep_wire::CellId;

use crate::barrier::Barriers;
use crate::connections::{Connections, PEER_BACKLOG_BYTES_MAX};
use crate::exchange::Exchanges;
use crate::host::{Host, LogEvent, ShardExit};
use crate::lifecycle::Lifecycle;
use crate::link::LinkId;
use crate::log::{ReadRequest, ShardLog};
use crate::metrics::ShardMetrics;
use crate::peers::Peers;

/// Borrows the parts that the effects of one step may change. It cannot step a cell.
pub(crate) struct Executor<'a, S> {
    pub(crate) cell: CellId,
    pub(crate) replica: &'a Cell,
    pub(crate) log: &'a mut ShardLog,
    pub(crate) connections: &'a mut Connections<S>,
    pub(crate) barriers: &'a mut Barriers,
    pub(crate) peers: &'a mut Peers,
    pub(crate) exchanges: &'a mut Exchanges,
    pub(crate) lifecycle: &'a mut Lifecycle,
    pub(crate) metrics: &'a mut ShardMetrics,
    pub(crate) now: Time,
}

impl<S: Copy> Executor<'_, S> {
    pub(crate) fn execute(
        &mut self,
        fx: &Effects,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        for effect in fx.list() {
            host.on_effect(self.replica, self.cell, effect, fx.bytes());
            self.execute_effect(effect, fx.bytes(), host)?;
        }
        Ok(())
    }

    fn execute_effect(
        &mut self,
        effect: &Effect,
        bytes: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Executor { cell, replica, .. } = *self;
        match effect {
            Effect::Append { append, head, payload } => {
                let payload = &bytes[payload.clone()];
                let lsn = self.log.append(cell, *append, *head, payload)?;
                if let Some(metrics) = self.metrics.cells.get_mut(&cell)
                    && head.kind == RecordKind::Entry
                    && replica.raft().is_leader()
                {
                    metrics.on_appended(head.index, self.now);
                }
                host.on_appended(replica, cell, lsn, *head, payload);
            }
            Effect::Send { to, lane, frame } => {
                if let Some(link) = self.peers.link(LinkId { node: *to, cell }).filter(|link| link.is_up)
                    && let Some(id) = link.connection(*lane)
                    && !self.connections.write(id, &bytes[frame.clone()], PEER_BACKLOG_BYTES_MAX)
                {
                    host.log(LogEvent::LinkOverflow { node: *to });
                    self.connections.mark_overflowed(id);
                }
            }
            Effect::Heartbeat { to, heartbeat } => {
                if let Some(link) = self.peers.link(LinkId { node: *to, cell })
                    && link.is_up
                {
                    link.heartbeats.push(*heartbeat);
                }
            }
            Effect::Reply { connection, frame, request_time } => {
                self.metrics.on_reply(cell, &bytes[frame.clone()], *request_time, self.now);
                if !self.connections.write(*connection, &bytes[frame.clone()], CLIENT_UNSENT_BYTES_MAX) {
                    if let Some(from) = self.connections.remote(*connection) {
                        host.log(LogEvent::SlowClient { from });
                    }
                    self.connections.mark_overflowed(*connection);
                }
            }
            Effect::Relay { cell: to, step } => {
                self.exchanges.relay_step(replica, *to, &bytes[step.clone()], host)
            }
            Effect::AwaitWritable { connection } => self.connections.queue_writable_check(cell, *connection),
            Effect::ReadLog { first, last, bytes_max } => {
                self.log.read(ReadRequest::Entries {
                    cell,
                    first: *first,
                    last: *last,
                    bytes_max: *bytes_max,
                });
            }
            Effect::StageSnapshot { snapshot, chunk, is_last, bytes: range } => {
                if let Some(metrics) = self.metrics.cells.get_mut(&cell) {
                    metrics.snapshot_bytes += range.len() as u64;
                }
                self.log.stage(cell, *snapshot, *chunk, *is_last, &bytes[range.clone()]);
            }
            Effect::DropSnapshot => self.log.drop_snapshot(cell),
            Effect::ReadSnapshot { snapshot, chunk } => {
                self.log.read(ReadRequest::Chunk { cell, snapshot: *snapshot, chunk: *chunk });
            }
            Effect::Barrier(barrier) => self.barriers.request(cell, *barrier),
            Effect::AwaitSkipped { connection } => self.barriers.await_skipped(cell, *connection),
            Effect::PeersChanged => self.peers.mark_stale(),
            Effect::Removed => self.lifecycle.on_removed(cell),
            Effect::Report(report) => {
                if let Some(metrics) = self.metrics.cells.get_mut(&cell) {
                    metrics.on_report(report, || host.wall_clock_ms());
                }
                let requested_by = match report {
                    Report::Audit(event) => event.connection.and_then(|id| self.connections.remote(id)),
                    Report::MembershipChange { connection, .. } => self.connections.remote(*connection),
                    _ => None,
                };
                host.log(LogEvent::Report { cell, report, requested_by });
            }
            Effect::Stopped => self.lifecycle.on_stopped(cell),
            Effect::Halt(Halt { reason }) => return Err(ShardExit::Halted(reason.clone())),
        }
        Ok(())
    }
}
