//! The history of ownership: its safety, its handovers and its chart.

use std::collections::BTreeMap;

use lockstep_client_core::Time;
use serde::{Deserialize, Serialize};

use super::Stage;
use crate::measure::Safety;
use crate::report::chart::{Chart, FIGURE_WIDTH, Series, document};

/// The number of intervals in a chart.
const POINTS: u64 = 160;

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) enum Change {
    Spawned,
    Started { index: usize, fence: u64, session: u64 },
    Stopped { index: usize },
    Exited,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Event {
    pub(super) at: Time,
    pub(super) worker: usize,
    pub(super) change: Change,
}

/// The handovers since some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Summary {
    pub(super) moved: u64,
    /// The time until the last one. For a join, it includes starting the process and connecting.
    pub(super) balanced_ms: u64,
    /// The longest time from the end of a partition's work to the start of its next.
    pub(super) unowned_ms_max: u64,
}

#[derive(Clone, Copy, Default)]
struct Partition {
    owner: Option<usize>,
    fence: u64,
    stopped_at: Time,
}

#[derive(Default)]
struct Worker {
    share: usize,
    session: Option<u64>,
}

/// The state after an event.
#[derive(Clone, Copy)]
struct Sample {
    at: Time,
    unowned: usize,
    share_min: usize,
    share_max: usize,
    /// If the event started work, how long its partition was unowned.
    handover_ms: Option<u64>,
}

#[derive(Default)]
pub(super) struct Ledger {
    partitions: Vec<Partition>,
    workers: BTreeMap<usize, Worker>,
    samples: Vec<Sample>,
    pub(super) safety: Safety,
    /// How often a running worker changed its session.
    pub(super) sessions_lost: u64,
}

impl Ledger {
    /// `events` must be in time order.
    pub(super) fn replay(count: usize, events: &[Event]) -> Ledger {
        let mut ledger = Ledger { partitions: vec![Partition::default(); count], ..Ledger::default() };
        for event in events {
            let handover_ms = ledger.apply(event);
            let shares = ledger.workers.values().map(|worker| worker.share);
            ledger.samples.push(Sample {
                at: event.at,
                unowned: count.saturating_sub(shares.clone().sum()),
                share_min: shares.clone().min().unwrap_or(0),
                share_max: shares.max().unwrap_or(0),
                handover_ms,
            });
        }
        ledger
    }

    /// Returns [`Sample::handover_ms`].
    fn apply(&mut self, event: &Event) -> Option<u64> {
        let vacate = |partition: &mut Partition| {
            if partition.owner.take_if(|owner| *owner == event.worker).is_some() {
                partition.stopped_at = event.at;
            }
        };
        match event.change {
            Change::Spawned => {
                self.workers.insert(event.worker, Worker::default());
            }
            Change::Started { index, fence, session } => {
                let worker = self.workers.get_mut(&event.worker)?;
                worker.share += 1;
                self.sessions_lost +=
                    u64::from(worker.session.replace(session).is_some_and(|old| old != session));
                let partition = &mut self.partitions[index];
                let earlier = partition.fence;
                self.safety.grants += 1;
                if partition.owner.replace(event.worker).is_some() {
                    self.safety.add_violations(
                        1,
                        format!("partition {index}: fences {earlier} and {fence} overlap"),
                    );
                } else if fence <= earlier {
                    self.safety
                        .add_violations(1, format!("partition {index}: fence {fence} follows {earlier}"));
                }
                partition.fence = fence;
                return Some(event.at.ms_since(partition.stopped_at));
            }
            Change::Stopped { index } => {
                self.workers.get_mut(&event.worker)?.share -= 1;
                vacate(&mut self.partitions[index]);
            }
            Change::Exited => {
                self.workers.remove(&event.worker);
                self.partitions.iter_mut().for_each(vacate);
            }
        }
        None
    }

    pub(super) fn is_balanced(&self) -> bool {
        self.samples.last().is_some_and(|last| last.unowned == 0 && last.share_max - last.share_min <= 1)
    }

    pub(super) fn summarize(&self, from: Time) -> Summary {
        let mut summary = Summary::default();
        for sample in self.samples.iter().filter(|sample| sample.at >= from) {
            let Some(handover_ms) = sample.handover_ms else { continue };
            summary.moved += 1;
            summary.balanced_ms = sample.at.ms_since(from);
            summary.unowned_ms_max = summary.unowned_ms_max.max(handover_ms);
        }
        summary
    }

    /// Charts the worst value of each interval.
    pub(super) fn draw(&self, from: Time, until: Time, stages: &[Stage]) -> String {
        let seconds = |at: Time| at.ms_since(from) as f64 / 1e3;
        let step_ns = (until.0 - from.0) / POINTS;
        // An interval's first sample is the state in which it began.
        let series = |name: &str, value: fn(&[Sample]) -> Option<u64>| {
            let points = (0..POINTS).map(|point| {
                let start = from.plus_ns(point * step_ns);
                let first = self.samples.partition_point(|sample| sample.at < start) - 1;
                let end = self.samples.partition_point(|sample| sample.at < start.plus_ns(step_ns));
                (
                    seconds(start.plus_ns(step_ns / 2)),
                    value(&self.samples[first..end]).map(|value| value as f64),
                )
            });
            Series { name: name.to_owned(), points: points.collect() }
        };
        let chart = |title: &str, series| Chart {
            title: title.to_owned(),
            x_max: seconds(until),
            series,
            markers: stages.iter().map(|stage| (seconds(stage.from), stage.name)).collect(),
            ..Chart::default()
        };
        let most = series("most", |samples| samples.iter().map(|it| it.share_max as u64).max());
        let fewest = series("fewest", |samples| samples.iter().map(|it| it.share_min as u64).min());
        let unowned = series("unowned", |samples| samples.iter().map(|it| it.unowned as u64).max());
        let handover =
            series("handover", |samples| samples[1..].iter().filter_map(|it| it.handover_ms).max());
        let charts = [
            chart("Partitions per worker", vec![most, fewest]),
            chart(&format!("Unowned partitions, of {}", self.partitions.len()), vec![unowned]),
            Chart { is_latency: true, ..chart("Longest handover", vec![handover]) },
        ];
        document(FIGURE_WIDTH, &charts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Worker 1 takes the only partition 10 ms after worker 0's `end`.
    fn handover(end: Option<Change>, fence: u64) -> Ledger {
        let started = |fence| Change::Started { index: 0, fence, session: 1 };
        let mut changes = vec![(0, Change::Spawned), (1, Change::Spawned), (0, started(5))];
        changes.extend(end.map(|end| (0, end)));
        changes.push((1, started(fence)));
        let event = |(step, (worker, change))| Event { at: Time(0).plus_ms(10 * step), worker, change };
        Ledger::replay(1, &Vec::from_iter((0_u64..).zip(changes).map(event)))
    }

    #[test]
    fn handover_is_timed_from_the_end_of_the_work() {
        for end in [Change::Stopped { index: 0 }, Change::Exited] {
            let ledger = handover(Some(end), 6);
            assert!(ledger.is_balanced() && ledger.safety.violations.is_empty());
            let expected = Summary { moved: 1, balanced_ms: 15, unowned_ms_max: 10 };
            assert_eq!(ledger.summarize(Time(0).plus_ms(25)), expected);
        }
    }

    #[test]
    fn overlap_and_repeated_fence_are_violations() {
        assert_eq!(handover(None, 6).safety.violations_total, 1);
        assert_eq!(handover(Some(Change::Exited), 5).safety.violations_total, 1);
    }
}
