//! The reasons for which a replica leaves its cell after a loss of durable state (`docs/design/raft.md`).

/// The next step after a log conflict. The node that notices it may be on either side, so this favours
/// neither.
pub const LOG_CONFLICT_ADVICE: &str = "Some data directories were rolled back or lost writes, so locks may \
    be granted twice. Stop all nodes and keep every data directory; do not replace any node. \
    Then follow \"Replicas are inconsistent\" in docs/ops/runbook.md";

byte_enum! {
    /// Why a replica no longer takes part in its cell.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Quarantine as "reason" {
        /// It lacks entries that it acknowledged.
        LostEntries = 1,
        /// A leader contradicted its committed entries.
        LogConflict = 2,
    }
}
