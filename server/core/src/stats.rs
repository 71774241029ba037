//! Histograms and leader statistics. They feed metrics and never affect behaviour.

use lockstep_wire::reply::EndReason;

use crate::quota::Quota;
use crate::time::Span;

/// Number of histogram buckets, excluding the `+Inf` bucket.
pub const BUCKETS: usize = 19;
/// 50 us, which puts the last finite bound at 13 s.
const FIRST_BOUND_DEFAULT: Span = Span(50_000);
/// Number of buckets in [`LeaderStats::margins`].
pub const MARGIN_BUCKETS: usize = 10;
const REASONS: usize = EndReason::ALL.len();

/// A histogram of durations. Each bucket's upper bound is twice the previous one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram {
    first_bound: Span,
    counts: [u64; BUCKETS + 1],
    sum: Span,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram::with_first_bound(FIRST_BOUND_DEFAULT)
    }
}

impl Histogram {
    /// Creates a histogram whose first bucket has the given upper bound.
    pub fn with_first_bound(first_bound: Span) -> Histogram {
        Histogram { first_bound, counts: [0; BUCKETS + 1], sum: Span(0) }
    }

    /// Creates a histogram for queue waits, with bounds from 4 ms to about 17 minutes.
    pub fn for_waits() -> Histogram {
        Histogram::with_first_bound(Span::from_ms(4))
    }

    /// Records a duration.
    pub fn observe(&mut self, span: Span) {
        let bucket = (0..BUCKETS).find(|bucket| span.0 <= self.first_bound.0 << bucket).unwrap_or(BUCKETS);
        self.counts[bucket] += 1;
        self.sum.0 = self.sum.0.saturating_add(span.0);
    }

    /// Returns each bucket's inclusive upper bound (`None` for `+Inf`) and count.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<Span>, u64)> + '_ {
        (0..BUCKETS).map(|bucket| Some(Span(self.first_bound.0 << bucket))).chain([None]).zip(self.counts)
    }

    /// Sum of all recorded durations.
    pub fn sum(&self) -> Span {
        self.sum
    }
}

/// Statistics that a replica collects while it is the leader.
#[derive(Clone, Debug)]
pub struct LeaderStats {
    /// Elections won, excluding leadership transfers.
    pub elections: u64,
    /// Rejected requests, by [`Quota`]. Followers count rejected watches too.
    pub quota_rejections: [u64; Quota::ALL.len()],
    /// How long locks were held, at a resolution of about 1 s.
    pub hold_durations: Histogram,
    /// Sampled latency from append to commit.
    pub commits: Histogram,
    /// Ended holds, by reason.
    pub holds_ended: [u64; REASONS],
    /// Ended sessions, by reason.
    pub sessions_ended: [u64; REASONS],
    /// Keep-alives by the fraction of the TTL remaining on arrival, in steps of 10%.
    pub margins: [u64; MARGIN_BUCKETS],
    /// Sum of those fractions, in thousandths.
    pub margins_sum: u64,
    /// Delay between the end of a session's TTL and the detection of its expiry.
    pub expiry_delays: Histogram,
    /// Moves out of the cell that completed.
    pub moves_completed: u64,
    /// Moves out of the cell that were aborted.
    pub moves_aborted: u64,
    /// Digest comparisons that found diverged replicas.
    pub digest_mismatches: u64,
}

impl Default for LeaderStats {
    fn default() -> LeaderStats {
        LeaderStats {
            elections: 0,
            quota_rejections: [0; Quota::ALL.len()],
            moves_completed: 0,
            moves_aborted: 0,
            digest_mismatches: 0,
            hold_durations: Histogram::with_first_bound(Span::from_ms(1_000)),
            commits: Histogram::default(),
            holds_ended: [0; REASONS],
            sessions_ended: [0; REASONS],
            margins: [0; MARGIN_BUCKETS],
            margins_sum: 0,
            expiry_delays: Histogram::default(),
        }
    }
}

impl LeaderStats {
    pub(crate) fn on_keep_alive(&mut self, remaining: Span, ttl: Span) {
        let tenths =
            usize::try_from(remaining.0 * MARGIN_BUCKETS as u64 / ttl.0.max(1)).unwrap_or(MARGIN_BUCKETS);
        self.margins[tenths.min(MARGIN_BUCKETS - 1)] += 1;
        self.margins_sum += (remaining.0.min(ttl.0) / 1_000_000 * 1_000) / (ttl.0 / 1_000_000).max(1);
    }

    /// `since_ms` is the grant time on the cell's wall clock, or 0 if unknown.
    pub(crate) fn on_hold_ended(&mut self, reason: EndReason, since_ms: u64, now_ms: u64) {
        self.holds_ended[reason as usize] += 1;
        if since_ms != 0 {
            self.hold_durations.observe(Span::from_ms(now_ms.saturating_sub(since_ms)));
        }
    }

    pub(crate) fn on_session_ended(&mut self, reason: EndReason) {
        self.sessions_ended[reason as usize] += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_buckets_double() {
        let mut histogram = Histogram::default();
        for us in [1, 50, 51, 100, 20_000_000] {
            histogram.observe(Span(us * 1_000));
        }
        let counts: Vec<u64> = histogram.buckets().map(|(_, count)| count).collect();
        assert_eq!((counts[0], counts[1], counts[BUCKETS - 1], counts[BUCKETS]), (2, 2, 0, 1));
        let last = histogram.buckets().nth(BUCKETS - 1).and_then(|(bound, _)| bound);
        assert_eq!(last.map(Span::ms), Some(13_107));
    }

    #[test]
    fn remaining_ttl_is_bucketed_in_tenths() {
        let mut stats = LeaderStats::default();
        let ttl = Span::from_ms(10_000);
        for ms in [0, 999, 1_000, 6_700, 10_000, 11_000] {
            stats.on_keep_alive(Span::from_ms(ms), ttl);
        }
        assert_eq!(stats.margins, [2, 1, 0, 0, 0, 0, 1, 0, 0, 2]);
    }
}
