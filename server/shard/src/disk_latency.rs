//! The typical latency of a shard's WAL writes.
//!
//! A sample is the mean of about a second's writes, and the latency is the median of the latest samples. One
//! long write therefore changes nothing, whether the shard is busy or idle.

use std::collections::VecDeque;

use lockstep_core::{Span, Time, WalLatency};

const SAMPLE_INTERVAL: Span = Span::from_ms(1_000);
const SAMPLES: usize = 9;
/// Several times the latency of a spinning disk or a network volume.
const SLOW: Span = Span::from_ms(100);

#[derive(Debug, Default)]
pub(crate) struct DiskLatency {
    samples: VecDeque<Span>,
    sample_due: Time,
    /// The number and total duration of the writes since the last sample.
    writes: u64,
    total: Span,
    current: WalLatency,
    is_logged_as_slow: bool,
}

impl DiskLatency {
    pub(crate) fn on_write(&mut self, duration: Span, now: Time) {
        self.current.last = duration;
        self.writes += 1;
        self.total.0 += duration.0;
        if now < self.sample_due {
            return;
        }
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front(Span(self.total.0 / self.writes));
        self.sample_due = now + SAMPLE_INTERVAL;
        self.writes = 0;
        self.total = Span(0);
        let mut sorted = Vec::from(self.samples.clone());
        sorted.sort_unstable();
        self.current.typical = sorted[(sorted.len() - 1) / 2];
        self.current.is_slow = sorted.iter().filter(|sample| **sample >= SLOW).count() > SAMPLES / 2;
    }

    pub(crate) fn current(&self) -> WalLatency {
        self.current
    }

    /// Returns the latency once each time that the disk becomes slow or recovers.
    pub(crate) fn poll_change(&mut self) -> Option<WalLatency> {
        let was_slow = std::mem::replace(&mut self.is_logged_as_slow, self.current.is_slow);
        (was_slow != self.current.is_slow).then_some(self.current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_latency_is_slow() {
        let mut latency = DiskLatency::default();
        let mut now = Time(0);
        let mut write = |count, ms| {
            for _ in 0..count {
                now = now + Span::from_ms(ms);
                latency.on_write(Span::from_ms(ms), now);
            }
            (latency.current().typical.ms(), latency.poll_change().map(|it| it.is_slow))
        };
        assert_eq!(write(1, 900), (900, None));
        assert_eq!(write(5_000, 2), (2, None));
        assert_eq!(write(2, 5_000), (2, None));
        assert_eq!(write(20, 300), (300, Some(true)));
        assert_eq!(write(20, 300), (300, None));
        assert_eq!(write(3_000, 2), (2, Some(false)));
    }
}
