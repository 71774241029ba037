//! Drivers connect workloads to the network and the clock: [`native`] over the node protocol, and [`grpc`]
//! through a proxy.

pub(crate) mod grpc;
pub(crate) mod native;
mod socket;

/// Sleeps are capped because timers pause during suspend and a run can be stopped early.
pub(crate) const SLEEP_MS_MAX: u64 = 100;
/// Timeout for closing sessions. Any that remain expire on the server.
const CLOSE_MS_MAX: u64 = 3_000;
/// The client id shown in session listings.
const CLIENT_ID: &str = "loadgen";
