//! Runs one seed or searches many.
//!
//! A search does not format trace lines. A failing seed is run again to collect them.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use crate::knob::Setting;
use crate::mark::{Mark, Marks, SEARCH_RUNS_MIN};
use crate::oracle::{Verdict, Violation};
use crate::world::plan::Plan;
use crate::world::trace::Trace;
use crate::world::{Summary, World};

/// Number of final trace lines shown for a failure.
const LAST_LINES: usize = 60;
/// Number of earlier lines shown that mention an id from the violation.
const RELATED_LINES: usize = 20;
const DETERMINISM: &str = "runs are deterministic";

/// A run that violated a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Its seed.
    pub seed: u64,
    /// Overrides applied to the seed's plan.
    pub settings: Vec<Setting>,
    /// The violation.
    pub violation: Violation,
    /// The most relevant trace lines.
    pub lines: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "the last events of seed {}:", self.seed)?;
        for line in &self.lines {
            writeln!(f, "  {line}")?;
        }
        writeln!(f, "seed {} failed: {}", self.seed, self.violation)?;
        write!(f, "replay: cargo run --release -p lockstep-sim -- --seed {}", self.seed)?;
        self.settings.iter().try_for_each(|setting| write!(f, " --set {setting}"))?;
        f.write_str(" --trace")?;
        if self.settings.is_empty() {
            f.write_str("\nto find a smaller run, replace --trace with --shrink")?;
        }
        Ok(())
    }
}

/// Runs the plan generated from `seed`.
///
/// # Errors
///
/// Fails if the run violates a rule.
pub fn run(seed: u64, trace: Trace) -> Result<Summary, Failure> {
    run_plan(&Plan::from_seed(seed), trace)
}

/// Runs a plan.
///
/// # Errors
///
/// Fails if the run violates a rule.
pub fn run_plan(plan: &Plan, trace: Trace) -> Result<Summary, Failure> {
    let first = attempt(plan, trace);
    let Err(violation) = &first.verdict else { return Ok(first.summary) };
    // Run again to collect the trace.
    let again = attempt(plan, Trace::kept());
    let is_same = first.verdict == again.verdict && first.summary.hash == again.summary.hash;
    let violation = if is_same { violation.clone() } else { nondeterminism(&first.verdict, &again.verdict) };
    Err(again.failure(plan, violation))
}

/// Runs a plan twice and compares the traces.
///
/// # Errors
///
/// Fails if the runs differ or violate a rule.
pub fn run_twice(plan: &Plan) -> Result<Summary, Failure> {
    let first = attempt(plan, Trace::kept());
    let second = attempt(plan, Trace::kept());
    if let Some(difference) = difference(&first.lines, &second.lines) {
        return Err(first.failure(plan, Violation { rule: DETERMINISM, detail: difference }));
    }
    if (&first.verdict, first.summary.hash) != (&second.verdict, second.summary.hash) {
        let violation = nondeterminism(&first.verdict, &second.verdict);
        return Err(first.failure(plan, violation));
    }
    match first.verdict.clone() {
        Ok(()) => Ok(first.summary),
        Err(violation) => Err(first.failure(plan, violation)),
    }
}

struct Attempt {
    verdict: Verdict,
    summary: Summary,
    lines: Vec<String>,
}

impl Attempt {
    fn failure(&self, plan: &Plan, violation: Violation) -> Failure {
        let lines = relevant_lines(&self.lines, &violation.detail);
        Failure { seed: plan.seed, settings: Vec::new(), violation, lines }
    }
}

fn attempt(plan: &Plan, trace: Trace) -> Attempt {
    let (world, verdict) = World::run(plan.clone(), trace);
    Attempt { verdict, summary: world.summary(), lines: world.lines().to_vec() }
}

fn nondeterminism(first: &Verdict, second: &Verdict) -> Violation {
    let describe = |verdict: &Verdict| match verdict {
        Ok(()) => "passed".to_owned(),
        Err(violation) => format!("failed: {violation}"),
    };
    let detail =
        format!("not deterministic: the first run {}; the second run {}", describe(first), describe(second));
    Violation { rule: DETERMINISM, detail }
}

fn difference(first: &[String], second: &[String]) -> Option<String> {
    let mut one = first.iter();
    let mut other = second.iter();
    for number in 1.. {
        match (one.next(), other.next()) {
            (None, None) => return None,
            (line, same) if line == same => {}
            (line, another) => {
                let displayed = |line: Option<&String>| line.map_or("nothing", String::as_str).to_owned();
                return Some(format!("line {number}: {} - {}", displayed(line), displayed(another)));
            }
        }
    }
    None
}

