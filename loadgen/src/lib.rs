//! The load generator. It runs thousands of simulated clients per core on glommio executors, using the
//! client's sans-io core.
//!
//! A [`profile`] defines the workload of a connection. A driver connects its client core to a socket and a
//! clock. A [`engine::fleet`] runs and supervises the drivers.
//!
//! A run terminates and uses bounded memory regardless of how the cluster behaves.

pub mod cluster;
pub mod console;
pub mod driver;
pub mod engine;
pub mod host;
pub mod measure;
pub mod profile;
pub mod report;

mod clock;
mod workload;

pub use host::limits::require_io_uring;
