//! An iterator adapter that prefetches locks for the snapshot writer, preserving their order.
//!
//! A lock, its hold and the hold's value are separate allocations. Sequential cache misses on them would
//! dominate the cost of a slice, so they are touched in batches. Only the first hold is prefetched, and only
//! for locks that the writer will encode.

use std::hint::black_box;

use crate::table::record::LockSlot;
use crate::table::state::Table;

/// Number of locks or lock copies prefetched per batch.
///
/// Chosen so that the batch allocation exceeds 1 KiB, which makes glibc's allocator consolidate small freed
/// chunks. That is cheap when done in every slice, but takes 0.9 ms when done once per snapshot of a million
/// locks.
pub(super) const PREFETCH_LOCKS: usize = 64;

pub(super) struct PrefetchIter<'a, I> {
    table: &'a Table,
    /// See [`Session::copied_for`](crate::table::record::Session::copied_for).
    generation: u64,
    locks: I,
    batch: Vec<(&'a str, LockSlot)>,
    /// Number of elements of `batch` already returned.
    yielded: usize,
}

impl<'a, I: Iterator<Item = (&'a str, &'a LockSlot)>> PrefetchIter<'a, I> {
    pub(super) fn new(table: &'a Table, generation: u64, locks: I) -> PrefetchIter<'a, I> {
        PrefetchIter { table, generation, locks, batch: Vec::with_capacity(PREFETCH_LOCKS), yielded: 0 }
    }

    fn refill(&mut self) {
        self.batch.clear();
        self.yielded = 0;
        self.batch.extend(self.locks.by_ref().take(PREFETCH_LOCKS).map(|(name, slot)| (name, *slot)));
        // Each pass follows one more level of pointers for the whole batch.
        let table = self.table;
        let locks = || self.batch.iter().map(|(_, slot)| &table.locks[*slot]);
        let to_write = || locks().filter(|lock| lock.copied_for != self.generation);
        let holds = || to_write().filter_map(|lock| lock.holds.first()).map(|hold| &table.holds[hold]);
        black_box(locks().fold(0, |sink, lock| sink ^ lock.copied_for));
        black_box(holds().fold(0, |sink, hold| sink ^ hold.token.0));
        black_box(holds().filter_map(|hold| hold.payload.value().first()).fold(0, |sink, byte| sink ^ byte));
    }
}

impl<'a, I: Iterator<Item = (&'a str, &'a LockSlot)>> Iterator for PrefetchIter<'a, I> {
    type Item = (&'a str, LockSlot);

    fn next(&mut self) -> Option<(&'a str, LockSlot)> {
        if self.yielded == self.batch.len() {
            self.refill();
        }
        let next = self.batch.get(self.yielded).copied();
        self.yielded += usize::from(next.is_some());
        next
    }
}
