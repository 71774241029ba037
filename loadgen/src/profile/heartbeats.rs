//! The `heartbeats` profile: many idle sessions on few connections, as behind proxies.
//!
//! The measurement starts once all sessions are open.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_local::cleanup::is_interrupted;
use serde::Serialize;

use crate::driver::grpc::{Sample, Usage};
use crate::engine::fleet::{self, Fleet, RunResult};
use crate::measure::timeline::{Operation, Timeline};
use crate::report::page::{format_count, format_us};
use crate::report::{CellRates, Latency, ProfileReport, rate};
use crate::workload::idle::{IdleClients, Plan};

/// Options of the `heartbeats` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and clients.
    #[command(flatten)]
    pub fleet: fleet::Options,
}

/// Results of a `heartbeats` run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Sessions that were kept alive.
    pub sessions: u64,
    /// Number of connections.
    pub connections: u32,
    /// Measurement duration in seconds.
    pub measured_s: u32,
    /// Session renewals per second.
    pub heartbeats_per_second: f64,
    /// Session renewals per second, by cell.
    pub cells: CellRates,
    /// Keep-alive frames per second. Each renews many sessions, or one over gRPC.
    pub frames_per_second: f64,
    /// Set if the load went through a local proxy.
    pub proxy: Option<Usage>,
    /// The expected rate: three keep-alives per session per TTL.
    pub target_per_second: f64,
    /// Keep-alive round-trip time.
    pub latency: Latency,
    /// The longest time without any renewal.
    pub gap_ms_max: u64,
    /// Sessions that ended without having been closed.
    pub sessions_lost: u64,
    /// Error counts by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// Per-interval results.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    #[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
    fn new(options: &Options, result: RunResult, cells: u32) -> Report {
        let per_second = |count: u64| rate(count, result.elapsed_s);
        Report {
            sessions: result.sessions,
            connections: options.fleet.connections(),
            measured_s: result.measured_s,
            heartbeats_per_second: per_second(result.tally.done_by_cell.values().sum()),
            cells: CellRates::new(&result, cells),
            frames_per_second: per_second(result.tally.keep_alive_frames),
            proxy: None,
            target_per_second: result.sessions as f64 * 3_000.0 / f64::from(options.fleet.ttl_ms),
            latency: Latency::new(result.tally.histogram(Operation::Heartbeat)),
            gap_ms_max: result.gap_ms_max,
            sessions_lost: result.tally.sessions_lost,
            errors: result.tally.errors,
            timeline: result.tally.timeline,
        }
    }
}

impl ProfileReport for Report {
    fn highlights(&self) -> Vec<(String, &'static str)> {
        vec![
            (format_count(self.heartbeats_per_second), "heartbeats/s"),
            (format_us(self.latency.p99_us), "p99"),
        ]
    }

    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    /// Passes if no session was lost and the rate reached 90% of the target.
    fn is_success(&self) -> bool {
        self.sessions_lost == 0 && self.heartbeats_per_second >= 0.9 * self.target_per_second
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let latency = &self.latency;
        writeln!(
            f,
            "{} sessions on {} connections for {} s\n\
             {:.0} heartbeats/s in {:.0} frames/s; target {:.0}\n\
             {}\
             latency  {latency}\n\
             max gap {} ms; sessions lost {}",
            self.sessions,
            self.connections,
            self.measured_s,
            self.heartbeats_per_second,
            self.frames_per_second,
            self.target_per_second,
            self.cells,
            self.gap_ms_max,
            self.sessions_lost
        )?;
        self.proxy.iter().try_for_each(|usage| writeln!(f, "{usage}"))?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))
    }
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start or not all sessions open.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let seconds = aligned_duration_s(&options.fleet);
    let fleet =
        Fleet::new(&fleet::Options { seconds, ..options.fleet.clone() })?.counting(Operation::Heartbeat);
    let cells = fleet.routes.cells();
    let plan = Plan::new(&fleet, 0, None);
    let run = fleet
        .start_selected(move |clients, tally, monitor| IdleClients::new(&plan, clients, tally, monitor))?;
    run.sleep_until(run.monitor.started_at());
    let before = Sample::now();
    run.measure();
    let usage = before.zip(Sample::now()).map(|(before, after)| anyhow::Ok(after?.since(&before?)));
    let mut report = Report::new(options, run.finish()?, cells);
    match usage.transpose() {
        Ok(usage) => report.proxy = usage,
        // Ctrl-C also stops the proxy.
        Err(_) if is_interrupted() => {}
        Err(error) => report.timeline.flaws.push(format!("{error:#}")),
    }
    Ok(report)
}

/// Rounds the duration up to whole keep-alive intervals: with a 12 s TTL, 5 s becomes 8 s. Sessions opened
/// together renew together, so a partial interval would skew the rate.
fn aligned_duration_s(fleet: &fleet::Options) -> u32 {
    let intervals = (fleet.seconds * 3_000).div_ceil(fleet.ttl_ms);
    (intervals * fleet.ttl_ms).div_ceil(3_000)
}
