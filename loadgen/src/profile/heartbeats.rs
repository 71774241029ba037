//! Heartbeats: sessions that only live, on few connections, as behind proxies.
//!
//! Invariant: measuring begins when all sessions are open. Deliberately absent: locks; `pairs` has those.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::living::{Living, Plan};
use crate::clock;
use crate::fleet::{self, Fleet, Sum};
use crate::ledger::Ledger;
use crate::report::{Cells, Findings, Latency};
use crate::timeline::{Operation, Timeline};

/// The longest time over which sessions open, in ms. A longer wait for a session would count as a stall.
const SPREAD_MS_MAX: u32 = 10_000;

/// The options of the profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Whom to load, and with how many.
    #[command(flatten)]
    pub fleet: fleet::Options,
}

/// The end of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Sessions that were kept alive.
    pub sessions: u64,
    /// Connections that they shared.
    pub connections: u32,
    /// How long was measured, in seconds.
    pub measured_s: u32,
    /// Sessions that were confirmed each second.
    pub heartbeats_per_second: f64,
    /// Heartbeats a second by cell, in their order.
    pub cells: Cells,
    /// Frames that did that; each is for many sessions.
    pub frames_per_second: f64,
    /// What the TTL asks for: three beats in each.
    pub wanted_per_second: f64,
    /// From sending a beat to its answer.
    pub latency: Latency,
    /// The longest time in which no session was confirmed, in ms.
    pub gap_ms_max: u64,
    /// Sessions that ended without having been closed.
    pub sessions_lost: u64,
    /// How often what went wrong, by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// What happened when.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    #[allow(clippy::cast_precision_loss, reason = "a rate is no count")]
    fn new(options: &Options, sum: Sum, cells: u32) -> Report {
        let each_second = |count: u64| count as f64 / f64::from(sum.measured_s.max(1));
        Report {
            sessions: sum.sessions,
            connections: options.fleet.connections(),
            measured_s: sum.measured_s,
            heartbeats_per_second: each_second(sum.tally.of(Operation::Heartbeat).len()),
            cells: Cells::new(&sum, cells),
            frames_per_second: each_second(sum.tally.beat_frames),
            wanted_per_second: sum.sessions as f64 * 3_000.0 / f64::from(options.fleet.ttl_ms),
            latency: Latency::new(sum.tally.of(Operation::Heartbeat)),
            gap_ms_max: sum.gap_ms_max,
            sessions_lost: sum.tally.sessions_lost,
            errors: sum.tally.errors,
            timeline: sum.tally.timeline,
        }
    }
}

impl Findings for Report {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.sessions_lost
    }

    /// Whether every session lived through the run, and was asked after as often as its TTL demands.
    fn is_success(&self) -> bool {
        self.sessions_lost == 0 && self.heartbeats_per_second >= 0.9 * self.wanted_per_second
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { p50_us, p99_us, p999_us, max_us, .. } = self.latency;
        writeln!(
            f,
            "{} sessions on {} connections for {} s\n\
             {:.0} heartbeats/s in {:.0} frames/s; the TTL asks for {:.0}\n\
             {}\
             latency  p50 {p50_us} us  p99 {p99_us} us  p99.9 {p999_us} us  max {max_us} us\n\
             longest time without any {} ms; sessions lost {}",
            self.sessions,
            self.connections,
            self.measured_s,
            self.heartbeats_per_second,
            self.frames_per_second,
            self.wanted_per_second,
            self.cells,
            self.gap_ms_max,
            self.sessions_lost
        )?;
        self.errors.iter().try_for_each(|(status, count)| writeln!(f, "{status} {count}"))
    }
}

/// Runs the profile, to its end.
///
/// # Errors
/// When it could not be run, or not all sessions could be opened.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let seconds = whole_beats_s(&options.fleet);
    let fleet =
        Fleet::new(&fleet::Options { seconds, ..options.fleet.clone() })?.counting(Operation::Heartbeat);
    let cells = fleet.homes.cells();
    // Sessions open over the time between two beats, so that their beats come evenly.
    let spread_ns = u64::from(SPREAD_MS_MAX.min(options.fleet.ttl_ms / 3)) * 1_000_000;
    let plan = Arc::new(Plan {
        run: fleet.seed,
        ledger: Arc::new(Ledger::new(0)),
        homes: fleet.homes.clone(),
        ttl_ms: options.fleet.ttl_ms,
        has_locks: false,
        arrivals: (clock::now(), spread_ns / u64::from(options.fleet.clients)),
        storm: None,
    });
    let sum = fleet.run(move |clients, tally, pulse| Living::new(&plan, clients, tally, pulse))?;
    Ok(Report::new(options, sum, cells))
}

/// The seconds to measure, rounded up to whole times between two beats: 5 s become 8 s with a TTL of 12 s. Sessions that
/// were opened together beat together, and a window that cuts such a wave shows a wrong rate.
fn whole_beats_s(fleet: &fleet::Options) -> u32 {
    let beats = (fleet.seconds * 3_000).div_ceil(fleet.ttl_ms);
    (beats * fleet.ttl_ms).div_ceil(3_000)
}
