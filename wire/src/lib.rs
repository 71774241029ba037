//! Wire formats for Lockstep: frames, client and peer messages, and log entries.
//!
//! Decoders borrow from their input, never panic, never allocate based on an unchecked length, and reject
//! trailing bytes. The crate performs no I/O and reads no clock.
//!
//! Each message is declared once, with the macros in `declare.rs`. Its codec, name and test values derive
//! from that declaration.

#[macro_use]
mod declare;

mod class;
pub mod cursor;
pub mod diagnosis;
pub mod directory;
pub mod entry;
pub mod field;
pub mod frame;
pub mod hello;
mod id;
pub mod lease;
mod level;
pub mod limit;
mod lineage;
pub mod list;
mod membership;
pub mod mutant;
mod name;
pub mod peer;
mod placement;
pub mod policy;
pub mod provision;
pub mod proxy;
mod quarantine;
mod record;
pub mod reply;
pub mod request;
pub mod rng;
mod role;
pub mod route;
mod rows;
pub mod secret;
mod snapshot;
mod status;
pub mod stream;
#[cfg(test)]
mod tests;
pub mod transport;
pub mod watch;

pub use class::Class;
pub use cursor::{DecodeError, DecodeResult};
pub use field::Field;
pub use id::*;
pub use level::Levels;
pub use lineage::{Lineage, MIXED_RESTORE_ADVICE};
pub use membership::{MemberChange, MemberRow, Members};
pub use name::{
    Name, NameError, NamespaceHash, cell_of, namespace_in_cell, routing_name, validate_namespace,
};
pub use placement::{CellSet, Placement, ShardView};
pub use quarantine::{LOG_CONFLICT_ADVICE, Quarantine};
pub use record::{HardStatePayload, RecordKind};
pub use role::{ReplicaRole, UnknownRole};
pub use rows::{Rows, RowsIter};
pub use snapshot::{BackupChunk, SnapshotChunk, SnapshotId, SnapshotOutcome, SnapshotReply};
pub use status::{Retry, Status};
