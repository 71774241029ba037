//! Per-interval latencies, errors and leader changes.
//!
//! A run is divided into at most 600 equal intervals, which bounds memory use. An operation belongs to the
//! interval in which it completed. The tally keeps more precise totals.

use std::collections::BTreeMap;
use std::time::SystemTime;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::latency::{LATENCY_US_MAX, histogram};
use super::number::rate;

const INTERVALS_MAX: u64 = 600;

/// An operation whose latency is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Operation {
    /// An acquire, including time in the wait queue.
    Acquire,
    /// A release.
    Release,
    /// A keep-alive, counted once per session.
    Heartbeat,
    /// A lock read.
    Read,
    /// Regaining the session and lock after an outage.
    Return,
    /// Opening the session of a new process in a rollout.
    Open,
    /// Closing the session of an old process in a rollout.
    Close,
    /// The time from the scheduled start of a new process until it has the old one's locks, counted once per
    /// lock.
    Takeover,
}

/// All operations, in display order.
pub(crate) const OPERATIONS: [Operation; 8] = [
    Operation::Acquire,
    Operation::Release,
    Operation::Heartbeat,
    Operation::Read,
    Operation::Return,
    Operation::Open,
    Operation::Close,
    Operation::Takeover,
];

impl Operation {
    /// Returns the name used in reports and logs.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Operation::Acquire => "acquire",
            Operation::Release => "release",
            Operation::Heartbeat => "heartbeat",
            Operation::Read => "read",
            Operation::Return => "return",
            Operation::Open => "open",
            Operation::Close => "close",
            Operation::Takeover => "takeover",
        }
    }
}

/// A leader change, as observed by clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaderChange {
    /// Time of the new leader's first reply, relative to the start of the measurement.
    pub(crate) at_ms: u64,
    pub(crate) cell: u16,
    /// The new leader's client address.
    pub(crate) endpoint: String,
}

/// The results of a run, by interval.
#[derive(Clone, Debug)]
pub(crate) struct Timeline {
    /// Start of the measurement.
    pub(crate) started_at: SystemTime,
    pub(crate) interval_ms: u64,
    /// Number of complete intervals.
    pub(crate) intervals: usize,
    /// Latencies in microseconds, by operation and interval. Trailing empty intervals are omitted.
    pub(crate) latencies: BTreeMap<Operation, Vec<Histogram<u32>>>,
    /// Error counts by kind and interval.
    pub(crate) errors: BTreeMap<String, Vec<u64>>,
    /// In chronological order.
    pub(crate) leader_changes: Vec<LeaderChange>,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline {
            started_at: SystemTime::UNIX_EPOCH,
            interval_ms: 1_000,
            intervals: 0,
            latencies: BTreeMap::new(),
            errors: BTreeMap::new(),
            leader_changes: Vec::new(),
        }
    }
}

/// Returns the interval length for a run of the given duration.
pub(crate) fn interval_ms(measured_ms: u64) -> u64 {
    measured_ms.div_ceil(INTERVALS_MAX).next_multiple_of(1_000)
}

impl Timeline {
    pub(crate) fn record(&mut self, operation: Operation, interval: usize, latency_us: u64, count: u32) {
        let intervals = self.latencies.entry(operation).or_default();
        if intervals.len() <= interval {
            intervals.resize_with(interval + 1, histogram);
        }
        intervals[interval].saturating_record_n(latency_us, count);
    }

    pub(crate) fn record_error(&mut self, kind: &str, interval: usize) {
        if !self.errors.contains_key(kind) {
            self.errors.insert(kind.to_owned(), Vec::new());
        }
        let intervals = self.errors.get_mut(kind).expect("inserted above");
        if intervals.len() <= interval {
            intervals.resize(interval + 1, 0);
        }
        intervals[interval] += 1;
    }

    /// Merges a timeline with the same interval length that started `shift` intervals later.
    pub(crate) fn add(&mut self, other: &Timeline, shift: usize) {
        for (operation, part) in &other.latencies {
            let total = self.latencies.entry(*operation).or_default();
            if total.len() < part.len() + shift {
                total.resize_with(part.len() + shift, histogram);
            }
            for (total, part) in total[shift..].iter_mut().zip(part) {
                total.add(part).expect("all histograms have the same bounds");
            }
        }
        for (kind, part) in &other.errors {
            let total = self.errors.entry(kind.clone()).or_default();
            total.resize(total.len().max(part.len() + shift), 0);
            total[shift..].iter_mut().zip(part).for_each(|(total, part)| *total += part);
        }
    }

    /// Returns an operation's latencies in the intervals `from..to`.
    pub(crate) fn sum(&self, operation: Operation, from: usize, to: usize) -> Histogram<u64> {
        let mut sum = histogram();
        let intervals = self.latencies.get(&operation).into_iter().flatten();
        for interval in intervals.take(to).skip(from) {
            for value in interval.iter_recorded() {
                let count = u64::from(value.count_at_value());
                sum.saturating_record_n(interval.highest_equivalent(value.value_iterated_to()), count);
            }
        }
        sum
    }

    /// Returns an operation's latencies over the whole run.
    pub(crate) fn total(&self, operation: Operation) -> Histogram<u64> {
        self.sum(operation, 0, usize::MAX)
    }

    /// Returns an operation's completions per second in the intervals `from..to`.
    pub(crate) fn rate(&self, operation: Operation, from: usize, to: usize) -> f64 {
        let seconds = (to.min(self.intervals).saturating_sub(from)) as f64 * self.interval_ms as f64 / 1e3;
        let sum = self.sum(operation, from, to.min(self.intervals));
        rate(sum.len() - sum.count_at(LATENCY_US_MAX), seconds)
    }

    /// Returns the number of errors of each kind over the whole run.
    pub(crate) fn error_totals(&self) -> BTreeMap<String, u64> {
        self.errors.iter().map(|(kind, counts)| (kind.clone(), counts.iter().sum())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_count_is_bounded() {
        assert_eq!([1_000, 60_000, 600_000].map(interval_ms), [1_000; 3]);
        assert_eq!(interval_ms(601_000), 2_000);
        assert!(86_400_000 / interval_ms(86_400_000) <= INTERVALS_MAX);
    }

    #[test]
    fn timelines_merge_with_offset() {
        let mut one = Timeline::default();
        let mut two = Timeline::default();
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
