//! Limits the client input decoded per iteration and the memory of client buffers (`docs/design/shard.md`).
//!
//! Input is decoded on arrival until the iteration's budget is spent. The rest is deferred, and decoded
//! under a second budget of the same size, for which each [`Flow`] takes turns. Peer input is never deferred.
//!
//! A connection with more than a small backlog is *throttled*: it gets nothing from the first budget, and one
//! short read whenever its backlog is empty. Its input therefore queues in its own socket, and that budget and
//! the host's receive buffers stay available to sparse connections, as in fq_codel (RFC 8290).
//!
//! Invariant: a connection's frames and its end of stream are handled in order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;

use lockstep_core::limits::{
    CROWDED_CONNECTIONS, INPUT_PER_ITERATION, INPUT_QUANTUM, NODE_BUFFER_BYTES, SHARD_BUFFER_BYTES_MIN,
    SPARSE_BYTES_MAX,
};
use lockstep_flow::{ConnectionId, FairQueue, Flow};
use lockstep_wal::layout::BATCH_BYTES_MAX;
use lockstep_wire::frame::Frame;
use lockstep_wire::request::kind;

use crate::connections::Stage;
use crate::host::{Host, LogEvent, ReadMode};
use crate::shard::{Shard, ShardExit};

/// The WAL starts at most one batch per iteration. Above this backlog, iterations must be short for it to catch up.
const WAL_BACKLOG_BYTES: usize = 4 * BATCH_BYTES_MAX;
/// Divides the input budget meanwhile, so that an iteration admits less than one batch.
const WAL_BACKLOG_DIVISOR: usize = 8;
/// A read that takes at most one of the host's buffers.
const SINGLE_READ: ReadMode = ReadMode::Once(2 * SPARSE_BYTES_MAX);

/// The resources that all clients of a shard may use together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientBudget {
    /// Input decoded per iteration, in units of one small request. Must be at least 1.
    pub input_per_iteration: usize,
    /// Memory for unsent replies, partial frames and deferred input.
    pub buffer_bytes: usize,
}

impl ClientBudget {
    /// The default budget of each of a node's `shards`.
    pub fn per_shard(shards: u16) -> ClientBudget {
        let share = NODE_BUFFER_BYTES / usize::from(shards.max(1));
        ClientBudget {
            input_per_iteration: INPUT_PER_ITERATION,
            buffer_bytes: share.max(SHARD_BUFFER_BYTES_MIN),
        }
    }
}

/// The work of handling a client frame that produced `output_bytes`.
pub(crate) fn frame_cost(frame: &Frame<'_>, output_bytes: usize) -> usize {
    // Batches need a session lookup for every few bytes.
    let is_batch =
        matches!(frame.header.kind, kind::KEEP_ALIVE | kind::PROXIED_KEEP_ALIVE | kind::ATTACH_SESSIONS);
    1 + frame.body.len() / if is_batch { 32 } else { 1_024 } + output_bytes / 1_024
}

/// Client input that was received but not yet decoded.
#[derive(Debug)]
pub(crate) struct DeferredInput {
    backlogs: BTreeMap<ConnectionId, Backlog>,
    /// The connections in `backlogs`. Closed ones are removed lazily.
    order: FairQueue<ConnectionId>,
    /// A connection stays throttled until it has only sparse input, or an iteration has budget to spare.
    throttled: BTreeSet<ConnectionId>,
    /// Work done on arrival in this iteration.
    spent: usize,
    /// The sum of [`Backlog::barrier_bytes`].
    barrier_bytes: usize,
}

/// The state of a queued connection. It has no bytes if the connection only waits to restart its read.
#[derive(Debug, Default)]
struct Backlog {
    bytes: VecDeque<u8>,
    /// Leading bytes that the current drains wait for.
    barrier_bytes: usize,
    /// The host has stopped reading, and resumes when the backlog is empty.
    is_paused: bool,
    /// The end of the stream follows the backlog.
    is_disconnected: bool,
}

