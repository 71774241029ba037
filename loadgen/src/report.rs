//! The one report type, and its forms: JSON, [`text`], an HTML [`page`] and a histogram [`log`].
//!
//! The engine fills in what every run measures. A profile adds its own results and its pass criteria.

pub mod chart;
pub(crate) mod log;
pub(crate) mod page;
pub(crate) mod slo;
pub(crate) mod text;

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use lockstep_local::cleanup::is_interrupted;
use serde::Serialize;

use crate::cluster::caps::Throttling;
use crate::measure::{LATENCY_US_MAX, Latency, OPERATIONS, Operation, PhaseReport, Safety, Timeline, rate};

/// Send lag above this is considered high.
pub(crate) const LAG_US_MAX: u64 = 5_000;

/// The results of a profile.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) name: String,
    /// Zero if the profile consists only of other `runs`.
    pub(crate) clients: u32,
    pub(crate) connections: usize,
    pub(crate) cores: u32,
    /// Duration of the measurement.
    pub(crate) seconds: f64,
    /// Totals over all phases, for each operation that has samples.
    pub(crate) operations: BTreeMap<Operation, Throughput>,
    /// Pairs per second by cell, or heartbeats per second for idle clients. Reveals uneven load.
    pub(crate) cells: Vec<f64>,
    /// Each frame renews many sessions, or one through a proxy.
    pub(crate) keep_alive_frames_per_second: f64,
    /// The phases that offered a write rate.
    pub(crate) phases: Vec<PhaseReport>,
    /// Further measurements, each with its own clients.
    pub(crate) runs: Vec<Report>,
    /// The longest time in which no client had any success.
    pub(crate) gap_ms_max: u64,
    /// Age of the oldest closed-loop request still pending at the end. It is not included in the latencies.
    pub(crate) pending_ms_max: u64,
    /// Time from the start of a storm until the last client recovered. `None` if some never did.
    pub(crate) all_recovered_ms: Option<u64>,
    /// The p99 delay of the generator behind its schedule. `None` in a closed loop.
    pub(crate) generator_lag_p99_us: Option<u64>,
    /// Includes failures outside the measurement window.
    pub(crate) opens_failed: u64,
    /// Includes losses outside the measurement window, and those of `runs`.
    pub(crate) sessions_lost: u64,
    /// Native connections that were replaced, other than by a storm or a namespace move.
    pub(crate) reconnects: u64,
    /// Second connections that clients opened because their leader was silent.
    pub(crate) probes: u64,
    pub(crate) handshakes: Handshakes,
    /// Set if the servers had CPU caps.
    pub(crate) caps: Option<Throttling>,
    /// Error counts by kind.
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) last_error: String,
    /// Includes `runs`.
    pub(crate) safety: Safety,
    /// Problems that fail the run regardless of `--slo`.
    pub(crate) flaws: Vec<String>,
    /// The profile's pass criteria, which `--slo` replaces.
    pub(crate) checks: Vec<Check>,
    /// Quantities that only this profile measures.
    pub(crate) results: serde_json::Value,
    /// The text form of `results`, as lines or paragraphs.
    #[serde(skip)]
    pub(crate) notes: Vec<String>,
    /// The answer that ends the text and HTML forms. `results` has its data.
    #[serde(skip)]
    pub(crate) conclusion: Option<String>,
    /// The main results, most important first.
    #[serde(skip)]
    pub(crate) highlights: Vec<Highlight>,
    /// The profile's own chart, as an SVG document.
    #[serde(skip)]
    pub(crate) figure: Option<String>,
    /// Whether the profile expects to lose sessions.
    #[serde(skip)]
    pub(crate) may_lose_sessions: bool,
    /// Replaces the default rule of [`Report::is_inconclusive`].
    #[serde(skip)]
    pub(crate) inconclusive_override: Option<bool>,
    #[serde(skip)]
    pub(crate) timeline: Timeline,
}

/// The connections that the clients opened during the measurement.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Handshakes {
    pub(crate) dials: u64,
    /// Omits the dials that failed before they reached a server, as to a killed node. Includes abandoned
    /// ones.
    pub(crate) started: u64,
    /// `started`, divided by the connections of the run, or by those that its faults affected.
    pub(crate) per_connection: f64,
    /// From the metrics of local servers.
    pub(crate) completed_by_servers: Option<u32>,
}

impl Handshakes {
    pub(crate) fn divide_among(&mut self, connections: usize) {
        self.per_connection = self.started as f64 / connections.max(1) as f64;
    }
}

/// The rate and latency of an operation.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Throughput {
    /// Counts only successes.
    pub(crate) per_second: f64,
    #[serde(flatten)]
    pub(crate) latency: Latency,
}

impl Throughput {
    pub(crate) fn new(us: &Histogram<u64>, seconds: f64) -> Throughput {
        Throughput {
            per_second: rate(us.len() - us.count_at(LATENCY_US_MAX), seconds),
            latency: Latency::new(us),
        }
    }
}

/// A pass criterion, and the evidence for its result.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Check {
    pub(crate) name: String,
    pub(crate) passed: bool,
    pub(crate) detail: String,
}

