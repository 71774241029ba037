//! Checks the order of grants: a client that was queued before another sent its request must be granted
//! first.

use std::sync::{Mutex, PoisonError};

use lockstep_client_core::Time;
use lockstep_wire::FencingToken;

/// Later handoffs are not checked for order.
const HANDOFFS_MAX: usize = 4_000_000;

/// A grant, as its client saw it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Handoff {
    pub(crate) token: FencingToken,
    /// When the client sent the acquire.
    pub(crate) requested: Time,
    /// When the client learned that it was queued.
    pub(crate) queued: Time,
}

/// Collects grants to check that they follow queue order.
#[derive(Debug, Default)]
pub(crate) struct FifoChecker(Mutex<Vec<Handoff>>);

impl FifoChecker {
    pub(crate) fn on_granted(&self, handoff: Handoff) {
        let mut handoffs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if handoffs.len() < HANDOFFS_MAX {
            handoffs.push(handoff);
        }
    }

    /// Counts grants that overtook a waiter who was already queued when the request was sent.
    pub(crate) fn out_of_order(&self) -> u64 {
        let mut handoffs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        handoffs.sort_unstable_by_key(|handoff| handoff.token);
        let mut earliest = Time::NEVER;
        let mut out_of_order = 0;
        for handoff in handoffs.iter().rev() {
            out_of_order += u64::from(earliest < handoff.requested);
            earliest = earliest.min(handoff.queued);
        }
        out_of_order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn out_of_order(handoffs: &[(u64, u64, u64)]) -> u64 {
        let checker = FifoChecker::default();
        for (token, requested, queued) in handoffs {
            checker.on_granted(Handoff {
                token: FencingToken(*token),
                requested: Time(*requested),
                queued: Time(*queued),
            });
        }
        checker.out_of_order()
    }

    #[test]
    fn only_provable_overtaking_is_counted() {
        assert_eq!(out_of_order(&[(3, 30, 35), (1, 10, 15), (2, 20, 25)]), 0);
        assert_eq!(out_of_order(&[(1, 20, 25), (2, 10, 22)]), 0, "the requests were concurrent");
        assert_eq!(out_of_order(&[(1, 20, 25), (2, 10, 15), (3, 30, 35)]), 1);
    }
}
