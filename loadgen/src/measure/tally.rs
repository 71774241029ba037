//! Run statistics: a [`Tally`] per executor and one shared [`Monitor`].
//!
//! An open loop counts every scheduled request. A closed loop counts those that complete inside the
//! measurement window. There a stalled client sends nothing, so a stall shows in the maximum latency and the
//! gap, not in the quantiles. Lost sessions always count.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use hdrhistogram::Histogram;
use lockstep_client::core::Time;

use crate::measure::recent::RecentLatencies;
use crate::measure::timeline::{LATENCY_US_MAX, LeaderChange, OPERATIONS, Operation, Timeline, interval_ms};

/// The last error message is truncated to this length.
const ERROR_BYTES_MAX: usize = 300;

/// The counts of one executor.
#[derive(Debug)]
pub(crate) struct Tally {
    /// Microseconds, indexed by operation.
    latencies: [Histogram<u64>; OPERATIONS.len()],
    pub(crate) timeline: Timeline,
    /// Keep-alive replies. Each covers many sessions.
    pub(crate) keep_alive_frames: u64,
    /// Completed pairs or heartbeats.
    pub(crate) done_by_cell: BTreeMap<u32, u64>,
    /// Counts by error label.
    pub(crate) errors: BTreeMap<&'static str, u64>,
    pub(crate) last_error: String,
    pub(crate) sessions_lost: u64,
    /// Age of the oldest request still pending at the end of the window.
    pub(crate) pending_ms_max: u64,
}

impl Tally {
    pub(crate) fn new() -> Tally {
        Tally {
            latencies: OPERATIONS.map(|_| latencies()),
            timeline: Timeline::default(),
            keep_alive_frames: 0,
            done_by_cell: BTreeMap::new(),
            errors: BTreeMap::new(),
            last_error: String::new(),
            sessions_lost: 0,
            pending_ms_max: 0,
        }
    }

    /// Returns an operation's latencies in microseconds.
    pub(crate) fn histogram(&self, operation: Operation) -> &Histogram<u64> {
        &self.latencies[operation as usize]
    }

    fn record(&mut self, operation: Operation, since: Time, now: Time, count: u32, monitor: &Monitor) {
        let latency_us = now.0.saturating_sub(since.0) / 1_000;
        self.latencies[operation as usize].saturating_record_n(latency_us, u64::from(count));
        if operation == monitor.counted {
            monitor.done.fetch_add(u64::from(count), Ordering::Relaxed);
        }
        // For pairs, the progress line shows acquire latency.
        let shown = if monitor.counted == Operation::Release { Operation::Acquire } else { monitor.counted };
        if operation == shown {
            monitor.recent.record(latency_us, count);
        }
        self.timeline.record(operation, monitor.interval(now), latency_us, count);
    }

    pub(crate) fn on_success(&mut self, operation: Operation, since: Time, now: Time, monitor: &Monitor) {
        if monitor.is_measuring(now) {
            self.on_scheduled_success(operation, since, now, monitor);
        }
    }

    /// Records an open-loop request, even if it completed after the window.
    pub(crate) fn on_scheduled_success(
        &mut self,
        operation: Operation,
        due: Time,
        now: Time,
        monitor: &Monitor,
    ) {
        self.record(operation, due, now, 1, monitor);
        monitor.gap.on_success(now);
    }

