//! Builds the initial table of a restored cell (`docs/SEMANTICS.md`, section 5).
//!
//! The table is empty, issues tokens and session ids above all earlier ones, and depends only on the backup
//! and the new epoch. The operator must ensure that the old cell is no longer running.

use std::fmt;

use lockstep_wire::{Epoch, LogIndex};

use super::limits::Limits;
use super::state::{Table, TableMeta};

/// An invalid epoch for a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreError {
    /// The epoch is not greater than the backup's.
    EpochTooSmall {
        /// The requested epoch.
        requested: Epoch,
        /// The backup's epoch.
        backup: Epoch,
    },
    /// The epoch is not below [`Epoch::LIMIT`].
    EpochTooLarge(Epoch),
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestoreError::EpochTooSmall { requested, backup } => {
                write!(f, "epoch {requested} must be greater than the backup's epoch {backup}")
            }
            RestoreError::EpochTooLarge(requested) => {
                write!(f, "epoch {requested} is too large: the maximum is {}", Epoch::LIMIT - 1)
            }
        }
    }
}

impl std::error::Error for RestoreError {}

impl Table {
    /// Returns the initial table for a cell restored from this state under a new epoch.
    ///
    /// All sessions, holds and waits are dropped. No lock is granted before an `EndGracePeriod` entry.
    ///
    /// # Errors
    /// Fails unless `epoch` is greater than the current epoch and below [`Epoch::LIMIT`].
    pub fn restored(&self, epoch: Epoch) -> Result<Table, RestoreError> {
        if epoch.0 >= Epoch::LIMIT {
            return Err(RestoreError::EpochTooLarge(epoch));
        }
        if epoch <= self.epoch {
            return Err(RestoreError::EpochTooSmall { requested: epoch, backup: self.epoch });
        }
        let mut table = Table::with_grace_period(self.limits, epoch, self.applied);
        table.inherit_policy(self);
        Ok(table)
    }

    /// Returns the initial table for a cell that has no backup when its cluster is restored.
    ///
    /// The cell still needs a new epoch and a grace period, because former holders may consider their leases
    /// valid.
    ///
    /// # Errors
    /// Fails if `epoch` is 0 or not below [`Epoch::LIMIT`].
    pub fn restored_without_backup(limits: Limits, epoch: Epoch) -> Result<Table, RestoreError> {
        let empty = Table::new(Epoch(0), limits);
        // A snapshot needs a non-zero applied index.
        empty.restored(epoch).map(|_| Table::with_grace_period(limits, epoch, LogIndex(1)))
    }

    fn with_grace_period(limits: Limits, epoch: Epoch, applied: LogIndex) -> Table {
        let meta = TableMeta { epoch, applied, in_grace_period: true, ..TableMeta::default() };
        Table::from_meta(limits, meta)
    }
}
