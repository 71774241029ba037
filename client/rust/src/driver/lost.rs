//! The holds that outlast their loss, because they have a running block (see `api/block.rs`).
//!
//! Sessions do not expire during an outage, so the cell may still have a hold that has passed its local
//! deadline. To the application, that hold is lost for good. The core, however, is not told to release it
//! before its block ends, and renews its session like any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_client_core::{CallId, LossReason, SessionKey, Time};

use crate::driver::Driver;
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

    fn insert(&mut self, hold: LostHold, now: Time) {
        let empty = || LostSession { holds: BTreeMap::new(), warns_at: Time::NEVER };
        let session = self.0.entry(hold.session).or_insert_with(empty);
        session.holds.insert(hold.call, hold.state);
        session.warns_at = session.warns_at.min(now.plus_ms(WARNING_DELAY_MS));
    }

    /// Returns whether the hold was kept.
    fn remove(&mut self, call: CallId) -> bool {
        let was_kept = self.0.values_mut().any(|session| session.holds.remove(&call).is_some());
        self.0.retain(|_, session| !session.holds.is_empty());
        was_kept
    }
}

impl Driver {
    /// Handles [`Command::Expire`](crate::driver::handle::Command::Expire).
    pub(super) fn expire(&mut self, call: CallId, now: Time) {
        let is_within_max_hold = self.core.max_hold_deadline(call).is_some_and(|deadline| deadline > now);
        if !(is_within_max_hold && self.keep_lost(call)) {
            self.core.abandon(call, now);
            // Prefer the core's reason, if it has one.
            self.poll_core();
        }
        self.report_loss(call, LossReason::Unconfirmed);
    }

    /// Handles a loss that the core has reported. Only an unconfirmed hold may still exist in the cell.
    pub(super) fn on_hold_lost(&mut self, call: CallId, reason: LossReason) {
        if reason == LossReason::Unconfirmed {
            self.keep_lost(call);
        } else if self.lost.remove(call) {
            self.core.release(call, self.host.now());
        }
        self.report_loss(call, reason);
    }

    /// Keeps a hold that is about to be reported as lost, if it has a running block. Returns whether it has.
    fn keep_lost(&mut self, call: CallId) -> bool {
        let Some(hold) = self.holds.get(&call).filter(|hold| hold.state.runs.seal()) else { return false };
        let hold = LostHold { session: hold.session, call, state: Arc::clone(&hold.state) };
        self.lost.insert(hold, self.host.now());
        true
    }

    fn report_loss(&mut self, call: CallId, reason: LossReason) {
        if let Some(hold) = self.holds.remove(&call) {
            // No block may start from now on.
            hold.state.runs.seal();
            hold.notify(reason);
        }
    }

    /// Stops keeping a lost hold, and starts its lock-delay. Returns whether it was kept, in which case the
    /// caller must release it.
    pub(super) fn abandon_lost(&mut self, call: CallId, now: Time) -> bool {
        let was_kept = self.lost.remove(call);
        if was_kept {
            self.core.abandon(call, now);
        }
        was_kept
    }
}
