//! The newest lineage of a cell that a client has seen.

use std::sync::{Arc, Mutex, PoisonError};

use lockstep_wire::Lineage;

/// Shared by all links to one cell, because a link may first connect after the cell has been reformatted.
#[derive(Clone, Debug, Default)]
pub struct KnownLineage(Arc<Mutex<Lineage>>);

impl KnownLineage {
    /// Records a member's lineage, or returns the known one if the member's tokens may be lower.
    pub(super) fn advance(&self, found: Lineage) -> Result<(), Lineage> {
        if !found.is_bootstrapped() {
            // The member grants nothing yet.
            return Ok(());
        }
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !found.continues(*known) {
            return Err(*known);
        }
        *known = Lineage { epoch: found.epoch.max(known.epoch), ..found };
        Ok(())
    }
}
