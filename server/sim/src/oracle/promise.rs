//! Checks the time limits of `docs/guide/leases.md` as applications see them.
//!
//! `timer` checks what the cell does with the requests that it gets. This oracle knows only what each
//! application asked of its client and what that reported, so it also detects a client that sends the wrong
//! request. All times are true times in ns.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::FencingToken;
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::request::Mode;

use super::once::RequestKey;
use super::{Verdict, violated};

/// The validity that a client states.
pub const VALIDITY: &str = "no rival is granted a lock before its holder's deadline (guide/leases.md)";
/// Lock-delay.
pub const LOCK_DELAY: &str = "a lost lock stays unavailable for its lock-delay (guide/leases.md)";
/// Min-hold.
pub const MIN_HOLD: &str = "a lock stays unavailable for its min-hold (guide/leases.md)";
/// Max-hold.
pub const MAX_HOLD: &str = "a holder's deadline is within its max-hold (guide/leases.md)";

const MS: u64 = 1_000_000;

/// The shortest true duration of `span` ns on a permitted clock.
pub fn at_least(span: u64) -> u64 {
    span - span.div_ceil(2_000)
}

/// A hold or lease, as its application knows it.
#[derive(Clone, Copy, Debug)]
pub struct Granted {
    /// The hold.
    pub id: RequestKey,
    /// Its token.
    pub token: FencingToken,
    /// Its mode.
    pub mode: Mode,
    /// Its semaphore slot.
    pub slot: u16,
    /// The options that the application chose.
    pub options: HoldOptions,
    /// When the application asked for it. The cell granted it later.
    pub requested_at: u64,
    /// When the application got it. The cell granted it earlier.
    pub reported_at: u64,
}

impl Granted {
    fn excludes(&self, later: &Granted) -> bool {
        let conflicts = match (self.mode, later.mode) {
            (Mode::Shared, Mode::Shared) => false,
            (Mode::Permits(_), Mode::Permits(_)) => self.slot == later.slot,
            (_, _) => true,
        };
        conflicts && self.token < later.token
    }

    /// Checks a stated deadline. `uncounted` is the time since the grant that the cell may not have counted.
    ///
    /// # Errors
    ///
    /// Fails if the deadline is after the max-hold.
    pub fn check_max_hold(&self, valid_until: u64, uncounted: u64) -> Verdict {
        let max_hold = u64::from(self.options.max_hold_ms) * MS;
        let end = self.reported_at + max_hold + max_hold.div_ceil(1_999) + uncounted;
        if max_hold > 0 && valid_until > end {
            return violated(MAX_HOLD, format!("{self:?} is valid for {} ns too long", valid_until - end));
        }
        Ok(())
    }
}

/// How an application ends its use of a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It releases the hold or closes its session in time, which waives the lock-delay.
    Released,
    /// It cancels the acquire, which also waives the min-hold.
    Cancelled,
    /// It gives the hold up at this time, and its writes may still be in flight.
    Abandoned(u64),
}

#[derive(Debug)]
struct Promise {
    hold: Granted,
    /// `None` after a release.
    valid_until: Option<u64>,
}

impl Promise {
    /// The rule that keeps rivals out at `now`, if any.
    fn rule_at(&self, now: u64) -> Option<&'static str> {
        let HoldOptions { lock_delay_ms, min_hold_ms, .. } = self.hold.options;
        let is_within = |start: u64, ms: u32| now < start + at_least(u64::from(ms) * MS);
        match self.valid_until {
            Some(until) if now < until => Some(VALIDITY),
            Some(until) if is_within(until, lock_delay_ms) => Some(LOCK_DELAY),
            Some(_) | None => is_within(self.hold.requested_at, min_hold_ms).then_some(MIN_HOLD),
        }
    }
}

/// The promises that the applications of one cell rely on.
#[derive(Debug, Default)]
pub struct Promises {
    by_name: BTreeMap<String, Vec<Promise>>,
    /// The holds whose delay an operator has cleared.
    cleared: BTreeSet<RequestKey>,
}

