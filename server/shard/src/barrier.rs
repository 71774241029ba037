//! The expiry barrier: handles the input that has already arrived before a cell expires sessions, so that a
//! keep-alive in a buffer still counts.
//!
//! A barrier has two stages. First the host delivers the bytes that were in the sockets when the barrier
//! started. Then the shard decodes the input that it had deferred by then. Under overload, a barrier skips
//! throttled and crowded connections. A cell can await each of those separately, which delays only that
//! connection's sessions.
//!
//! The shard passes a cell's `Effect::Barrier` to [`Barriers::request`], and reports its decoding with
//! [`Barriers::on_deferred_work`]. In every iteration:
//!
//! 1. Call [`Barriers::advance`]. If it returns `false`, go to step 4.
//! 2. Send `Input::BarrierReached`, with [`Barriers::skipped`], to the cells of [`Barriers::take_current`].
//!    Pass their `Effect::AwaitSkipped` to [`Barriers::await_skipped`].
//! 3. Call [`Barriers::clear_skipped`].
//! 4. Send `Input::CaughtUp` for each connection of [`Barriers::take_caught_up`].
//!
//! Invariants:
//! - A request never joins a barrier in progress, which may not cover the latest input.
//! - A barrier completes only after the host has reached its receive barrier.
//! - A barrier reports every open connection whose input it skipped, unless that input is for another node.

use std::collections::BTreeMap;
use std::mem;

use lockstep_core::{BarrierId, ConnectionId};
use lockstep_wire::{CellId, mutant};

use crate::budget::{ClientBudget, DeferredInput};
use crate::connections::Connections;
use crate::host::{Host, Remote};

/// Iterations' worth of deferred work for which a barrier waits for every connection, since any of them may
/// attach a session.
const ITERATIONS_FOR_ALL: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Barriers {
    /// Barriers that have not started yet.
    requested: Vec<(CellId, BarrierId)>,
    /// Barriers in progress, which share one receive barrier of the host.
    current: Vec<(CellId, BarrierId)>,
    /// The host has not yet reached its receive barrier.
    is_receiving: bool,
    /// Work done on deferred input since it was set.
    work: usize,
    /// The connections that the current barriers skip, with the barrier's position in each socket's input. It
    /// is 0 if the host has already delivered the input.
    skipped: BTreeMap<ConnectionId, u64>,
    /// The skipped connections that a cell waits for, with the same positions.
    awaited: BTreeMap<ConnectionId, (CellId, u64)>,
}

impl Barriers {
    /// Whether a barrier can advance without an event from the host.
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_receiving && self.requested.len() + self.current.len() > 0
    }

    /// Starts an [`lockstep_core::Effect::AwaitSkipped`].
    pub(crate) fn await_skipped(&mut self, cell: CellId, id: ConnectionId) {
        self.awaited.insert(id, (cell, self.skipped[&id]));
    }

    pub(crate) fn request(&mut self, cell: CellId, barrier: BarrierId) {
        self.requested.push((cell, barrier));
    }

    pub(crate) fn take_requested(&mut self) -> Vec<(CellId, BarrierId)> {
        mem::take(&mut self.requested)
    }

    pub(crate) fn on_deferred_work(&mut self, work: usize) {
        self.work += work;
    }

    /// The connections that the current barriers skip.
    pub(crate) fn skipped(&self) -> Vec<ConnectionId> {
        self.skipped.keys().copied().collect()
    }

    pub(crate) fn take_current(&mut self) -> Vec<(CellId, BarrierId)> {
        assert!(!self.is_receiving, "a barrier completes only after the host has reached it");
        mem::take(&mut self.current)
    }

    /// Forgets the skipped connections. Call after notifying the cells, which may choose to await some of
    /// them.
    pub(crate) fn clear_skipped(&mut self) {
        assert!(self.current.is_empty(), "skipped connections are reported before they are forgotten");
        self.skipped.clear();
    }

    /// Starts the requested barriers, unless others are in progress. Returns whether the current ones are
    /// complete.
    pub(crate) fn advance<S: Copy>(
        &mut self,
        deferred: &mut DeferredInput,
        connections: &mut Connections<S>,
        budget: ClientBudget,
        host: &mut impl Host<Socket = S>,
    ) -> bool {
        if self.current.is_empty() {
            assert!(!self.is_receiving, "a receive barrier belongs to a barrier in progress");
            if self.requested.is_empty() || !host.set_receive_barrier() {
                return false;
            }
            self.current = self.take_requested();
            self.is_receiving = true;
            self.work = 0;
        }
        self.skip_throttled(deferred, connections, budget, host);
        if self.is_receiving {
            // These sockets wait for another node, which must not delay the expiries here.
            for socket in connections.blocked().into_iter().filter_map(|id| connections.open_socket(id)) {
                host.exempt_from_barrier(socket);
            }
            if !host.is_receive_barrier_reached() {
                return false;
            }
            self.is_receiving = false;
            deferred.set_barrier();
            self.skip_throttled(deferred, connections, budget, host);
        }
        deferred.is_barrier_reached()
    }

    /// Stops waiting for the throttled and crowded connections once they have delayed the barriers long
    /// enough.
    fn skip_throttled<S: Copy>(
        &mut self,
        deferred: &mut DeferredInput,
        connections: &mut Connections<S>,
        budget: ClientBudget,
        host: &mut impl Host<Socket = S>,
    ) {
        if self.work < budget.input_per_iteration.saturating_mul(ITERATIONS_FOR_ALL) {
            return;
        }
        for id in deferred.crowded().chain(deferred.throttled()).collect::<Vec<_>>() {
            if !connections.is_open(id) {
                continue;
            }
            let position = if self.is_receiving {
                // A trunk carries other clients too, so it is never skipped.
                let Some(Remote::Socket(socket)) = connections.remote(id) else { continue };
                let position = host.exempt_from_barrier(socket);
                mutant!(SkippedSocketUnreported, { continue });
                position
            } else {
                deferred.exempt_from_barrier(id).then_some(0)
            };
            if let Some(position) = position {
                self.skipped.entry(id).or_insert(position);
            }
        }
    }

    /// Takes the awaited connections whose skipped input has been handled.
    ///
    /// A connection that never stops sending still gets there, because a throttled one is read again only
    /// after its backlog is empty.
    pub(crate) fn take_caught_up<S: Copy>(
        &mut self,
        deferred: &DeferredInput,
        connections: &mut Connections<S>,
        host: &mut impl Host<Socket = S>,
    ) -> Vec<(CellId, ConnectionId)> {
        let mut caught_up = Vec::new();
        self.awaited.retain(|&id, &mut (cell, position)| {
            if !connections.is_open(id) {
                return false;
            }
            let has_unread =
                connections.socket(id).is_some_and(|socket| host.received_bytes(socket) < position);
            let is_behind = has_unread || deferred.has_bytes(id);
            if !is_behind {
                caught_up.push((cell, id));
            }
            is_behind
        });
        caught_up
    }
}
