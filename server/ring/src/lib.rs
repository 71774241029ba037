//! Safe wrapper around io_uring and aligned buffers. This is the only crate with unsafe code.
//!
//! - [`Ring`] is a single-threaded io_uring. One system call per event-loop iteration submits all queued
//!   operations and waits. Completions carry the caller's [`Token`]. See `docs/design/shard.md`.
//! - [`storage`] implements the WAL's disk interface.
//! - [`net`] creates sockets.
//! - [`probe`] checks that the host meets the server's requirements.
//!
//! The ring owns all memory passed to the kernel until the final completion is reaped, and owns descriptors
//! until they are closed or detached. No use of the public API, including `drop` and `mem::forget`, lets the
//! kernel access freed memory or a reused descriptor.
//!
//! There is no async runtime. Retry and timeout policy is left to the caller.

pub mod net;
pub mod probe;
pub mod storage;

mod aligned;
mod completion;
mod descriptor;
mod doorbell;
mod files;
mod group;
mod op;
mod reap;
mod ring;
mod sockets;
mod vectored;

pub use aligned::{ALIGNMENT, AlignedBuf};
pub use completion::{Chunk, Completion, Token};
pub use descriptor::{File, Socket};
pub use doorbell::{Doorbell, DoorbellId, Waker};
pub use files::{Durability, OpenMode};
pub use op::OpId;
pub use reap::Completions;
pub use ring::{GroupId, Ring, RingConfig, WaitOutcome};
