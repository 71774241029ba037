//! A serializable latency histogram.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// The buckets of an HdrHistogram, each 3% to 6% wide, in a form that is readable as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Durations {
    /// Sorted. Empty buckets are omitted.
    buckets: Vec<Bucket>,
}

/// One histogram bucket.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bucket {
    /// Lower bound, in microseconds.
    pub from_us: f64,
    /// Upper bound, in microseconds.
    pub to_us: f64,
    /// Number of samples.
    pub count: u64,
}

impl Durations {
    /// Builds a histogram from samples.
    #[expect(clippy::cast_precision_loss, reason = "durations are far below 2^52 ns")]
    pub fn from_samples(times: &[Duration]) -> Durations {
        let mut histogram = Histogram::<u64>::new(1).expect("valid precision");
        for time in times {
            histogram += u64::try_from(time.as_nanos()).expect("a sample is shorter than a century");
        }
        let buckets = histogram.iter_recorded().map(|step| Bucket {
            from_us: histogram.lowest_equivalent(step.value_iterated_to()) as f64 / 1e3,
            to_us: histogram.next_non_equivalent(step.value_iterated_to()) as f64 / 1e3,
            count: step.count_at_value(),
        });
        Durations { buckets: buckets.collect() }
    }

    /// The non-empty buckets, in ascending order.
    pub fn buckets(&self) -> &[Bucket] {
        &self.buckets
    }

    /// Total number of samples.
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.count).sum()
    }

    /// The interpolated quantile (0 to 1) in microseconds, or 0 if there are no samples.
    #[allow(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
    pub fn quantile_us(&self, quantile: f64) -> f64 {
        let mut remaining = quantile.clamp(0.0, 1.0) * self.count() as f64;
        for Bucket { from_us, to_us, count } in &self.buckets {
            let count = *count as f64;
            if remaining <= count {
                return from_us + (to_us - from_us) * remaining / count;
            }
            remaining -= count;
        }
        self.buckets.last().map_or(0.0, |last| last.to_us)
    }

    /// Validates a deserialized histogram. Returns a message if it is invalid.
    pub fn validation_error(&self) -> Option<String> {
        let is_valid = |bucket: &Bucket| {
            (0.0..bucket.to_us).contains(&bucket.from_us) && bucket.to_us.is_finite() && bucket.count > 0
        };
        if self.buckets.is_empty() {
            return Some("the histogram has no durations".to_owned());
        }
        if let Some(bad) = self.buckets.iter().find(|bucket| !is_valid(bucket)) {
            return Some(format!(
                "invalid bucket: {} durations from {} to {} us",
                bad.count, bad.from_us, bad.to_us
            ));
        }
        let overlap = self.buckets.windows(2).find(|pair| pair[1].from_us < pair[0].to_us);
        overlap.map(|pair| format!("the bucket starting at {} us overlaps the previous one", pair[1].from_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    #[test]
    fn every_duration_lies_within_the_bounds_of_its_bucket() {
        for time in [1, 2, 3, 99, 100, 4_096, 16_000_000] {
            let [bucket] = Durations::from_samples(&[us(time)]).buckets()[..] else { panic!("one bucket") };
            let time = Duration::from_micros(time).as_secs_f64() * 1e6;
            assert!(bucket.from_us <= time + 0.01 && time <= bucket.to_us + 0.01, "{time} us in {bucket:?}");
            assert!(bucket.to_us / bucket.from_us < 1.11, "{bucket:?}");
        }
    }

    #[test]
    fn quantiles_match_samples() {
        let times: Vec<Duration> = (0..99).map(|_| us(100)).chain([us(10_000)]).collect();
        let durations = Durations::from_samples(&times);
        assert_eq!(durations.count(), 100);
        assert!((91.0..110.0).contains(&durations.quantile_us(0.5)), "{durations:?}");
        assert!((9_000.0..11_000.0).contains(&durations.quantile_us(1.0)), "{durations:?}");
        assert!(durations.quantile_us(0.98) < 110.0, "{durations:?}");
    }

    #[test]
    fn invalid_buckets_are_rejected() {
        let validation_error = |buckets: &[(f64, f64, u64)]| {
            let bucket = |&(from_us, to_us, count)| Bucket { from_us, to_us, count };
            Durations { buckets: buckets.iter().map(bucket).collect() }.validation_error()
        };
        assert_eq!(validation_error(&[(1.0, 2.0, 5), (2.0, 3.0, 1)]), None);
        assert!(validation_error(&[]).is_some());
        for bad in [(2.0, 1.0, 5), (1.0, 2.0, 0), (-1.0, 2.0, 5), (f64::NAN, 2.0, 5), (1.0, f64::INFINITY, 5)]
        {
            assert!(validation_error(&[bad]).is_some(), "{bad:?}");
        }
        assert!(validation_error(&[(5.0, 6.0, 5), (1.0, 2.0, 1)]).is_some());
    }
}
