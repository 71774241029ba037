//! The replicated lock table: sessions, locks and wait queues, as specified in `docs/reference/semantics.md`.
//!
//! `apply` depends only on the current state and the entry, so replicas that apply the same entries produce
//! the same state, outcomes and digest. The table has no access to clocks, connections or Raft.

mod acquire;
mod apply;
mod contention;
mod cost;
mod delay;
mod digest;
mod lease;
mod limits;
mod list;
mod moves;
mod mutants;
mod name_map;
mod outcome;
mod policy;
mod prefetch;
mod promotion;
mod proxied;
mod reaping;
mod record;
mod release;
mod restore;
mod scan;
mod slab;
mod snapshot;
mod state;
mod teardown;
mod terms;
mod timers;
mod value;
mod view;
mod window;

#[cfg(test)]
mod tests;

pub(crate) use cost::Cost;
pub use limits::{LimitKind, Limits};
pub use moves::MoveRefusal;
pub use outcome::{Outcome, Outcomes, Response};
pub(crate) use policy::{Tally, key_of};
pub use prefetch::PREFETCH_ENTRIES;
pub(crate) use record::LockSlot;
pub use record::SessionSlot;
pub use restore::{RestoreError, RestoredRoutes};
pub use scan::ScannedSession;
pub use snapshot::{LockLoader, SessionLoader, SnapshotError, TableLoader};
pub use state::{RouteRow, Table};
pub use view::{HoldRef, LockRef, SessionRef, TokenCheck};
