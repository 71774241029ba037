//! The counts of one executor, and the [`Recorder`] through which its connections update them.
//!
//! An open loop counts every scheduled request. A closed loop counts those that complete inside the
//! measurement window. There a stalled client sends nothing, so a stall shows in the maximum latency and the
//! gap, not in the quantiles. Lost sessions always count.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use hdrhistogram::Histogram;
use lockstep_client_core::Time;

use super::latency::LATENCY_US_MAX;
use super::monitor::Monitor;
use super::timeline::{OPERATIONS, Operation, Timeline};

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
    /// Completions of the monitor's counted operation.
    pub(crate) done_by_cell: BTreeMap<u16, u64>,
    pub(crate) last_error: String,
    pub(crate) sessions_lost: u64,
    /// Age of the oldest request still pending at the end of the window.
    pub(crate) pending_ms_max: u64,
}

impl Tally {
    pub(crate) fn new() -> Tally {
        Tally {
            latencies: OPERATIONS
                .map(|_| Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("valid bounds")),
            timeline: Timeline::default(),
            keep_alive_frames: 0,
            done_by_cell: BTreeMap::new(),
            last_error: String::new(),
            sessions_lost: 0,
            pending_ms_max: 0,
        }
    }

    /// Returns an operation's latencies in microseconds.
    pub(crate) fn histogram(&self, operation: Operation) -> &Histogram<u64> {
        &self.latencies[operation as usize]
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
        if !other.last_error.is_empty() {
            self.last_error.clone_from(&other.last_error);
        }
        self.sessions_lost += other.sessions_lost;
        self.pending_ms_max = self.pending_ms_max.max(other.pending_ms_max);
    }
}

/// Records the results of one connection.
#[derive(Debug)]
pub(crate) struct Recorder {
    /// The namespace's initial cell, under which its results are reported.
    pub(crate) cell: u16,
    pub(crate) tally: Rc<RefCell<Tally>>,
    pub(crate) monitor: Arc<Monitor>,
}

impl Recorder {
    fn record(&self, operation: Operation, since: Time, now: Time, count: u32) {
        let monitor = &*self.monitor;
        let mut tally = self.tally.borrow_mut();
        let latency_us = now.0.saturating_sub(since.0) / 1_000;
        tally.latencies[operation as usize].saturating_record_n(latency_us, u64::from(count));
        tally.timeline.record(operation, monitor.interval(now), latency_us, count);
        if operation == monitor.counted {
            monitor.done.fetch_add(u64::from(count), Ordering::Relaxed);
            if monitor.is_measuring(now) {
                *tally.done_by_cell.entry(self.cell).or_default() += u64::from(count);
                monitor.cell_gaps[usize::from(self.cell)].on_success(now);
            }
        }
        // For pairs, the progress line shows acquire latency.
        let shown = if monitor.counted == Operation::Release { Operation::Acquire } else { monitor.counted };
        if operation == shown {
            monitor.recent.record(latency_us, count);
        }
    }

    /// Records a closed-loop request.
    pub(crate) fn on_success(&self, operation: Operation, since: Time, now: Time) {
        if self.monitor.is_measuring(now) {
            self.on_scheduled_success(operation, since, now);
        }
    }

    /// Records an open-loop request, even if it completed after the window.
    pub(crate) fn on_scheduled_success(&self, operation: Operation, due: Time, now: Time) {
        self.record(operation, due, now, 1);
        self.monitor.gap.on_success(now);
    }

    /// Records an open-loop request as an error and as infinitely slow.
    pub(crate) fn on_scheduled_failure(&self, operation: Operation, kind: &str, detail: &str, now: Time) {
        let now = now.min(Time(self.monitor.end().0 - 1));
        self.on_error(kind, detail, now);
        if self.monitor.is_measuring(now) {
            let mut tally = self.tally.borrow_mut();
            tally.latencies[operation as usize].saturating_record(LATENCY_US_MAX);
            tally.timeline.record(operation, self.monitor.interval(now), LATENCY_US_MAX, 1);
        }
    }

    /// Records that `clients` clients recovered from an outage that ended at `since`.
    pub(crate) fn on_recovered(&self, clients: u32, since: Time, now: Time) {
        self.record(Operation::Return, since, now, clients);
        self.monitor.recovery().returns.extend((0..clients).map(|_| now));
    }

    /// Records a keep-alive reply that renewed `sessions` sessions.
    pub(crate) fn on_keep_alive(&self, sessions: u32, since: Time, now: Time) {
        if self.monitor.is_measuring(now) {
            self.record(Operation::Heartbeat, since, now, sessions);
            self.tally.borrow_mut().keep_alive_frames += 1;
            self.monitor.gap.on_success(now);
        }
    }

