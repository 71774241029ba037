//! A reconnect storm: every connection breaks at one moment, and all clients are back within a window.
//!
//! Each client holds a lock. After a broken link the clients keep their sessions and locks, if the cluster takes them back within
//! the TTL. After a deploy (`--restart`) they are new processes, which get their locks when the old sessions have expired.
//! Invariant: the storm comes when all clients have their locks. Deliberately absent: failing nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::living::{Living, Plan, Storm};
use crate::clock;
use crate::fleet::{self, Fleet, Sum};
use crate::ledger::Ledger;
use crate::report::{Check, Findings, Latency};
use crate::timeline::{Operation, Timeline};

/// How long all is well before the storm, in ms.
const CALM_MS: u64 = 1_000;

/// The options of the profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Whom to load, and with how many.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// The clients come back spread over this time, in ms.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub window_ms: u32,
    /// They come back as new processes, without their old sessions.
    #[arg(long)]
    pub restart: bool,
}

/// The end of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Clients, each with a lock.
    pub clients: u64,
    /// Connections that broke.
    pub connections: u32,
    /// Whether the clients came back as new processes.
    pub is_restart: bool,
    /// From when a client's connection could be made again until it had its session, and its lock.
    pub back: Latency,
    /// From the storm until the last client had its lock again, in ms; nothing if some never had.
    pub all_back_ms: Option<u64>,
    /// Sessions that were lost although their clients were there.
    pub sessions_lost: u64,
    /// How often what went wrong, by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// What was wrong with grants.
    pub check: Check,
    /// What happened when.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    fn new(options: &Options, sum: Sum, check: Check) -> Report {
        let back = Latency::new(sum.tally.of(Operation::Return));
        let all_back_ms = (back.count == sum.sessions).then(|| sum.last_return_ms.saturating_sub(CALM_MS));
        Report {
            clients: sum.sessions,
            connections: options.fleet.connections(),
            is_restart: options.restart,
            back,
            all_back_ms,
            sessions_lost: sum.tally.sessions_lost,
            check,
            errors: sum.tally.errors,
            timeline: sum.tally.timeline,
        }
    }
}

impl Findings for Report {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    /// Whether every client has its lock again, and no session was lost on the way.
    fn is_success(&self) -> bool {
        self.all_back_ms.is_some() && self.sessions_lost == 0 && !self.errors.contains_key("HOLD_LOST")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { count, p50_us, p99_us, max_us, .. } = self.back;
        let how = if self.is_restart { "as new processes" } else { "with their sessions" };
        let connections = self.connections;
        writeln!(f, "{} clients, each with a lock; {connections} connections broke at once", self.clients)?;
        match self.all_back_ms {
            Some(ms) => writeln!(f, "all were back {how} after {ms} ms")?,
            None => writeln!(f, "only {count} were back {how} at the end")?,
        }
        writeln!(
            f,
            "from connecting to the lock  p50 {} ms  p99 {} ms  max {} ms; sessions lost {}",
            p50_us / 1_000,
            p99_us / 1_000,
            max_us / 1_000,
            self.sessions_lost
        )?;
        write!(f, "{}", self.check)?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))
    }
}

/// Runs the profile, to its end.
///
/// # Errors
/// When it could not be run, or not all clients got their locks at the beginning.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let fleet = Fleet::new(&options.fleet)?.counting(Operation::Heartbeat);
    let ledger = Arc::new(Ledger::new(options.fleet.clients));
    let plan = Arc::new(Plan {
        run: fleet.seed,
        ledger: Arc::clone(&ledger),
        homes: fleet.homes.clone(),
        ttl_ms: options.fleet.ttl_ms,
        has_locks: true,
        arrivals: (clock::now(), 0),
        storm: Some(Storm { after_ms: CALM_MS, window_ms: options.window_ms, is_restart: options.restart }),
    });
    let sum = fleet.run(move |clients, tally, pulse| Living::new(&plan, clients, tally, pulse))?;
    Ok(Report::new(options, sum, Check::new(&ledger)))
}
