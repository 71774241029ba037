//! Reads pending input before a cell expires sessions (`docs/design/shard.md`).
//!
//! A drain waits first for the host's receive barrier, and then for the input that was deferred by then. Under
//! overload, it skips throttled and crowded connections. A cell then waits for each of those separately, and
//! only on behalf of that connection's sessions.
//!
//! Invariant: a drain reports every open connection whose input it skipped.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::mem;

use lockstep_core::{ConnectionId, DrainId, Input};
use lockstep_wire::CellId;

use crate::host::Host;
use crate::shard::{Shard, ShardExit};

/// Iterations' worth of deferred work for which a drain waits for every connection, since any of them may
/// attach a session.
const ITERATIONS_FOR_ALL: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Drains {
    /// Drains that wait for the next barrier.
    pub(crate) requested: Vec<(CellId, DrainId)>,
    /// Drains covered by the current barrier.
    current: Vec<(CellId, DrainId)>,
    /// The host has not yet reached that barrier.
    is_receiving: bool,
    /// Work done on deferred input since it was set.
    pub(crate) work: usize,
    /// The connections that the current drains skip, with the barrier's position in each stream. It is 0 if
    /// the host has already delivered the input.
    skipped: BTreeMap<ConnectionId, u64>,
    /// The skipped connections that a cell waits for, with the same positions.
    awaited: BTreeMap<ConnectionId, (CellId, u64)>,
}

impl Drains {
    /// Whether a drain can advance without an event from the host.
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_receiving && self.requested.len() + self.current.len() > 0
    }

    /// Starts an [`lockstep_core::Effect::DrainSkipped`].
    pub(crate) fn await_skipped(&mut self, cell: CellId, id: ConnectionId) {
        self.awaited.insert(id, (cell, self.skipped[&id]));
    }
}

impl<S: Copy + Debug> Shard<S> {
    /// Advances all drains. Call after decoding deferred input, before the host delivers more.
    pub(crate) fn deliver_drained(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if self.advance_barrier(host) {
            let skipped: Vec<_> = self.drains.skipped.keys().copied().collect();
            for (cell, drain) in mem::take(&mut self.drains.current) {
                self.step(cell, Input::Drained { drain, skipped: &skipped }, host)?;
            }
            self.drains.skipped.clear();
        }
        self.deliver_caught_up(host)
    }

    /// Sets a barrier for new drains. Returns whether the current ones are complete.
    fn advance_barrier(&mut self, host: &mut impl Host<Socket = S>) -> bool {
        if self.drains.current.is_empty() {
            if self.drains.requested.is_empty() || !host.set_receive_barrier() {
                return false;
            }
            self.drains.current = mem::take(&mut self.drains.requested);
            self.drains.is_receiving = true;
            self.drains.work = 0;
        }
        self.skip_throttled(host);
        if self.drains.is_receiving {
            if !host.is_receive_barrier_reached() {
                return false;
            }
            self.drains.is_receiving = false;
            self.deferred.set_barrier();
            self.skip_throttled(host);
        }
        self.deferred.is_barrier_reached()
    }

    /// Stops waiting for the throttled and crowded connections once they have delayed the drains long enough.
    fn skip_throttled(&mut self, host: &mut impl Host<Socket = S>) {
        if self.drains.work < self.config.budget.input_per_iteration.saturating_mul(ITERATIONS_FOR_ALL) {
            return;
        }
        for id in self.deferred.crowded().chain(self.deferred.throttled()).collect::<Vec<_>>() {
            let Some(socket) = self.open_socket(id) else { continue };
            let position = if self.drains.is_receiving {
                host.exempt_from_barrier(socket)
            } else {
                self.deferred.exempt_from_barrier(id).then_some(0)
            };
            if let Some(position) = position {
                self.drains.skipped.entry(id).or_insert(position);
            }
        }
    }

    /// Reports the awaited connections whose skipped input has been handled.
    ///
    /// A connection that never stops sending still gets there, because a throttled one is read again only
    /// after its backlog is empty.
    fn deliver_caught_up(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let mut awaited = mem::take(&mut self.drains.awaited);
        let mut caught_up = Vec::new();
        awaited.retain(|&id, &mut (cell, position)| {
            let Some(socket) = self.open_socket(id) else { return false };
            let is_behind = host.received_bytes(socket) < position || self.deferred.has_bytes(id);
            caught_up.extend((!is_behind).then_some((cell, id)));
            is_behind
        });
        self.drains.awaited = awaited;
        for (cell, connection) in caught_up {
            self.step(cell, Input::CaughtUp { connection }, host)?;
        }
        Ok(())
    }

    fn open_socket(&mut self, id: ConnectionId) -> Option<S> {
        self.connections.get(id).filter(|it| !it.is_closing()).map(|it| it.socket)
    }
}
