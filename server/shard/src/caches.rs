//! Divides a shard's cache memory between its cells (`docs/design/shard.md`).
//!
//! Shares are max-min fair: every cell can have an equal share, and may also use what the others leave free.

use std::collections::BTreeMap;

use lockstep_core::{CacheBytes, Cell};
use lockstep_wire::CellId;

/// Cache memory for all cells of a shard.
pub(crate) const CACHE_BUDGET: CacheBytes = CacheBytes { log: 16 << 20, history: 16 << 20 };

/// Updates each cell's cache limits from the current usage.
pub(crate) fn share_caches(cells: &mut BTreeMap<CellId, Cell>, budget: CacheBytes) {
    let used = || cells.values().map(Cell::cache_bytes);
    let limits = CacheBytes {
        log: fair_limit(used().map(|used| used.log).collect(), budget.log),
        history: fair_limit(used().map(|used| used.history).collect(), budget.history),
    };
    cells.values_mut().for_each(|cell| cell.limit_caches(limits));
}

/// The highest common limit at which the total fits in `budget`, even if the largest user grows to that
/// limit.
fn fair_limit(mut used: Vec<usize>, mut budget: usize) -> usize {
    used.sort_unstable();
    let mut limit = budget;
    for (position, bytes) in used.iter().enumerate() {
        limit = budget / (used.len() - position);
        if *bytes >= limit {
            break;
        }
        budget -= bytes;
    }
    limit
}
