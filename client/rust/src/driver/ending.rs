//! How a driver ends the holds that the application has not released: at a close, or after their loss.

use std::collections::BTreeSet;
use std::sync::Arc;

use lockstep_client_core::{CallId, Condition, Failure, LossReason, Outcome, SessionKey, Time};
use tokio::sync::oneshot;

use crate::driver::handle::{CloseMode, PendingClose};
use crate::driver::lost::LostHold;
use crate::driver::operation::ReplySender;
use crate::driver::state::HoldState;
use crate::driver::{CLOSED, Driver, PendingCall, confirm_release};

/// Closing a client. To the application, every session, hold and wait ends at once. The core, however, keeps each
/// hold that has a running block, and renews its session. Only the end of that block releases it.
impl Driver {
    pub(super) fn close_all(&mut self, mode: CloseMode) -> PendingClose {
        // Afterwards, the driver knows of every grant that the core has.
        self.poll_core();
        self.watches.close(&mut self.core, self.host.now());
        self.is_closed = true;
        self.spare = None;
        // Invalidate the guards first. Work that is too late to keep its lock then sees that it has none.
        for state in self.sessions.values() {
            state.publish_lease(None, None);
        }
        let mut sessions: BTreeSet<_> = self.sessions.keys().copied().collect();
        let mut kept = Vec::new();
        match mode {
            CloseMode::AfterBlocks => kept = self.keep_blocks(),
            CloseMode::Now => {
                sessions.extend(std::mem::take(&mut self.kept.holds).into_keys());
                for LostHold { call, .. } in self.lost.holds() {
                    self.abandon_lost(call, self.host.now());
                    self.release(call, self.host.now());
                }
            }
        }
        self.end_other_holds();
        let mut confirmations = Vec::new();
        let mut confirmation = || {
            let (reply, confirmation) = oneshot::channel();
            confirmations.push(confirmation);
            reply
        };
        for session in sessions {
            if self.kept.holds.contains_key(&session) {
                self.retire(session);
            } else {
                self.close(session, Some(confirmation()));
            }
        }
        // The next command may be a release, which would otherwise mistake the close for a loss.
        self.poll_core();
        self.closers.push(confirmation());
        if self.kept.was_used {
            self.kept.closers.push(confirmation());
        }
        PendingClose { confirmations, kept }
    }

    /// Returns the holds that it has kept.
    fn keep_blocks(&mut self) -> Vec<Arc<HoldState>> {
        let mut kept = Vec::new();
        // The end of their blocks is still to come, because it would have removed them.
        for LostHold { session, call, state } in self.lost.holds() {
            if self.sessions.contains_key(&session) {
                self.kept.insert(session, call);
                kept.push(state);
            }
        }
        for call in self.holds.sorted_keys() {
            if let Some(hold) = self.holds.get(&call)
                && self.sessions.contains_key(&hold.session)
                && hold.state.blocks.seal()
            {
                hold.stop_work();
                self.kept.insert(hold.session, call);
                kept.push(Arc::clone(&hold.state));
            }
        }
        kept
    }

    /// Ends the holds that cannot be left to the close of their session: those whose session is kept, and
    /// those whose lock-delay it would cancel.
    fn end_other_holds(&mut self) {
        for call in self.holds.sorted_keys() {
            let Some(hold) = self.holds.get(&call) else { continue };
            let kept = self.kept.holds.get(&hold.session);
            if kept.map_or(hold.keeps_lock_delay(), |calls| !calls.contains(&call)) {
                hold.stop_work();
                self.release(call, self.host.now());
            }
        }
    }

    /// Ends a kept session for the application, and cancels its acquires.
    fn retire(&mut self, session: SessionKey) {
        if let Some(state) = self.sessions.remove(&session) {
            state.set_condition(Condition::Ended(CLOSED));
        }
        for call in self.pending.sorted_keys() {
            if let Some(PendingCall::Acquire { acquire, .. }) = self.pending.get(&call)
                && acquire.session.state.key() == session
            {
                self.core.cancel(call, self.host.now());
                self.finish(call, Outcome::Failed(Failure::SessionEnded(CLOSED)));
            }
        }
    }

    /// Releases a kept hold. After a close, this also closes its session if it was the last one there.
    pub(super) fn end_block(
        &mut self,
        session: SessionKey,
        call: CallId,
        mut reply: Option<ReplySender<Outcome>>,
    ) {
        let now = self.host.now();
        let was_lost = self.abandon_lost(call, now);
        let was_closed = self.kept.holds.get_mut(&session).is_some_and(|calls| calls.remove(&call));
        if !was_lost && !was_closed {
            return confirm_release(reply);
        }
        // A block that has lost its lock does not wait for the end of the outage.
        if was_lost && self.core.session_safe_until(session).is_none_or(|deadline| deadline <= now) {
            confirm_release(reply.take());
        }
        // The release comes first, because a session that owes a lock-delay is left to expire.
        let release = self.release(call, now);
        if was_closed && self.kept.holds[&session].is_empty() {
            self.close(session, reply);
        } else {
            self.register_reply(release, reply, "releasing a lock after its block");
        }
    }

    /// Reports that the close has finished, if it has.
    pub(super) fn poll_close(&mut self) {
        if !self.core.has_lease_calls() {
            self.closers.clear();
        }
        if self.kept.holds.is_empty() && !self.core.has_sessions() {
            self.kept.closers.clear();
        }
    }
}

/// Losing a hold. A running block keeps it too, if the cell may still have it.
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
    fn abandon_lost(&mut self, call: CallId, now: Time) -> bool {
        let was_kept = self.lost.remove(call);
        if was_kept {
            self.core.abandon(call, now);
        }
        was_kept
    }
}
