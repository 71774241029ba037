//! Load profiles, one per subcommand.
//!
//! A profile chooses a fleet and a list of phases, and hands them to the engine. It then adds its own results
//! and checks to the engine's report.

pub(crate) mod capacity;
pub(crate) mod contend;
pub(crate) mod deploy;
pub(crate) mod failover;
pub(crate) mod heartbeats;
pub(crate) mod leases;
pub(crate) mod noisy_neighbor;
pub(crate) mod overload;
pub(crate) mod pairs;
pub(crate) mod partitions;
pub(crate) mod peak;
mod population;
pub(crate) mod scale;
pub(crate) mod scorecard;
pub(crate) mod soak;
mod stability;
pub(crate) mod storm;
mod usage;
