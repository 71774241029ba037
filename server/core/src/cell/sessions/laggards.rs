//! Holds back the sessions of the connections that a drain skipped (`docs/design/shard.md`).
//!
//! Invariants:
//! - A session is not expired or logged as silent while a connection that may carry its keep-alives has
//!   unhandled input from before it became overdue.
//! - Such a connection delays no other session, and its own only until that input is handled, however much
//!   more it sends.

use std::collections::BTreeMap;
use std::mem;

use super::timers::LeaseTime;
use crate::cell::Cell;
use crate::effect::{ConnectionId, Effect, Effects};
use crate::table::SessionSlot;

/// The open connections that have held back a session.
pub(crate) type Laggards = BTreeMap<ConnectionId, Laggard>;

#[derive(Debug, Default)]
pub(crate) struct Laggard {
    /// All input that arrived before this instant has been handled.
    drained_until: LeaseTime,
    /// The next value of `drained_until`, while an [`Effect::DrainSkipped`] is outstanding.
    draining_until: Option<LeaseTime>,
    /// The sessions that wait for that effect.
    parked: Vec<SessionSlot>,
}

impl Laggard {
    /// Requests the skipped input, unless an earlier request is outstanding.
    fn drain(&mut self, connection: ConnectionId, until: LeaseTime, fx: &mut Effects) {
        if self.draining_until.is_none() {
            self.draining_until = Some(until);
            fx.push(Effect::DrainSkipped { connection });
        }
    }
}

impl Cell {
    /// Parks the candidates that a keep-alive on one of the `skipped` connections could still save.
    pub(crate) fn park_undrained(&mut self, skipped: &[ConnectionId], fx: &mut Effects) {
        if skipped.is_empty() {
            return;
        }
        let is_skipped = |connection: &ConnectionId| skipped.binary_search(connection).is_ok();
        let (laggards, until) = (&mut self.leader_state.laggards, self.leases.collected_at());
        // Any proxy can renew a proxied session, so the slowest one decides.
        let proxies: Vec<_> = self.attachments.proxies().filter(is_skipped).collect();
        let drained_until = |proxy: &ConnectionId| laggards.get(proxy).map(|laggard| laggard.drained_until);
        let slowest_proxy = proxies.iter().copied().min_by_key(drained_until);
        let mut waits_for_proxies = false;
        self.leases.park_candidates(|slot, overdue_since| {
            let Some(session) = self.table.session_at(slot) else { return false };
            let attached = self.attachments.connection(session.id(), slot).filter(is_skipped);
            let proxy = slowest_proxy.filter(|_| session.is_proxied());
            for connection in attached.into_iter().chain(proxy) {
                let laggard = laggards.entry(connection).or_default();
                if laggard.drained_until <= overdue_since {
                    laggard.parked.push(slot);
                    laggard.drain(connection, until, fx);
                    waits_for_proxies |= proxy.is_some();
                    return true;
                }
            }
            false
        });
        // Draining them together avoids waiting for one after another.
        for proxy in proxies.into_iter().filter(|_| waits_for_proxies) {
            laggards.entry(proxy).or_default().drain(proxy, until, fx);
        }
    }

    /// Lets the next drain decide on a connection's parked sessions.
    pub(crate) fn on_caught_up(&mut self, connection: ConnectionId) {
        if let Some(laggard) = self.leader_state.laggards.get_mut(&connection)
            && let Some(until) = laggard.draining_until.take()
        {
            laggard.drained_until = until;
            self.leases.unpark(&mem::take(&mut laggard.parked));
        }
    }

    /// Releases the parked sessions of a closed connection.
    pub(crate) fn forget_laggard(&mut self, connection: ConnectionId) {
        if let Some(laggard) = self.leader_state.laggards.remove(&connection) {
            self.leases.unpark(&laggard.parked);
        }
    }
}
