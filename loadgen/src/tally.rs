//! What happened, counted: by each executor for itself, and for all of them while it runs.
//!
//! Invariant: only what ends inside the measured window counts, sessions lost apart, which count always. Latencies
//! are those of a closed loop: while an answer is late its client asks nothing, so that a stall shows in the greatest
//! latency and in the gap rather than in the quantiles.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use hdrhistogram::Histogram;
use lockstep_client::core::Time;

use crate::recent::Recent;
use crate::timeline::{LATENCY_US_MAX, LeaderChange, OPERATIONS, Operation, Timeline, interval_ms};

/// What is kept of the last trouble in words, in bytes.
const TROUBLE_BYTES_MAX: usize = 300;

/// Beyond this, for one pair in a hundred, the load generator is too slow for the load that it should make, in us.
const LATE_US_MAX: u64 = 5_000;

/// The counts of one executor.
#[derive(Debug)]
pub(crate) struct Tally {
    /// In us, of each operation.
    latencies: [Histogram<u64>; OPERATIONS.len()],
    /// The same over time.
    pub(crate) timeline: Timeline,
    /// Answers to beats; each is for many sessions.
    pub(crate) beat_frames: u64,
    /// How late the load generator was with what was due and could be sent.
    pub(crate) late_us: Histogram<u64>,
    /// What the run counts, pairs or heartbeats, by cell.
    pub(crate) done_by_cell: BTreeMap<u32, u64>,
    /// By the name of the status or failure; there are few of those.
    pub(crate) errors: BTreeMap<&'static str, u64>,
    /// The last explanation of a failure.
    pub(crate) trouble: String,
    pub(crate) sessions_lost: u64,
    /// The age of the oldest request without an answer at the end of the window, in ms.
    pub(crate) unanswered_ms_max: u64,
}

impl Tally {
    pub(crate) fn new() -> Tally {
        Tally {
            latencies: OPERATIONS.map(|_| latencies()),
            timeline: Timeline::default(),
            beat_frames: 0,
            late_us: latencies(),
            done_by_cell: BTreeMap::new(),
            errors: BTreeMap::new(),
            trouble: String::new(),
            sessions_lost: 0,
            unanswered_ms_max: 0,
        }
    }

    /// The latencies of an operation, in us.
    pub(crate) fn of(&self, operation: Operation) -> &Histogram<u64> {
        &self.latencies[operation as usize]
    }

    fn record(&mut self, operation: Operation, since: Time, now: Time, count: u32, pulse: &Pulse) {
        let latency_us = now.0.saturating_sub(since.0) / 1_000;
        self.latencies[operation as usize].saturating_record_n(latency_us, u64::from(count));
        if operation == pulse.counted {
            pulse.done.fetch_add(u64::from(count), Ordering::Relaxed);
        }
        // Of a pair, people wait for the acquire.
        let shown = if pulse.counted == Operation::Release { Operation::Acquire } else { pulse.counted };
        if operation == shown {
            pulse.recent.record(latency_us, count);
        }
        if let Some(interval) = pulse.interval(now) {
            self.timeline.record(operation, interval, latency_us, count);
        }
    }

    pub(crate) fn on_success(&mut self, operation: Operation, since: Time, now: Time, pulse: &Pulse) {
        if !pulse.is_measuring(now) {
            return;
        }
        self.record(operation, since, now, 1, pulse);
        pulse.gap.on_success(now);
    }

    /// Something that was due and could be sent is sent.
    pub(crate) fn on_sent(&mut self, due: Time, now: Time, pulse: &Pulse) {
        if pulse.is_measuring(now) {
            self.late_us.saturating_record(now.0.saturating_sub(due.0) / 1_000);
        }
    }

    /// This cell has completed so many of what the run counts.
    pub(crate) fn on_done(&mut self, cell: u32, count: u32, now: Time, pulse: &Pulse) {
        if pulse.is_measuring(now) {
            *self.done_by_cell.entry(cell).or_default() += u64::from(count);
            if let Some(gap) = pulse.cell_gaps.get(cell as usize) {
                gap.on_success(now);
            }
        }
    }

