//! A replica's memory use, for its shard's budgets and metrics.

use super::Cell;

/// The sizes or limits of a replica's caches, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheBytes {
    /// Log entries kept for followers.
    pub log: usize,
    /// Changes kept for watchers.
    pub history: usize,
}

/// Estimated memory use, and the limit at which requests for more are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// Bytes in use.
    pub bytes: usize,
    /// The limit.
    pub bytes_max: usize,
}

impl Cell {
    /// The memory of the replicated state.
    pub fn state_memory(&self) -> MemoryUse {
        MemoryUse { bytes: self.table.memory_bytes(), bytes_max: self.config.state_bytes_max }
    }

    /// The memory of the registered watches.
    pub fn watch_memory(&self) -> MemoryUse {
        let bytes_max = self.config.watch_limits.node_bytes_max / usize::from(self.config.cells);
        MemoryUse { bytes: self.watches.registered_bytes(), bytes_max }
    }

    /// The current sizes of the caches.
    pub fn cache_bytes(&self) -> CacheBytes {
        CacheBytes { log: self.raft.cached_bytes(), history: self.watches.history_bytes() }
    }

    /// Limits the caches to at most their configured sizes. The log cache shrinks at the end of the iteration.
    pub fn limit_caches(&mut self, limits: CacheBytes) {
        self.raft.limit_cache(limits.log.min(self.config.cache_bytes_max));
        self.watches.limit_history(limits.history.min(self.config.watch_limits.history_bytes_max));
    }
}
