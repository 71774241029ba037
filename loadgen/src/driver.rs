//! Drivers connect a workload to a socket and a clock.

pub mod grpc;
pub(crate) mod native;
mod socket;
