//! The `storm` profile: all connections drop at once and reconnect within a window.
//!
//! The storm starts once every client holds a lock. Clients keep their sessions and locks if they reconnect
//! within the TTL. With `--restart`, which models a deploy, they open new sessions and get their locks once
//! the old sessions expire.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::Storm;
use crate::engine::fleet::{self, Fleet, RunResult};
use crate::measure::timeline::{Operation, Timeline};
use crate::report::page::format_us;
use crate::report::{Latency, ProfileReport, SafetyCheck};
use crate::workload::idle::{IdleClients, Plan};

/// Time from the start of the measurement to the storm.
const STORM_DELAY_MS: u64 = 1_000;

/// Options of the `storm` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and clients.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Spread reconnects over this many milliseconds.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub window_ms: u32,
    /// Simulate client restarts: reconnect without the old sessions.
    #[arg(long)]
    pub restart: bool,
}

/// Results of a `storm` run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Clients, each with a lock.
    pub clients: u64,
    /// Connections that broke.
    pub connections: u32,
    /// Whether the clients restarted.
    pub is_restart: bool,
    /// Time from the end of a client's outage until it had its session and lock.
    pub recovery: Latency,
    /// Time from the storm until the last client recovered. `None` if some never did.
    pub all_recovered_ms: Option<u64>,
    /// Sessions lost by running clients.
    pub sessions_lost: u64,
    /// Error counts by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// Results of the safety check.
    pub check: SafetyCheck,
    /// Per-interval results.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    fn new(options: &Options, result: RunResult, check: SafetyCheck) -> Report {
        let recovery = Latency::new(result.tally.histogram(Operation::Return));
        let all_recovered_ms =
            (recovery.count == result.sessions).then(|| result.last_return_ms.saturating_sub(STORM_DELAY_MS));
        Report {
            clients: result.sessions,
            connections: options.fleet.connections(),
            is_restart: options.restart,
            recovery,
            all_recovered_ms,
            sessions_lost: result.tally.sessions_lost,
            check,
            errors: result.tally.errors,
            timeline: result.tally.timeline,
        }
    }
}

impl ProfileReport for Report {
    fn highlights(&self) -> Vec<(String, &'static str)> {
        vec![(
            format_us(self.all_recovered_ms.map_or(u64::MAX, |ms| ms * 1_000)),
            "until all clients recovered",
        )]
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

    /// Passes if every client recovered and no session or hold was lost.
    fn is_success(&self) -> bool {
        self.all_recovered_ms.is_some() && self.sessions_lost == 0 && !self.errors.contains_key("HOLD_LOST")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { count, p50_us, p99_us, max_us, .. } = self.recovery;
        let how = if self.is_restart { "as new processes" } else { "with their sessions" };
        let connections = self.connections;
        writeln!(f, "{} clients, each with a lock; {connections} connections broke at once", self.clients)?;
        match self.all_recovered_ms {
            Some(ms) => writeln!(f, "all recovered {how} after {ms} ms")?,
            None => writeln!(f, "only {count} recovered {how}")?,
        }
        writeln!(
            f,
            "recovery time  p50 {} ms  p99 {} ms  max {} ms; sessions lost {}",
            p50_us / 1_000,
            p99_us / 1_000,
            max_us / 1_000,
            self.sessions_lost
        )?;
        write!(f, "{}", self.check)?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))
    }
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start or not all clients acquire their initial locks.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let fleet = Fleet::new(&options.fleet)?.counting(Operation::Heartbeat);
    let storm = Storm { after_ms: STORM_DELAY_MS, window_ms: options.window_ms, is_restart: options.restart };
    let plan = Plan::new(&fleet, options.fleet.clients, Some(storm));
    let shared = Arc::clone(&plan);
    let run = fleet
        .start_selected(move |clients, tally, monitor| IdleClients::new(&shared, clients, tally, monitor))?;
    run.measure();
    Ok(Report::new(options, run.finish()?, SafetyCheck::new(&plan.ledger)))
}
