//! What a run came to, for people and for programs.
//!
//! Invariant: nothing is computed here that was not measured: rates are over the measured seconds, and what is absent
//! is said to be absent. Deliberately absent: judging a server; that takes a comparison.

use std::collections::BTreeMap;
use std::fmt;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::fleet::{Options, Sum};
use crate::ledger::Ledger;
use crate::log::Log;
use crate::timeline::{OPERATIONS, Operation, Timeline};

/// What every run comes to, whichever profile it had.
pub trait Findings: Serialize + fmt::Display {
    /// What happened when.
    fn timeline(&self) -> &Timeline;

    /// Sessions that ended although their clients were there.
    fn sessions_lost(&self) -> u64;

    /// Whether all went as the profile wants it.
    fn is_success(&self) -> bool;

    /// Whether something was seen that must never be.
    fn has_violation(&self) -> bool {
        false
    }
}

/// Pairs or heartbeats a second of each cell, in their order: names that lie in one cell alone load only that.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct Cells(Vec<f64>);

impl Cells {
    pub(crate) fn new(sum: &Sum, cells: u32) -> Cells {
        let done = |cell| sum.tally.done_by_cell.get(&cell).copied().unwrap_or(0);
        Cells((0..cells).map(|cell| rate(done(cell), sum.measured_s)).collect())
    }
}

impl fmt::Display for Cells {
    /// A line, or nothing if there is one cell.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.len() < 2 {
            return Ok(());
        }
        let cells: Vec<String> = self.0.iter().map(|rate| format!("{rate:.0}")).collect();
        writeln!(f, "by cell    {}", cells.join("  "))
    }
}

/// The end of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Which profile ran.
    pub profile: &'static str,
    /// Simulated clients.
    pub clients: u32,
    /// Connections that they shared.
    pub connections: u32,
    /// Executors.
    pub cores: u32,
    /// Sessions that were open when measuring began.
    pub sessions: u64,
    /// How long was measured, in seconds.
    pub measured_s: u32,
    /// Pairs that were completed.
    pub pairs: u64,
    /// The same each second.
    pub pairs_per_second: f64,
    /// From asking to the grant, standing in line included.
    pub acquire: Latency,
    /// From asking to the answer.
    pub release: Latency,
    /// How often what went wrong, by status.
    pub errors: BTreeMap<&'static str, u64>,
    /// The last explanation of something that went wrong; empty without one.
    pub trouble: String,
    /// Opens that failed, whenever that was.
    pub opens_failed: u64,
    /// Sessions that ended without having been closed, whenever that was.
    pub sessions_lost: u64,
    /// The longest time in which no client had any success, in ms.
    pub gap_ms_max: u64,
    /// The age of the oldest request without an answer at the end, in ms. It is in no latency above.
    pub unanswered_ms_max: u64,
    /// What was wrong with grants.
    pub check: Check,
    /// Pairs each second by cell.
    pub cells: Cells,
    /// What happened when.
    #[serde(skip)]
    pub timeline: Timeline,
}

/// Latencies of one kind, in us.
#[derive(Clone, Debug, Serialize)]
pub struct Latency {
    /// How many there were.
    pub count: u64,
    /// Half of them were at most this.
    pub p50_us: u64,
    /// 99 of 100 were at most this.
    pub p99_us: u64,
    /// 999 of 1,000 were at most this.
    pub p999_us: u64,
    /// All of them were at most this.
    pub max_us: u64,
}

/// What was found to be wrong with grants.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Check {
    /// Grants that were checked.
    pub grants: u64,
    /// How many violations there were.
    pub violations_total: u64,
    /// The first of them.
    pub violations: Vec<String>,
}

impl Check {
    pub(crate) fn new(ledger: &Ledger) -> Check {
        Check {
            grants: ledger.grants(),
            violations_total: ledger.violations_total(),
            violations: ledger.violations().iter().map(ToString::to_string).collect(),
        }
    }

