//! The phases of a profile, and the accounting of those that offer a write rate.
//!
//! A request belongs to the phase that scheduled it, and is timed from its intended send time. Unsent,
//! refused and unanswered requests count as infinitely slow, so generator lag can only make a result worse.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use hdrhistogram::Histogram;
use lockstep_client_core::Time;
use lockstep_local::cleanup::is_interrupted;

use serde::Serialize;

use super::latency::{LATENCY_US_MAX, Latency, finite, histogram};
use super::number::rate;
use super::timeline::Operation;

/// The backlog is growing if the median latency doubles within a phase and also rises by this much.
const GROWTH_US_MIN: u64 = 50_000;
/// Latency has recovered once its median is at most twice the baseline, or within this much of it.
const RECOVERY_TOLERANCE_US: u64 = 5_000;
const WINDOW_MS: u64 = 10_000;

/// A period of constant load.
#[derive(Clone, Debug, Default)]
pub(crate) struct Phase {
    pub(crate) name: String,
    pub(crate) duration_ms: u64,
    /// Writes per second to offer, in an open loop. A pair is two writes.
    pub(crate) rate: u32,
    /// Whether all writes go to the first cell.
    pub(crate) is_hot: bool,
    /// Whether a growing backlog is expected. Otherwise it fails the run.
    pub(crate) may_overload: bool,
}

impl Phase {
    pub(crate) fn paced(name: impl Into<String>, duration_ms: u64, rate: u32) -> Phase {
        Phase { name: name.into(), duration_ms, rate, ..Phase::default() }
    }

    /// Returns a phase without scheduled requests. Closed loops and keep-alives run at their own pace.
    pub(crate) fn unpaced(seconds: u32) -> Phase {
        Phase { duration_ms: u64::from(seconds) * 1_000, ..Phase::default() }
    }
}

/// A paced phase with its start time, and the outcomes of its requests so far.
#[derive(Debug)]
pub(crate) struct ScheduledPhase {
    pub(crate) spec: Phase,
    pub(crate) from: Time,
    until: AtomicU64,
    slot_ms: u64,
    counts: Mutex<Counts>,
}

#[derive(Debug)]
struct Counts {
    /// Acquires, by scheduled time.
    slots: Vec<Requests>,
    releases: Requests,
    pending_reads: u64,
    lag_us: Histogram<u64>,
    /// Writes that completed during the phase, whichever phase scheduled them.
    completed: u64,
    refused: u64,
    /// Connections that have not reached the end of the phase.
    connections: usize,
}

#[derive(Debug)]
struct Requests {
    /// The number of requests without an outcome.
    pending: u64,
    latencies: Histogram<u64>,
}

impl Requests {
    fn new() -> Requests {
        Requests { pending: 0, latencies: histogram() }
    }
}

/// Merges latencies, and counts pending requests as infinitely slow.
fn sum(parts: &[Requests]) -> Histogram<u64> {
    let mut sum = histogram();
    for Requests { pending, latencies } in parts {
        sum += latencies;
        // After Ctrl-C, pending requests had no chance to complete.
        if *pending > 0 && !is_interrupted() {
            sum.saturating_record_n(LATENCY_US_MAX, *pending);
        }
    }
    sum
}

impl ScheduledPhase {
    pub(crate) fn new(spec: Phase, from: Time, connections: usize) -> ScheduledPhase {
        let counts = Counts {
            slots: Vec::new(),
            releases: Requests::new(),
            pending_reads: 0,
            lag_us: histogram(),
            completed: 0,
            refused: 0,
            connections,
        };
        let until = from.plus_ms(spec.duration_ms).0.into();
        let slot_ms = (spec.duration_ms / 20).clamp(1, 1_000).max(spec.duration_ms / 1_200);
        ScheduledPhase { spec, from, until, slot_ms, counts: counts.into() }
    }

    pub(crate) fn until(&self) -> Time {
        Time(self.until.load(Ordering::Relaxed))
    }

    /// Shortens the phase.
    pub(crate) fn end_at(&self, at: Time) {
        self.until.fetch_min(at.0, Ordering::Relaxed);
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().expect("mutex poisoned")
    }