    /// So many clients have all that they had before an outage, which they noticed at `since`.
    pub(crate) fn on_return(&mut self, clients: u32, since: Time, now: Time, pulse: &Pulse) {
        self.record(Operation::Return, since, now, clients, pulse);
        pulse.last_return.fetch_max(now.0, Ordering::Relaxed);
    }

    /// So many sessions were kept alive.
    pub(crate) fn on_beat(&mut self, sessions: u32, since: Time, now: Time, pulse: &Pulse) {
        if pulse.is_measuring(now) {
            self.record(Operation::Heartbeat, since, now, sessions, pulse);
            self.beat_frames += 1;
            pulse.gap.on_success(now);
        }
    }

    pub(crate) fn on_error(&mut self, status: &'static str, trouble: &str, now: Time, pulse: &Pulse) {
        if !trouble.is_empty() {
            trouble.clone_into(&mut self.trouble);
            let whole =
                (0..=TROUBLE_BYTES_MAX.min(trouble.len())).rev().find(|at| trouble.is_char_boundary(*at));
            self.trouble.truncate(whole.unwrap_or(0));
        }
        if let Some(interval) = pulse.interval(now) {
            self.timeline.record_error(status, interval);
            *self.errors.entry(status).or_default() += 1;
            pulse.errors.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Adds the counts of another executor.
    pub(crate) fn add(&mut self, other: &Tally) {
        let same = "all histograms have the same bounds";
        for (ours, theirs) in self.latencies.iter_mut().zip(&other.latencies) {
            ours.add(theirs).expect(same);
        }
        self.timeline.add(&other.timeline, 0);
        self.beat_frames += other.beat_frames;
        self.late_us.add(&other.late_us).expect(same);
        for (cell, done) in &other.done_by_cell {
            *self.done_by_cell.entry(*cell).or_default() += done;
        }
        for (status, count) in &other.errors {
            *self.errors.entry(status).or_default() += count;
        }
        if !other.trouble.is_empty() {
            self.trouble.clone_from(&other.trouble);
        }
        self.sessions_lost += other.sessions_lost;
        self.unanswered_ms_max = self.unanswered_ms_max.max(other.unanswered_ms_max);
    }
}

/// Says that the load generator was too late for its run to count; nothing when the run counts.
pub(crate) fn lateness(p99_us: u64) -> Option<String> {
    (p99_us > LATE_US_MAX).then(|| {
        format!("the load generator was late itself (p99 {p99_us} us); give it more --cores, or a machine of its own")
    })
}

fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are good")
}

/// What all executors share: the window, and the counts that are shown while it runs.
#[derive(Debug)]
pub(crate) struct Pulse {
    /// When measuring begins; `Time::NEVER` while that is not known.
    begin: AtomicU64,
    end: AtomicU64,
    /// Of all clients together.
    gap: Gap,
    /// Of the clients of each cell: the other cells would hide a cell that stands still.
    pub(crate) cell_gaps: Vec<Gap>,
    pub(crate) recent: Recent,
    /// What is counted while the load runs, and how many of it ended well so far.
    counted: Operation,
    pub(crate) done: AtomicU64,
    pub(crate) errors: AtomicU64,
    /// Sessions that are open now.
    pub(crate) sessions: AtomicU64,
    /// Opens that have failed, whenever that was.
    pub(crate) opens_failed: AtomicU64,
    /// When a client had all again that it had before an outage, last.
    last_return: AtomicU64,
    is_stopped: AtomicBool,
    /// Where the leader of each cell serves clients, as far as these know it, and the changes within the window.
    leaders: Mutex<Leaders>,
}

#[derive(Debug, Default)]
struct Leaders {
    known: BTreeMap<u16, String>,
    changes: Vec<LeaderChange>,
    /// By cell: whether its leader has answered any client after the load was over.
    outlived: BTreeMap<u16, bool>,
}

impl Pulse {
    pub(crate) fn new(counted: Operation) -> Pulse {
        Pulse {
            counted,
            begin: AtomicU64::new(Time::NEVER.0),
            end: AtomicU64::new(Time::NEVER.0),
            gap: Gap::default(),
            cell_gaps: Vec::new(),
            recent: Recent::new(),
            done: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            sessions: AtomicU64::new(0),
            opens_failed: AtomicU64::new(0),
            last_return: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
            leaders: Mutex::default(),
        }
    }

