//! Tells apart the histories of a cell that share one cluster id (`docs/design/snapshots.md`).

use std::fmt;

use crate::{BootstrapId, Epoch};

/// The next step if only some members of a cell were restored, for the nodes' logs and for `lockstep health`.
pub const MIXED_RESTORE_ADVICE: &str =
    "For the steps, see \"Only some nodes were restored\" in docs/ops/runbook.md";

structs! {
    /// Identifies one history of a cell. A restore or a reformat starts another, even under the same cluster
    /// id.
    ///
    /// Tokens increase within a lineage, and from one epoch to a higher one. Otherwise they are not
    /// comparable.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Lineage {
        /// The epoch of the replica's state. A replica that is waiting for a snapshot reports 0.
        pub epoch: Epoch,
        /// The id of the cell's bootstrap, or zero if the replica is not bootstrapped.
        pub bootstrap_id: BootstrapId,
    }
}

impl Lineage {
    /// Returns whether the cell is bootstrapped, and so may have granted locks.
    pub fn is_bootstrapped(self) -> bool {
        self.bootstrap_id != BootstrapId::default()
    }

    /// Returns whether the future tokens of this lineage exceed all tokens of `earlier`.
    pub fn continues(self, earlier: Lineage) -> bool {
        !earlier.is_bootstrapped() || self.bootstrap_id == earlier.bootstrap_id || self.epoch > earlier.epoch
    }
}

impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "epoch {}, bootstrap id {}", self.epoch, self.bootstrap_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_bootstrap_or_a_higher_epoch_continues_a_lineage() {
        let lineage = |epoch, id| Lineage { epoch: Epoch(epoch), bootstrap_id: BootstrapId([id; 16]) };
        for (later, earlier, expected) in [
            (lineage(3, 1), lineage(3, 1), true),
            (lineage(0, 1), lineage(3, 1), true),
            (lineage(4, 2), lineage(3, 1), true),
            (lineage(0, 2), Lineage::default(), true),
            (lineage(3, 2), lineage(3, 1), false),
            (lineage(2, 2), lineage(3, 1), false),
        ] {
            assert_eq!(later.continues(earlier), expected, "{later} after {earlier}");
        }
    }
}