impl Check {
    pub(crate) fn new(name: impl Into<String>, passed: bool, detail: impl Into<String>) -> Check {
        Check { name: name.into(), passed, detail: detail.into() }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Highlight {
    pub(crate) value: String,
    pub(crate) label: String,
}

impl Report {
    /// Returns an operation's totals, which are zero if it has no samples.
    pub(crate) fn operation(&self, operation: Operation) -> Throughput {
        self.operations.get(&operation).copied().unwrap_or_default()
    }

    /// Summarizes the latencies of each operation over `seconds`.
    pub(crate) fn set_operations(&mut self, latencies: impl Fn(Operation) -> Histogram<u64>) {
        let all =
            OPERATIONS.map(|operation| (operation, Throughput::new(&latencies(operation), self.seconds)));
        self.operations = all.into_iter().filter(|(_, throughput)| throughput.latency.count > 0).collect();
    }

    pub(crate) fn highlight(&mut self, value: String, label: impl Into<String>) {
        self.highlights.push(Highlight { value, label: label.into() });
    }

    pub(crate) fn check(&mut self, name: impl Into<String>, passed: bool, detail: impl Into<String>) {
        self.checks.push(Check::new(name, passed, detail));
    }

    /// Checks that no error of a forbidden kind occurred.
    pub(crate) fn forbid_errors(&mut self, is_forbidden: impl Fn(&str) -> bool) {
        let found = Vec::from_iter(self.errors.keys().map(String::as_str).filter(|kind| is_forbidden(kind)));
        let detail = if found.is_empty() { "none".to_owned() } else { found.join(", ") };
        self.check("unexpected errors", found.is_empty(), detail);
    }

    /// Attaches a measurement with other clients. Its lost sessions and safety violations count here too.
    pub(crate) fn add_run(&mut self, name: impl Into<String>, run: Report) {
        self.sessions_lost += run.sessions_lost;
        self.safety.add(&run.safety);
        self.runs.push(Report { name: name.into(), ..run });
    }

    /// Like [`Report::add_run`], for a measurement that must also pass its own checks.
    pub(crate) fn add_required_run(&mut self, name: String, run: Report) {
        let failed = run.checks.iter().filter(|check| !check.passed);
        self.checks
            .extend(failed.map(|check| Check { name: format!("{name}: {}", check.name), ..check.clone() }));
        self.flaws.extend_from_slice(&run.flaws);
        self.generator_lag_p99_us = self.generator_lag_p99_us.max(run.generator_lag_p99_us);
        self.add_run(name, run);
    }

    /// Returns whether the run met the profile's pass criteria.
    pub(crate) fn is_success(&self) -> bool {
        (self.sessions_lost == 0 || self.may_lose_sessions)
            && self.flaws.is_empty()
            && self.checks.iter().all(|check| check.passed)
    }

    pub(crate) fn has_violation(&self) -> bool {
        self.safety.violations_total > 0
    }

    /// Returns whether generator lag may have inflated the latencies.
    pub(crate) fn has_high_lag(&self) -> bool {
        self.generator_lag_p99_us > Some(LAG_US_MAX)
    }

    /// Returns whether a missed objective may be an artifact of the measurement.
    pub(crate) fn is_inconclusive(&self) -> bool {
        // A lagging generator sends in bursts, which can cause these errors but no others.
        let is_timing = |kind: &String| matches!(kind.as_str(), "UNSENT" | "REFUSED" | "UNANSWERED");
        self.inconclusive_override.unwrap_or_else(|| self.has_high_lag() && self.errors.keys().all(is_timing))
    }

    /// Evaluates the run, given whether it met its objectives.
    pub(crate) fn verdict(&self, is_met: bool) -> Verdict {
        if self.has_violation() {
            Verdict::Violation
        } else if is_interrupted() {
            Verdict::Interrupted
        } else if self.flaws.is_empty() && is_met {
            Verdict::Passed
        } else if self.flaws.is_empty() && self.sessions_lost == 0 && self.is_inconclusive() {
            Verdict::Inconclusive
        } else {
            Verdict::Failed
        }
    }
}

/// The overall result of a run. The discriminant is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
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
    /// Returns the name used in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Verdict::Passed => "passed",
            Verdict::Failed => "failed",
            Verdict::Violation => "violation",
            Verdict::Inconclusive => "inconclusive",
            Verdict::Interrupted => "interrupted",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_makes_only_a_missed_objective_inconclusive() {
        let verdict = |lag_us, error: &str, is_met, flaws: &[String]| {
            let errors = [(error.to_owned(), 1)].into();
            Report { generator_lag_p99_us: Some(lag_us), errors, flaws: flaws.to_vec(), ..Report::default() }
                .verdict(is_met)
        };
        assert_eq!(verdict(9_000, "UNSENT", true, &[]), Verdict::Passed);
        assert_eq!(verdict(9_000, "UNSENT", false, &[]), Verdict::Inconclusive);
        assert_eq!(verdict(100, "UNSENT", false, &[]), Verdict::Failed);
        assert_eq!(verdict(9_000, "NO_SPACE", false, &[]), Verdict::Failed);
        assert_eq!(verdict(9_000, "UNSENT", true, &["backlog".to_owned()]), Verdict::Failed);
    }

    #[test]
    fn later_success_does_not_hide_earlier_failure() {
        let mut failed = Report::default();
        failed.check("rate", false, "");
        failed.safety.add_violations(1, String::new());
        let mut report = Report::default();
        for run in [failed, Report::default()] {
            report.add_required_run(String::new(), run);
        }
        assert!(report.has_violation() && !report.is_success());

        let mut report = Report::default();
        report.add_run("", Report { sessions_lost: 2, ..Report::default() });
        assert!(report.sessions_lost == 2 && !report.is_success());
    }
}
