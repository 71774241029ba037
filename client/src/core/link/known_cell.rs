//! What the links to one cell have learned about it, and share with each other.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockstep_wire::{Lineage, NodeId, Term};

/// Shared by all links to one cell. A link may first connect after the cell has been reformatted, and a link that
/// expects no reply cannot notice that its member has gone silent.
#[derive(Clone, Debug, Default)]
pub struct KnownCell(Arc<Mutex<Knowledge>>);

#[derive(Debug, Default)]
struct Knowledge {
    /// The newest lineage that any link has seen.
    lineage: Lineage,
    /// The latest one within that lineage.
    succession: Option<Succession>,
}

/// A member that stopped responding while the cell elected another leader.
#[derive(Clone, Debug)]
pub(super) struct Succession {
    pub(super) silent: NodeId,
    /// The new leader's term.
    pub(super) term: Term,
    /// The new leader's client address.
    pub(super) leader_address: String,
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
        if found.bootstrap_id != known.lineage.bootstrap_id {
            // Terms are not comparable across a restore.
            known.succession = None;
        }
        known.lineage = Lineage { epoch: found.epoch.max(known.lineage.epoch), ..found };
        Ok(())
    }

    pub(super) fn record_succession(&self, succession: Succession) {
        self.lock().succession = Some(succession);
    }

    /// Returns the new leader's address if `member` went silent after it reported `term`.
    pub(super) fn successor_of(&self, member: NodeId, term: Term) -> Option<String> {
        let known = self.lock();
        let succession = known.succession.as_ref()?;
        (succession.silent == member && succession.term > term).then(|| succession.leader_address.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Knowledge> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
