//! The replicated lock table: sessions, locks and wait queues, as specified in `docs/reference/semantics.md`.
//!
//! `apply` depends only on the current state and the entry, so replicas that apply the same entries produce
//! the same state, outcomes and digest. The table has no access to clocks, connections or Raft.

mod apply;
mod collections;
mod digest;
mod limits;
mod locks;
mod mutants;
mod outcome;
mod policy;
mod prefetch;
mod record;
mod routes;
mod sessions;
mod snapshot;
mod state;
mod teardown;
mod time;
mod usage;
mod view;

#[cfg(test)]
mod tests;

pub use limits::{LimitKind, Limits};
pub(crate) use locks::contention::RegistrationKey;
pub(crate) use locks::cost::Cost;
pub use outcome::{Outcome, Outcomes, Response};
pub use policy::key_of;
pub(crate) use policy::{OwnedClaim, Tally};
pub use prefetch::PREFETCH_ENTRIES;
pub(crate) use record::LockSlot;
pub use record::SessionSlot;
pub use routes::moves::MoveRefusal;
pub use routes::rows::RouteRow;
pub use sessions::scan::ScannedSession;
pub use snapshot::restore::{RestoreError, RestoredRoutes};
pub use snapshot::{LockLoader, SessionLoader, SnapshotError, TableLoader};
pub use state::Table;
pub use time::durations::Durations;
pub(crate) use usage::{Footprint, Growth};
pub use view::{HoldRef, LockRef, SessionRef, TokenCheck};