    /// Records an open-loop request as an error and as infinitely slow.
    pub(crate) fn on_scheduled_failure(
        &mut self,
        operation: Operation,
        (status, detail): (&'static str, &str),
        now: Time,
        monitor: &Monitor,
    ) {
        let now = now.min(Time(monitor.end().0 - 1));
        self.on_error(status, detail, now, monitor);
        if monitor.is_measuring(now) {
            self.latencies[operation as usize].saturating_record(LATENCY_US_MAX);
            self.timeline.record(operation, monitor.interval(now), LATENCY_US_MAX, 1);
        }
    }

    /// Records pairs or heartbeats completed by a cell.
    pub(crate) fn on_done(&mut self, cell: u32, count: u32, now: Time, monitor: &Monitor) {
        if monitor.is_measuring(now) {
            *self.done_by_cell.entry(cell).or_default() += u64::from(count);
            if let Some(gap) = monitor.cell_gaps.get(cell as usize) {
                gap.on_success(now);
            }
        }
    }

    /// Records that `clients` clients recovered from an outage that ended at `since`.
    pub(crate) fn on_recovered(&mut self, clients: u32, since: Time, now: Time, monitor: &Monitor) {
        self.record(Operation::Return, since, now, clients, monitor);
        monitor.last_return.fetch_max(now.0, Ordering::Relaxed);
    }

    /// Records a keep-alive reply that renewed `sessions` sessions.
    pub(crate) fn on_keep_alive(&mut self, sessions: u32, since: Time, now: Time, monitor: &Monitor) {
        if monitor.is_measuring(now) {
            self.record(Operation::Heartbeat, since, now, sessions, monitor);
            self.keep_alive_frames += 1;
            monitor.gap.on_success(now);
        }
    }

    pub(crate) fn on_error(&mut self, status: &'static str, detail: &str, now: Time, monitor: &Monitor) {
        if !detail.is_empty() {
            detail.clone_into(&mut self.last_error);
            let boundary =
                (0..=ERROR_BYTES_MAX.min(detail.len())).rev().find(|at| detail.is_char_boundary(*at));
            self.last_error.truncate(boundary.unwrap_or(0));
        }
        if monitor.is_measuring(now) {
            self.timeline.record_error(status, monitor.interval(now));
            *self.errors.entry(status).or_default() += 1;
            monitor.errors.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Adds the counts of another executor.
    pub(crate) fn add(&mut self, other: &Tally) {
        let same = "all histograms have the same bounds";
        for (total, part) in self.latencies.iter_mut().zip(&other.latencies) {
            total.add(part).expect(same);
        }
        self.timeline.add(&other.timeline, 0);
        self.keep_alive_frames += other.keep_alive_frames;
        for (cell, done) in &other.done_by_cell {
            *self.done_by_cell.entry(*cell).or_default() += done;
        }
        for (status, count) in &other.errors {
            *self.errors.entry(status).or_default() += count;
        }
        if !other.last_error.is_empty() {
            self.last_error.clone_from(&other.last_error);
        }
        self.sessions_lost += other.sessions_lost;
        self.pending_ms_max = self.pending_ms_max.max(other.pending_ms_max);
    }
}

fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("valid bounds")
}

/// State shared by all executors: the measurement window and live counters.
#[derive(Debug)]
pub(crate) struct Monitor {
    /// Start of the window, or `Time::NEVER` until it is announced.
    begin: AtomicU64,
    end: AtomicU64,
    /// Across all clients.
    gap: Gap,
    /// Tracked per cell, because healthy cells would mask a stalled one.
    pub(crate) cell_gaps: Vec<Gap>,
    pub(crate) recent: RecentLatencies,
    /// The operation whose successes `done` counts.
    counted: Operation,
    pub(crate) done: AtomicU64,
    pub(crate) errors: AtomicU64,
    /// Sessions that are open now.
    pub(crate) sessions: AtomicU64,
    /// Long-lived locks granted so far.
    pub(crate) locks: AtomicU64,
    /// Includes failures outside the window.
    pub(crate) opens_failed: AtomicU64,
    /// When a client last recovered from an outage.
    last_return: AtomicU64,
    is_stopped: AtomicBool,
    /// The last known leader endpoint of each cell, and the changes within the window.
    leaders: Mutex<Leaders>,
}

#[derive(Debug, Default)]
struct Leaders {
    known: BTreeMap<u16, String>,
    changes: Vec<LeaderChange>,
    /// Whether each cell's leader replied to any client after the load ended.
    responsive_at_end: BTreeMap<u16, bool>,
}

impl Monitor {
    pub(crate) fn new(counted: Operation) -> Monitor {
        Monitor {
            counted,
            begin: AtomicU64::new(Time::NEVER.0),
            end: AtomicU64::new(Time::NEVER.0),
            gap: Gap::default(),
            cell_gaps: Vec::new(),
            recent: RecentLatencies::new(),
            done: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            sessions: AtomicU64::new(0),
            locks: AtomicU64::new(0),
            opens_failed: AtomicU64::new(0),
            last_return: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
            leaders: Mutex::default(),
        }
    }

    /// Enables per-cell gap tracking.
    pub(crate) fn with_cells(self, cells: u32) -> Monitor {
        Monitor { cell_gaps: (0..cells).map(|_| Gap::default()).collect(), ..self }
    }

    /// Announces the window in which the load is measured.
    pub(crate) fn begin(&self, begin: Time, end: Time) {
        for gap in self.cell_gaps.iter().chain([&self.gap]) {
            gap.last_success.store(begin.0, Ordering::Relaxed);
        }
        self.end.store(end.0, Ordering::Relaxed);
        // Stored last, so that a thread that sees `begin` also sees `end`.
        self.begin.store(begin.0, Ordering::Release);
    }

    /// Stops the load, even if the measurement has not started.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_measuring(&self, now: Time) -> bool {
        self.begin.load(Ordering::Acquire) <= now.0 && now.0 < self.end.load(Ordering::Relaxed)
    }

    /// Returns the timeline interval that is closest to `now`.
    fn interval(&self, now: Time) -> usize {
        let window_ms = self.end().ms_since(self.started_at()).max(1);
        let elapsed_ms = now.ms_since(self.started_at()).min(window_ms - 1);
        usize::try_from(elapsed_ms / interval_ms(window_ms)).expect("interval fits in usize")
    }

    /// Records that `endpoint` replied as the leader of `cell`.
    pub(crate) fn on_served(&self, cell: u16, endpoint: &str, now: Time) {
        let mut leaders = self.leaders.lock().expect("mutex poisoned");
        let before = leaders.known.insert(cell, endpoint.to_owned());
        if before.is_some_and(|before| before != endpoint) && self.is_measuring(now) {
            let (at_ms, endpoint) = (now.ms_since(self.started_at()), endpoint.to_owned());
            leaders.changes.push(LeaderChange { at_ms, cell, endpoint });
        }
    }

    /// Records that a connection to `cell` has finished closing.
    pub(crate) fn on_closed(&self, cell: u16, was_acked: bool) {
        *self.leaders.lock().expect("mutex poisoned").responsive_at_end.entry(cell).or_default() |= was_acked;
    }

    /// Counts the cells that replied to no client after the load ended.
    pub(crate) fn unresponsive_cells(&self) -> usize {
        self.leaders.lock().expect("mutex poisoned").responsive_at_end.values().filter(|has| !**has).count()
    }

    pub(crate) fn leader_changes(&self) -> Vec<LeaderChange> {
        self.leaders.lock().expect("mutex poisoned").changes.clone()
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    /// Returns the start of the window, or `Time::NEVER` until it is announced.
    pub(crate) fn started_at(&self) -> Time {
        Time(self.begin.load(Ordering::Acquire))
    }

    /// Returns when a client last recovered from an outage, relative to the start of the window.
    pub(crate) fn last_return_ms(&self) -> u64 {
        Time(self.last_return.load(Ordering::Relaxed)).ms_since(self.started_at())
    }

    pub(crate) fn end(&self) -> Time {
        Time(self.end.load(Ordering::Relaxed))
    }

    /// The longest time in which no client had a success, up to `now`, in ms.
    pub(crate) fn gap_ms_max(&self, now: Time) -> u64 {
        self.gap.ms_max(now)
    }
}

/// Tracks the longest time between successes.
#[derive(Debug, Default)]
pub(crate) struct Gap {
    last_success: AtomicU64,
    ns_max: AtomicU64,
}

impl Gap {
    pub(crate) fn last_success(&self) -> Time {
        Time(self.last_success.load(Ordering::Relaxed))
    }

    pub(crate) fn on_success(&self, now: Time) {
        let before = self.last_success.fetch_max(now.0, Ordering::Relaxed);
        self.ns_max.fetch_max(now.0.saturating_sub(before), Ordering::Relaxed);
    }

    /// Resets the maximum. A gap in progress still counts in full.
    pub(crate) fn reset_max(&self) {
        self.ns_max.store(0, Ordering::Relaxed);
    }

    /// The longest time without a success, up to `now`, in ms.
    pub(crate) fn ms_max(&self, now: Time) -> u64 {
        let open = now.0.saturating_sub(self.last_success.load(Ordering::Relaxed));
        open.max(self.ns_max.load(Ordering::Relaxed)) / 1_000_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn monitor() -> Monitor {
        let monitor = Monitor::new(Operation::Release);
        monitor.begin(Time(100 * MS), Time(1_100 * MS));
        monitor
    }

    #[test]
    fn completions_outside_window_are_ignored() {
        let (monitor, mut tally) = (monitor(), Tally::new());
        for now in [99, 100, 1_099, 1_100] {
            tally.on_success(Operation::Release, Time(90 * MS), Time(now * MS), &monitor);
            tally.on_error("TIMED_OUT", "", Time(now * MS), &monitor);
        }
        assert_eq!(tally.histogram(Operation::Release).len(), 2);
        assert_eq!(tally.histogram(Operation::Acquire).len(), 0);
        assert_eq!(tally.errors["TIMED_OUT"], 2);
        assert_eq!(monitor.done.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn nothing_is_counted_before_the_window_is_known() {
        let (monitor, mut tally) = (Monitor::new(Operation::Release), Tally::new());
        tally.on_success(Operation::Release, Time(0), Time(MS), &monitor);
        assert_eq!(tally.histogram(Operation::Release).len(), 0);
        assert!(!monitor.is_stopped());
        monitor.stop();
        assert!(monitor.is_stopped());
    }

    #[test]
    fn gap_includes_start_and_end_of_window() {
        let mut tally = Tally::new();
        let monitor = monitor();
        assert_eq!(monitor.gap_ms_max(Time(400 * MS)), 300, "nothing has succeeded");
        tally.on_success(Operation::Acquire, Time(100 * MS), Time(150 * MS), &monitor);
        tally.on_success(Operation::Release, Time(100 * MS), Time(550 * MS), &monitor);
        assert_eq!(monitor.gap_ms_max(Time(600 * MS)), 400, "between two successes");
        assert_eq!(monitor.gap_ms_max(Time(1_100 * MS)), 550, "from the last one on");
    }

    #[test]
    fn a_busy_cell_does_not_hide_the_gap_of_another() {
        let (monitor, mut tally) = (Monitor::new(Operation::Release).with_cells(2), Tally::new());
        monitor.begin(Time(0), Time(1_000 * MS));
        (1..=50).for_each(|step| tally.on_done(0, 1, Time(step * 10 * MS), &monitor));
        tally.on_done(1, 1, Time(400 * MS), &monitor);
        assert_eq!([0, 1].map(|cell| monitor.cell_gaps[cell].ms_max(Time(500 * MS))), [10, 400]);
    }

    #[test]
    fn a_success_reported_late_by_another_executor_opens_no_gap() {
        let mut tally = Tally::new();
        let monitor = monitor();
        tally.on_success(Operation::Acquire, Time(100 * MS), Time(110 * MS), &monitor);
        tally.on_success(Operation::Acquire, Time(100 * MS), Time(105 * MS), &monitor);
        assert_eq!(monitor.gap_ms_max(Time(112 * MS)), 10);
    }

    #[test]
    fn the_counts_of_two_executors_add_up() {
        let (monitor, mut one, mut two) = (monitor(), Tally::new(), Tally::new());
        one.on_success(Operation::Acquire, Time(100 * MS), Time(101 * MS), &monitor);
        two.on_success(Operation::Acquire, Time(100 * MS), Time(104 * MS), &monitor);
        two.on_error("LIMIT", "too many locks", Time(104 * MS), &monitor);
        two.sessions_lost = 3;
        one.add(&two);
        assert_eq!(
            (one.histogram(Operation::Acquire).len(), one.sessions_lost, one.errors["LIMIT"]),
            (2, 3, 1)
        );
        assert!(one.histogram(Operation::Acquire).max().abs_diff(4_000) < 10);
        assert_eq!(one.last_error, "too many locks");
    }
}
