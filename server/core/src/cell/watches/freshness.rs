//! Tracks how recently a replica's table was up to date.
//!
//! Comparing the applied index with the leader's commit index covers every cause of lag: lost entries, a slow
//! disk, an apply backlog or a pending snapshot.

use lockstep_wire::LogIndex;

use crate::time::Time;

#[derive(Debug, Default)]
pub(super) struct Freshness {
    /// A commit index that is not applied yet. Under load, the latest one is always out of reach.
    target: Option<(LogIndex, Time)>,
    fresh_at: Option<Time>,
}

impl Freshness {
    /// Takes the leader's commit index and when it was learned. Returns the latest time whose commit index is
    /// known to be applied.
    pub(super) fn update(&mut self, latest: Option<(LogIndex, Time)>, applied: LogIndex) -> Option<Time> {
        for (index, at) in self.target.take().into_iter().chain(latest) {
            if index <= applied {
                self.fresh_at = self.fresh_at.max(Some(at));
            } else {
                self.target.get_or_insert((index, at));
            }
        }
        self.fresh_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_reflects_a_constant_apply_backlog() {
        for lag in [0, 1, 30] {
            let mut freshness = Freshness::default();
            for now in 100..300 {
                let fresh_at = freshness.update(Some((LogIndex(now), Time(now))), LogIndex(now - lag));
                match fresh_at {
                    Some(at) => assert!((lag..=2 * lag).contains(&(now - at.0))),
                    None => assert!(now < 100 + lag),
                }
            }
        }
    }
}
