//! Latency histograms, their summaries and their formatting.

use std::fmt;

use hdrhistogram::{Counter, Histogram};
use serde::Serialize;

/// Stands for infinity: the latency of an unsent, refused or unanswered request.
pub(crate) const LATENCY_US_MAX: u64 = 3_600_000_000;

/// Creates a histogram of microseconds with two significant digits.
pub(crate) fn histogram<T: Counter>() -> Histogram<T> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 2).expect("valid bounds")
}

/// A latency summary in microseconds. An infinite value is `null` in JSON.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Latency {
    pub(crate) count: u64,
    #[serde(serialize_with = "finite")]
    pub(crate) p50_us: u64,
    #[serde(serialize_with = "finite")]
    pub(crate) p90_us: u64,
    #[serde(serialize_with = "finite")]
    pub(crate) p99_us: u64,
    #[serde(serialize_with = "finite")]
    pub(crate) p999_us: u64,
    #[serde(serialize_with = "finite")]
    pub(crate) max_us: u64,
}

impl Latency {
    pub(crate) fn new(us: &Histogram<u64>) -> Latency {
        Latency {
            count: us.len(),
            p50_us: us.value_at_quantile(0.5),
            p90_us: us.value_at_quantile(0.9),
            p99_us: us.value_at_quantile(0.99),
            p999_us: us.value_at_quantile(0.999),
            max_us: us.max(),
        }
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latency { count, p50_us, p99_us, p999_us, max_us, .. } = *self;
        if count == 0 {
            return f.write_str("no samples");
        }
        let [p50, p99, p999, max] = [p50_us, p99_us, p999_us, max_us].map(format_us);
        write!(f, "p50 {p50}  p99 {p99}  p99.9 {p999}  max {max}")
    }
}

pub(crate) fn finite<S: serde::Serializer>(us: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    (*us < LATENCY_US_MAX).then_some(us).serialize(serializer)
}

/// Converts a recorded latency to milliseconds, which may be infinite.
pub(crate) fn ms(us: u64) -> f64 {
    if us < LATENCY_US_MAX { us as f64 / 1e3 } else { f64::INFINITY }
}

/// Formats a recorded latency with its unit.
pub(crate) fn format_us(us: u64) -> String {
    format_ms(ms(us))
}

pub(crate) fn format_ms(ms: f64) -> String {
    match ms {
        f64::INFINITY => "\u{221e}".to_owned(),
        1_000.0.. => format!("{} s", (ms / 100.0).round() / 10.0),
        100.0.. => format!("{ms:.0} ms"),
        10.0.. => format!("{} ms", (ms * 10.0).round() / 10.0),
        1.0.. => format!("{} ms", (ms * 100.0).round() / 100.0),
        _ => format!("{:.0} \u{b5}s", ms * 1e3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_rounded_for_display() {
        assert_eq!(
            [0.04, 1.234, 45.67, 456.7, 4_567.0].map(format_ms),
            ["40 \u{b5}s", "1.23 ms", "45.7 ms", "457 ms", "4.6 s"]
        );
    }
}
