//! The steps of an open-loop run, and their accounting.
//!
//! A request belongs to the step that scheduled it, and is timed from its intended send time. Unsent, refused
//! and unanswered requests count as infinitely slow, so generator lag can only make a result worse.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use hdrhistogram::Histogram;
use lockstep_client::core::Time;
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::summary::table;
use serde::Serialize;

use crate::clock;
use crate::engine::fleet::{Run, RunResult};
use crate::measure::timeline::{LATENCY_US_MAX, Operation};
use crate::report::page::{format_count, format_us, grouped};
use crate::report::{Latency, finite, rate};

/// How long a pair waits for a free client by default, and how long a step waits for its last replies.
pub(crate) const TIMEOUT_MS: u64 = 10_000;
/// The backlog is growing if the median latency doubles within a step and also rises by this much.
const GROWTH_US_MIN: u64 = 50_000;
/// Latency has recovered once its median is at most twice the baseline, or within this much of it.
const RECOVERY_TOLERANCE_US: u64 = 5_000;
const WINDOW_MS: u64 = 10_000;

/// A period with a constant offered rate.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) from: Time,
    until: AtomicU64,
    /// Writes per second. A pair is two writes.
    pub(crate) rate: u32,
    /// Whether all writes go to the first cell.
    pub(crate) is_hot: bool,
    slot_ms: u64,
    counts: Mutex<Counts>,
}

#[derive(Debug)]
struct Counts {
    /// Acquires by scheduled time: the number without an outcome, and the latencies of the others.
    slots: Vec<(u64, Histogram<u64>)>,
    releases: (u64, Histogram<u64>),
    pending_reads: u64,
    lag_us: Histogram<u64>,
    /// Writes that completed during the step, whichever step scheduled them.
    completed: u64,
    refused: u64,
    /// Connections that have not reached the end of the step.
    connections: usize,
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 2).expect("valid bounds")
}

impl Step {
    pub(crate) fn new(from: Time, duration_ms: u64, rate: u32, is_hot: bool, connections: usize) -> Step {
        let (slots, releases, lag_us) = (Vec::new(), (0, histogram()), histogram());
        let counts =
            Counts { slots, releases, pending_reads: 0, lag_us, completed: 0, refused: 0, connections };
        let slot_ms = (duration_ms / 20).clamp(1, 1_000).max(duration_ms / 1_200);
        Step { from, until: from.plus_ms(duration_ms).0.into(), rate, is_hot, slot_ms, counts: counts.into() }
    }

    pub(crate) fn until(&self) -> Time {
        Time(self.until.load(Ordering::Relaxed))
    }

    /// Shortens the step.
    pub(crate) fn end_at(&self, at: Time) {
        self.until.fetch_min(at.0, Ordering::Relaxed);
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().expect("mutex poisoned")
    }

    fn slot<'c>(&self, counts: &'c mut Counts, due: Time) -> &'c mut (u64, Histogram<u64>) {
        let index = usize::try_from(due.ms_since(self.from) / self.slot_ms).expect("a step has few slots");
        if counts.slots.len() <= index {
            counts.slots.resize_with(index + 1, || (0, histogram()));
        }
        &mut counts.slots[index]
    }

    /// Records an acquire or read that the generator reached at `now`.
    pub(crate) fn on_scheduled(&self, operation: Operation, due: Time, now: Time) {
        let mut counts = self.counts();
        counts.lag_us.saturating_record((now.0 - due.0) / 1_000);
        match operation {
            Operation::Read => counts.pending_reads += 1,
            _ => self.slot(&mut counts, due).0 += 1,
        }
    }

    /// Records an outcome. `done` is `None` for a failure. A successful acquire schedules its release.
    pub(crate) fn on_outcome(&self, operation: Operation, due: Time, done: Option<Time>) {
        let mut counts = self.counts();
        let (pending, latencies) = match operation {
            Operation::Acquire => {
                counts.releases.0 += u64::from(done.is_some());
                self.slot(&mut counts, due)
            }
            Operation::Release => &mut counts.releases,
            _ => return counts.pending_reads -= 1,
        };
        *pending -= 1;
        latencies.saturating_record(done.map_or(LATENCY_US_MAX, |done| (done.0 - due.0) / 1_000));
    }

    /// Records a refused attempt as an extra sample. The client retries the request itself.
    pub(crate) fn on_refused(&self, now: Time) {
        let mut counts = self.counts();
        counts.refused += 1;
        self.slot(&mut counts, now.min(Time(self.until().0 - 1))).1.saturating_record(LATENCY_US_MAX);
    }

    pub(crate) fn on_write_completed(&self, now: Time) {
        self.counts().completed += u64::from((self.from..self.until()).contains(&now));
    }

    pub(crate) fn on_connection_done(&self) {
        self.counts().connections -= 1;
    }

    /// Waits for the step's last replies, and returns its results.
    pub(crate) fn finish(&self, run: &Run) -> Phase {
        let is_pending = || {
            let counts = self.counts();
            counts.connections > 0
                || counts.pending_reads + counts.releases.0 > 0
                || counts.slots.iter().any(|slot| slot.0 > 0)
        };
        let deadline = self.until().plus_ms(TIMEOUT_MS);
        while is_pending() && clock::now() < deadline && run.sleep_until(clock::now().plus_ms(1)) {}
        self.end_at(clock::now());
        self.summarize()
    }

    pub(crate) fn summarize(&self) -> Phase {
        let counts = self.counts();
        let sum = |slots: &[(u64, Histogram<u64>)]| {
            let mut sum = histogram();
            for (pending, latencies) in slots {
                sum += latencies;
                // After Ctrl-C, pending requests had no chance to complete.
                if *pending > 0 && !is_interrupted() {
                    sum.saturating_record_n(LATENCY_US_MAX, *pending);
                }
            }
            sum
        };
        let slots = &counts.slots[..];
        let (acquire, release) = (sum(slots), sum(std::slice::from_ref(&counts.releases)));
        let quarter = slots.len().div_ceil(4);
        let [first, last] =
            [&slots[..quarter], &slots[slots.len() - quarter..]].map(|part| sum(part).value_at_quantile(0.5));
        let window = usize::try_from(WINDOW_MS / self.slot_ms).unwrap_or(usize::MAX).min(slots.len()).max(1);
        let seconds = self.until().ms_since(self.from) as f64 / 1e3;
        let is_generator_stuck = counts.connections > 0 && !is_interrupted();
        Phase {
            seconds,
            target_per_second: self.rate,
            writes_per_second: rate(counts.completed, seconds),
            failed: acquire.count_at(LATENCY_US_MAX) + release.count_at(LATENCY_US_MAX) - counts.refused,
            refused: counts.refused,
            acquire: Latency::new(&acquire),
            release: Latency::new(&release),
            send_lag: Latency::new(&counts.lag_us),
            worst_window_p99_us: slots
                .windows(window)
                .map(|part| sum(part).value_at_quantile(0.99))
                .max()
                .unwrap_or(0),
            final_p50_us: last,
            is_backlog_growing: is_generator_stuck
                || last >= LATENCY_US_MAX
                || last > first + first.max(GROWTH_US_MIN),
        }
    }
}

