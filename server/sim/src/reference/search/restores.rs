//! Generates restores, and the durations by namespace that they install.

use lockstep_core::table::Durations;
use lockstep_wire::LogIndex;
use lockstep_wire::limit::GRACE_EXCEPTIONS_MAX;

use super::{Generator, OwnedCommand};

impl Generator {
    /// Picks the entries after which the cell is restored. A second restore often interrupts a grace period.
    pub(super) fn restored_after(&mut self, entries: u64) -> Vec<LogIndex> {
        let first = self.rng.between(1, entries);
        let second = first + self.rng.between(1, 60);
        let count = self.rng.one_of(&[0, 0, 0, 1, 2]);
        [first, second].into_iter().take(count).map(LogIndex).collect()
    }

    pub(super) fn grace_periods(&mut self) -> Durations {
        let default_ms = self.rng.one_of(&[0, 2_000, 2_000, 30_000]);
        self.durations(default_ms, &[0, 500, 1_000, 2_000, 30_000])
    }

    /// The longest leases that a cell inherits from other cells.
    pub(super) fn inherited_leases(&mut self) -> Durations {
        self.durations(0, &[70_000, 100_000, 200_000])
    }

    /// Unused namespaces sometimes bring the number of exceptions to its bound, or just beside it.
    fn durations(&mut self, default_ms: u32, choices: &[u32]) -> Durations {
        let mut durations = Durations::uniform(default_ms);
        for namespace in ["t", "u", "v"] {
            if self.rng.percent(40) {
                durations.set(namespace, self.rng.one_of(choices));
            }
        }
        let total = if self.rng.percent(25) { GRACE_EXCEPTIONS_MAX - 1 + self.rng.index(4) } else { 0 };
        while durations.exceptions().len() < total {
            durations.set(&format!("unused-{}", durations.exceptions().len()), self.rng.one_of(choices));
        }
        durations
    }

    pub(super) fn end_grace_period(&mut self) -> OwnedCommand {
        OwnedCommand::EndGracePeriod { namespace: self.rng.one_of(&["", "t", "t", "u", "v", "w"]) }
    }
}
