//! Executes the effects of cells.
//!
//! Effects run in order, and none runs after a halt. Messages for a closed link or client are dropped; the
//! core never assumes delivery.

use std::fmt::Debug;

use lockstep_core::limits::CLIENT_UNSENT_BYTES_MAX;
use lockstep_core::{Effect, Halt, Input, Lane, RecordKind, Report};
use lockstep_wire::mutant;
use lockstep_wire::peer::encode_heartbeats;
use lockstep_wire::{CellId, CellSet};

use crate::host::{Host, LogEvent};
use crate::link::LinkId;
use crate::log::ReadRequest;
use crate::shard::{Shard, ShardExit};

/// Send backlog limit per peer connection. Raft flow control stays well below it.
const PEER_BACKLOG_BYTES_MAX: usize = 64 * 1024 * 1024;

impl<S: Copy + Debug> Shard<S> {
    /// Executes the effects of one cell step.
    pub(crate) fn execute_effects(
        &mut self,
        cell: CellId,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let fx = std::mem::take(&mut self.fx);
        let result = fx.list().iter().try_for_each(|effect| {
            if let Some(replica) = self.cells.get(&cell) {
                host.on_effect(replica, cell, effect, fx.bytes());
            }
            self.execute_effect(cell, effect, fx.bytes(), host)
        });
        self.fx = fx;
        result?;
        mutant!(DrainWithoutInput, {
            for (cell, drain) in std::mem::take(&mut self.drains.requested) {
                self.step(cell, Input::Drained { drain, skipped: &[] }, host)?;
            }
        });
        Ok(())
    }

    fn execute_effect(
        &mut self,
        cell: CellId,
        effect: &Effect,
        bytes: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        match effect {
            Effect::Append { append, head, payload } => {
                let payload = &bytes[payload.clone()];
                let lsn = self.log.append(cell, *append, *head, payload)?;
                if let Some(replica) = self.cells.get(&cell) {
                    if let Some(metrics) = self.metrics.cells.get_mut(&cell)
                        && head.kind == RecordKind::Entry
                        && replica.raft().is_leader()
                    {
                        metrics.on_appended(head.index, self.now);
                    }
                    host.on_appended(replica, cell, lsn, *head, payload);
                }
            }
            Effect::Send { to, lane, frame } => {
                if let Some(id) =
                    self.link(LinkId { node: *to, cell }).and_then(|link| link.connection(*lane))
                    && !self.connections.write(id, &bytes[frame.clone()], PEER_BACKLOG_BYTES_MAX)
                {
                    host.log(LogEvent::LinkOverflow { node: *to });
                    self.overflowed.push(id);
                }
            }
            Effect::Heartbeat { to, heartbeat } => {
                if let Some(link) = self.link(LinkId { node: *to, cell })
                    && link.is_up
                {
                    link.heartbeats.push(*heartbeat);
                }
            }
            Effect::Reply { connection, frame, request_time } => {
                self.metrics.on_reply(cell, &bytes[frame.clone()], *request_time, self.now);
                if !self.connections.write(*connection, &bytes[frame.clone()], CLIENT_UNSENT_BYTES_MAX) {
                    if let Some(from) = self.connections.socket(*connection) {
                        host.log(LogEvent::SlowClient { from });
                    }
                    self.overflowed.push(*connection);
                }
            }
            Effect::Relay { cell: to, step } => self.relay_step(cell, *to, &bytes[step.clone()], host),
            Effect::AwaitWritable { connection } => self.awaiting_writable.push((cell, *connection)),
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
            Effect::Drain(drain) => self.drains.requested.push((cell, *drain)),
            Effect::DrainSkipped { connection } => self.drains.await_skipped(cell, *connection),
            Effect::PeersChanged => self.are_links_stale = true,
            Effect::Removed => self.removed = self.removed.union(CellSet::of(cell)),
            Effect::Report(report) => {
                if let Some(metrics) = self.metrics.cells.get_mut(&cell) {
                    metrics.on_report(report, || host.wall_clock_ms());
                }
                let requested_by = match report {
                    Report::Audit(event) => event.connection.and_then(|id| self.connections.socket(id)),
                    Report::MembershipChange { connection, .. } => self.connections.socket(*connection),
                    _ => None,
                };
                host.log(LogEvent::Report { cell, report, requested_by });
            }
            Effect::Stopped => self.stopped = self.stopped.union(CellSet::of(cell)),
            Effect::Halt(Halt { reason }) => return Err(ShardExit::Halted(reason.clone())),
        }
        Ok(())
    }

    /// Sends the heartbeats of all cells as one frame per link.
    pub(crate) fn flush_heartbeats(&mut self) {
        let links = self.peers.values_mut().flat_map(|peer| &mut peer.links);
        for link in links.filter(|link| !link.heartbeats.is_empty()) {
            if let Some(id) = link.connection(Lane::Control) {
                self.scratch.clear();
                encode_heartbeats(&link.heartbeats, &mut self.scratch);
                if !self.connections.write(id, &self.scratch, PEER_BACKLOG_BYTES_MAX) {
                    self.overflowed.push(id);
                }
            }
            link.heartbeats.clear();
        }
    }
}