    pub(crate) fn on_error(&self, kind: &str, detail: &str, now: Time) {
        self.monitor.failures.fetch_add(1, Ordering::Relaxed);
        let mut tally = self.tally.borrow_mut();
        if !detail.is_empty() {
            let end = (0..=ERROR_BYTES_MAX).rev().find(|at| detail.is_char_boundary(*at));
            detail[..end.unwrap_or(0)].clone_into(&mut tally.last_error);
        }
        if self.monitor.is_measuring(now) {
            tally.timeline.record_error(kind, self.monitor.interval(now));
            self.monitor.errors.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records a closed-loop request that is still pending when the load stops.
    pub(crate) fn on_pending(&self, since: Time, now: Time) {
        let mut tally = self.tally.borrow_mut();
        tally.pending_ms_max = tally.pending_ms_max.max(now.ms_since(since));
    }

    pub(crate) fn on_session_opened(&self) {
        self.monitor.sessions.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a lock that a starting client acquired. The count stops at `total`, so that endless retries do
    /// not look like progress.
    pub(crate) fn on_lock_held(&self, total: u32) {
        let count = |locks: u64| (locks < total.into()).then_some(locks + 1);
        let _ = self.monitor.locks.fetch_update(Ordering::Relaxed, Ordering::Relaxed, count);
    }

    pub(crate) fn on_open_failed(&self) {
        self.monitor.opens_failed.fetch_add(1, Ordering::Relaxed);
    }

    /// Records open sessions that their clients gave up, because of a move or a simulated restart.
    pub(crate) fn on_sessions_dropped(&self, count: usize) {
        self.monitor.sessions.fetch_sub(count as u64, Ordering::Relaxed);
    }

    /// Records an open session that ended without being closed.
    pub(crate) fn on_session_lost(&self) {
        self.on_sessions_dropped(1);
        self.monitor.failures.fetch_add(1, Ordering::Relaxed);
        self.tally.borrow_mut().sessions_lost += 1;
    }
}

#[cfg(test)]
impl Recorder {
    /// Creates a recorder for the first of two cells, which measures from `begin` until `end`.
    pub(crate) fn measuring(begin: Time, end: Time) -> Recorder {
        let monitor = Arc::new(Monitor::new(Operation::Release, 2));
        monitor.begin(begin, end);
        Recorder { cell: 0, tally: Rc::new(RefCell::new(Tally::new())), monitor }
    }

    pub(crate) fn errors(&self, kind: &str) -> u64 {
        self.tally.borrow().timeline.error_totals().get(kind).copied().unwrap_or(0)
    }

    pub(crate) fn successes(&self, operation: Operation) -> u64 {
        self.tally.borrow().histogram(operation).len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time(0).plus_ms(ms)
    }

    fn recorder() -> Recorder {
        Recorder::measuring(at(100), at(1_100))
    }

    #[test]
    fn completions_outside_window_are_ignored() {
        let recorder = recorder();
        for now in [99, 100, 1_099, 1_100] {
            recorder.on_success(Operation::Release, at(90), at(now));
            recorder.on_error("TIMED_OUT", "", at(now));
        }
        assert_eq!(recorder.successes(Operation::Release), 2);
        assert_eq!(recorder.successes(Operation::Acquire), 0);
        assert_eq!(recorder.errors("TIMED_OUT"), 2);
        assert_eq!(recorder.monitor.done.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn nothing_is_counted_before_the_window_is_known() {
        let recorder = Recorder { monitor: Arc::new(Monitor::new(Operation::Release, 1)), ..recorder() };
        recorder.on_success(Operation::Release, at(0), at(1));
        assert_eq!(recorder.successes(Operation::Release), 0);
        assert!(!recorder.monitor.is_stopped());
        recorder.monitor.stop();
        assert!(recorder.monitor.is_stopped());
    }

    #[test]
    fn gap_includes_start_and_end_of_window() {
        let recorder = recorder();
        let gap = &recorder.monitor.gap;
        assert_eq!(gap.ms_max(at(400)), 300, "nothing has succeeded");
        recorder.on_success(Operation::Acquire, at(100), at(150));
        recorder.on_success(Operation::Release, at(100), at(550));
        assert_eq!(gap.ms_max(at(600)), 400, "between two successes");
        assert_eq!(gap.ms_max(at(1_100)), 550, "from the last one on");
    }

    #[test]
    fn a_busy_cell_does_not_hide_the_gap_of_another() {
        let busy = recorder();
        let stalled = Recorder { cell: 1, monitor: Arc::clone(&busy.monitor), ..recorder() };
        (11..=60).for_each(|step| busy.on_success(Operation::Release, at(100), at(step * 10)));
        stalled.on_success(Operation::Release, at(100), at(500));
        assert_eq!([0, 1].map(|cell| busy.monitor.cell_gaps[cell].ms_max(at(600))), [10, 400]);
    }

    #[test]
    fn a_success_reported_late_by_another_executor_opens_no_gap() {
        let recorder = recorder();
        recorder.on_success(Operation::Acquire, at(100), at(110));
        recorder.on_success(Operation::Acquire, at(100), at(105));
        assert_eq!(recorder.monitor.gap.ms_max(at(112)), 10);
    }

    #[test]
    fn the_counts_of_two_executors_add_up() {
        let [one, two] = [recorder(), recorder()];
        one.on_success(Operation::Acquire, at(100), at(101));
        two.on_success(Operation::Acquire, at(100), at(104));
        two.on_error("LIMIT", "too many locks", at(104));
        two.tally.borrow_mut().sessions_lost = 3;
        one.tally.borrow_mut().add(&two.tally.borrow());
        let tally = one.tally.borrow();
        assert_eq!((one.successes(Operation::Acquire), tally.sessions_lost, one.errors("LIMIT")), (2, 3, 1));
        assert!(tally.histogram(Operation::Acquire).max().abs_diff(4_000) < 10);
        assert_eq!(tally.last_error, "too many locks");
    }
}
