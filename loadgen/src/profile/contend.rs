//! The `contend` profile: many clients compete for one lock, using the `pairs` workload in a single cell.
//!
//! It measures handoff rate and wait time, and checks FIFO order: a client that was queued before another
//! sent its request must be granted first.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use lockstep_client::core::Time;
use lockstep_wire::FencingToken;
use serde::Serialize;

use super::pairs;
use crate::engine::fleet;
use crate::measure::timeline::Timeline;
use crate::report::page::format_count;
use crate::report::{ProfileReport, Report as PairsReport};

/// Later handoffs are not checked for order.
const HANDOFFS_MAX: usize = 4_000_000;

/// Options of the `contend` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and clients.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Lock hold time in milliseconds.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub hold_ms: u32,
}

/// A grant, as its client saw it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handoff {
    pub(super) token: FencingToken,
    /// When the client sent the acquire.
    pub(super) requested: Time,
    /// When the client learned that it was queued.
    pub(super) queued: Time,
}

/// Collects grants to check that they follow queue order.
#[derive(Debug, Default)]
pub(super) struct FifoChecker(Mutex<Vec<Handoff>>);

impl FifoChecker {
    pub(super) fn on_granted(&self, handoff: Handoff) {
        let mut handoffs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if handoffs.len() < HANDOFFS_MAX {
            handoffs.push(handoff);
        }
    }

    /// Counts grants that overtook a waiter who was already queued when the request was sent.
    fn out_of_order(&self) -> u64 {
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

/// Results of a `contend` run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Lock handoffs per second.
    pub handoffs_per_second: f64,
    /// Grants that violated FIFO order.
    pub out_of_order: u64,
    /// Results of the underlying workload.
    pub load: PairsReport,
}

impl ProfileReport for Report {
    fn highlights(&self) -> Vec<(String, &'static str)> {
        vec![(format_count(self.handoffs_per_second), "handoffs/s")]
    }

    fn timeline(&self) -> &Timeline {
        &self.load.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.load.sessions_lost
    }

    fn is_success(&self) -> bool {
        self.load.is_success() && self.load.errors.is_empty()
    }

    fn has_violation(&self) -> bool {
        self.out_of_order > 0 || self.load.has_violation()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:.0} handoffs/s of one lock among {} clients",
            self.handoffs_per_second, self.load.clients
        )?;
        match self.out_of_order {
            0 => writeln!(f, "all grants were in FIFO order")?,
            count => writeln!(f, "VIOLATION: {count} grants were out of FIFO order")?,
        }
        self.load.fmt(f)
    }
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start or not all sessions open.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let Options { fleet, hold_ms } = options.clone();
    let pairs = pairs::Options { fleet, names: 1, contended: 1.0, hold_ms: Some(hold_ms) };
    let checker = std::sync::Arc::new(FifoChecker::default());
    let load = pairs::run_with_fifo_check(&pairs, &checker)?;
    Ok(Report { handoffs_per_second: load.pairs_per_second, out_of_order: checker.out_of_order(), load })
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
