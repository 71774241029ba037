//! The `overload` profile: drives the cluster past saturation and checks that it recovers.
//!
//! It measures the saturation point, then offers 0.5x, 1.5x, 3x and 0.5x of that rate on the same sessions.
//! The cluster should maintain its throughput, reject the excess, lose no session and return to its earlier
//! latency.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::paced::{Paced, Phase, Plan};
use super::peak;
use crate::fleet::{self, Fleet};
use crate::ledger::Ledger;
use crate::report::{CellRates, Latency, ProfileReport, SafetyCheck, rounded};
use crate::tally::lag_warning;
use crate::timeline::{Operation, Timeline};

/// Each phase's load as a multiple of the saturation point, and its duration as a fraction of `--seconds`.
const PHASES: [(f64, f64); 4] = [(0.5, 0.15), (1.5, 0.3), (3.0, 0.3), (0.5, 0.25)];
/// A pair is dropped if no client becomes free within this time.
const BACKLOG_TIMEOUT_MS: u64 = 1_000;
/// The fraction of maximum throughput that must be maintained under overload.
const GOODPUT_RATIO_MIN: f64 = 0.7;
/// Recovery fails if median acquire latency grew by more than both this factor and this amount.
const SLOWDOWN_MAX: f64 = 2.0;
const SLOWDOWN_TOLERANCE_US: u64 = 5_000;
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

/// One phase of a run.
#[derive(Clone, Debug, Serialize)]
pub struct PhaseReport {
    /// Offered load as a multiple of the saturation point.
    pub load_factor: f64,
    /// Offered writes per second.
    pub target_per_second: f64,
    /// Completed writes per second.
    pub writes_per_second: f64,
    /// Latency of successful acquires, from their scheduled time.
    pub acquire: Latency,
}

/// Results of an `overload` run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Simulated clients, each with a session.
    pub clients: u64,
    /// Maximum throughput in writes per second.
    pub saturation_per_second: u32,
    /// Per-phase results, in order.
    pub phases: Vec<PhaseReport>,
    /// Pairs per second by cell, over all phases.
    pub cells: CellRates,
    /// How far the load generator itself fell behind schedule.
    pub send_lag: Latency,
    /// Sessions that were lost.
    pub sessions_lost: u64,
    /// Error counts by status. `DROPPED` counts pairs for which no client became free within 1 s.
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
        for phase in self.phases.iter().filter(|phase| phase.load_factor > 1.0) {
            if phase.writes_per_second < GOODPUT_RATIO_MIN * saturation {
                let done = phase.writes_per_second / saturation * 100.0;
                failures.push(format!(
                    "at {}x load, throughput fell to {done:.0}% of the maximum",
                    phase.load_factor
                ));
            }
        }
        if let [before, .., after] = &self.phases[..] {
            let (before, after) = (before.acquire.p50_us, after.acquire.p50_us);
            #[allow(clippy::cast_precision_loss, reason = "latencies are small")]
            if after > before + SLOWDOWN_TOLERANCE_US && after as f64 > SLOWDOWN_MAX * before as f64 {
                failures.push(format!(
                    "median acquire latency did not recover: {after} us after overload, {before} us before"
                ));
            }
        }
        if self.sessions_lost > 0 {
            failures.push(format!("{} sessions were lost", self.sessions_lost));
        }
        failures.extend(lag_warning(self.send_lag.p99_us).map(|lateness| format!("invalid run: {lateness}")));
        failures
    }
}

impl ProfileReport for Report {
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
        for phase in &self.phases {
            let PhaseReport { load_factor, target_per_second, writes_per_second, acquire } = phase;
            writeln!(
                f,
                "{load_factor:>4}x load: {writes_per_second:>6.0} of {target_per_second:>6.0} \
                 writes/s; acquire  {acquire}"
            )?;
        }
        writeln!(
            f,
            "pairs/s    {:.0} over all phases",
            self.timeline.rate(Operation::Release, 0, usize::MAX)
        )?;
        write!(f, "{}", self.cells)?;
        writeln!(f, "sessions lost {}", self.sessions_lost)?;
        write!(f, "{}", self.check)?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))?;
        self.failures().iter().try_for_each(|failure| writeln!(f, "FAILED: {failure}"))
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
    let fleet = Fleet::new(&options.fleet)?;
    let cells = fleet.routes.cells();
    let (connections, seconds) = (f64::from(options.fleet.connections()), f64::from(options.fleet.seconds));
    let mut until_s = 0.0;
    let phases = PHASES.map(|(load_factor, length)| {
        until_s += length * seconds;
        let until_ms = u64::from(rounded(until_s * 1e3));
        Phase { until_ms, pairs: load_factor * f64::from(saturation) / 2.0 / connections }
    });
    let ledger = Arc::new(Ledger::new(options.fleet.clients));
    let plan = Arc::new(Plan {
        run_id: fleet.seed,
        ledger: Arc::clone(&ledger),
        routes: fleet.routes.clone(),
        ttl_ms: options.fleet.ttl_ms,
        phases: phases.to_vec(),
        reads: 0.0,
        backlog_timeout_ms: BACKLOG_TIMEOUT_MS,
    });
    let result = fleet.run(move |clients, tally, monitor| Paced::new(&plan, clients, tally, monitor))?;
    check.add(&SafetyCheck::new(&ledger));
    let timeline = &result.tally.timeline;
    let mut from_ms = 0;
    let phases = PHASES.iter().zip(phases).map(|((load_factor, _), phase)| {
        // Skip the first interval, which still drains the previous phase's backlog.
        let [from, to] = [from_ms, phase.until_ms]
            .map(|ms| usize::try_from(ms / timeline.interval_ms).unwrap_or(usize::MAX));
        let from = (from + usize::from(from_ms > 0)).min(to.saturating_sub(1));
        from_ms = phase.until_ms;
        PhaseReport {
            load_factor: *load_factor,
            target_per_second: load_factor * f64::from(saturation),
            writes_per_second: 2.0 * timeline.rate(Operation::Release, from, to),
            acquire: Latency::new(&timeline.sum(Operation::Acquire, from, to)),
        }
    });
    Ok(Report {
        clients: result.sessions,
        saturation_per_second: saturation,
        phases: phases.collect(),
        cells: CellRates::new(&result, cells),
        send_lag: Latency::new(&result.tally.send_lag_us),
        sessions_lost: result.tally.sessions_lost,
        check,
        errors: result.tally.errors,
        timeline: result.tally.timeline,
    })
}
