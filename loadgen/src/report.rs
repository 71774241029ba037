//! Run reports, as text and JSON. Rates are averages over the measured seconds.

pub(crate) mod chart;
pub mod log;
pub mod page;
pub mod slo;

use std::collections::BTreeMap;
use std::fmt;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::engine::fleet::{Options, RunResult};
use crate::measure::ledger::Ledger;
use crate::measure::timeline::{LATENCY_US_MAX, OPERATIONS, Operation, Timeline};
use crate::report::log::Log;
use crate::report::page::{format_count, format_us};

/// The interface common to the reports of all profiles.
pub trait ProfileReport: Serialize + fmt::Display {
    /// Returns the per-interval results.
    fn timeline(&self) -> &Timeline;

    /// Returns the number of sessions lost by running clients.
    fn sessions_lost(&self) -> u64;

    /// Returns whether the run met the profile's pass criteria.
    fn is_success(&self) -> bool;

    /// Returns whether a safety violation was detected.
    fn has_violation(&self) -> bool {
        false
    }

    /// Returns the main results as `(value, label)`, for the top of the HTML report.
    fn highlights(&self) -> Vec<(String, &'static str)> {
        Vec::new()
    }

    /// Returns the profile's own chart as an SVG document.
    fn figure(&self) -> Option<String> {
        None
    }

    /// Returns whether a missed objective may be an artifact of the measurement.
    fn is_inconclusive(&self) -> bool {
        // A lagging generator sends in bursts, which can cause these errors but no others.
        let is_timing = |kind: &String| matches!(kind.as_str(), "UNSENT" | "REFUSED" | "UNANSWERED");
        self.timeline().has_high_lag() && self.timeline().errors.keys().all(is_timing)
    }
}

/// The overall result of a run. The discriminant is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All objectives were met.
    Passed = 0,
    /// An objective was missed, or the run had a flaw.
    Failed = 1,
    /// A safety check failed.
    Violation = 3,
    /// An objective was missed, but the cluster may not be the cause.
    Inconclusive = 4,
    /// The results are partial.
    Interrupted = 130,
}

impl Verdict {
    /// Evaluates a run, given whether it met its objectives.
    pub fn new(report: &impl ProfileReport, is_met: bool, flaws: &[String]) -> Verdict {
        if report.has_violation() {
            Verdict::Violation
        } else if lockstep_local::cleanup::is_interrupted() {
            Verdict::Interrupted
        } else if flaws.is_empty() && is_met {
            Verdict::Passed
        } else if flaws.is_empty() && report.sessions_lost() == 0 && report.is_inconclusive() {
            Verdict::Inconclusive
        } else {
            Verdict::Failed
        }
    }

    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Passed => "passed",
            Verdict::Failed => "failed",
            Verdict::Violation => "violation",
            Verdict::Inconclusive => "inconclusive",
            Verdict::Interrupted => "interrupted",
        }
    }
}

/// Pairs or heartbeats per second, indexed by cell. Reveals uneven load.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct CellRates(Vec<f64>);

impl CellRates {
    pub(crate) fn new(result: &RunResult, cells: u32) -> CellRates {
        let done = |cell| result.tally.done_by_cell.get(&cell).copied().unwrap_or(0);
        CellRates((0..cells).map(|cell| rate(done(cell), result.elapsed_s)).collect())
    }
}

impl fmt::Display for CellRates {
    /// Writes one line, or nothing for a single cell.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.len() < 2 {
            return Ok(());
        }
        let cells: Vec<String> = self.0.iter().map(|rate| format!("{rate:.0}")).collect();
        writeln!(f, "by cell    {}", cells.join("  "))
    }
}

/// Results of a closed-loop run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Profile name.
    pub profile: &'static str,
    /// Simulated clients.
    pub clients: u32,
    /// Number of connections.
    pub connections: u32,
    /// Number of executor threads.
    pub cores: u32,
    /// Sessions open at the start of the measurement.
    pub sessions: u64,
    /// Measurement duration in seconds.
    pub measured_s: u32,
    /// Completed acquire-release pairs.
    pub pairs: u64,
    /// Pair throughput.
    pub pairs_per_second: f64,
    /// Acquire latency, including time in the wait queue.
    pub acquire: Latency,
    /// Release latency.
    pub release: Latency,
    /// Error counts by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// The most recent error message, or empty.
    pub last_error: String,
    /// Failed session opens, including those outside the measurement window.
    pub opens_failed: u64,
    /// Lost sessions, including those outside the measurement window.
    pub sessions_lost: u64,
    /// The longest time in which no client had any success, in ms.
    pub gap_ms_max: u64,
    /// Age of the oldest request still pending at the end. It is not included in the latencies.
    pub pending_ms_max: u64,
    /// Results of the safety check.
    pub check: SafetyCheck,
    /// Pairs per second by cell.
    pub cells: CellRates,
    /// Per-interval results.
    #[serde(skip)]
    pub timeline: Timeline,
}

