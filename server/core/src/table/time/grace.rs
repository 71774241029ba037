//! The grace period of each namespace after a restore, and the lease lengths that size the next one
//! (`docs/reference/semantics.md`, section 5).
//!
//! Invariant: a lock in a grace period has no hold. It has a pending promotion, which is hidden from reaping.

use std::sync::Arc;

use lockstep_wire::cursor::Reader;
use lockstep_wire::limit::{GRACE_EXCEPTIONS_MAX, TTL_MS_MAX};
use lockstep_wire::policy::namespace_of;
use lockstep_wire::{DecodeResult, mutant};

use super::durations::Durations;
use super::timers::deadline;
use crate::table::digest::{self, Fact};
use crate::table::outcome::Outcome;
use crate::table::record::LockSlot;
use crate::table::state::{Candidate, Table};

#[derive(Clone, Debug, Default)]
pub(crate) struct Grace {
    /// The periods, which start at cell time 0. One that has ended is 0.
    pub(crate) periods: Durations,
    /// At least the longest lease or min-hold ever used, if that exceeds the longest session TTL.
    pub(crate) longest_leases: Durations,
}

impl Grace {
    fn is_empty(&self) -> bool {
        self.periods.is_zero() && self.longest_leases.is_zero()
    }

    pub(crate) fn fact(&self) -> u64 {
        if self.is_empty() {
            return 0;
        }
        digest::fact(Fact::Grace, &[self.periods.hash(), self.longest_leases.hash()])
    }

    /// Appends the body of the snapshot item.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        if !self.is_empty() {
            self.periods.put(out);
            self.longest_leases.put(out);
        }
    }

    pub(crate) fn read(item: &[u8]) -> DecodeResult<Grace> {
        if item.is_empty() {
            return Ok(Grace::default());
        }
        let reader = &mut Reader::new(item);
        let grace = Grace { periods: Durations::read(reader)?, longest_leases: Durations::read(reader)? };
        reader.finish()?;
        Ok(grace)
    }
}

/// Returns the cell time at which a period ends, unless it has ended.
fn end_of(period_ms: u32) -> Option<u64> {
    (period_ms > 0).then(|| deadline(0, period_ms))
}

impl Table {
    /// Returns whether any namespace is in its grace period, in which holders from before a restore may still
    /// consider their locks valid.
    pub fn in_grace_period(&self) -> bool {
        !self.grace.periods.is_zero()
    }

    /// Returns whether the namespace of the lock `name` is in its grace period.
    #[inline]
    pub(crate) fn is_lock_in_grace(&self, name: &str) -> bool {
        mutant!(GraceIgnoresNamespace, { return self.grace.periods.default_ms() > 0 });
        self.in_grace_period() && self.grace.periods.get(namespace_of(name)) > 0
    }

    /// Returns the remaining milliseconds of a namespace's grace period, or 0 outside it.
    pub fn grace_left_ms(&self, namespace: &str) -> u32 {
        self.period_left_ms(self.grace.periods.get(namespace))
    }

    /// Returns [`Table::grace_left_ms`] for every namespace.
    pub fn grace_left(&self) -> Durations {
        self.grace.periods.map(|period_ms| self.period_left_ms(period_ms))
    }

    pub(crate) fn period_left_ms(&self, period_ms: u32) -> u32 {
        self.displayed_left_ms(end_of(period_ms))
    }

    pub(super) fn next_grace_deadline_ms(&self) -> Option<u64> {
        self.grace.periods.values().filter_map(end_of).min()
    }

    pub(super) fn end_due_grace_periods(&mut self) {
        let now_ms = self.now_ms();
        mutant!(RestoreWithoutGracePeriod, now_ms = u64::MAX);
        if self.next_grace_deadline_ms().is_some_and(|ends_ms| ends_ms <= now_ms) {
            let periods = self.grace.periods.map(|ms| if deadline(0, ms) <= now_ms { 0 } else { ms });
            self.set_grace_periods(periods);
        }
    }

    /// Ends the grace period of one namespace, or of all if it is empty.
    pub(crate) fn apply_end_grace(&mut self, namespace: &str) -> Outcome {
        let mut periods = Durations::default();
        if !namespace.is_empty() {
            periods.clone_from(&self.grace.periods);
            periods.set(namespace, 0);
        }
        if periods.exceptions().len() > GRACE_EXCEPTIONS_MAX {
            return Outcome::TooManyGraceExceptions;
        }
        self.set_grace_periods(periods);
        Outcome::Done
    }

    fn set_grace_periods(&mut self, periods: Durations) {
        self.update_grace(|grace| grace.periods = periods);
        for namespace in self.pending_promotions.groups() {
            self.hide_promotions_in_grace(namespace);
        }
    }

    /// Hides or reveals the pending promotions of the namespace with this key. The result depends only on the
    /// state, even if two namespaces share a key.
    pub(crate) fn hide_promotions_in_grace(&mut self, namespace: u64) {
        if let Some((_, lock)) = self.pending_promotions.first(namespace) {
            let is_in_grace = self.is_lock_in_grace(&self.locks[*lock].name);
            self.pending_promotions.set_hidden(namespace, is_in_grace);
        }
    }

    /// Returns at least the longest lease or min-hold that each namespace has used, in this cell or before a
    /// restore. Those up to the longest session TTL count as 0, because every computed grace period covers
    /// them.
    pub fn longest_leases(&self) -> &Durations {
        &self.grace.longest_leases
    }

    /// Records the lease and min-hold of a new hold or wait.
    #[inline]
    pub(crate) fn observe_terms(&mut self, candidate: &Candidate) {
        if let Some(terms) = candidate.payload.terms() {
            let ttl_ms = terms.lease.as_ref().map_or(0, |lease| lease.ttl_ms);
            self.observe_lease(candidate.lock, ttl_ms.max(terms.options.min_hold_ms));
        }
    }

    pub(crate) fn observe_lease(&mut self, lock: LockSlot, ms: u32) {
        let name = &self.locks[lock].name;
        if ms > TTL_MS_MAX && ms > self.grace.longest_leases.get(namespace_of(name)) {
            let name = Arc::clone(name);
            self.update_grace(|grace| grace.longest_leases.set(namespace_of(&name), ms));
        }
    }
}