impl Promises {
    fn find(&mut self, name: &str, hold: &Granted) -> Option<&mut Promise> {
        let promises = self.by_name.get_mut(name)?;
        promises.iter_mut().find(|promise| promise.hold.id == hold.id && promise.hold.token == hold.token)
    }

    /// Records that a client has reported to its application that a hold is valid until `until`.
    pub fn on_valid(&mut self, name: &str, hold: &Granted, until: u64) {
        let valid_until = Some(until);
        if let Some(promise) = self.find(name, hold) {
            promise.valid_until = promise.valid_until.max(valid_until);
        } else {
            self.by_name.entry(name.to_owned()).or_default().push(Promise { hold: *hold, valid_until });
        }
    }

    /// Records that an application has ended a hold.
    pub fn on_ended(&mut self, name: &str, hold: &Granted, ending: Ending) {
        let Some(promise) = self.find(name, hold) else { return };
        promise.valid_until = match ending {
            Ending::Released | Ending::Cancelled => None,
            Ending::Abandoned(at) => promise.valid_until.min(Some(at)),
        };
        if ending == Ending::Cancelled {
            promise.hold.options = HoldOptions::NONE;
        }
    }

    /// Records that an operator has cleared a hold's delay.
    pub fn on_cleared(&mut self, id: RequestKey) {
        self.cleared.insert(id);
    }

    /// Checks a grant that has just been reported.
    ///
    /// # Errors
    ///
    /// Fails if the grant breaks a promise to an earlier holder.
    pub fn on_granted(
        &mut self,
        name: &str,
        new: &Granted,
        is_revoked: impl Fn(&Granted) -> bool,
    ) -> Verdict {
        let Some(promises) = self.by_name.get_mut(name) else { return Ok(()) };
        let now = new.reported_at;
        promises.retain(|promise| promise.rule_at(now).is_some() && !self.cleared.contains(&promise.hold.id));
        for promise in promises.iter_mut().filter(|promise| promise.hold.excludes(new)) {
            if is_revoked(&promise.hold) {
                // Its application cannot know when the hold ended.
                promise.valid_until = promise.valid_until.min(Some(promise.hold.requested_at));
            }
            if let Some(rule) = promise.rule_at(now) {
                return violated(rule, format!("{name} goes to {new:?}, despite {promise:?}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{RequestId, SessionId};

    use super::*;

    fn granted(number: u64, at_ms: u64) -> Granted {
        Granted {
            id: (SessionId(number), RequestId(1)),
            token: FencingToken(number),
            mode: Mode::Exclusive,
            slot: 0,
            options: HoldOptions { lock_delay_ms: 500, max_hold_ms: 2_000, min_hold_ms: 100 },
            requested_at: at_ms * MS,
            reported_at: at_ms * MS,
        }
    }

    #[test]
    fn rival_waits_for_each_promise_that_was_not_waived() {
        for (ending, rival_at_ms, rule) in [
            (None, 999, Some(VALIDITY)),
            (None, 1_499, Some(LOCK_DELAY)),
            (None, 1_500, None),
            (Some(Ending::Abandoned(200 * MS)), 699, Some(LOCK_DELAY)),
            (Some(Ending::Abandoned(200 * MS)), 700, None),
            (Some(Ending::Released), 99, Some(MIN_HOLD)),
            (Some(Ending::Released), 100, None),
            (Some(Ending::Cancelled), 1, None),
        ] {
            let mut promises = Promises::default();
            promises.on_valid("a", &granted(1, 0), 1_000 * MS);
            if let Some(ending) = ending {
                promises.on_ended("a", &granted(1, 0), ending);
            }
            let verdict = promises.on_granted("a", &granted(2, rival_at_ms), |_| false);
            assert_eq!(verdict.err().map(|violation| violation.rule), rule, "{ending:?} {rival_at_ms}");
        }
    }

    #[test]
    fn only_uncounted_time_extends_a_max_hold() {
        assert!(granted(1, 0).check_max_hold(2_100 * MS, 0).is_err());
        assert!(granted(1, 0).check_max_hold(2_100 * MS, 100 * MS).is_ok());
    }
}
