//! Lock naming and progress counters shared by all soak clients. No two clients use the same name.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::workload::group::Connection;

#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Acquires and releases that have succeeded.
    pub(crate) writes: AtomicU64,
    /// Long-lived locks currently held.
    pub(crate) held: AtomicU64,
    /// First acquires of a name.
    pub(crate) names_new: AtomicU64,
    /// Repeat acquires of a name, each with a greater token.
    pub(crate) names_reused: AtomicU64,
    /// Clients that have released all their locks.
    pub(crate) clients_done: AtomicU64,
    pub(crate) failures: AtomicU64,
    /// Set when it is time to release the long-lived locks.
    pub(crate) is_draining: AtomicBool,
}

/// A copy of the [`Counters`] that the profile reports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) writes: u64,
    pub(crate) held: u64,
    pub(crate) names_new: u64,
    pub(crate) names_reused: u64,
    pub(crate) failures: u64,
    pub(crate) is_draining: bool,
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) clients: u32,
    pub(crate) live: u32,
    pub(crate) writes_target: u64,
    /// Reused names per client.
    pub(crate) names_per_client: u32,
    pub(crate) counters: Counters,
}

impl Plan {
    /// Returns the number of long-lived locks assigned to a client.
    pub(crate) fn share(&self, client: u32) -> usize {
        let rest = u32::from(client < self.live % self.clients);
        (self.live / self.clients + rest) as usize
    }

    /// Returns the index of the reused name for an even pair. Odd pairs use a fresh name.
    pub(crate) fn reused_index(&self, pair: u64) -> Option<u32> {
        let index = u32::try_from(pair / 2 % u64::from(self.names_per_client)).expect("index fits in u32");
        pair.is_multiple_of(2).then_some(index)
    }

    pub(crate) fn short_lived_name(&self, connection: &Connection, client: u32, pair: u64) -> String {
        match self.reused_index(pair) {
            Some(number) => connection.lock_name(format_args!("again-{client}-{number}")),
            None => connection.lock_name(format_args!("new-{client}-{}", pair / 2)),
        }
    }

    pub(crate) fn progress(&self) -> Progress {
        let Counters { writes, held, names_new, names_reused, failures, .. } = &self.counters;
        let [writes, held, names_new, names_reused, failures] =
            [writes, held, names_new, names_reused, failures].map(|counter| counter.load(Ordering::Relaxed));
        Progress { writes, held, names_new, names_reused, failures, is_draining: self.is_draining() }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.counters.failures.load(Ordering::Relaxed) > 0
    }

    /// Returns whether every client has released its long-lived locks.
    pub(crate) fn is_drained(&self) -> bool {
        self.counters.clients_done.load(Ordering::Relaxed) == u64::from(self.clients)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.counters.is_draining.load(Ordering::Relaxed)
    }

    pub(crate) fn on_write(&self) {
        if self.counters.writes.fetch_add(1, Ordering::Relaxed) + 1 >= self.writes_target {
            self.counters.is_draining.store(true, Ordering::Relaxed);
        }
    }
}
