//! What the links to one cell have learned about it, and share with each other.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockstep_wire::{Lineage, NodeId};

use crate::core::time::Time;

/// Shared by all links to one cell. A link may first connect after the cell has been reformatted, and a link that
/// expects no reply cannot notice that its member has gone silent.
#[derive(Clone, Debug, Default)]
pub struct KnownCell(Arc<Mutex<Knowledge>>);

#[derive(Debug, Default)]
struct Knowledge {
    /// The newest lineage that any link has seen.
    lineage: Lineage,
    /// The member that a link last left for its silence, and when.
    silent: Option<(NodeId, Time)>,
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

    pub(super) fn record_silence(&self, member: NodeId, now: Time) {
        self.lock().silent = Some((member, now));
    }

    pub(super) fn went_silent_after(&self, member: NodeId, time: Time) -> bool {
        self.lock().silent.is_some_and(|(silent, at)| silent == member && at > time)
    }

    fn lock(&self) -> MutexGuard<'_, Knowledge> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