    /// Also watches the gaps of so many cells.
    pub(crate) fn with_cells(self, cells: u32) -> Pulse {
        Pulse { cell_gaps: (0..cells).map(|_| Gap::default()).collect(), ..self }
    }

    /// Announces the window in which the load is measured.
    pub(crate) fn begin(&self, begin: Time, end: Time) {
        for gap in self.cell_gaps.iter().chain([&self.gap]) {
            gap.last_success.store(begin.0, Ordering::Relaxed);
        }
        self.end.store(end.0, Ordering::Relaxed);
        // Last, so that whoever sees the window begun sees its end too.
        self.begin.store(begin.0, Ordering::Release);
    }

    /// The load ends, whether it was measured or not.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_measuring(&self, now: Time) -> bool {
        self.begin.load(Ordering::Acquire) <= now.0 && now.0 < self.end.load(Ordering::Relaxed)
    }

    /// The interval of the timeline, within the window.
    fn interval(&self, now: Time) -> Option<usize> {
        let began = self.began();
        let interval_ms = || interval_ms(self.end().ms_since(began));
        self.is_measuring(now)
            .then(|| usize::try_from(now.ms_since(began) / interval_ms()).expect("a run ends"))
    }

    /// Clients of this cell are served at this endpoint, which only its leader does.
    pub(crate) fn on_served(&self, cell: u16, endpoint: &str, now: Time) {
        let mut leaders = self.leaders.lock().expect("nobody panics with it");
        let before = leaders.known.insert(cell, endpoint.to_owned());
        if before.is_some_and(|before| before != endpoint) && self.is_measuring(now) {
            let (at_ms, endpoint) = (now.ms_since(self.began()), endpoint.to_owned());
            leaders.changes.push(LeaderChange { at_ms, cell, endpoint });
        }
    }

    /// A connection to this cell is done.
    pub(crate) fn on_closed(&self, cell: u16, was_answered: bool) {
        *self.leaders.lock().expect("nobody panics with it").outlived.entry(cell).or_default() |=
            was_answered;
    }

    /// How many cells have answered nobody since the load was over.
    pub(crate) fn silent_cells(&self) -> usize {
        self.leaders.lock().expect("nobody panics with it").outlived.values().filter(|has| !**has).count()
    }

    /// The changes of leaders within the window.
    pub(crate) fn leader_changes(&self) -> Vec<LeaderChange> {
        self.leaders.lock().expect("nobody panics with it").changes.clone()
    }

    pub(crate) fn is_over(&self, now: Time) -> bool {
        self.is_stopped.load(Ordering::Relaxed) || self.end.load(Ordering::Relaxed) <= now.0
    }

    /// When measuring began; `Time::NEVER` before that.
    pub(crate) fn began(&self) -> Time {
        Time(self.begin.load(Ordering::Acquire))
    }

    /// When a client was back from an outage last, as time since measuring began, in ms.
    pub(crate) fn last_return_ms(&self) -> u64 {
        Time(self.last_return.load(Ordering::Relaxed)).ms_since(self.began())
    }

    pub(crate) fn end(&self) -> Time {
        Time(self.end.load(Ordering::Relaxed))
    }

    /// The longest time in which no client had a success, up to `now`, in ms.
    pub(crate) fn gap_ms_max(&self, now: Time) -> u64 {
        self.gap.ms_max(now)
    }
}

/// The times between successes.
#[derive(Debug, Default)]
pub(crate) struct Gap {
    last_success: AtomicU64,
    ns_max: AtomicU64,
}

impl Gap {
    pub(crate) fn last_success(&self) -> Time {
        Time(self.last_success.load(Ordering::Relaxed))
    }

