//! The sans-io client state machine for one cell (see `docs/design/client.md`).
//!
//! Applications use `lockstep-client` instead. Only the types that it re-exports are stable.
//!
//! A driver feeds in network events and the time, executes the polled actions, delivers the polled events,
//! and ticks the core at [`ClientCore::deadline`]. The async client, the simulator and the load generator all
//! use this core.
//!
//! [`ClientCore`] is the session layer. It is built on the link layer, [`link::Link`], [`Watches`] and
//! [`Leases`], which can also be used without sessions.
//!
//! Only an acknowledgement extends a lease, counted from when the acknowledged request was sent.
//! [`ClientCore::is_held`] is never true past that deadline, however late the driver runs. The core is
//! deterministic for given inputs and seed, and all its queues are bounded.

mod collections;
mod config;
mod lease;
pub mod link;
mod outcome;
pub mod partition;
mod query;
pub mod retry;
mod routes;
mod session;
mod shared_token;
#[cfg(any(feature = "testing", test))]
#[doc(hidden)]
pub mod testing;
mod time;
mod validation;
mod view;
mod watch;

pub use collections::IdMap;
pub use config::ClientConfig;
pub use lease::{LEASE_CALLS_MAX, LeaseCall, LeaseOperation, LeaseOptions, Leases};
pub use link::truncate_utf8;
pub use outcome::{
    Action, CallId, Condition, ConnectionId, Event, Failure, LeaseGrant, LossReason, Outcome, SessionKey,
};
pub use query::{MembershipChange, PolicyQuery, Query};
pub use routes::Routes;
pub use session::{AcquireOptions, ClientCore, READS_MAX, SESSIONS_MAX};
pub use shared_token::SharedToken;
pub use time::{LazyTimers, Time};
pub use validation::describe_ms;
pub use view::{
    ChunkInfo, ClaimInfo, DelayInfo, Diagnosis, HolderInfo, Listing, LockInfo, LockSummary, MemberDetailInfo,
    MemberInfo, MembersInfo, NodeInfo, PageInfo, PageRows, PolicyInfo, SessionInfo, SessionSummary,
    StatusInfo, WaiterInfo,
};
pub use watch::{Batch, Change, HoldInfo, HoldSet, ProxiedCaller, WATCHES_MAX, WatchEvent, WatchId, Watches};
