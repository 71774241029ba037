//! Checks that a client gets `TIMED_OUT` only after the timeout of at least one of its sends has elapsed.
//!
//! `timer` checks both bounds against the committed log.

use std::collections::BTreeMap;

use super::once::RequestKey;
use super::{Verdict, violated};

const MS: u64 = 1_000_000;
/// Allowance for clock rounding, on top of drift, in ns.
const EARLY_MAX: u64 = MS;

/// Tracks the waits of one cell.
#[derive(Debug, Default)]
pub struct Waits {
    /// The earliest time at which each acquire may time out.
    earliest: BTreeMap<RequestKey, u64>,
}

impl Waits {
    /// Records a send or retry of an acquire.
    pub fn on_sent(&mut self, request: RequestKey, wait_ms: u32, now: u64) {
        let wait = u64::from(wait_ms) * MS;
        let earliest = (now + wait).saturating_sub(wait / 1_000 + EARLY_MAX);
        let known = self.earliest.entry(request).or_insert(earliest);
        *known = earliest.min(*known);
    }

    /// Checks a `TIMED_OUT` reply.
    ///
    /// # Errors
    ///
    /// Fails if the timeout has not elapsed.
    pub fn on_timed_out(&self, request: RequestKey, now: u64) -> Verdict {
        match self.earliest.get(&request) {
            Some(earliest) if now < *earliest => violated(
                "a wait never times out early (semantics.md, section 12)",
                format!(
                    "request {} of session {} got TIMED_OUT {} us too early",
                    request.1,
                    request.0,
                    (earliest - now) / 1_000
                ),
            ),
            Some(_) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{RequestId, SessionId};

    use super::*;

    const ONE: RequestKey = (SessionId(1), RequestId(7));

    #[test]
    fn detects_early_timeout() {
        let mut waits = Waits::default();
        waits.on_sent(ONE, 2_000, 1_000 * MS);
        assert!(waits.on_timed_out(ONE, 2_990 * MS).is_err());
        assert_eq!(waits.on_timed_out(ONE, 2_998 * MS), Ok(()));
        waits.on_sent(ONE, 500, 1_500 * MS);
        assert_eq!(waits.on_timed_out(ONE, 2_000 * MS), Ok(()), "retried with a shorter timeout");
        assert!(waits.on_timed_out(ONE, 1_900 * MS).is_err());
    }
}