    fn on_success(&self, now: Time) {
        let before = self.last_success.fetch_max(now.0, Ordering::Relaxed);
        self.ns_max.fetch_max(now.0.saturating_sub(before), Ordering::Relaxed);
    }

    /// The longest gap is looked for anew; one that is under way counts in full.
    pub(crate) fn forget(&self) {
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

    fn pulse() -> Pulse {
        let pulse = Pulse::new(Operation::Release);
        pulse.begin(Time(100 * MS), Time(1_100 * MS));
        pulse
    }

    #[test]
    fn what_ends_outside_the_window_is_not_counted() {
        let (pulse, mut tally) = (pulse(), Tally::new());
        for now in [99, 100, 1_099, 1_100] {
            tally.on_success(Operation::Release, Time(90 * MS), Time(now * MS), &pulse);
            tally.on_error("TIMED_OUT", "", Time(now * MS), &pulse);
        }
        assert_eq!(tally.of(Operation::Release).len(), 2);
        assert_eq!(tally.of(Operation::Acquire).len(), 0);
        assert_eq!(tally.errors["TIMED_OUT"], 2);
        assert_eq!(pulse.done.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn nothing_is_counted_before_the_window_is_known() {
        let (pulse, mut tally) = (Pulse::new(Operation::Release), Tally::new());
        tally.on_success(Operation::Release, Time(0), Time(MS), &pulse);
        assert_eq!(tally.of(Operation::Release).len(), 0);
        assert!(!pulse.is_over(Time(MS)));
        pulse.stop();
        assert!(pulse.is_over(Time(MS)));
    }

    #[test]
    fn the_gap_counts_from_the_begin_between_successes_and_to_the_end() {
        let mut tally = Tally::new();
        let pulse = pulse();
        assert_eq!(pulse.gap_ms_max(Time(400 * MS)), 300, "nothing has succeeded");
        tally.on_success(Operation::Acquire, Time(100 * MS), Time(150 * MS), &pulse);
        tally.on_success(Operation::Release, Time(100 * MS), Time(550 * MS), &pulse);
        assert_eq!(pulse.gap_ms_max(Time(600 * MS)), 400, "between two successes");
        assert_eq!(pulse.gap_ms_max(Time(1_100 * MS)), 550, "from the last one on");
    }

    #[test]
    fn a_busy_cell_does_not_hide_the_gap_of_another() {
        let (pulse, mut tally) = (Pulse::new(Operation::Release).with_cells(2), Tally::new());
        pulse.begin(Time(0), Time(1_000 * MS));
        (1..=50).for_each(|step| tally.on_done(0, 1, Time(step * 10 * MS), &pulse));
        tally.on_done(1, 1, Time(400 * MS), &pulse);
        assert_eq!([0, 1].map(|cell| pulse.cell_gaps[cell].ms_max(Time(500 * MS))), [10, 400]);
    }

    #[test]
    fn a_success_reported_late_by_another_executor_opens_no_gap() {
        let mut tally = Tally::new();
        let pulse = pulse();
        tally.on_success(Operation::Acquire, Time(100 * MS), Time(110 * MS), &pulse);
        tally.on_success(Operation::Acquire, Time(100 * MS), Time(105 * MS), &pulse);
        assert_eq!(pulse.gap_ms_max(Time(112 * MS)), 10);
    }

    #[test]
    fn the_counts_of_two_executors_add_up() {
        let (pulse, mut one, mut two) = (pulse(), Tally::new(), Tally::new());
        one.on_success(Operation::Acquire, Time(100 * MS), Time(101 * MS), &pulse);
        two.on_success(Operation::Acquire, Time(100 * MS), Time(104 * MS), &pulse);
        two.on_error("LIMIT", "too many locks", Time(104 * MS), &pulse);
        two.sessions_lost = 3;
        one.add(&two);
        assert_eq!((one.of(Operation::Acquire).len(), one.sessions_lost, one.errors["LIMIT"]), (2, 3, 1));
        assert!(one.of(Operation::Acquire).max().abs_diff(4_000) < 10);
        assert_eq!(one.trouble, "too many locks");
    }
}
