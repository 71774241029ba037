//! The choice of locks in a soak, and the counters that its clients share. No two clients use the same name.
//!
//! Each client first acquires its share of the long-lived locks. It then acquires and releases short-lived
//! locks, alternating between a reused name and a fresh one. A reused name's token must increase, even though
//! the server dropped the lock's record in between. At the write or time limit the client releases the
//! long-lived locks, all of which it must still hold.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::connection::Connection;
use super::{Lock, Usage};
use crate::measure::NameIndex;

#[derive(Debug, Default)]
pub(crate) struct Soak {
    /// The number of long-lived locks.
    pub(crate) live: u32,
    pub(crate) writes_target: u64,
    /// Reused names per client.
    pub(crate) names_per_client: u32,
    /// Acquires and releases that have succeeded.
    pub(crate) writes: AtomicU64,
    /// Long-lived locks currently held.
    pub(crate) held: AtomicU64,
    /// Grants of fresh names.
    pub(crate) fresh: AtomicU64,
    /// Clients that have released all their locks.
    pub(crate) clients_done: AtomicU64,
    /// Set when it is time to release the long-lived locks.
    pub(crate) is_winding_down: AtomicBool,
}

impl Soak {
    /// Chooses the next lock of a client that holds `held` long-lived locks and has completed `pairs` pairs.
    pub(super) fn choose(&self, connection: &Connection, client: u32, held: usize, pairs: u64) -> Lock {
        let clients = connection.group.clients;
        let share = self.live / clients + u32::from(client < self.live % clients);
        if held < share as usize {
            let name = connection.lock_name(format_args!("long-lived-{client}-{held}"));
            Lock { name, usage: Usage::LongLived }
        } else if pairs.is_multiple_of(2) {
            let number =
                u32::try_from(pairs / 2 % u64::from(self.names_per_client)).expect("index fits in u32");
            let name = connection.lock_name(format_args!("again-{client}-{number}"));
            Lock { name, usage: Usage::Repeated(NameIndex(client * self.names_per_client + number)) }
        } else {
            Lock {
                name: connection.lock_name(format_args!("new-{client}-{}", pairs / 2)),
                usage: Usage::Once,
            }
        }
    }

    /// Returns whether all clients have released their long-lived locks.
    pub(crate) fn has_wound_down(&self, clients: u32) -> bool {
        self.clients_done.load(Ordering::Relaxed) == u64::from(clients)
    }

    pub(super) fn on_granted(&self, usage: Usage) {
        if usage == Usage::LongLived {
            self.held.fetch_add(1, Ordering::Relaxed);
        } else if usage == Usage::Once {
            self.fresh.fetch_add(1, Ordering::Relaxed);
        }
        self.on_write();
    }

    pub(super) fn on_released(&self, usage: Usage) {
        if usage == Usage::LongLived {
            self.held.fetch_sub(1, Ordering::Relaxed);
        }
        self.on_write();
    }

    fn on_write(&self) {
        if self.writes.fetch_add(1, Ordering::Relaxed) + 1 >= self.writes_target {
            self.is_winding_down.store(true, Ordering::Relaxed);
        }
    }
}
