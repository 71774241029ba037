//! The holds that outlast the close of their client, because they have a running block (see `api/block.rs`).

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client_core::{CallId, Outcome, SessionKey};

use crate::driver::operation::ReplySender;

/// The kept holds of each session, and the closes that wait for them.
#[derive(Default)]
pub(super) struct Kept {
    pub(super) holds: BTreeMap<SessionKey, BTreeSet<CallId>>,
    /// Whether there ever was one.
    pub(super) was_used: bool,
    /// Dropped when no session remains.
    pub(super) closers: Vec<ReplySender<Outcome>>,
}

impl Kept {
    pub(super) fn contains(&self, call: CallId) -> bool {
        self.holds.values().any(|calls| calls.contains(&call))
    }

    pub(super) fn insert(&mut self, session: SessionKey, call: CallId) {
        self.holds.entry(session).or_default().insert(call);
        self.was_used = true;
    }

    pub(super) fn forget(&mut self, session: SessionKey) {
        self.holds.remove(&session);
    }
}