impl DeferredInput {
    pub(crate) fn new() -> DeferredInput {
        DeferredInput {
            backlogs: BTreeMap::new(),
            order: FairQueue::new(INPUT_QUANTUM),
            throttled: BTreeSet::new(),
            spent: 0,
            barrier_bytes: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.backlogs.is_empty()
    }

    pub(crate) fn has_bytes(&self, id: ConnectionId) -> bool {
        self.backlogs.get(&id).is_some_and(|backlog| !backlog.bytes.is_empty())
    }

    pub(crate) fn throttled(&self) -> impl Iterator<Item = ConnectionId> {
        self.throttled.iter().copied()
    }

    /// The queued connections of crowded flows.
    pub(crate) fn crowded(&self) -> impl Iterator<Item = ConnectionId> {
        self.order.backlogs().filter(|queued| queued.len() > CROWDED_CONNECTIONS).flatten().copied()
    }

    /// Postpones a disconnect until the connection's backlog is decoded. Returns `false` if it has none.
    pub(crate) fn defer_disconnect(&mut self, id: ConnectionId) -> bool {
        self.backlogs.get_mut(&id).map(|backlog| backlog.is_disconnected = true).is_some()
    }

    /// Discards the backlog of a closed connection.
    pub(crate) fn discard(&mut self, id: ConnectionId) {
        self.throttled.remove(&id);
        self.barrier_bytes -= self.backlogs.remove(&id).map_or(0, |backlog| backlog.barrier_bytes);
    }

    /// Sets a barrier after the input deferred so far.
    pub(crate) fn set_barrier(&mut self) {
        self.barrier_bytes = 0;
        for backlog in self.backlogs.values_mut() {
            backlog.barrier_bytes = backlog.bytes.len();
            self.barrier_bytes += backlog.barrier_bytes;
        }
    }

    /// Removes a connection's input from the barrier. Returns whether it had any.
    pub(crate) fn exempt_from_barrier(&mut self, id: ConnectionId) -> bool {
        let bytes = self.backlogs.get_mut(&id).map_or(0, |it| std::mem::take(&mut it.barrier_bytes));
        self.barrier_bytes -= bytes;
        bytes > 0
    }

    pub(crate) fn is_barrier_reached(&self) -> bool {
        self.barrier_bytes == 0
    }
}

impl<S: Copy + Debug> Shard<S> {
    /// Decodes received bytes, and defers the part of a client's that exceeds the budget.
    pub(crate) fn on_bytes(
        &mut self,
        id: ConnectionId,
        mut bytes: &[u8],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(flow) = self.client_flow(id) else {
            return self.decode(id, &mut bytes, usize::MAX, host).map(drop);
        };
        if !bytes.is_empty() {
            self.release_hello(id, host);
        }
        if !self.deferred.backlogs.contains_key(&id) {
            if (1..=SPARSE_BYTES_MAX).contains(&bytes.len()) {
                self.deferred.throttled.remove(&id);
            }
            if !self.deferred.throttled.contains(&id) && !bytes.is_empty() {
                let budget = self.input_budget().saturating_sub(self.deferred.spent);
                self.deferred.spent += self.decode(id, &mut bytes, budget, host)?.max(INPUT_QUANTUM);
            }
            if bytes.is_empty() || self.client_flow(id).is_none() {
                return Ok(());
            }
            self.deferred.order.push(flow, id);
        }
        let backlog = self.deferred.backlogs.entry(id).or_default();
        backlog.bytes.extend(bytes);
        if backlog.bytes.len() > SPARSE_BYTES_MAX {
            self.deferred.throttled.insert(id);
        }
        self.connections.set_deferred_charge(id, backlog.bytes.capacity());
        Ok(())
    }

