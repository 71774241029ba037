//! What the links to one cell have learned about it, and share with each other.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockstep_wire::Lineage;

/// Shared by all links to one cell. A link may first connect after the cell has been reformatted, and a link
/// that expects no reply cannot notice that its member has gone silent.
#[derive(Clone, Debug, Default)]
pub struct KnownCell(Arc<Mutex<Knowledge>>);

#[derive(Debug, Default)]
struct Knowledge {
    /// The newest lineage that any link has seen.
    lineage: Lineage,
    /// Counts the late replies and resets. After each, the other links test their connections too.
    alarms: u64,
}

impl KnownCell {
    /// Records a member's lineage, or returns the known one if the member's tokens may be lower.
    pub(super) fn advance_lineage(&self, found: Lineage) -> Result<(), Lineage> {
        if !found.is_bootstrapped() {
            // The member grants nothing yet.
            return Ok(());
        }
        let mut known = self.lock();
        if !found.continues(known.lineage) {
            return Err(known.lineage);
        }
        known.lineage = Lineage { epoch: found.epoch.max(known.lineage.epoch), ..found };
        Ok(())
    }

    /// Returns the new number of alarms.
    pub(super) fn raise_alarm(&self) -> u64 {
        let mut known = self.lock();
        known.alarms += 1;
        known.alarms
    }

    pub(super) fn alarms(&self) -> u64 {
        self.lock().alarms
    }

    fn lock(&self) -> MutexGuard<'_, Knowledge> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