/// A latency summary in microseconds. An infinite value is `null` in JSON.
#[derive(Clone, Debug, Serialize)]
pub struct Latency {
    /// Number of samples.
    pub count: u64,
    /// Median.
    #[serde(serialize_with = "finite")]
    pub p50_us: u64,
    /// 99th percentile.
    #[serde(serialize_with = "finite")]
    pub p99_us: u64,
    /// 99.9th percentile.
    #[serde(serialize_with = "finite")]
    pub p999_us: u64,
    /// Maximum.
    #[serde(serialize_with = "finite")]
    pub max_us: u64,
}

pub(crate) fn finite<S: serde::Serializer>(us: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    (*us < LATENCY_US_MAX).then_some(us).serialize(serializer)
}

/// The results of checking grants against the ledger.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SafetyCheck {
    /// Grants that were checked.
    pub grants: u64,
    /// Number of violations.
    pub violations_total: u64,
    /// Descriptions of the first few violations.
    pub violations: Vec<String>,
}

impl SafetyCheck {
    pub(crate) fn new(ledger: &Ledger) -> SafetyCheck {
        SafetyCheck {
            grants: ledger.grants(),
            violations_total: ledger.violations_total(),
            violations: ledger.violations().iter().map(ToString::to_string).collect(),
        }
    }

    /// Merges the results of another part of the same run.
    pub(crate) fn add(&mut self, other: &SafetyCheck) {
        self.grants += other.grants;
        self.violations_total += other.violations_total;
        self.violations.extend_from_slice(&other.violations);
    }
}

impl fmt::Display for SafetyCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.violations_total {
            0 => writeln!(f, "checked    {} grants: tokens increased and no holds overlapped", self.grants)?,
            count => writeln!(f, "checked    {} grants: {count} VIOLATIONS", self.grants)?,
        }
        self.violations.iter().try_for_each(|violation| writeln!(f, "    {violation}"))
    }
}

impl Latency {
    pub(crate) fn new(us: &Histogram<u64>) -> Latency {
        Latency {
            count: us.len(),
            p50_us: us.value_at_quantile(0.5),
            p99_us: us.value_at_quantile(0.99),
            p999_us: us.value_at_quantile(0.999),
            max_us: us.max(),
        }
    }
}

impl Report {
    pub(crate) fn new(
        profile: &'static str,
        options: &Options,
        result: RunResult,
        cells: u32,
        ledger: &Ledger,
    ) -> Report {
        let release = Latency::new(result.tally.histogram(Operation::Release));
        let pairs = release.count;
        Report {
            profile,
            clients: options.clients,
            connections: options.connections(),
            cores: options.cores,
            sessions: result.sessions,
            measured_s: result.measured_s,
            pairs,
            pairs_per_second: rate(pairs, result.elapsed_s),
            acquire: Latency::new(result.tally.histogram(Operation::Acquire)),
            release,
            cells: CellRates::new(&result, cells),
            errors: result.tally.errors,
            last_error: result.tally.last_error,
            opens_failed: result.opens_failed,
            sessions_lost: result.tally.sessions_lost,
            gap_ms_max: result.gap_ms_max,
            pending_ms_max: result.tally.pending_ms_max,
            check: SafetyCheck::new(ledger),
            timeline: result.tally.timeline,
        }
    }
}

impl ProfileReport for Report {
    fn highlights(&self) -> Vec<(String, &'static str)> {
        vec![
            (format_count(self.pairs_per_second), "pairs/s"),
            (format_us(self.acquire.p99_us), "acquire p99"),
        ]
    }

    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    /// Passes if some pairs completed, no session was lost and no disk was full.
    fn is_success(&self) -> bool {
        self.pairs > 0 && self.sessions_lost == 0 && !self.errors.contains_key("NO_SPACE")
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }
}

/// The combined results of several load generators.
#[derive(Clone, Debug, Serialize)]
pub struct Merged {
    /// By operation.
    latencies: BTreeMap<&'static str, Latency>,
    /// Throughput by operation.
    per_second: BTreeMap<&'static str, f64>,
    /// By kind.
    errors: BTreeMap<String, u64>,
    sessions_lost: u64,
    has_violation: bool,
    #[serde(skip)]
    timeline: Timeline,
}

