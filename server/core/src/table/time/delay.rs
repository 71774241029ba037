//! Lock-delay and min-hold (`docs/reference/semantics.md`, section 14).
//!
//! A delay is a hold record without a session, lease or value. It blocks grants like the hold that left it.

use lockstep_wire::lease::HoldId;
use lockstep_wire::mutant;
use lockstep_wire::reply::EndReason;

use crate::table::outcome::{Outcome, Outcomes};
use crate::table::record::Hold;
use crate::table::state::Table;

impl Hold {
    pub(crate) fn is_delay(&self) -> bool {
        self.payload.terms().is_some_and(|terms| terms.delay_ends_ms.is_some())
    }
}

impl Table {
    /// Returns the end of the delay that `hold` would leave if it were removed now.
    pub(crate) fn delay_after(&self, hold: &Hold, reason: EndReason) -> Option<u64> {
        let terms = hold.payload.terms().filter(|terms| !terms.is_unconfirmed())?;
        let lock_delay_ms = match reason {
            EndReason::Cancelled => return None,
            EndReason::Released | EndReason::Closed => 0,
            EndReason::Expired | EndReason::Revoked | EndReason::MaxHold => terms.options.lock_delay_ms,
        };
        mutant!(LockDelayIgnored, lock_delay_ms = 0);
        let min_hold = terms.min_hold_ends_ms().filter(|ends_ms| *ends_ms > self.now_ms());
        min_hold.max((lock_delay_ms != 0).then(|| self.after(lock_delay_ms)))
    }

    /// Returns the end of a delay, or of the delay that a dead hold would leave.
    pub(crate) fn blocks_until(&self, hold: &Hold) -> Option<u64> {
        hold.payload.terms()?.delay_ends_ms.or_else(|| {
            mutant!(DeadHoldSkipsDelay, { return None });
            self.delay_after(hold, self.sessions[hold.session?].ended?)
        })
    }

    pub(crate) fn apply_clear_delay(&mut self, id: HoldId<'_>, out: &mut Outcomes) {
        let Some(delay) = self.hold_by_id(id).filter(|slot| self.holds[*slot].is_delay()) else {
            return out.push(Outcome::HoldNotFound);
        };
        let lock = self.remove_hold(delay).lock;
        out.push(Outcome::Done);
        self.promote_vacated(Some(lock), out);
    }
}