    /// Adds the findings of another part of the same run.
    pub(crate) fn add(&mut self, other: &Check) {
        self.grants += other.grants;
        self.violations_total += other.violations_total;
        self.violations.extend_from_slice(&other.violations);
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.violations_total {
            0 => writeln!(f, "checked    {} grants: tokens grew, and no name was held twice", self.grants)?,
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
        sum: Sum,
        cells: u32,
        ledger: &Ledger,
    ) -> Report {
        let release = Latency::new(sum.tally.of(Operation::Release));
        let pairs = release.count;
        Report {
            profile,
            clients: options.clients,
            connections: options.connections(),
            cores: options.cores,
            sessions: sum.sessions,
            measured_s: sum.measured_s,
            pairs,
            pairs_per_second: rate(pairs, sum.measured_s),
            acquire: Latency::new(sum.tally.of(Operation::Acquire)),
            release,
            cells: Cells::new(&sum, cells),
            errors: sum.tally.errors,
            trouble: sum.tally.trouble,
            opens_failed: sum.opens_failed,
            sessions_lost: sum.tally.sessions_lost,
            gap_ms_max: sum.gap_ms_max,
            unanswered_ms_max: sum.tally.unanswered_ms_max,
            check: Check::new(ledger),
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

    /// Whether pairs were completed, no session was lost, and the disks had room.
    fn is_success(&self) -> bool {
        self.pairs > 0 && self.sessions_lost == 0 && !self.errors.contains_key("NO_SPACE")
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }
}

/// What load generators on several machines saw together.
#[derive(Clone, Debug, Serialize)]
pub struct Merged {
    /// By operation.
    latencies: BTreeMap<&'static str, Latency>,
    /// The same each second.
    each_second: BTreeMap<&'static str, f64>,
    /// By kind.
    errors: BTreeMap<String, u64>,
    sessions_lost: u64,
    has_violation: bool,
    #[serde(skip)]
    timeline: Timeline,
}

impl Merged {
    /// What logs come to.
    pub fn new(Log { timeline, sessions_lost, has_violation }: Log) -> Merged {
        let all = OPERATIONS.map(|operation| (operation, timeline.total(operation)));
        let all = all.iter().filter(|(_, total)| !total.is_empty());
        Merged {
            latencies: all
                .clone()
                .map(|(operation, total)| (operation.name(), Latency::new(total)))
                .collect(),
            each_second: all.map(|(of, _)| (of.name(), timeline.rate(*of, 0, usize::MAX))).collect(),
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

impl Findings for Merged {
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
        self.latencies.iter().zip(self.each_second.values()).try_for_each(|((name, latency), rate)| {
            writeln!(f, "{name:<9}  {rate:.0} each second  {latency}")
        })?;
        self.errors.iter().try_for_each(|(kind, count)| writeln!(f, "{kind} {count}"))?;
        if self.has_violation {
            writeln!(f, "A PROMISE WAS BROKEN: see the summaries of the single runs")?;
        }
        writeln!(f, "sessions lost {}", self.sessions_lost)
    }
}

#[expect(clippy::cast_precision_loss, reason = "nobody reads the sixteenth digit of a rate")]
pub(crate) fn rate(count: u64, seconds: u32) -> f64 {
    if seconds == 0 { 0.0 } else { count as f64 / f64::from(seconds) }
}

/// The nearest whole number, for what is neither negative nor huge.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it ends at the bounds")]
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
        writeln!(f, "  gap        {} ms at most without a success", self.gap_ms_max)?;
        writeln!(f, "  unanswered {} ms at most at the end", self.unanswered_ms_max)?;
        writeln!(f, "  sessions   {} lost, {} failed to open", self.sessions_lost, self.opens_failed)?;
        let errors: Vec<String> =
            self.errors.iter().map(|(status, count)| format!("{status} {count}")).collect();
        writeln!(
            f,
            "  errors     {}",
            if errors.is_empty() { "none".to_owned() } else { errors.join(", ") }
        )?;
        if !self.trouble.is_empty() {
            writeln!(f, "  last       {}", self.trouble)?;
        }
        write!(f, "  {}", self.check)
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { count, p50_us, p99_us, p999_us, max_us } = *self;
        if count == 0 {
            return f.write_str("none was completed");
        }
        write!(f, "p50 {}  p99 {}  p99.9 {}  max {} ms", Ms(p50_us), Ms(p99_us), Ms(p999_us), Ms(max_us))
    }
}

/// Microseconds, shown in ms.
struct Ms(u64);

impl fmt::Display for Ms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}", self.0 / 1_000, self.0 % 1_000)
    }
}
