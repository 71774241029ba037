//! The lock-delay of locks that were acquired together.
//!
//! The loss of one lock interrupts the work under all of them, so each must keep its lock-delay.

use std::sync::{Arc, Mutex, Once, PoisonError, Weak};

use crate::api::hold::Hold;

/// Several locks that the application has received in one guard.
#[derive(Debug)]
pub(crate) struct HoldSet {
    holds: Vec<Arc<Hold>>,
    ended: Once,
}

impl HoldSet {
    /// Must precede the release of any lock. Only the first call counts, because a later one would mistake
    /// that release for a loss.
    pub(crate) fn end(&self) {
        self.ended.call_once(|| {
            if self.holds.iter().any(|hold| !hold.is_held()) {
                self.holds.iter().for_each(|hold| hold.keep_lock_delay());
            }
        });
    }
}

/// The sets of one client, which it ends before it closes their sessions.
#[derive(Debug, Default)]
pub(crate) struct HoldSets(Mutex<Vec<Weak<HoldSet>>>);

impl HoldSets {
    pub(crate) fn register(&self, holds: Vec<Arc<Hold>>) -> Arc<HoldSet> {
        let set = Arc::new(HoldSet { holds, ended: Once::new() });
        let mut sets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Amortizes the cost of removing dropped sets.
        if sets.len() == sets.capacity() {
            sets.retain(|set| set.strong_count() > 0);
            let live = sets.len();
            sets.reserve(live);
        }
        sets.push(Arc::downgrade(&set));
        set
    }

    pub(crate) fn end_all(&self) {
        let sets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sets.iter().filter_map(Weak::upgrade).for_each(|set| set.end());
    }
}
