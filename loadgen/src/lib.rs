//! The load generator. It runs thousands of simulated clients per core on glommio executors, using the
//! client's sans-io core.
//!
//! A [`profile`] defines the workload of a connection. A driver connects its client core to a socket and a
//! clock. A [`fleet`] runs and supervises the drivers.
//!
//! A run terminates and uses bounded memory regardless of how the cluster behaves.

pub mod environment;
pub mod fleet;
pub mod ledger;
pub mod local_cluster;
pub mod log;
pub mod metrics;
pub mod output;
pub mod page;
pub mod profile;
pub mod proxy;
pub mod report;
pub mod slo;
pub mod transport;

mod clock;
mod driver;
mod gauge;
mod host;
mod recent;
mod socket;
mod tally;
pub mod timeline;

pub use host::require_io_uring;
