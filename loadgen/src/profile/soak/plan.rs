//! Lock naming and progress counters shared by all soak clients. No two clients use the same name.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::engine::fleet::Routes;

#[derive(Debug, Default)]
pub(super) struct Counters {
    /// Acquires and releases that have succeeded.
    pub(super) writes: AtomicU64,
    /// Long-lived locks currently held.
    pub(super) held: AtomicU64,
    /// First acquires of a name.
    pub(super) names_new: AtomicU64,
    /// Repeat acquires of a name, each with a greater token.
    pub(super) names_reused: AtomicU64,
    /// Clients that have released all their locks.
    pub(super) clients_done: AtomicU64,
    pub(super) clients: AtomicU64,
    pub(super) failures: AtomicU64,
    /// Set when it is time to release the long-lived locks.
    pub(super) is_draining: AtomicBool,
}

impl Counters {
    pub(super) fn has_failed(&self) -> bool {
        self.failures.load(Ordering::Relaxed) > 0
    }

    /// Returns whether every client has released its long-lived locks.
    pub(super) fn is_drained(&self) -> bool {
        self.clients_done.load(Ordering::Relaxed) == self.clients.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
pub(super) struct Plan {
    /// Makes lock names unique to this run.
    pub(super) run_id: u64,
    pub(super) routes: Routes,
    pub(super) ttl_ms: u32,
    pub(super) clients: u32,
    pub(super) live: u32,
    pub(super) writes_target: u64,
    /// Reused names per client.
    pub(super) names_per_client: u32,
    pub(super) counters: Counters,
}

impl Plan {
    /// Returns the number of long-lived locks assigned to a client.
    pub(super) fn share(&self, client: u32) -> usize {
        let rest = u32::from(client < self.live % self.clients);
        (self.live / self.clients + rest) as usize
    }

    pub(super) fn name(&self, client: u32, kind: &str, number: u64) -> String {
        let namespace = self.routes.namespace(self.routes.cell_of(client));
        format!("/ls/{namespace}/{:016x}/{kind}-{client}-{number}", self.run_id)
    }

    /// Returns the index of the reused name for an even pair. Odd pairs use a fresh name.
    pub(super) fn reused_index(&self, pair: u64) -> Option<u32> {
        let index = u32::try_from(pair / 2 % u64::from(self.names_per_client)).expect("index fits in u32");
        pair.is_multiple_of(2).then_some(index)
    }

    pub(super) fn short_lived_name(&self, client: u32, pair: u64) -> String {
        match self.reused_index(pair) {
            Some(number) => self.name(client, "again", u64::from(number)),
            None => self.name(client, "new", pair / 2),
        }
    }

    pub(super) fn is_draining(&self) -> bool {
        self.counters.is_draining.load(Ordering::Relaxed)
    }

    pub(super) fn on_write(&self) {
        if self.counters.writes.fetch_add(1, Ordering::Relaxed) + 1 >= self.writes_target {
            self.counters.is_draining.store(true, Ordering::Relaxed);
        }
    }
}
