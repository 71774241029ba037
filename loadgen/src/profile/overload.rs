//! Overload: more than the cluster can bear, and then less again.
//!
//! What the cluster bears is measured first. Then come half of that, one and a half times, three times, and half of it again. A good
//! cluster goes on working at its full rate while it refuses the rest, loses no session, and is as quick as before once the load has gone.
//! Invariant: the sessions are the same ones from the first phase to the last. Deliberately absent: the clients; those are `paced`'s.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use super::paced::{Paced, Phase, Plan};
use super::peak;
use crate::fleet::{self, Fleet};
use crate::ledger::Ledger;
use crate::report::{Cells, Check, Findings, Latency, rounded};
use crate::tally::lateness;
use crate::timeline::{Operation, Timeline};

/// What is wanted in each phase, as a part of the knee, and its length as a part of `--seconds`.
const PHASES: [(f64, f64); 4] = [(0.5, 0.15), (1.5, 0.3), (3.0, 0.3), (0.5, 0.25)];
/// A pair that no client could begin for so long is given up, in ms, as people give up.
const PATIENCE_MS: u64 = 1_000;
/// The part of the knee that has to be carried out under overload.
const KEPT: f64 = 0.7;
/// How much slower acquires may be afterwards than before, and what does not matter, in us.
const SLOWER: f64 = 2.0;
const SLOWER_US: u64 = 5_000;
/// In a shorter run a phase would have no whole second.
const SECONDS_MIN: u32 = 8;

/// The options of the profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Whom to load, and with how many.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Writes a second that the cluster bears at most; measured first unless it is given.
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    pub knee: Option<u32>,
}

/// One phase of a run.
#[derive(Clone, Debug, Serialize)]
pub struct PhaseReport {
    /// What was wanted, as a part of the knee.
    pub of_knee: f64,
    /// Writes a second that were wanted.
    pub wanted_per_second: f64,
    /// Writes a second that were carried out.
    pub writes_per_second: f64,
    /// From when an acquire was due to its grant, of those that were granted.
    pub acquire: Latency,
}

/// The end of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Simulated clients, each with a session.
    pub clients: u64,
    /// Writes a second that the cluster bears at most.
    pub knee_per_second: u32,
    /// In their order.
    pub phases: Vec<PhaseReport>,
    /// Pairs a second by cell, over all phases.
    pub cells: Cells,
    /// How late the load generator was with what it could have sent.
    pub late: Latency,
    /// Sessions that were lost.
    pub sessions_lost: u64,
    /// How often what went wrong, by status; GIVEN_UP is a pair that no client was free for within a second.
    pub errors: BTreeMap<&'static str, u64>,
    /// What was wrong with grants.
    pub check: Check,
    /// What happened when.
    #[serde(skip)]
    pub timeline: Timeline,
}

impl Report {
    /// What a good cluster would have done otherwise.
    pub fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        let knee = f64::from(self.knee_per_second);
        for phase in self.phases.iter().filter(|phase| phase.of_knee > 1.0) {
            if phase.writes_per_second < KEPT * knee {
                let done = phase.writes_per_second / knee * 100.0;
                faults.push(format!(
                    "at {} times the knee only {done:.0} % of the knee were carried out",
                    phase.of_knee
                ));
            }
        }
        if let [before, .., after] = &self.phases[..] {
            let (before, after) = (before.acquire.p50_us, after.acquire.p50_us);
            #[allow(clippy::cast_precision_loss, reason = "a latency has few digits")]
            if after > before + SLOWER_US && after as f64 > SLOWER * before as f64 {
                faults.push(format!("afterwards an acquire took {after} us, and {before} us before"));
            }
        }
        if self.sessions_lost > 0 {
            faults.push(format!("{} sessions were lost", self.sessions_lost));
        }
        faults.extend(
            lateness(self.late.p99_us).map(|lateness| format!("this run does not count: {lateness}")),
        );
        faults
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

    fn is_success(&self) -> bool {
        self.faults().is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} clients; the cluster bears {} writes/s at most", self.clients, self.knee_per_second)?;
        for phase in &self.phases {
            let PhaseReport { of_knee, wanted_per_second, writes_per_second, acquire } = phase;
            writeln!(
                f,
                "{of_knee:>4} of that: {writes_per_second:>6.0} writes/s of {wanted_per_second:>6.0} wanted; acquire  {acquire}"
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
        self.faults().iter().try_for_each(|fault| writeln!(f, "NOT GOOD: {fault}"))
    }
}

/// Runs the profile, to its end.
///
/// # Errors
/// When it could not be run, or not all sessions could be opened.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    anyhow::ensure!(
        options.fleet.seconds >= SECONDS_MIN,
        "four phases need --seconds {SECONDS_MIN} at least"
    );
    let (knee, mut check) = peak::knee(options.knee, &options.fleet)?;
    let knee = knee.max(2);
    let fleet = Fleet::new(&options.fleet)?;
    let cells = fleet.homes.cells();
    let (connections, seconds) = (f64::from(options.fleet.connections()), f64::from(options.fleet.seconds));
    let mut until_s = 0.0;
    let phases = PHASES.map(|(of_knee, length)| {
        until_s += length * seconds;
        let until_ms = u64::from(rounded(until_s * 1e3));
        Phase { until_ms, pairs: of_knee * f64::from(knee) / 2.0 / connections }
    });
    let ledger = Arc::new(Ledger::new(options.fleet.clients));
    let plan = Arc::new(Plan {
        run: fleet.seed,
        ledger: Arc::clone(&ledger),
        homes: fleet.homes.clone(),
        ttl_ms: options.fleet.ttl_ms,
        phases: phases.to_vec(),
        reads: 0.0,
        patience_ms: PATIENCE_MS,
    });
    let sum = fleet.run(move |clients, tally, pulse| Paced::new(&plan, clients, tally, pulse))?;
    check.add(&Check::new(&ledger));
    let timeline = &sum.tally.timeline;
    let mut from_ms = 0;
    let phases = PHASES.iter().zip(phases).map(|((of_knee, _), phase)| {
        // The first interval of a phase still works off what the phase before has left.
        let [from, to] = [from_ms, phase.until_ms]
            .map(|ms| usize::try_from(ms / timeline.interval_ms).unwrap_or(usize::MAX));
        let from = (from + usize::from(from_ms > 0)).min(to.saturating_sub(1));
        from_ms = phase.until_ms;
        PhaseReport {
            of_knee: *of_knee,
            wanted_per_second: of_knee * f64::from(knee),
            writes_per_second: 2.0 * timeline.rate(Operation::Release, from, to),
            acquire: Latency::new(&timeline.sum(Operation::Acquire, from, to)),
        }
    });
    Ok(Report {
        clients: sum.sessions,
        knee_per_second: knee,
        phases: phases.collect(),
        cells: Cells::new(&sum, cells),
        late: Latency::new(&sum.tally.late_us),
        sessions_lost: sum.tally.sessions_lost,
        check,
        errors: sum.tally.errors,
        timeline: sum.tally.timeline,
    })
}
