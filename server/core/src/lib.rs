//! The sans-io core: Raft, the lock table, sessions and ReadIndex rounds, with one [`Cell`] per Raft group.
//!
//! `step(now, input, effects)` is deterministic. This crate uses no clocks, sockets, files, threads, entropy
//! or unordered iteration.

mod activity;
mod cell;
mod directory;
mod effect;
mod grouped_queue;
pub mod hello;
mod input;
pub mod limits;
mod members;
pub mod memory;
pub mod planner;
pub mod provision;
mod quota;
pub mod raft;
mod stats;
pub mod table;
mod time;

pub use activity::{AcquireOutcome, NamespaceStats, REFUSALS};
pub use cell::{
    CACHE_BYTES_MAX, CacheBytes, Cell, CellConfig, Credentials, LoadedSnapshot, MemoryUse, NamespaceReport,
    NodeAdmin, Registration, Restore, SNAPSHOT_SLICE_BYTES, STATE_BYTES_MAX, WalLatency, WatchLimits,
    WriteBacklog,
};
pub use directory::{Directory, Location};
pub use effect::{
    AppendId, AuditEvent, AuditOutcome, BarrierId, ConnectionId, Effect, Effects, Halt, Lane, RecordHead,
    Report, RequestTime,
};
pub use input::{Input, LogRead, SnapshotRead};
pub use limits::APPLY_PER_ITERATION;
pub use lockstep_wire::RecordKind;
pub use members::{Member, MemberInfo, Membership, MembershipError};
pub use quota::Quota;
pub use stats::{BUCKETS, Histogram, LeaderStats, MARGIN_BUCKETS};
pub use time::{Span, Time};
