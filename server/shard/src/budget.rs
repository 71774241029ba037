//! Limits the client input decoded per iteration and the memory of client buffers (`docs/design/shard.md`).
//!
//! Input is decoded on arrival until the iteration's budget is spent. The rest is deferred, and decoded
//! under a second budget of the same size, for which each [`Flow`] takes turns. Peer input is never deferred.
//!
//! A connection with more than a small backlog is *throttled*: it gets nothing from the first budget, and one
//! short read whenever its backlog is empty. Its input therefore queues in its own socket, and that budget
//! and the host's receive buffers stay available to sparse connections, as in fq_codel (RFC 8290).
//!
//! Invariant: a connection's frames and its end of stream are handled in order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_core::limits::{
    CROWDED_CONNECTIONS, INPUT_PER_ITERATION, INPUT_QUANTUM, NODE_BUFFER_BYTES, SHARD_BUFFER_BYTES_MIN,
    SPARSE_BYTES_MAX,
};
use lockstep_flow::{ConnectionId, FairQueue, Flow};
use lockstep_wal::layout::BATCH_BYTES_MAX;
use lockstep_wire::frame::Frame;
use lockstep_wire::request::kind;

use crate::connections::Connections;
use crate::host::{Host, ReadMode};

/// The WAL starts at most one batch per iteration. Above this backlog, iterations must be short for it to
/// catch up.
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

    /// The size of each of an iteration's two input budgets, while `staged_bytes` await the WAL.
    #[inline]
    pub(crate) fn input(self, staged_bytes: usize) -> usize {
        let is_wal_behind = staged_bytes > WAL_BACKLOG_BYTES;
        self.input_per_iteration.div_ceil(if is_wal_behind { WAL_BACKLOG_DIVISOR } else { 1 })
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
    /// Leading bytes that the current barriers wait for.
    barrier_bytes: usize,
    /// The host has stopped reading, and resumes when the backlog is empty.
    is_paused: bool,
    /// The end of the stream follows the backlog.
    is_disconnected: bool,
}

/// A connection's turn to have its backlog decoded. Pass it to [`DeferredInput::end_turn`].
pub(crate) struct Turn {
    pub(crate) id: ConnectionId,
    flow: Flow,
    bytes: VecDeque<u8>,
}

impl Turn {
    /// The contiguous start of the backlog.
    pub(crate) fn input(&self) -> &[u8] {
        self.bytes.as_slices().0
    }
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

    #[inline]
    pub(crate) fn is_queued(&self, id: ConnectionId) -> bool {
        self.backlogs.contains_key(&id)
    }

    /// Returns the unspent part of `budget` if these bytes of an unqueued connection may be decoded on
    /// arrival.
    #[inline]
    pub(crate) fn admit(&mut self, id: ConnectionId, bytes: &[u8], budget: usize) -> Option<usize> {
        if (1..=SPARSE_BYTES_MAX).contains(&bytes.len()) {
            self.throttled.remove(&id);
        }
        (!self.throttled.contains(&id) && !bytes.is_empty()).then(|| budget.saturating_sub(self.spent))
    }

    /// Records work that was done on arrival.
    pub(crate) fn charge(&mut self, work: usize) {
        self.spent += work.max(INPUT_QUANTUM);
    }

    /// Appends to a connection's backlog, and queues the connection if it had none.
    pub(crate) fn defer<S: Copy>(
        &mut self,
        id: ConnectionId,
        flow: Flow,
        bytes: &[u8],
        connections: &mut Connections<S>,
    ) {
        let backlog = self.backlogs.entry(id).or_insert_with(|| {
            self.order.push(flow, id);
            Backlog::default()
        });
        backlog.bytes.extend(bytes);
        if backlog.bytes.len() > SPARSE_BYTES_MAX {
            self.throttled.insert(id);
        }
        connections.set_deferred_charge(id, backlog.bytes.capacity());
    }

    /// Stops, postpones or restarts a connection's read after it has delivered `bytes`.
    pub(crate) fn schedule_read<S: Copy>(
        &mut self,
        id: ConnectionId,
        bytes: &[u8],
        is_still_reading: bool,
        budget: usize,
        connections: &mut Connections<S>,
        host: &mut impl Host<Socket = S>,
    ) {
        let Some(socket) = connections.socket(id) else { return };
        let flow_if_empty = if bytes.is_empty() { connections.client_flow(id) } else { None };
        if is_still_reading {
            // Part of a TLS record has nothing to decode, but it took a buffer.
            let is_over_budget = flow_if_empty.is_some() && {
                self.spent += INPUT_QUANTUM;
                self.spent > budget
            };
            if is_over_budget || self.throttled.contains(&id) || connections.is_blocked(id) {
                host.stop_reading(socket);
            }
        } else if let Some(backlog) = self.backlogs.get_mut(&id) {
            backlog.is_paused = true;
        } else if let Some(flow) = flow_if_empty {
            // The host may be out of buffers. Restarting at once would retry every socket in every iteration.
            self.backlogs.entry(id).or_default().is_paused = true;
            self.order.push(flow, id);
        } else {
            connections.resume_reading(id, host);
        }
    }

    pub(crate) fn poll_turn(&mut self) -> Option<Turn> {
        loop {
            let (flow, id) = self.order.pop()?;
            if let Some(backlog) = self.backlogs.get_mut(&id) {
                return Some(Turn { id, flow, bytes: std::mem::take(&mut backlog.bytes) });
            }
        }
    }

    /// Charges a turn's `work`, and keeps the input after the `decoded` bytes. Returns whether the end of the
    /// stream has been reached, so that the connection must be closed.
    #[must_use]
    pub(crate) fn end_turn<S: Copy>(
        &mut self,
        Turn { id, flow, mut bytes }: Turn,
        decoded: usize,
        work: usize,
        connections: &mut Connections<S>,
        host: &mut impl Host<Socket = S>,
    ) -> bool {
        self.order.charge(flow, work.max(INPUT_QUANTUM));
        // A protocol error closes the connection, which discards its backlog.
        let Some(backlog) = self.backlogs.get_mut(&id) else { return false };
        bytes.drain(..decoded);
        backlog.bytes = bytes;
        let before_barrier = decoded.min(backlog.barrier_bytes);
        backlog.barrier_bytes -= before_barrier;
        self.barrier_bytes -= before_barrier;
        if !backlog.bytes.is_empty() {
            connections.set_deferred_charge(id, backlog.bytes.capacity());
            self.throttled.insert(id);
            self.order.push(flow, id);
        } else if backlog.is_disconnected {
            return true;
        } else {
            if backlog.is_paused {
                connections.read(id, SINGLE_READ, host);
            }
            self.backlogs.remove(&id);
            connections.set_deferred_charge(id, 0);
        }
        false
    }

    /// Renews the first budget, and ends all throttling if the second has `budget_left`.
    pub(crate) fn end_iteration(&mut self, budget_left: usize) {
        self.spent = 0;
        if budget_left > 0 {
            self.throttled.clear();
        }
    }
}