/// Returns the last lines other than network and disk traffic, preceded by earlier lines related to `detail`.
fn relevant_lines(lines: &[String], detail: &str) -> Vec<String> {
    let events: Vec<&String> = lines.iter().filter(|line| !is_traffic(line)).collect();
    let (earlier, last) = events.split_at(events.len().saturating_sub(LAST_LINES));
    let subjects = subjects_of(detail);
    let is_related = |line: &&&String| subjects.iter().any(|subject| line.contains(subject.as_str()));
    let mut related: Vec<&String> =
        earlier.iter().rev().filter(is_related).take(RELATED_LINES).copied().collect();
    related.reverse();
    related.into_iter().chain(last.iter().copied()).cloned().collect()
}

fn is_traffic(line: &str) -> bool {
    let event = line.trim_start().split_once(' ').map_or("", |(_, event)| event);
    event.starts_with("wire ") || event.starts_with("disk ")
}

/// Extracts long ids and phrases like `node 3` from a violation.
fn subjects_of(detail: &str) -> BTreeSet<String> {
    let words: Vec<&str> =
        detail.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty()).collect();
    let is_id = |word: &&&str| word.len() >= 6 && word.contains(|c: char| c.is_ascii_digit());
    let ids = words.iter().filter(is_id).map(|word| (*word).to_owned());
    let actors = words
        .windows(2)
        .filter(|pair| matches!(pair[0], "client" | "node" | "adversary") && pair[1].parse::<u64>().is_ok());
    ids.chain(actors.map(|pair| format!("{} {}", pair[0], pair[1]))).collect()
}

/// The limits of a search, which stops at the first one reached.
#[derive(Clone, Debug)]
pub struct Budget {
    /// The first seed.
    pub first: u64,
    /// Maximum number of seeds.
    pub seeds: Option<u64>,
    /// Maximum wall-clock time.
    pub wall: Option<Duration>,
    /// Total time to simulate.
    pub simulated: Option<Duration>,
    /// Number of worker threads.
    pub threads: usize,
}

/// Aggregate statistics of a search.
#[derive(Clone, Copy, Debug, Default)]
pub struct Total {
    runs: u64,
    sum: Summary,
    wall: Duration,
}

impl Total {
    fn add(&mut self, summary: &Summary) {
        self.runs += 1;
        self.sum.duration += summary.duration;
        self.sum.faults += summary.faults;
        self.sum.events += summary.events;
        self.sum.entries += summary.entries;
        self.sum.elections += summary.elections;
        self.sum.writes += summary.writes;
        self.sum.stale_writes += summary.stale_writes;
        self.sum.sessions_ended += summary.sessions_ended;
        self.sum.marks.add(&summary.marks);
    }

    fn simulated(&self) -> Duration {
        Duration::from_nanos(self.sum.duration)
    }

    /// Hit counts per coverage mark.
    pub fn marks(&self) -> &Marks {
        &self.sum.marks
    }

    /// The marks never hit. Empty if the search was too short to require them.
    pub fn missed(&self) -> Vec<Mark> {
        if self.runs < SEARCH_RUNS_MIN { Vec::new() } else { self.sum.marks.missed().collect() }
    }
}

impl fmt::Display for Total {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.simulated().as_secs_f64() / 3_600.0;
        let wall = self.wall.as_secs_f64().max(0.001);
        write!(
            f,
            "{} runs, {hours:.2} simulated hours in {wall:.0} s ({:.0} per hour); {}; {} of {} marks",
            self.runs,
            hours / wall * 3_600.0,
            counts(&self.sum),
            self.sum.marks.reached(),
            Mark::ALL.len()
        )
    }
}

/// Formats a one-line summary of a run.
pub fn describe(summary: &Summary) -> String {
    format!("{}, trace {:016x}", counts(summary), summary.hash)
}

fn counts(sum: &Summary) -> String {
    format!(
        "{} faults, {} elections, {} entries, {} sessions ended, {} writes, {} stale writes, {} events",
        sum.faults, sum.elections, sum.entries, sum.sessions_ended, sum.writes, sum.stale_writes, sum.events
    )
}

