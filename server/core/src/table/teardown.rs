//! Incremental deallocation of a replaced table, in slices that do not stall the event loop.

use super::state::Table;

/// Number of entries removed from each map per slice.
pub(super) const ENTRIES_PER_SLICE: usize = 1_024;
const NODES_PER_SLICE: usize = 32;

impl Table {
    /// Frees a bounded part of a discarded table. Returns `true` if more remains.
    ///
    /// After the first call, the table may only be freed further or dropped.
    pub fn free_slice(&mut self) -> bool {
        self.abandon_snapshot();
        let mut has_more = self.free_garbage_slice();
        has_more |= self.sessions.free_page();
        has_more |= self.locks.free_page();
        has_more |= self.holds.free_page();
        has_more |= self.waits.free_page();
        for _ in 0..NODES_PER_SLICE {
            has_more |= self.locks_by_name.free_slice();
        }
        for _ in 0..ENTRIES_PER_SLICE {
            has_more |= self.usage.free_one();
            has_more |= self.sessions_by_id.pop_first().is_some();
            has_more |= self.sessions_by_nonce.pop_first().is_some();
            has_more |= self.reap_queue.free_one();
            has_more |= self.pending_promotions.free_one();
            has_more |= self.contention.free_one();
            has_more |= self.timers.free_one();
            has_more |= self.leases.pop_first().is_some();
            has_more |= self.delays_by_lock.pop_first().is_some();
            has_more |= self.ended_keys.free_one();
        }
        has_more
    }
}
