//! Limits the attempts of a link that still has a connection (`docs/design/partial-faults.md`).
//!
//! The *budget* keeps the clients of a slow cell from burying it in handshakes. The *reserve* is the last
//! third of the time before a deadline. In it, the link tries every member, whatever its budget.

use std::ops::Range;

use lockstep_wire::rng::Rng;

use crate::time::Time;

/// The attempts in a full budget.
const ATTEMPTS: u64 = 3;
/// A link earns one attempt in this time.
const EARNING_MS: u64 = 60_000;

#[derive(Debug)]
pub(super) struct Budget {
    /// When the budget will be full again.
    full_at: Time,
    /// The earliest local deadline that depends on the link.
    pub(super) deadline: Option<Time>,
    /// The shortest TTL that has depended on the link.
    pub(super) ttl_ms: u32,
    /// Shortens the reserve, so that the clients of one member do not all dial at once.
    jitter_percent: u64,
}

impl Budget {
    pub(super) fn new(rng: &mut Rng) -> Budget {
        Budget { full_at: Time(0), deadline: None, ttl_ms: u32::MAX, jitter_percent: rng.below(20) }
    }

    /// When the budget next allows an attempt.
    pub(super) fn attempt_time(&self) -> Time {
        minus_ms(self.full_at, (ATTEMPTS - 1) * EARNING_MS)
    }

    /// Counts an attempt. An empty budget runs up no debt.
    pub(super) fn spend(&mut self, now: Time) {
        self.full_at = self.full_at.max(now).plus_ms(EARNING_MS).min(now.plus_ms(ATTEMPTS * EARNING_MS));
    }

    /// Takes back an attempt that has cost no handshake.
    pub(super) fn refund(&mut self) {
        self.full_at = minus_ms(self.full_at, EARNING_MS);
    }

    pub(super) fn refill(&mut self) {
        self.full_at = Time(0);
    }

    pub(super) fn reserve(&self) -> Option<Range<Time>> {
        let deadline = self.deadline?;
        Some(minus_ms(deadline, u64::from(self.ttl_ms / 3) * (100 - self.jitter_percent) / 100)..deadline)
    }
}

fn minus_ms(time: Time, ms: u64) -> Time {
    Time(time.0.saturating_sub(ms * 1_000_000))
}
