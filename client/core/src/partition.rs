//! Dividing partitions among the workers of a pool (see `docs/design/partitions.md`).
//!
//! A [`Pool`] derives each worker's quota from a watch, and a [`Balancer`] moves one worker towards its
//! quota. Only the pool's semaphore excludes, so a stale quota never gives a partition two owners.

mod balancer;
mod pool;
#[cfg(test)]
mod tests;

pub use self::balancer::{Backoff, Balancer, ClaimId, Departure, Step};
pub use self::pool::{Assignment, MemberValue, Pool, WorkerInfo, WorkerState};

/// The most partitions in a pool. One session must be able to hold them all.
pub const PARTITIONS_MAX: u32 = 1_000;

/// The longest id of a worker.
pub const ID_BYTES_MAX: usize = 255;

/// Maps a key to one of `count` partitions. `count` must not be zero.
pub fn index_of(key: &[u8], count: u32) -> u32 {
    crc32fast::hash(key) % count
}
