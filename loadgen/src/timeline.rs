//! How a run went over time: latencies by operation, errors by kind, and the moments at which leaders changed.
//!
//! The run is cut into intervals of equal length, a few hundred at most, so that a run of a day takes no more memory than one of
//! ten minutes. Invariant: an interval has what ended in it. Deliberately absent: the exact totals; those are the tally's.

use std::collections::BTreeMap;
use std::time::SystemTime;

use hdrhistogram::Histogram;

/// The most intervals that a run is cut into.
const INTERVALS_MAX: u64 = 600;
/// The longest latency that is told apart, in us; longer ones count as this.
pub(crate) const LATENCY_US_MAX: u64 = 3_600_000_000;

/// What a client waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// From asking for a lock to the grant, standing in line included.
    Acquire,
    /// From asking for a release to the answer.
    Release,
    /// From sending a heartbeat to the answer, once for each session.
    Heartbeat,
    /// From asking who holds a lock to the answer.
    Read,
    /// From coming back after an outage to having the session, and the lock, again.
    Return,
}

/// Each of them, in the order in which they are shown.
pub const OPERATIONS: [Operation; 5] =
    [Operation::Acquire, Operation::Release, Operation::Heartbeat, Operation::Read, Operation::Return];

impl Operation {
    /// How people and logs name it.
    pub fn name(self) -> &'static str {
        match self {
            Operation::Acquire => "acquire",
            Operation::Release => "release",
            Operation::Heartbeat => "heartbeat",
            Operation::Read => "read",
            Operation::Return => "return",
        }
    }
}

/// The clients of a cell went over to another member, because that one leads now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderChange {
    /// When the first of them was served there, in ms since measuring began.
    pub at_ms: u64,
    /// The cell.
    pub cell: u16,
    /// Where its new leader serves clients.
    pub endpoint: String,
}

/// A run, cut into intervals.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// When measuring began.
    pub began: SystemTime,
    /// The length of an interval, in ms.
    pub interval_ms: u64,
    /// How many intervals were measured in full.
    pub intervals: usize,
    /// Latencies in us, by operation and interval. A list ends with the last interval that has any.
    pub latencies: BTreeMap<Operation, Vec<Histogram<u32>>>,
    /// How often what went wrong, by kind and interval.
    pub errors: BTreeMap<String, Vec<u64>>,
    /// In the order of time.
    pub leader_changes: Vec<LeaderChange>,
    /// Why the figures cannot be relied on. A run with a flaw fails, whatever its aims are.
    pub flaws: Vec<String>,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline {
            began: SystemTime::UNIX_EPOCH,
            interval_ms: 1_000,
            intervals: 0,
            latencies: BTreeMap::new(),
            errors: BTreeMap::new(),
            leader_changes: Vec::new(),
            flaws: Vec::new(),
        }
    }
}

/// The length of the intervals of a run that measures for so long, both in ms.
pub(crate) fn interval_ms(measured_ms: u64) -> u64 {
    measured_ms.div_ceil(INTERVALS_MAX).next_multiple_of(1_000)
}

pub(crate) fn new_interval() -> Histogram<u32> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 2).expect("the bounds are good")
}

impl Timeline {
    pub(crate) fn record(&mut self, operation: Operation, interval: usize, latency_us: u64, count: u32) {
        let intervals = self.latencies.entry(operation).or_default();
        if intervals.len() <= interval {
            intervals.resize_with(interval + 1, new_interval);
        }
        intervals[interval].saturating_record_n(latency_us, count);
    }

    pub(crate) fn record_error(&mut self, kind: &str, interval: usize) {
        if !self.errors.contains_key(kind) {
            self.errors.insert(kind.to_owned(), Vec::new());
        }
        let intervals = self.errors.get_mut(kind).expect("it was just put there");
        if intervals.len() <= interval {
            intervals.resize(interval + 1, 0);
        }
        intervals[interval] += 1;
    }

    /// Adds what another load generator, or another of its threads, has seen in intervals of the same length that began `shift` intervals later.
    pub(crate) fn add(&mut self, other: &Timeline, shift: usize) {
        for (operation, theirs) in &other.latencies {
            let ours = self.latencies.entry(*operation).or_default();
            if ours.len() < theirs.len() + shift {
                ours.resize_with(theirs.len() + shift, new_interval);
            }
            for (ours, theirs) in ours[shift..].iter_mut().zip(theirs) {
                ours.add(theirs).expect("all histograms have the same bounds");
            }
        }
        for (kind, theirs) in &other.errors {
            let ours = self.errors.entry(kind.clone()).or_default();
            ours.resize(ours.len().max(theirs.len() + shift), 0);
            ours[shift..].iter_mut().zip(theirs).for_each(|(ours, theirs)| *ours += theirs);
        }
    }

    /// All latencies of an operation between two intervals, the second one excluded.
    pub fn sum(&self, operation: Operation, from: usize, to: usize) -> Histogram<u64> {
        let mut sum = Histogram::new_with_bounds(1, LATENCY_US_MAX, 2).expect("the bounds are good");
        let intervals = self.latencies.get(&operation).into_iter().flatten();
        for interval in intervals.take(to).skip(from) {
            for value in interval.iter_recorded() {
                let count = u64::from(value.count_at_value());
                sum.saturating_record_n(interval.highest_equivalent(value.value_iterated_to()), count);
            }
        }
        sum
    }

    /// All latencies of an operation.
    pub fn total(&self, operation: Operation) -> Histogram<u64> {
        self.sum(operation, 0, usize::MAX)
    }

    /// How many of an operation ended each second, between two intervals, the second one excluded.
    #[allow(clippy::cast_precision_loss, reason = "a rate is no count")]
    pub fn rate(&self, operation: Operation, from: usize, to: usize) -> f64 {
        let seconds = (to.min(self.intervals).saturating_sub(from)) as f64 * self.interval_ms as f64 / 1e3;
        if seconds > 0.0 { self.sum(operation, from, to).len() as f64 / seconds } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_run_has_no_more_intervals_than_a_short_one() {
        assert_eq!([1_000, 60_000, 600_000].map(interval_ms), [1_000; 3]);
        assert_eq!(interval_ms(601_000), 2_000);
        assert!(86_400_000 / interval_ms(86_400_000) <= INTERVALS_MAX);
    }

    #[test]
    fn intervals_of_several_generators_add_up_where_they_were() {
        let (mut one, mut two) = (Timeline::default(), Timeline::default());
        one.record(Operation::Acquire, 0, 1_000, 1);
        two.record(Operation::Acquire, 1, 3_000, 2);
        two.record_error("TIMED_OUT", 0);
        one.add(&two, 1);
        one.intervals = 3;
        let counts: Vec<u64> = one.latencies[&Operation::Acquire].iter().map(Histogram::len).collect();
        assert_eq!((counts, &one.errors["TIMED_OUT"]), (vec![1, 0, 2], &vec![0, 1]));
        assert_eq!(one.sum(Operation::Acquire, 1, 3).len(), 2);
        assert!(one.total(Operation::Acquire).max().abs_diff(3_000) < 50);
        assert!((one.rate(Operation::Acquire, 0, 3) - 1.0).abs() < 1e-9);
        assert_eq!(one.total(Operation::Read).len(), 0);
    }
}
