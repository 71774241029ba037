//! Builds the initial table of a restored cell (`docs/reference/semantics.md`, section 5).
//!
//! The table is empty, issues tokens and session ids above all earlier ones, and depends only on the backup
//! and the new epoch. The operator must ensure that the old cell is no longer running.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_wire::limit::{LEASE_MS_MAX, LOCK_DELAY_MS_MAX, TTL_MS_MAX};
use lockstep_wire::policy::{ANY_NAMESPACE, namespace_of};
use lockstep_wire::route::{Generation, Route, RouteState};
use lockstep_wire::{CellId, Epoch, LogIndex, Revision, mutant};

use crate::table::limits::Limits;
use crate::table::routes::rows::RouteRow;
use crate::table::state::{Table, TableMeta};
use crate::table::time::durations::Durations;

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

/// The newest route of each moved namespace, over the backups of all cells.
///
/// The backups are not a consistent cut. Any cell may own a namespace in the new epoch, as long as all agree.
#[derive(Debug, Default)]
pub struct RestoredRoutes(BTreeMap<String, Route>);

impl RestoredRoutes {
    /// Adds the routes of one cell's backup. A drain counts as aborted, and a handoff as complete.
    pub fn add(&mut self, backup: &Table) {
        for (namespace, row) in backup.routes().filter(|(_, row)| row.route.generation.moves() > 0) {
            let newest = self.0.entry(namespace.to_owned()).or_insert(row.route);
            *newest = row.route.max(*newest);
        }
    }

    /// Writes all routes into the restored table of `cell`.
    pub fn write(&self, cell: CellId, table: &mut Table) {
        for (namespace, route) in &self.0 {
            mutant!(RestoreKeepsOwnRoutes, {
                if route.cell != cell {
                    continue;
                }
            });
            let route =
                Route { generation: Generation::new(table.epoch, route.generation.moves()), ..*route };
            let state = if route.cell == cell { RouteState::Owned } else { RouteState::Foreign };
            table.set_route(namespace, RouteRow { route, state, adopted: Revision(0), sweep: None });
        }
    }
}

impl Table {
    /// Returns the grace periods that outlast every hold and delay that this cell could have granted after
    /// this state was saved, under the same policy. This scans all records.
    pub fn safe_grace(&self) -> Durations {
        let Some(policy) = self.policy() else { return self.grace_for(&Durations::uniform(LEASE_MS_MAX)) };
        let mut longest = Durations::uniform(policy.quotas(ANY_NAMESPACE).1.lease_ms_max);
        for (namespace, quotas) in &policy.namespaces {
            longest.set(namespace, quotas.lease_ms_max);
        }
        // Existing records may date from a more generous policy.
        let holds = self.holds.iter().map(|(_, hold)| (hold.lock, &hold.payload));
        let waits = self.waits.iter().map(|(_, wait)| (wait.lock, &wait.payload));
        for (lock, payload) in holds.chain(waits) {
            let Some(terms) = payload.terms() else { continue };
            let ends_ms = terms.lease.as_ref().map(|lease| lease.expires_ms).or(terms.delay_ends_ms);
            let existing_ms = self.left_ms(ends_ms.unwrap_or(0)).max(terms.options.min_hold_ms);
            let namespace = namespace_of(&self.locks[lock].name);
            longest.set(namespace, existing_ms.max(longest.get(namespace)));
        }
        self.grace_for(&longest)
    }

    /// Returns the grace periods that suffice unless a namespace used a longer lease or min-hold after this
    /// state was saved than ever before. Namespaces move, so take the maximum over all cells.
    pub fn observed_grace(&self) -> Durations {
        self.grace_for(self.longest_leases())
    }

    fn grace_for(&self, leases: &Durations) -> Durations {
        let own = leases.map(|ms| ms.clamp(TTL_MS_MAX, LEASE_MS_MAX) + LOCK_DELAY_MS_MAX);
        // The holds from before an earlier restore have no records.
        own.max(&self.grace_left())
    }

    /// Adds the [`Table::longest_leases`] of other cells. This is only for building the tables of a restore.
    pub fn inherit_longest_leases(&mut self, longest: &Durations) {
        self.update_grace(|grace| grace.longest_leases = grace.longest_leases.max(longest));
    }

    /// Returns the initial table for a cell restored from this state under a new epoch.
    ///
    /// All sessions, holds and waits are dropped, and the feature level is kept. A namespace gets no grants
    /// for its duration in `grace`. Add the routes with [`RestoredRoutes`].
    ///
    /// # Errors
    /// Fails unless `epoch` is greater than the current epoch and below [`Epoch::LIMIT`].
    pub fn restored(&self, epoch: Epoch, grace: &Durations) -> Result<Table, RestoreError> {
        if epoch.0 >= Epoch::LIMIT {
            return Err(RestoreError::EpochTooLarge(epoch));
        }
        if epoch <= self.epoch {
            return Err(RestoreError::EpochTooSmall { requested: epoch, backup: self.epoch });
        }
        let mut table = Table::with_grace_period(self.limits, epoch, self.applied, grace);
        table.raise_level(self.level());
        table.inherit_policy(self);
        table.inherit_longest_leases(self.longest_leases());
        Ok(table)
    }

    /// Returns the initial table for a cell that has no backup when its cluster is restored.
    ///
    /// The cell still needs a new epoch and a grace period, because former holders may consider their leases
    /// valid.
    ///
    /// # Errors
    /// Fails if `epoch` is 0 or not below [`Epoch::LIMIT`].
    pub fn restored_without_backup(
        limits: Limits,
        epoch: Epoch,
        grace: &Durations,
    ) -> Result<Table, RestoreError> {
        let empty = Table::new(Epoch(0), limits);
        // A snapshot needs a non-zero applied index.
        empty.restored(epoch, grace).map(|_| Table::with_grace_period(limits, epoch, LogIndex(1), grace))
    }

    /// Returns the initial table of a new cell that starts in `epoch`. It has no former holders, and so no
    /// grace period.
    pub fn starting_in(epoch: Epoch, limits: Limits) -> Table {
        // A snapshot needs a non-zero applied index.
        Table::from_meta(limits, TableMeta { applied: LogIndex(1), ..TableMeta::new(epoch) })
    }

    fn with_grace_period(limits: Limits, epoch: Epoch, applied: LogIndex, grace: &Durations) -> Table {
        let mut table = Table::from_meta(limits, TableMeta { applied, ..TableMeta::new(epoch) });
        table.update_grace(|state| state.periods.clone_from(grace));
        table
    }
}