    fn slot<'c>(&self, counts: &'c mut Counts, due: Time) -> &'c mut Requests {
        let index = usize::try_from(due.ms_since(self.from) / self.slot_ms).expect("a phase has few slots");
        if counts.slots.len() <= index {
            counts.slots.resize_with(index + 1, Requests::new);
        }
        &mut counts.slots[index]
    }

    /// Records an acquire or read that the generator reached at `now`.
    pub(crate) fn on_scheduled(&self, operation: Operation, due: Time, now: Time) {
        let mut counts = self.counts();
        counts.lag_us.saturating_record((now.0 - due.0) / 1_000);
        match operation {
            Operation::Read => counts.pending_reads += 1,
            _ => self.slot(&mut counts, due).pending += 1,
        }
    }

    /// Records an outcome. `done` is `None` for a failure. A successful acquire schedules its release.
    pub(crate) fn on_outcome(&self, operation: Operation, due: Time, done: Option<Time>) {
        let mut counts = self.counts();
        let Requests { pending, latencies } = match operation {
            Operation::Acquire => {
                counts.releases.pending += u64::from(done.is_some());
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
        self.slot(&mut counts, now.min(Time(self.until().0 - 1))).latencies.saturating_record(LATENCY_US_MAX);
    }

    pub(crate) fn on_write_completed(&self, now: Time) {
        self.counts().completed += u64::from((self.from..self.until()).contains(&now));
    }

    pub(crate) fn on_connection_done(&self) {
        self.counts().connections -= 1;
    }

    /// Returns whether any request has yet to be scheduled or answered.
    pub(crate) fn is_pending(&self) -> bool {
        let counts = self.counts();
        counts.connections > 0
            || counts.pending_reads + counts.releases.pending > 0
            || counts.slots.iter().any(|slot| slot.pending > 0)
    }

    pub(crate) fn summarize(&self) -> PhaseReport {
        let counts = self.counts();
        let slots = &counts.slots[..];
        let acquire = sum(slots);
        let release = sum(std::slice::from_ref(&counts.releases));
        let quarter = slots.len().div_ceil(4);
        let [first, last] =
            [&slots[..quarter], &slots[slots.len() - quarter..]].map(|part| sum(part).value_at_quantile(0.5));
        let window = usize::try_from(WINDOW_MS / self.slot_ms).unwrap_or(usize::MAX).min(slots.len()).max(1);
        let seconds = self.until().ms_since(self.from) as f64 / 1e3;
        let is_generator_stuck = counts.connections > 0 && !is_interrupted();
        PhaseReport {
            name: self.spec.name.clone(),
            seconds,
            target_per_second: self.spec.rate,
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

/// The results of a phase.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct PhaseReport {
    pub(crate) name: String,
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

impl PhaseReport {
    /// Returns whether a later median latency is back at this phase's level.
    pub(crate) fn is_recovered(&self, p50_us: u64) -> bool {
        p50_us <= self.acquire.p50_us + self.acquire.p50_us.max(RECOVERY_TOLERANCE_US)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a 60 s phase with a pair every 10 ms. `latency_ms` maps the scheduled time to the latency.
    fn phase(latency_ms: impl Fn(u64) -> u64) -> ScheduledPhase {
        let phase = ScheduledPhase::new(Phase::paced("steady", 60_000, 200), Time(0), 0);
        for ms in (0..60_000).step_by(10) {
            let due = Time(0).plus_ms(ms);
            let done = Time(0).plus_ms(ms + latency_ms(ms));
            phase.on_scheduled(Operation::Acquire, due, due);
            phase.on_outcome(Operation::Acquire, due, Some(done));
            phase.on_outcome(Operation::Release, done, Some(done));
        }
        phase
    }

    #[test]
    fn steadily_rising_latency_is_a_growing_backlog() {
        assert!(phase(|ms| ms / 100).summarize().is_backlog_growing);
        assert!(!phase(|_| 900).summarize().is_backlog_growing);
    }

    #[test]
    fn brief_stall_shows_only_in_the_worst_window() {
        let report = phase(|ms| if ms >= 59_700 { 300 } else { 1 }).summarize();
        assert!(report.acquire.p99_us < 2_000 && report.worst_window_p99_us >= 300_000, "{report:?}");
        assert!(!report.is_backlog_growing);
    }

    #[test]
    fn refusals_are_infinitely_slow() {
        let phase = phase(|_| 1);
        (0..100).for_each(|_| phase.on_refused(Time(0)));
        let json = serde_json::to_value(phase.summarize()).unwrap();
        assert!(
            json["refused"] == 100 && json["failed"] == 0 && json["acquire"]["p99_us"].is_null(),
            "{json}"
        );
    }
}
