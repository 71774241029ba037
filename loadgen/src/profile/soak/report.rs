//! Progress lines and the final report of a soak run.
//!
//! The usage baseline is taken once all long-lived locks are held, so any growth is caused by the writes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering;

use serde::Serialize;

use super::{Counters, Options};
use crate::console::status;
use crate::engine::fleet::RunResult;
use crate::host::gauge::Gauge;
use crate::measure::timeline::{Operation, Timeline};
use crate::report::{Latency, ProfileReport, rate};

/// Resource usage of the nodes.
#[derive(Clone, Debug)]
pub(super) struct Gauges {
    memory: Vec<Gauge>,
    disk: Vec<Gauge>,
    /// Set once all long-lived locks are held.
    has_baseline: bool,
}

impl Gauges {
    pub(super) fn new(options: &Options) -> anyhow::Result<Gauges> {
        let memory: anyhow::Result<_> = options.pids.iter().map(|id| Gauge::of_process(*id)).collect();
        let disk: anyhow::Result<_> = options.data.iter().map(|path| Gauge::of_directory(path)).collect();
        Ok(Gauges { memory: memory?, disk: disk?, has_baseline: false })
    }

    pub(super) fn sample(&mut self, is_all_held: bool) {
        let is_baseline = is_all_held && !self.has_baseline;
        self.has_baseline |= is_baseline;
        for gauge in self.memory.iter_mut().chain(&mut self.disk) {
            if is_baseline {
                gauge.reset_baseline();
            } else {
                gauge.sample();
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct ProgressLine {
    target: u64,
    second: u32,
    writes: u64,
}

impl ProgressLine {
    pub(super) fn new(options: &Options) -> ProgressLine {
        ProgressLine { target: options.writes, second: 0, writes: 0 }
    }

    pub(super) fn print(&mut self, second: u32, counters: &Counters, gauges: &Gauges) {
        let writes = counters.writes.load(Ordering::Relaxed);
        let per_second = rate(writes - self.writes, f64::from(second - self.second));
        let mut line = format!(
            "{second:>5} s: {per_second:.0} writes/s, {writes} of {}, {} long-lived locks",
            self.target,
            counters.held.load(Ordering::Relaxed)
        );
        for (resource, all) in [("memory", &gauges.memory), ("disk", &gauges.disk)] {
            let now: Vec<String> = all.iter().map(|gauge| mib(gauge.last)).collect();
            if !now.is_empty() {
                line += &format!(", {resource} {} MiB", now.join(" "));
            }
        }
        status(writes, self.target, &line);
        (self.second, self.writes) = (second, writes);
    }
}

fn mib(bytes: u64) -> String {
    (bytes >> 20).to_string()
}

/// The result of one check of `soak --check`.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Check {
    pub(super) passed: bool,
    detail: String,
}

impl Check {
    pub(super) fn new(passed: bool, detail: impl Into<String>) -> Check {
        Check { passed, detail: detail.into() }
    }
}

/// Results of a `soak` run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Profile name.
    pub profile: &'static str,
    /// Simulated clients.
    pub clients: u32,
    /// Measurement duration in seconds, or 0 if no session could be opened.
    pub measured_s: u32,
    /// Successful acquires and releases, including those of long-lived locks.
    pub writes: u64,
    /// Write throughput.
    pub writes_per_second: f64,
    /// First acquires of a name, excluding long-lived locks.
    pub names_new: u64,
    /// Repeat acquires of a name, each with a greater token.
    pub names_reused: u64,
    /// Whether the run reached its write or time limit and released every long-lived lock.
    pub is_complete: bool,
    /// Failed calls, lost holds and lost sessions.
    pub failures: u64,
    /// Failure counts by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// The most recent error message, or empty.
    pub last_error: String,
    /// Acquire latency.
    pub acquire: Latency,
    /// Release latency.
    pub release: Latency,
    /// The longest time in which no client had any success, in ms.
    pub gap_ms_max: u64,
    /// Resident memory of the `--pids` processes.
    memory: Vec<Gauge>,
    /// Disk usage of the `--data` directories.
    disk: Vec<Gauge>,
    /// Results of `--check`, by name.
    pub(super) checks: BTreeMap<String, Check>,
    /// Per-interval results.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    pub(super) fn new(options: &Options, result: RunResult, counters: &Counters, gauges: Gauges) -> Report {
        let writes = counters.writes.load(Ordering::Relaxed);
        let [acquire, release] = [Operation::Acquire, Operation::Release]
            .map(|operation| Latency::new(result.tally.histogram(operation)));
        Report {
            profile: "soak",
            clients: options.fleet.clients,
            measured_s: result.measured_s,
            writes,
            writes_per_second: rate(writes, result.elapsed_s),
            names_new: counters.names_new.load(Ordering::Relaxed),
            names_reused: counters.names_reused.load(Ordering::Relaxed),
            is_complete: result.measured_s > 0 && counters.is_drained(),
            failures: counters.failures.load(Ordering::Relaxed),
            errors: result.tally.errors,
            last_error: result.tally.last_error,
            acquire,
            release,
            gap_ms_max: result.gap_ms_max,
            memory: gauges.memory,
            disk: gauges.disk,
            checks: BTreeMap::new(),
            timeline: result.tally.timeline,
        }
    }
}

impl ProfileReport for Report {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.errors.get("SESSION_ENDED").copied().unwrap_or(0)
    }

    fn has_violation(&self) -> bool {
        self.errors.contains_key("TOKEN_NOT_GREATER")
    }

    /// Passes if the run completed without failures.
    fn is_success(&self) -> bool {
        self.is_complete
            && self.failures == 0
            && self.writes > 0
            && self.checks.values().all(|check| check.passed)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = if self.is_complete { "all long-lived locks released" } else { "incomplete" };
        writeln!(f, "{}: {} clients, {} s, {end}", self.profile, self.clients, self.measured_s)?;
        writeln!(f, "  writes/s   {:.0} ({} writes)", self.writes_per_second, self.writes)?;
        writeln!(
            f,
            "  names      {} new, {} reacquired with a greater token",
            self.names_new, self.names_reused
        )?;
        writeln!(f, "  acquire    {}", self.acquire)?;
        writeln!(f, "  release    {}", self.release)?;
        writeln!(f, "  max gap    {} ms", self.gap_ms_max)?;
        for (resource, all) in [("memory", &self.memory), ("disk", &self.disk)] {
            for Gauge { label, first, max, last, .. } in all {
                let (first, max, last) = (mib(*first), mib(*max), mib(*last));
                writeln!(f, "  {resource:<10} {first} MiB initial, {max} peak, {last} final: {label}")?;
            }
        }
        let errors: Vec<String> =
            self.errors.iter().map(|(status, count)| format!("{status} {count}")).collect();
        let errors = if errors.is_empty() { "none".to_owned() } else { errors.join(", ") };
        writeln!(f, "  failures   {} ({errors})", self.failures)?;
        if !self.last_error.is_empty() {
            writeln!(f, "  last error {}", self.last_error)?;
        }
        for (name, Check { passed, detail }) in &self.checks {
            writeln!(f, "  {}       {name}: {detail}", if *passed { "pass" } else { "FAIL" })?;
        }
        Ok(())
    }
}
