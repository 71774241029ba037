//! The io_uring and epoll I/O backends. This is the only crate with unsafe code.
//!
//! - [`Driver`] is a single-threaded, completion-based I/O interface. [`Ring`] implements it on io_uring, and
//!   a fallback on epoll and worker threads. [`Backend::open`] creates either. See `docs/design/shard.md`.
//! - [`storage`] implements the WAL's disk interface.
//! - [`net`] creates sockets.
//! - [`probe`] checks that the host meets the server's requirements.
//!
//! The ring owns all memory passed to the kernel until the final completion is reaped, and owns descriptors
//! until they are closed. No use of the public API, including `drop` and `mem::forget`, lets the
//! kernel access freed memory or a reused descriptor.
//!
//! There is no async runtime. Retry and timeout policy is left to the caller.

pub mod net;
pub mod probe;
pub mod storage;

mod aligned;
mod backend;
mod completion;
mod descriptor;
mod driver;
mod epoll;
mod files;
mod group;
mod op;
mod readable;
mod reap;
mod ring;
mod sockets;
mod waker;

pub use aligned::{ALIGNMENT, AlignedBuf};
pub use backend::{Backend, IoMode};
pub use completion::{Chunk, Completion, Token};
pub use descriptor::{File, Socket};
pub use driver::{Completions, Driver, Durability, FileIo, GroupId, OpenMode, SocketIo};
pub use ring::{Ring, RingConfig};
pub use waker::Waker;
