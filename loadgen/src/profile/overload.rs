//! The `overload` profile: drives the cluster past saturation and checks that it recovers.
//!
//! It measures the saturation point, then offers 0.5x, 1.5x, 3x and 0.5x of that rate on the same sessions.
//! The cluster should maintain its throughput, reject the excess, lose no session and return to its earlier
//! latency.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::peak;
use crate::engine::fleet;
use crate::measure::step::{Phase, phase_table};
use crate::measure::timeline::Timeline;
use crate::report::page::format_us;
use crate::report::{CellRates, ProfileReport, SafetyCheck, rounded};
use crate::workload::paced;

/// Each phase's load as a multiple of the saturation point, and its duration as a fraction of `--seconds`.
const PHASES: [(f64, f64); 4] = [(0.5, 0.15), (1.5, 0.3), (3.0, 0.3), (0.5, 0.25)];
/// A pair is dropped if no client becomes free within this time.
const BACKLOG_TIMEOUT_MS: u64 = 1_000;
/// The fraction of maximum throughput that must be maintained under overload.
const GOODPUT_RATIO_MIN: f64 = 0.7;
/// Gives every phase at least one full second.
const SECONDS_MIN: u32 = 8;

/// Options of the `overload` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and clients.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// The cluster's maximum throughput in writes/s. Measured first if omitted.
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub saturation: Option<u32>,
}

/// Results of an `overload` run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Simulated clients, each with a session.
    pub clients: u64,
    /// Maximum throughput in writes per second.
    pub saturation_per_second: u32,
    /// Per-phase results, in order.
    phases: Vec<Phase>,
    /// Pairs per second by cell, over all phases.
    pub cells: CellRates,
    /// Sessions that were lost.
    pub sessions_lost: u64,
    /// Error counts by status. `UNSENT` counts pairs for which no client became free within 1 s.
    pub errors: BTreeMap<&'static str, u64>,
    /// Results of the safety check.
    pub check: SafetyCheck,
    /// Per-interval results.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    /// Describes each pass criterion that was not met.
    pub fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        let saturation = f64::from(self.saturation_per_second);
        for (phase, (load, _)) in self.phases.iter().zip(PHASES) {
            if load > 1.0 && phase.writes_per_second < GOODPUT_RATIO_MIN * saturation {
                let done = phase.writes_per_second / saturation * 100.0;
                failures.push(format!("at {load}x load, throughput fell to {done:.0}% of the maximum"));
            }
        }
        if let [before, _, _, after] = &self.phases[..]
            && !before.is_recovered(after.final_p50_us)
        {
            let [before, after] = [before.acquire.p50_us, after.final_p50_us].map(format_us);
            failures.push(format!("median acquire latency did not recover: {after}, up from {before}"));
        }
        failures
    }
}

impl ProfileReport for Report {
    fn highlights(&self) -> Vec<(String, &'static str)> {
        let percent = |phase: &Phase| phase.writes_per_second / f64::from(self.saturation_per_second) * 100.0;
        Vec::from_iter(
            self.phases
                .get(2)
                .map(|phase| (format!("{:.0}%", percent(phase)), "of max throughput at 3x load")),
        )
    }

    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    fn is_success(&self) -> bool {
        self.failures().is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} clients; max throughput: {} writes/s", self.clients, self.saturation_per_second)?;
        let names = PHASES.iter().map(|(load, _)| format!("{load}x"));
        writeln!(f, "{}", phase_table("load", names.zip(&self.phases)))?;
        write!(f, "{}", self.cells)?;
        writeln!(f, "sessions lost {}", self.sessions_lost)?;
        write!(f, "{}", self.check)?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))?;
        self.failures().iter().try_for_each(|failure| writeln!(f, "missed: {failure}"))
    }
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start or not all sessions open.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    anyhow::ensure!(
        options.fleet.seconds >= SECONDS_MIN,
        "--seconds must be at least {SECONDS_MIN} to fit four phases"
    );
    let (saturation, mut check) = peak::find_saturation(options.saturation, &options.fleet)?;
    let saturation = saturation.max(2);
    let steps = PHASES.map(|(load, share)| {
        (
            rounded(share * f64::from(options.fleet.seconds) * 1e3).into(),
            rounded(load * f64::from(saturation)),
        )
    });
    let paced::Results { phases, mut result, cells, check: own_check } =
        paced::run(&options.fleet, &steps, 0, BACKLOG_TIMEOUT_MS)?;
    check.add(&own_check);
    let sustainable = phases.iter().filter(|phase| phase.target_per_second < saturation);
    result.tally.timeline.flaws.extend(sustainable.filter_map(Phase::backlog_flaw));
    Ok(Report {
        clients: result.sessions,
        saturation_per_second: saturation,
        phases,
        cells,
        sessions_lost: result.tally.sessions_lost,
        check,
        errors: result.tally.errors,
        timeline: result.tally.timeline,
    })
}
