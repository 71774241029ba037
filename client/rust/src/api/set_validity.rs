//! The remaining time and the release requests of several holds, without a visit to each of them.
//!
//! Invariant: until one of the holds ends, the earliest deadline is that of a witness.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::api::hold::Hold;

#[derive(Debug, Default)]
pub(super) struct SetValidity {
    /// For each session, the hold whose max-hold ends first.
    witnesses: Vec<Arc<Hold>>,
    /// Set before the end of any hold can be observed.
    is_ending: Arc<AtomicBool>,
    is_release_requested: Arc<AtomicBool>,
}

impl SetValidity {
    pub(super) fn new(holds: &[Arc<Hold>]) -> SetValidity {
        let is_ending = Arc::default();
        let is_release_requested = Arc::default();
        let mut witnesses = HashMap::new();
        for hold in holds {
            hold.state().end_flags.add(&is_ending);
            hold.state().release_request_flags.add(&is_release_requested);
            let witness = witnesses.entry(Arc::as_ptr(&hold.session().0)).or_insert(hold);
            if hold.max_hold_deadline() < witness.max_hold_deadline() {
                *witness = hold;
            }
        }
        SetValidity { witnesses: witnesses.into_values().cloned().collect(), is_ending, is_release_requested }
    }

    pub(super) fn is_release_requested(&self) -> bool {
        self.is_release_requested.load(Ordering::SeqCst)
    }

    /// Returns `None` if a hold may have ended, so that each must be checked.
    pub(super) fn remaining(&self) -> Option<Duration> {
        let remaining = self.witnesses.iter().map(|hold| hold.remaining()).min()?;
        (!remaining.is_zero() && !self.is_ending.load(Ordering::SeqCst)).then_some(remaining)
    }
}
