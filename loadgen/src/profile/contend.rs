//! Contention: many clients that want one lock, for ever.
//!
//! Shows how many times a second the lock goes from one client to the next, how long a client stands in line, and whether the line is
//! one: who was told to stand in it before another one asked has to come first. Invariant: all clients are in the cell of the lock.
//! Deliberately absent: the clients; those are `pairs`'s.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use lockstep_client::core::Time;
use lockstep_wire::FencingToken;
use serde::Serialize;

use super::pairs;
use crate::fleet;
use crate::report::{Findings, Report as PairsReport};
use crate::timeline::Timeline;

/// Handovers that are looked at for their order; later ones are not.
const HANDOVERS_MAX: usize = 4_000_000;

/// The options of the profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Whom to load, and with how many.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// How long a client keeps the lock, in ms.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub hold_ms: u32,
}

/// A grant, as its client saw it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handover {
    pub(super) token: FencingToken,
    /// When the client asked.
    pub(super) asked: Time,
    /// When the client was told that it stands in line.
    pub(super) queued: Time,
}

/// The grants of the lock, in the order in which their clients heard of them.
#[derive(Debug, Default)]
pub(super) struct Line(Mutex<Vec<Handover>>);

impl Line {
    pub(super) fn on_granted(&self, handover: Handover) {
        let mut handovers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if handovers.len() < HANDOVERS_MAX {
            handovers.push(handover);
        }
    }

    /// Grants that came before an earlier one in line: another client had been told that it stands in line before this one asked, and got
    /// the lock after it.
    fn passed_over(&self) -> u64 {
        let mut handovers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        handovers.sort_unstable_by_key(|handover| handover.token);
        let mut earliest = Time::NEVER;
        let mut passed_over = 0;
        for handover in handovers.iter().rev() {
            passed_over += u64::from(earliest < handover.asked);
            earliest = earliest.min(handover.queued);
        }
        passed_over
    }
}

/// The end of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// How often the lock went to the next client, each second.
    pub handovers_per_second: f64,
    /// Grants that came before one that was earlier in line.
    pub out_of_order: u64,
    /// What the clients saw.
    pub load: PairsReport,
}

impl Findings for Report {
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
            "{:.0} handovers/s of one lock, that {} clients want",
            self.handovers_per_second, self.load.clients
        )?;
        match self.out_of_order {
            0 => writeln!(f, "every client had its turn in the order of the line")?,
            count => writeln!(f, "VIOLATION: {count} grants came before one that was earlier in line")?,
        }
        self.load.fmt(f)
    }
}

/// Runs the profile, to its end.
///
/// # Errors
/// When it could not be run.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let Options { fleet, hold_ms } = options.clone();
    let pairs = pairs::Options { fleet, names: 1, contended: 1.0, hold_ms: Some(hold_ms) };
    let line = std::sync::Arc::new(Line::default());
    let load = pairs::run_in_line(&pairs, &line)?;
    Ok(Report { handovers_per_second: load.pairs_per_second, out_of_order: line.passed_over(), load })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passed_over(handovers: &[(u64, u64, u64)]) -> u64 {
        let line = Line::default();
        for (token, asked, queued) in handovers {
            line.on_granted(Handover {
                token: FencingToken(*token),
                asked: Time(*asked),
                queued: Time(*queued),
            });
        }
        line.passed_over()
    }

    #[test]
    fn only_a_client_that_was_surely_earlier_can_be_passed_over() {
        assert_eq!(passed_over(&[(3, 30, 35), (1, 10, 15), (2, 20, 25)]), 0);
        assert_eq!(passed_over(&[(1, 20, 25), (2, 10, 22)]), 0, "both were on their way at the same time");
        assert_eq!(passed_over(&[(1, 20, 25), (2, 10, 15), (3, 30, 35)]), 1);
    }
}