    /// Stops, postpones or restarts a connection's read after it has delivered `bytes`.
    pub(crate) fn schedule_read(
        &mut self,
        id: ConnectionId,
        bytes: &[u8],
        is_still_reading: bool,
        host: &mut impl Host<Socket = S>,
    ) {
        let Some(socket) = self.connections.socket(id) else { return };
        let flow_if_empty = if bytes.is_empty() { self.client_flow(id) } else { None };
        if is_still_reading {
            // Part of a TLS record has nothing to decode, but it took a buffer.
            let is_over_budget = flow_if_empty.is_some() && {
                self.deferred.spent += INPUT_QUANTUM;
                self.deferred.spent > self.input_budget()
            };
            if is_over_budget || self.deferred.throttled.contains(&id) {
                host.stop_reading(socket);
            }
        } else if let Some(backlog) = self.deferred.backlogs.get_mut(&id) {
            backlog.is_paused = true;
        } else if let Some(flow) = flow_if_empty {
            // The host may be out of buffers. Restarting at once would retry every socket in every iteration.
            self.deferred.backlogs.entry(id).or_default().is_paused = true;
            self.deferred.order.push(flow, id);
        } else {
            self.resume_reading(id, host);
        }
    }

    /// The size of each of this iteration's two budgets.
    fn input_budget(&self) -> usize {
        let is_wal_behind = self.log.log().staged_bytes() > WAL_BACKLOG_BYTES;
        self.config.budget.input_per_iteration.div_ceil(if is_wal_behind { WAL_BACKLOG_DIVISOR } else { 1 })
    }

    /// Returns `None` unless `id` is an open client connection.
    fn client_flow(&mut self, id: ConnectionId) -> Option<Flow> {
        let connection = self.connections.get(id).filter(|it| !it.is_closing())?;
        if let Stage::Client { flow, .. } = connection.stage { Some(flow) } else { None }
    }

    /// Decodes one iteration's share of the deferred input.
    pub(crate) fn decode_deferred(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        self.deferred.spent = 0;
        let mut budget = self.input_budget();
        while budget > 0
            && let Some((flow, id)) = self.deferred.order.pop()
        {
            let Some(backlog) = self.deferred.backlogs.get_mut(&id) else { continue };
            let mut bytes = std::mem::take(&mut backlog.bytes);
            let (front, _) = bytes.as_slices();
            let mut rest = front;
            let work = self.decode(id, &mut rest, budget.min(INPUT_QUANTUM), host)?;
            // Charging a full turn also bounds the buffers that restarted reads take in one iteration.
            let work = work.max(INPUT_QUANTUM.min(self.input_budget()));
            budget = budget.saturating_sub(work);
            self.deferred.order.charge(flow, work.max(INPUT_QUANTUM));
            self.drains.work += work;
            let decoded = front.len() - rest.len();
            // A protocol error closes the connection, which discards its backlog.
            let Some(backlog) = self.deferred.backlogs.get_mut(&id) else { continue };
            bytes.drain(..decoded);
            backlog.bytes = bytes;
            let before_barrier = decoded.min(backlog.barrier_bytes);
            backlog.barrier_bytes -= before_barrier;
            self.deferred.barrier_bytes -= before_barrier;
            if !backlog.bytes.is_empty() {
                self.connections.set_deferred_charge(id, backlog.bytes.capacity());
                self.deferred.throttled.insert(id);
                self.deferred.order.push(flow, id);
            } else if backlog.is_disconnected {
                self.close_connection(id, false, host)?;
            } else {
                if backlog.is_paused
                    && let Some(socket) = self.connections.socket(id)
                {
                    host.read(id, socket, SINGLE_READ);
                }
                self.deferred.backlogs.remove(&id);
                self.connections.set_deferred_charge(id, 0);
            }
        }
        if budget > 0 {
            self.deferred.throttled.clear();
        }
        Ok(())
    }

    /// If client buffers exceed the budget, frees idle ones and then closes the worst offenders.
    pub(crate) fn enforce_buffer_budget(
        &mut self,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let bytes_max = self.config.budget.buffer_bytes;
        if self.connections.charged_bytes() <= bytes_max {
            return Ok(());
        }
        // Both steps scan all connections. Freeing a quarter of the budget makes that rare.
        self.connections.free_idle_buffers();
        for (id, from) in self.connections.eviction_order() {
            if self.connections.charged_bytes() <= bytes_max / 4 * 3 {
                break;
            }
            host.log(LogEvent::SlowClient { from });
            self.close_connection(id, false, host)?;
        }
        Ok(())
    }
}
