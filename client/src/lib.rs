//! The native client of Lockstep: a sans-io session core and its tokio front end.
//!
//! ```no_run
//! use lockstep_client::{Client, Error};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Error> {
//!     let client = Client::connect("db1:7400,db2:7400,db3:7400").await?;
//!     client
//!         .lock("/ls/shop/import")
//!         .run(async |held| {
//!             println!("present {} with every write to the resource", held.fence()?);
//!             Ok(())
//!         })
//!         .await
//! }
//! ```
//!
//! [`Lock::run`] does something once under a lock, [`Lock::lead`] does it whenever this program leads, and [`Lock::acquire`] gives a
//! [`Guard`] where a closure does not fit. [`Client::holder`] says who leads. The futures run on any executor, and
//! [`blocking`] is for programs without async code. The module `testing`, behind the feature of that name, has a cell in memory
//! for tests of applications.
//!
//! A lock is an advisory lease. No lock service can stop a holder that was paused from writing after its lease is
//! over; the resource can, by refusing a fence lower than the greatest it has seen. A cloned machine is such a case too:
//! both copies believe in the same session until one of them beats, and only the fence stops the other.
//!
//! Invariant: whatever the front end says of a hold, it has asked the clock at that moment. Deliberately absent: any
//! decision about sessions, retries or members; those are [`core`]'s.

pub mod clock;
pub mod core;

pub mod blocking;
pub mod session;
#[cfg(feature = "testing")]
pub mod testing;

mod claim;
mod client;
mod driver;
mod error;
#[cfg(test)]
mod fake;
mod held;
mod hold;
mod host;
mod list;
mod lock;
mod probe;
mod socket;
#[cfg(test)]
mod tests;
mod watch;

pub use crate::core::{Batch, Change, Holding, Listing, LockInfo, PageInfo, PageRows};
pub use client::{Client, Config, is_endpoint};
pub use error::{Error, ErrorKind};
pub use held::{Fence, Guard, Held};
pub use list::Pages;
pub use lock::Lock;
pub use lockstep_wire::reply::EndReason;
pub use lockstep_wire::request::Mode;
pub use lockstep_wire::{
    CellId, ClusterId, FencingToken, NodeId, RequestId, Revision, SessionId, SessionName, SnapshotId, Status,
    Term,
};
pub use probe::{
    PIECES_AHEAD, SnapshotSave, change_members, cluster_at, members_of, status_of, transfer_leader,
};
pub use session::Checked;
pub use watch::{Holder, Watch};
