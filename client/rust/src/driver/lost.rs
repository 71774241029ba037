//! The holds that outlast their loss, because they have a running block (see `api/block.rs`).
//!
//! Sessions do not expire during an outage, so the cell may still have a hold that has passed its local
//! deadline. To the application, that hold is lost for good. The core, however, is not told to release it
//! before its block ends, and renews its session like any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_client_core::{CallId, SessionKey, Time};

use crate::driver::state::{HoldState, first_names};
use crate::runtime::log::log;

/// A lost lock that is kept for longer is logged.
const WARNING_DELAY_MS: u64 = 10_000;

/// The lost holds that are kept, by session.
#[derive(Default)]
pub(super) struct Lost(BTreeMap<SessionKey, LostSession>);

struct LostSession {
    /// Never empty.
    holds: BTreeMap<CallId, Arc<HoldState>>,
    /// [`Time::NEVER`] after the warning, until another hold is lost.
    warns_at: Time,
}

/// One entry of [`Lost`].
pub(super) struct LostHold {
    pub(super) session: SessionKey,
    pub(super) call: CallId,
    pub(super) state: Arc<HoldState>,
}

impl Lost {
    pub(super) fn contains(&self, call: CallId) -> bool {
        self.0.values().any(|session| session.holds.contains_key(&call))
    }

    pub(super) fn holds(&self) -> Vec<LostHold> {
        let mut holds = Vec::new();
        for (&session, lost) in &self.0 {
            holds.extend(lost.holds.iter().map(|(&call, it)| LostHold {
                session,
                call,
                state: Arc::clone(it),
            }));
        }
        holds
    }

    pub(super) fn next_warning(&self) -> Time {
        self.0.values().map(|session| session.warns_at).min().unwrap_or(Time::NEVER)
    }

    pub(super) fn log_overdue(&mut self, now: Time) {
        for session in self.0.values_mut().filter(|session| session.warns_at <= now) {
            session.warns_at = Time::NEVER;
            log!(
                WARN, locks = first_names(session.holds.values());
                "lost lock is still kept after 10 s, unless the cluster has expired it; its work has not ended"
            );
        }
    }

    pub(super) fn insert(&mut self, hold: LostHold, now: Time) {
        let empty = || LostSession { holds: BTreeMap::new(), warns_at: Time::NEVER };
        let session = self.0.entry(hold.session).or_insert_with(empty);
        session.holds.insert(hold.call, hold.state);
        session.warns_at = session.warns_at.min(now.plus_ms(WARNING_DELAY_MS));
    }

    /// Returns whether the hold was kept.
    pub(super) fn remove(&mut self, call: CallId) -> bool {
        let was_kept = self.0.values_mut().any(|session| session.holds.remove(&call).is_some());
        self.0.retain(|_, session| !session.holds.is_empty());
        was_kept
    }
}