impl Merged {
    /// Summarizes a merged log.
    pub fn new(Log { timeline, sessions_lost, has_violation }: Log) -> Merged {
        let all = OPERATIONS.map(|operation| (operation, timeline.total(operation)));
        let all = all.iter().filter(|(_, total)| !total.is_empty());
        Merged {
            latencies: all
                .clone()
                .map(|(operation, total)| (operation.name(), Latency::new(total)))
                .collect(),
            per_second: all
                .map(|(operation, _)| (operation.name(), timeline.rate(*operation, 0, usize::MAX)))
                .collect(),
            errors: timeline
                .errors
                .iter()
                .map(|(kind, counts)| (kind.clone(), counts.iter().sum()))
                .collect(),
            sessions_lost,
            has_violation,
            timeline,
        }
    }
}

impl ProfileReport for Merged {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    fn has_violation(&self) -> bool {
        self.has_violation
    }

    fn is_success(&self) -> bool {
        !self.latencies.is_empty() && self.sessions_lost == 0
    }
}

impl fmt::Display for Merged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.latencies
            .iter()
            .zip(self.per_second.values())
            .try_for_each(|((name, latency), rate)| writeln!(f, "{name:<9}  {rate:.0}/s  {latency}"))?;
        self.errors.iter().try_for_each(|(kind, count)| writeln!(f, "{kind} {count}"))?;
        if self.has_violation {
            writeln!(f, "SAFETY VIOLATION: see the summaries of the individual runs")?;
        }
        writeln!(f, "sessions lost {}", self.sessions_lost)
    }
}

#[expect(clippy::cast_precision_loss, reason = "rates are approximate")]
pub(crate) fn rate(count: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { count as f64 / seconds } else { 0.0 }
}

/// Rounds to the nearest `u32`, saturating.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub(crate) fn rounded(value: f64) -> u32 {
    value.round() as u32
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}: {} of {} clients on {} connections and {} cores, {} s",
            self.profile, self.sessions, self.clients, self.connections, self.cores, self.measured_s
        )?;
        writeln!(f, "  pairs/s    {:.0} ({} pairs)", self.pairs_per_second, self.pairs)?;
        if let [_, _, ..] = self.cells.0[..] {
            write!(f, "  {}", self.cells)?;
        }
        writeln!(f, "  acquire    {}", self.acquire)?;
        writeln!(f, "  release    {}", self.release)?;
        writeln!(f, "  max gap    {} ms", self.gap_ms_max)?;
        writeln!(f, "  pending    {} ms (oldest request at the end)", self.pending_ms_max)?;
        writeln!(f, "  sessions   {} lost, {} failed to open", self.sessions_lost, self.opens_failed)?;
        let errors: Vec<String> =
            self.errors.iter().map(|(status, count)| format!("{status} {count}")).collect();
        writeln!(
            f,
            "  errors     {}",
            if errors.is_empty() { "none".to_owned() } else { errors.join(", ") }
        )?;
        if !self.last_error.is_empty() {
            writeln!(f, "  last error {}", self.last_error)?;
        }
        write!(f, "  {}", self.check)
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { count, p50_us, p99_us, p999_us, max_us } = *self;
        if count == 0 {
            return f.write_str("no samples");
        }
        let [p50, p99, p999, max] = [p50_us, p99_us, p999_us, max_us].map(format_us);
        write!(f, "p50 {p50}  p99 {p99}  p99.9 {p999}  max {max}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_makes_only_a_missed_objective_inconclusive() {
        let verdict = |lag_us, error, is_met, flaws: &[String]| {
            let mut timeline = Timeline { lag_us: Some(lag_us), ..Timeline::default() };
            timeline.record_error(error, 0);
            Verdict::new(&Merged::new(Log { timeline, ..Log::default() }), is_met, flaws)
        };
        assert_eq!(verdict(9_000, "UNSENT", true, &[]), Verdict::Passed);
        assert_eq!(verdict(9_000, "UNSENT", false, &[]), Verdict::Inconclusive);
        assert_eq!(verdict(100, "UNSENT", false, &[]), Verdict::Failed);
        assert_eq!(verdict(9_000, "NO_SPACE", false, &[]), Verdict::Failed);
        assert_eq!(verdict(9_000, "UNSENT", true, &["backlog".to_owned()]), Verdict::Failed);
    }
}
