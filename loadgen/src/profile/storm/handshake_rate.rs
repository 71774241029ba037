//! Measures how fast one node admits clients, with a storm on one cell that is too short to cause timeouts.
//!
//! An admission is a handshake and the attach that follows it, because only the attach renews the session.
//! The clients spread over the cell's members, and the one that admits the most counts.
//!
//! A proxy serves every cell, so its rate is measured on all of the fleet's cells.

use anyhow::ensure;
use lockstep_local::cleanup::is_interrupted;
use serde::Serialize;

use super::drop_connections;
use crate::cluster::caps::Throttling;
use crate::cluster::proxy;
use crate::console::progress;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{format_count, rounded};

const CONNECTIONS_MIN: u32 = 64;
/// More could overflow the listen backlog, and then the clients would wait for TCP's retransmissions.
const CONNECTIONS_MAX: u32 = 4_000;
/// The storm grows until it takes at least half of this time to drain.
const BACKLOG_S: f64 = 5.0;
const SECONDS_MAX: u32 = 30;

/// The admission rate of one otherwise idle node, or of the proxies.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct HandshakeRate {
    pub(crate) per_second: f64,
    /// Whether the generator may have been the limit.
    pub(crate) is_lower_bound: bool,
    /// The size of the last storm.
    pub(crate) connections: usize,
    pub(crate) caps: Option<Throttling>,
}

impl HandshakeRate {
    /// Uses the cluster, executors and TTL of `base`. Fails if a storm does not drain.
    pub(crate) fn measure(base: &FleetOptions, time_scale: f64) -> anyhow::Result<HandshakeRate> {
        let mut clients = CONNECTIONS_MIN.max(base.cores);
        loop {
            let mut options =
                FleetOptions { clients, sessions_per_connection: 1, seconds: SECONDS_MAX, ..base.clone() };
            options.fit_to_open_files().inspect(|warning| progress(warning));
            let fleet = Fleet::new(&options)?;
            let fleet = if proxy::selected().is_some() { fleet } else { fleet.in_one_cell() };
            let (report, observed) = drop_connections(fleet, 1, false, 0)?;
            let connections = observed.affected.connections;
            ensure!(!is_interrupted(), "interrupted");
            ensure!(!report.has_violation(), "safety violation: {}", report.safety.violations.join("; "));
            ensure!(
                observed.is_backlog_cleared(),
                "failed to measure the handshake rate: only {} of {connections} clients reconnected in \
                 {SECONDS_MAX} s",
                observed.recovery.admissions.len()
            );
            let per_second = observed.admission_rate();
            progress(&format!("{connections} connections: {} handshakes/s", format_count(per_second)));
            let servers = observed.admissions_by_server().len() as f64;
            let wanted = rounded(servers * per_second * BACKLOG_S * time_scale.min(1.0)).min(CONNECTIONS_MAX);
            if wanted < 2 * clients {
                let is_lower_bound = observed.was_generator_busy;
                return Ok(HandshakeRate { per_second, is_lower_bound, connections, caps: observed.caps });
            }
            clients = wanted;
        }
    }
}
