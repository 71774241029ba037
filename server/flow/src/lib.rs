//! The model of traffic control that the shard, the cell and the proxy share (`docs/design/overload.md`).
//!
//! - A [`Flow`] is the caller that work and memory are attributed to.
//! - A [`FairQueue`] decides which flow's work runs next.
//! - A [`Ledger`] decides whether a flow may use more of a resource.
//!
//! The crate performs no I/O and reads no clock.

mod fair_queue;
mod flow;
mod ledger;

pub use fair_queue::FairQueue;
pub use flow::{ConnectionId, Flow};
pub use ledger::{Charge, Ledger};
pub use lockstep_wire::Class;
