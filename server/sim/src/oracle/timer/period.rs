//! The bounds on one duration in true time (`docs/design/cell-time.md`).

use crate::oracle::leadership::Leadership;

pub(super) const MS: u64 = 1_000_000;
/// Allowed delay until a stable leader appends the firing entry.
pub(super) const LATE_MAX: u64 = 110 * MS;
/// The time that a leader may leave unlogged.
const LOST_PER_FAILOVER: u64 = 1_000 * MS;
/// `Leadership` does not record shorter commits.
const COMMIT_MIN: u64 = 5 * MS;

/// A duration that an entry started. All times are in ns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Period {
    pub(super) length: u64,
    /// When the period is over on the fastest permitted clock.
    pub(super) earliest: u64,
    /// When the entry committed.
    pub(super) committed: u64,
    /// The cell's total excused time at that point.
    pub(super) excused: u64,
}

impl Period {
    /// How long ago the entry that ends the period should have committed.
    pub(super) fn overdue(&self, leadership: &Leadership, excused: u64) -> u64 {
        let since = self.committed;
        let now = leadership.now();
        let stable = since + self.length + self.length.div_ceil(1_999) + LATE_MAX;
        if now <= stable {
            return 0;
        }
        let due = stable + lost_to_failovers(since, leadership) + (excused - self.excused);
        // The previous tick commits first. It can be the slow commit that precedes a leaderless period.
        let commit = leadership.wait_max_since(due - leadership.leaderless_since(stable));
        now.saturating_sub(due + 2 * commit.max(COMMIT_MIN))
    }
}

/// The time after `since` that cell time may omit for lack of a stable leader.
pub(super) fn lost_to_failovers(since: u64, leadership: &Leadership) -> u64 {
    leadership.leaderless_since(since) + leadership.changes_since(since) * LOST_PER_FAILOVER
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{LogIndex, NodeId, RoundId, Term};

    use super::*;
    use crate::oracle::leadership::Serving;

    fn serving(term: u64) -> Option<Serving> {
        let node = NodeId(1);
        let term = Term(term);
        let last = LogIndex(5);
        let round = RoundId(0);
        Some(Serving { node, term, applied: last, last, confirmed: round, round, can_act: true })
    }

    #[test]
    fn failover_adds_leaderless_time_and_one_second() {
        let period = Period { length: 19_990 * MS, earliest: 0, committed: 10 * MS, excused: 0 };
        for (gap, term, bound_ms) in [(serving(1), 1, 20_130), (None, 2, 24_130)] {
            let mut leadership = Leadership::default();
            for (ms, state) in
                [(0, serving(1)), (5_000, gap), (8_000, serving(term)), (30_000, serving(term))]
            {
                leadership.observe(ms * MS, state);
            }
            assert_eq!(period.overdue(&leadership, 0), (30_000 - bound_ms) * MS);
        }
    }
}
