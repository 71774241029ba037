//! Holds back the sessions of the connections that a barrier skipped (`docs/design/shard.md`).
//!
//! Invariants:
//! - A session is not expired or logged as silent while a connection that may carry its keep-alives has
//!   unhandled input from before it became overdue.
//! - Such a connection delays no other session, and its own only until that input is handled, however much
//!   more it sends.

use std::mem;

use super::attachments::Attachments;
use super::timers::{SessionTimers, TimerInstant};
use crate::effect::{ConnectionId, Effect, Effects};
use crate::table::{SessionSlot, Table};

/// An open connection that has held back a session.
#[derive(Debug, Default)]
pub(super) struct Laggard {
    /// All input that arrived before this instant has been handled.
    handled_until: TimerInstant,
    /// The next value of `handled_until`, while an [`Effect::AwaitSkipped`] is outstanding.
    awaited_until: Option<TimerInstant>,
    /// The sessions that wait for that effect.
    parked: Vec<SessionSlot>,
}

impl Laggard {
    /// Requests the skipped input, unless an earlier request is outstanding.
    fn await_input(&mut self, connection: ConnectionId, until: TimerInstant, fx: &mut Effects) {
        if self.awaited_until.is_none() {
            self.awaited_until = Some(until);
            fx.push(Effect::AwaitSkipped { connection });
        }
    }
}

impl SessionTimers {
    /// Parks the candidates that a keep-alive on one of the `skipped` connections could still save.
    pub(crate) fn park_skipped(
        &mut self,
        skipped: &[ConnectionId],
        table: &Table,
        attachments: &Attachments,
        fx: &mut Effects,
    ) {
        if skipped.is_empty() {
            return;
        }
        let is_skipped = |connection: &ConnectionId| skipped.binary_search(connection).is_ok();
        let mut laggards = mem::take(&mut self.laggards);
        let until = self.collected_at();
        // Any proxy can renew a proxied session, so the slowest one decides.
        let proxies: Vec<_> = attachments.proxies().filter(is_skipped).collect();
        let handled_until = |proxy: &ConnectionId| laggards.get(proxy).map(|laggard| laggard.handled_until);
        let slowest_proxy = proxies.iter().copied().min_by_key(handled_until);
        let mut waits_for_proxies = false;
        self.park_candidates(|slot, overdue_since| {
            let Some(session) = table.session_at(slot) else { return false };
            let attached = attachments.connection(session.id(), slot).filter(is_skipped);
            let proxy = slowest_proxy.filter(|_| session.is_proxied());
            for connection in attached.into_iter().chain(proxy) {
                let laggard = laggards.entry(connection).or_default();
                if laggard.handled_until <= overdue_since {
                    laggard.parked.push(slot);
                    laggard.await_input(connection, until, fx);
                    waits_for_proxies |= proxy.is_some();
                    return true;
                }
            }
            false
        });
        // Awaiting them together avoids waiting for one after another.
        for proxy in proxies.into_iter().filter(|_| waits_for_proxies) {
            laggards.entry(proxy).or_default().await_input(proxy, until, fx);
        }
        self.laggards = laggards;
    }

    /// Lets the next barrier decide on a connection's parked sessions.
    pub(crate) fn on_caught_up(&mut self, connection: ConnectionId) {
        if let Some(laggard) = self.laggards.get_mut(&connection)
            && let Some(until) = laggard.awaited_until.take()
        {
            laggard.handled_until = until;
            let parked = mem::take(&mut laggard.parked);
            self.unpark(&parked);
        }
    }

    /// Releases the parked sessions of a closed connection.
    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        if let Some(laggard) = self.laggards.remove(&connection) {
            self.unpark(&laggard.parked);
        }
    }
}
