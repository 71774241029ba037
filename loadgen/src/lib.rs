//! The load generator. It runs thousands of simulated clients per core on glommio executors, using the
//! client's sans-io core.
//!
//! A profile is a list of phases, which one engine runs into one report type. Each layer imports only those
//! below it:
//!
//! | Layer | Job |
//! |---|---|
//! | `cli` | Parses the arguments, sets up the cluster and publishes the report |
//! | `profile` | Chooses the clients and phases of a subcommand, and checks its results |
//! | `engine` | Opens the sessions, runs the phases and collects the measurements |
//! | `report` | The report, and its text, HTML and log forms |
//! | `driver` | Connects a workload to the network, directly or through a proxy |
//! | `workload` | What the clients of one connection do, without I/O |
//! | `cluster` | Starts, reaches and observes the cluster under test |
//! | `host` | The generator's own machine |
//! | `measure` | Latencies, counters and safety checks |
//!
//! A run terminates and uses bounded memory regardless of how the cluster behaves.

pub mod cli;
mod clock;
pub mod cluster;
mod console;
mod driver;
mod engine;
mod host;
mod measure;
mod profile;
mod report;
mod workload;

pub use host::cgroup::{CapSample, CapUsage, CpuCap};
pub use host::limits::require_io_uring;
pub use report::chart;