/// The results of a step.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Phase {
    pub(crate) seconds: f64,
    pub(crate) target_per_second: u32,
    pub(crate) writes_per_second: f64,
    /// Writes that were unsent, unanswered or rejected for good.
    pub(crate) failed: u64,
    /// Attempts that the cell asked the client to retry later.
    pub(crate) refused: u64,
    pub(crate) acquire: Latency,
    pub(crate) release: Latency,
    pub(crate) send_lag: Latency,
    /// The highest acquire p99 of any 10 s window.
    #[serde(serialize_with = "finite")]
    pub(crate) worst_window_p99_us: u64,
    /// The median acquire latency of the last quarter.
    #[serde(serialize_with = "finite")]
    pub(crate) final_p50_us: u64,
    pub(crate) is_backlog_growing: bool,
}

impl Phase {
    pub(crate) fn backlog_flaw(&self) -> Option<String> {
        self.is_backlog_growing
            .then(|| format!("the backlog grew at {} writes/s", grouped(self.target_per_second)))
    }

    /// Returns whether a later median latency is back at this phase's level.
    pub(crate) fn is_recovered(&self, p50_us: u64) -> bool {
        p50_us <= self.acquire.p50_us + self.acquire.p50_us.max(RECOVERY_TOLERANCE_US)
    }
}

/// Ends an open-loop run. Records the worst lag of its phases, and lost sessions as a flaw.
pub(crate) fn finish(run: Run, phases: &[Phase]) -> anyhow::Result<RunResult> {
    let mut result = run.finish()?;
    result.tally.timeline.lag_us = phases.iter().map(|phase| phase.send_lag.p99_us).max();
    if let lost @ 1.. = result.tally.sessions_lost {
        result.tally.timeline.flaws.push(format!("{lost} sessions were lost"));
    }
    Ok(result)
}

/// Formats one row per phase.
pub(crate) fn phase_table<'p>(title: &str, rows: impl Iterator<Item = (impl ToString, &'p Phase)>) -> String {
    let mut table =
        table([title, "time", "target/s", "writes/s", "acquire p50", "p99", "lag p99", "failed", "refused"]);
    for (name, phase) in rows {
        let mut row = vec![name.to_string(), format!("{} s", (phase.seconds * 10.0).round() / 10.0)];
        row.extend([phase.target_per_second.into(), phase.writes_per_second].map(format_count));
        row.extend([phase.acquire.p50_us, phase.acquire.p99_us, phase.send_lag.p99_us].map(format_us));
        row.extend([phase.failed, phase.refused].map(grouped));
        table.add_row(row);
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a 60 s step with a pair every 10 ms. `latency_ms` maps the scheduled time to the latency.
    fn step(latency_ms: impl Fn(u64) -> u64) -> Step {
        let step = Step::new(Time(0), 60_000, 200, false, 0);
        for ms in (0..60_000).step_by(10) {
            let (due, done) = (Time(0).plus_ms(ms), Time(0).plus_ms(ms + latency_ms(ms)));
            step.on_scheduled(Operation::Acquire, due, due);
            step.on_outcome(Operation::Acquire, due, Some(done));
            step.on_outcome(Operation::Release, done, Some(done));
        }
        step
    }

    #[test]
    fn steadily_rising_latency_is_a_growing_backlog() {
        assert!(step(|ms| ms / 100).summarize().is_backlog_growing);
        assert!(!step(|_| 900).summarize().is_backlog_growing);
    }

    #[test]
    fn brief_stall_shows_only_in_the_worst_window() {
        let phase = step(|ms| if ms >= 59_700 { 300 } else { 1 }).summarize();
        assert!(phase.acquire.p99_us < 2_000 && phase.worst_window_p99_us >= 300_000, "{phase:?}");
        assert!(!phase.is_backlog_growing);
    }

    #[test]
    fn refusals_are_infinitely_slow() {
        let step = step(|_| 1);
        (0..100).for_each(|_| step.on_refused(Time(0)));
        let json = serde_json::to_value(step.summarize()).unwrap();
        assert!(
            json["refused"] == 100 && json["failed"] == 0 && json["acquire"]["p99_us"].is_null(),
            "{json}"
        );
    }
}
