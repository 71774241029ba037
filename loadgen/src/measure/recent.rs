//! A lock-free histogram of the last second's latencies, for progress lines. It is accurate to about 5%.

use std::sync::atomic::{AtomicU32, Ordering};

use super::number::rounded;

const BUCKETS_PER_DOUBLING: u32 = 8;

/// Latency counts in logarithmic buckets.
#[derive(Debug)]
pub(crate) struct RecentLatencies(Vec<AtomicU32>);

impl RecentLatencies {
    pub(crate) fn new() -> RecentLatencies {
        RecentLatencies((0..=u32::BITS * BUCKETS_PER_DOUBLING).map(|_| AtomicU32::new(0)).collect())
    }

    pub(crate) fn record(&self, latency_us: u64, count: u32) {
        let latency_us = f64::from(u32::try_from(latency_us.max(1)).unwrap_or(u32::MAX));
        let bucket = rounded(latency_us.log2() * f64::from(BUCKETS_PER_DOUBLING));
        self.0[bucket as usize].fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the quantiles and resets the histogram. Returns `None` if it was empty.
    pub(crate) fn take_ms<const N: usize>(&self, quantiles: [f64; N]) -> Option<[f64; N]> {
        let mut total = 0.0;
        let mut sums = Vec::new();
        for count in &self.0 {
            total += f64::from(count.swap(0, Ordering::Relaxed));
            sums.push(total);
        }
        let ms = |quantile: f64| {
            let bucket = sums.partition_point(|sum| *sum < quantile * total);
            (bucket as f64 / f64::from(BUCKETS_PER_DOUBLING)).exp2() / 1e3
        };
        (total > 0.0).then(|| quantiles.map(ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_returns_quantiles_and_resets() {
        let recent = RecentLatencies::new();
        for (latency_us, count) in [(0, 1), (1_000, 970), (30_000, 28), (u64::MAX, 1)] {
            recent.record(latency_us, count);
        }
        let [p50, p99] = recent.take_ms([0.5, 0.99]).expect("there were latencies");
        assert!((0.95..1.05).contains(&p50) && (28.5..31.5).contains(&p99), "{p50} {p99}");
        assert_eq!(recent.take_ms([0.5]), None);
    }
}