/// Calls `run` for consecutive seeds on several threads. `elapsed` supplies the wall-clock time, and
/// `on_progress` is called about once per second.
///
/// # Errors
///
/// Fails if any run fails, and returns the first failure found.
pub fn search(
    budget: &Budget,
    run: &(dyn Fn(u64) -> Result<Summary, Failure> + Sync),
    elapsed: &(dyn Fn() -> Duration + Sync),
    on_progress: &mut dyn FnMut(&Total),
) -> Result<Total, Failure> {
    let next = AtomicU64::new(budget.first);
    let has_failed = AtomicBool::new(false);
    let total = Mutex::new(Total::default());
    let (sender, failures) = mpsc::channel();
    let is_exhausted = || {
        let total = *total.lock().expect("mutex is not poisoned");
        let seeds = next.load(Ordering::Relaxed) - budget.first;
        has_failed.load(Ordering::Relaxed)
            || budget.seeds.is_some_and(|max| seeds >= max)
            || budget.wall.is_some_and(|max| elapsed() >= max)
            || budget.simulated.is_some_and(|min| total.simulated() >= min)
    };
    std::thread::scope(|scope| {
        for _ in 0..budget.threads.max(1) {
            let sender = sender.clone();
            let next = &next;
            let total = &total;
            let is_exhausted = &is_exhausted;
            let has_failed = &has_failed;
            scope.spawn(move || {
                while !is_exhausted() {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    match run(seed) {
                        Ok(summary) => total.lock().expect("mutex is not poisoned").add(&summary),
                        Err(failure) => {
                            // Stop the other workers.
                            has_failed.store(true, Ordering::Relaxed);
                            let _ = sender.send(failure);
                            return;
                        }
                    }
                }
            });
        }
        drop(sender);
        loop {
            let failure = failures.recv_timeout(Duration::from_secs(1));
            let mut so_far = *total.lock().expect("mutex is not poisoned");
            so_far.wall = elapsed();
            match failure {
                Ok(failure) => return Err(failure),
                Err(mpsc::RecvTimeoutError::Timeout) => on_progress(&so_far),
                Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(so_far),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panicking_run_reports_its_trace() {
        let mut plan = Plan::fault_free(3);
        // Picking from zero names panics.
        plan.workload.names = 0;
        let failure = run_plan(&plan, Trace::silent()).expect_err("the run panics");
        assert_eq!(failure.violation.rule, "no assertion fails");
        assert!(failure.lines.iter().any(|line| line.contains("Leading")), "{failure}");
    }

    #[test]
    fn failure_shows_relevant_events() {
        let mut lines: Vec<String> = vec!["   0.1 client 7: opened 123456789".to_owned()];
        lines.extend((0..100).map(|number| format!("   0.2 client 3: event {number}")));
        lines.push("   0.3 wire 5 Dialer sends 9 bytes".to_owned());
        lines.push("   0.4 disk 1 op 8 done: Ok(0)".to_owned());
        let displayed = relevant_lines(&lines, "session 123456789 is gone");
        assert_eq!((displayed.len(), &displayed[0]), (LAST_LINES + 1, &lines[0]));
        assert_eq!(displayed.last(), Some(&lines[100]));
    }

    #[test]
    fn difference_finds_changed_or_missing_line() {
        let lines = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(difference(&lines("a b"), &lines("a b")), None);
        assert!(difference(&lines("a b"), &lines("a c")).is_some_and(|it| it.contains("line 2: b - c")));
        assert!(difference(&lines("a b"), &lines("a")).is_some_and(|it| it.contains("line 2: b - nothing")));
    }

    #[test]
    fn failure_stops_search() {
        let bounds = [
            (Some(u64::MAX), None, None),
            (None, Some(Duration::MAX), None),
            (None, None, Some(Duration::MAX)),
        ];
        for (seeds, wall, simulated) in bounds {
            let budget = Budget { first: 7, seeds, wall, simulated, threads: 2 };
            let violation = Violation { rule: "a rule", detail: String::new() };
            let run = |seed| match seed {
                9 => Err(Failure {
                    seed,
                    settings: Vec::new(),
                    violation: violation.clone(),
                    lines: Vec::new(),
                }),
                _ => Ok(Summary::default()),
            };
            let outcome = search(&budget, &run, &|| Duration::ZERO, &mut |_| {});
            assert_eq!(outcome.map(|total| total.runs).map_err(|failure| failure.seed), Err(9));
        }
    }
}
