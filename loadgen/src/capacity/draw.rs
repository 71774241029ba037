//! Durations by chance, as they were measured.
//!
//! Invariant: pure; the same chance gives the same durations. Deliberately absent: any assumption about their shape.

use lockstep_tuning::{Bucket, DurableWrites, Durations};
use lockstep_wire::rng::Rng;

/// Where durations come from.
#[derive(Clone, Debug)]
pub(super) struct Draw {
    /// Each bucket, with how many durations there are up to its end.
    buckets: Vec<(u64, Bucket)>,
    /// What is added to each, in ns.
    more_ns: u64,
}

impl Draw {
    pub(super) fn new(durations: &Durations) -> Draw {
        let mut total = 0;
        let until = |bucket: &Bucket| {
            total += bucket.count;
            (total, *bucket)
        };
        Draw { buckets: durations.buckets().iter().map(until).collect(), more_ns: 0 }
    }

    /// Half of what was measured: one way of two.
    pub(super) fn half_of(durations: &Durations) -> Draw {
        let mut draw = Draw::new(durations);
        for (_, bucket) in &mut draw.buckets {
            (bucket.from_us, bucket.to_us) = (bucket.from_us / 2.0, bucket.to_us / 2.0);
        }
        draw
    }

    /// Always the same duration.
    pub(super) fn always(ns: u64) -> Draw {
        Draw { buckets: Vec::new(), more_ns: ns }
    }

    /// Likewise, with so much more each time.
    pub(super) fn and(mut self, ns: u64) -> Draw {
        self.more_ns += ns;
        self
    }

    /// The next duration, in ns. Within a bucket each is as likely as the other.
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "durations are positive and short"
    )]
    pub(super) fn next(&self, chance: &mut Rng) -> u64 {
        let Some((total, _)) = self.buckets.last() else { return self.more_ns };
        let wanted = chance.next_u64() % total;
        let at = self.buckets.partition_point(|(until, _)| *until <= wanted);
        let Bucket { from_us, to_us, .. } = self.buckets[at].1;
        let part = (chance.next_u64() >> 11) as f64 / (1_u64 << 53) as f64;
        self.more_ns + ((from_us + (to_us - from_us) * part) * 1e3) as u64
    }
}

/// A disk: how long durable writes take by how many there are at once.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    /// In rising order of the writers; never empty.
    by_writers: Vec<(u32, Draw)>,
}

impl Disk {
    pub(super) fn new(measured: &[DurableWrites]) -> Disk {
        Disk { by_writers: measured.iter().map(|it| (it.writers, Draw::new(&it.times))).collect() }
    }

    /// Every write takes as long, whatever else is written.
    pub(super) fn always(ns: u64) -> Disk {
        Disk { by_writers: vec![(1, Draw::always(ns))] }
    }

    /// How long a write takes that is one of so many at once, in ns. What was not measured is like the next greater number that was,
    /// or like the greatest.
    pub(super) fn next(&self, writers: u32, chance: &mut Rng) -> u64 {
        let at = self.by_writers.partition_point(|(measured, _)| *measured < writers);
        let (_, draw) = &self.by_writers[at.min(self.by_writers.len() - 1)];
        draw.next(chance)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn durations(us: &[u64]) -> Durations {
        Durations::from_samples(&us.iter().map(|us| Duration::from_micros(*us)).collect::<Vec<_>>())
    }

    #[test]
    fn durations_come_as_often_as_they_were_measured() {
        let draw = Draw::new(&durations(&[100, 100, 100, 5_000]));
        let mut chance = Rng::new(1);
        let long = (0..10_000).filter(|_| draw.next(&mut chance) > 1_000_000).count();
        assert!((2_300..2_700).contains(&long), "{long} of 10,000");
    }

    #[test]
    fn the_same_chance_gives_the_same_durations() {
        let draw = Draw::new(&durations(&[100, 200, 300]));
        let ten = |seed| {
            let mut chance = Rng::new(seed);
            (0..10).map(|_| draw.next(&mut chance)).collect::<Vec<_>>()
        };
        assert_eq!(ten(5), ten(5));
        assert_ne!(ten(5), ten(6));
    }

    #[test]
    fn a_disk_is_as_slow_as_with_the_next_greater_number_of_writers_that_was_measured() {
        let measured = |writers, us| DurableWrites { writers, times: durations(&[us]) };
        let disk = Disk::new(&[measured(1, 150), measured(4, 1_500), measured(8, 15_000)]);
        let mut chance = Rng::new(1);
        let mut digits = |writers| disk.next(writers, &mut chance).ilog10();
        assert_eq!([1, 2, 4, 5, 8, 99].map(&mut digits), [5, 6, 6, 7, 7, 7]);
    }
}
