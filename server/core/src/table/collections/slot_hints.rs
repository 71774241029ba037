//! A direct-mapped cache from mostly consecutive ids to slots.
//!
//! Searching an ordered map of many records costs several cache misses, and reading a hint costs one. A hint
//! can be absent or wrong, so the caller must check the record's id, and otherwise search the map. Hints
//! therefore never affect a result, and need not be removed.

/// The cache has at least this many hints per record, so that few ids share one.
const HINTS_PER_RECORD: usize = 4;
/// Bounds the memory, and the copy that growth causes.
const HINTS_MAX: usize = 1 << 19;

#[derive(Clone, Debug)]
pub(crate) struct SlotHints<S> {
    /// The length is a power of two.
    hints: Vec<Option<S>>,
}

impl<S: Copy> SlotHints<S> {
    pub(crate) fn new() -> SlotHints<S> {
        SlotHints { hints: vec![None] }
    }

    pub(crate) fn get(&self, id: u64) -> Option<S> {
        self.hints[self.position(id)]
    }

    /// Remembers the slot of a new record. `records` is their current number.
    pub(crate) fn insert(&mut self, id: u64, slot: S, records: usize) {
        if self.hints.len() < HINTS_MAX.min(records * HINTS_PER_RECORD) {
            // An id keeps its position, or moves to the same one in the second half.
            self.hints.extend_from_within(..);
        }
        let position = self.position(id);
        self.hints[position] = Some(slot);
    }

    fn position(&self, id: u64) -> usize {
        usize::try_from(id & (self.hints.len() as u64 - 1)).expect("less than the length")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_survive_growth() {
        let mut hints = SlotHints::new();
        let ids = 1_000..2_000;
        for (slot, id) in ids.clone().enumerate() {
            hints.insert(id, slot, slot + 1);
        }
        assert!(ids.enumerate().all(|(slot, id)| hints.get(id) == Some(slot)));
    }
}
