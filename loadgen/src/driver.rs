//! Drivers connect workloads to the network and the clock: [`native`] over the node protocol, and [`proxy`]
//! through a proxy.

pub(crate) mod native;
pub(crate) mod proxy;
mod socket;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Sleeps are capped because timers pause during suspend and a run can be stopped early.
pub(crate) const SLEEP_MS_MAX: u64 = 100;
/// Timeout for closing sessions. Any that remain expire on the server.
const CLOSE_MS_MAX: u64 = 3_000;
/// The client id shown in session listings.
const CLIENT_ID: &str = "loadgen";
const FIRST_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 0);

/// Gives each connection to a loopback address its own source address. Servers are fair among hosts, so they
/// would otherwise treat the whole fleet as one client machine.
fn source_address(number: usize, server: SocketAddr) -> Option<IpAddr> {
    let source = Ipv4Addr::from_bits(FIRST_SOURCE.to_bits() + u32::try_from(number).ok()?);
    (server.is_ipv4() && server.ip().is_loopback()).then_some(source.into())
}

/// Returns an executor without preemption, which would need the engine's watchdog.
#[cfg(test)]
fn test_executor() -> glommio::LocalExecutor {
    let builder =
        glommio::LocalExecutorBuilder::default().preempt_timer(std::time::Duration::from_secs(3_600));
    builder.make().expect("an executor")
}
