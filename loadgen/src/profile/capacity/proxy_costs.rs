//! Measures what clients cost the proxies, with a sample of the fleet that calls them as the libraries do.
//!
//! The sample first only renews its sessions, then runs beside writes, and is finally replaced. Each period
//! adds one kind of work, so its extra CPU time is the cost of that work.

use std::fmt;

use anyhow::ensure;
use serde::Serialize;

use super::Options;
use crate::cluster::caps;
use crate::cluster::proxy::Proxies;
use crate::cluster::proxy::usage::Sample;
use crate::console::progress;
use crate::engine::Run;
use crate::engine::fleet::{Fleet, NAMESPACE};
use crate::engine::options::FleetOptions;
use crate::measure::{Phase, grouped};
use crate::report::Report;
use crate::workload::load::Load;
use crate::workload::paced::Pacing;
use crate::workload::rollout::Rollout;

/// The size of the sample, and its rates. A proxy needs less than a core for them.
const CLIENTS_MAX: u32 = 2_000;
const WRITES_PER_SECOND_MIN: u32 = 100;
const WRITES_PER_SECOND_MAX: u32 = 1_000;
const WRITERS_PER_CELL: u32 = 8;
const NEW_CLIENTS_PER_SECOND: u32 = 100;
/// The duration of the first two periods.
const PERIOD_MS: u32 = 10_000;
/// Time for the last replacements to complete.
const LINGER_MS: u64 = 1_000;

/// The CPU time and memory that the proxies spend on their clients.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Costs {
    pub(super) keep_alive_us: f64,
    /// An acquire or a release.
    pub(super) write_us: f64,
    /// A connection, a session and one lock, and the exit of the process that the client replaces.
    pub(super) new_client_us: f64,
    /// The resident memory of a connected client.
    pub(super) client_kib: f64,
    /// The size of the sample.
    pub(super) clients: u32,
}

/// The metrics before the sample connects, and at the start and the end of each period.
struct Samples {
    empty: Sample,
    connected: Sample,
    renewed: Sample,
    written: Sample,
    replaced: Sample,
}

/// Returns the costs, and the report of the sample. Fails if the proxies did not serve it in time.
pub(super) fn measure(options: &Options, proxies: &'static Proxies) -> anyhow::Result<(Costs, Report)> {
    let base = &options.population.fleet;
    let clients = base.clients.min(CLIENTS_MAX).max(base.cores);
    let sample = FleetOptions { clients, sessions_per_connection: 1, ..base.clone() };
    let period_ms = options.scaled(PERIOD_MS).max((base.ttl_ms / 3).into());
    let duration_ms = period_ms.max((clients * 1_000 / NEW_CLIENTS_PER_SECOND).into());
    let rollout = Rollout { locks: clients, after_ms: 2 * period_ms, duration_ms };
    let mut fleet = Fleet::new(&sample)?.through(proxies).with_clients(Load::Rollout(rollout));
    let writers = FleetOptions { clients: WRITERS_PER_CELL * u32::from(fleet.cells), ..sample };
    let placements = FleetOptions { sessions_per_connection: WRITERS_PER_CELL, ..writers.clone() };
    fleet.add(Load::Paced(Pacing::default()), NAMESPACE, placements.placements(fleet.cells));
    // The writes must stand out from the keep-alives, so a smaller sample needs fewer.
    let write_rate = (WRITES_PER_SECOND_MAX * clients / CLIENTS_MAX).max(WRITES_PER_SECOND_MIN);
    let unpaced = |duration_ms| Phase { duration_ms, ..Phase::default() };
    let phases = [
        unpaced(period_ms),
        Phase::paced("writes", period_ms, write_rate),
        unpaced(rollout.duration_ms + LINGER_MS),
    ];

    progress(&format!("Measuring the proxies with {} clients.", grouped(clients)));
    let empty = Sample::take(proxies)?;
    let run = Run::start(fleet, &phases)?;
    caps::lift()?;
    let sample_at = |ms| {
        ensure!(run.sleep_until(run.monitor.started_at().plus_ms(ms)), "the load generator stopped");
        Sample::take(proxies)
    };
    let take_samples = || {
        anyhow::Ok(Samples {
            empty,
            connected: sample_at(0)?,
            renewed: sample_at(period_ms)?,
            written: sample_at(rollout.after_ms)?,
            replaced: sample_at(rollout.after_ms + rollout.duration_ms + LINGER_MS)?,
        })
    };
    let samples = take_samples();
    let mut report = run.finish()?;
    report.highlight(grouped(clients), "clients, not held to --p99");
    let samples = samples?;
    let new_clients = samples.replaced.calls("OpenSession") - samples.written.calls("OpenSession");
    ensure!(
        report.has_violation() || (0.8..=1.2).contains(&(new_clients / f64::from(clients))),
        "the proxies counted {new_clients} new clients instead of {clients}; --proxy must name otherwise idle \
         proxies instead of a load balancer, and the hosts need CPU time to spare"
    );
    let costs = samples.costs(clients, clients + writers.clients);
    progress(&format!("{costs}."));
    Ok((costs, report))
}

impl Samples {
    fn costs(&self, clients: u32, sessions: u32) -> Costs {
        let Samples { empty, connected, renewed, written, replaced } = self;
        let cpu_us = |from: &Sample, to: &Sample| (to.cpu_seconds() - from.cpu_seconds()) * 1e6;
        let calls = |from: &Sample, to: &Sample, method| (to.calls(method) - from.calls(method)).max(1.0);
        let keep_alive_us = cpu_us(connected, renewed) / calls(connected, renewed, "KeepAlive");
        let extra_us = |from, to| (cpu_us(from, to) - calls(from, to, "KeepAlive") * keep_alive_us).max(0.0);
        let writes = calls(renewed, written, "Acquire") + calls(renewed, written, "Release");
        Costs {
            keep_alive_us,
            write_us: extra_us(renewed, written) / writes,
            new_client_us: extra_us(written, replaced) / calls(written, replaced, "OpenSession"),
            client_kib: (renewed.resident_kib() - empty.resident_kib()).max(0.0) / f64::from(sessions),
            clients,
        }
    }
}

impl fmt::Display for Costs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Costs { keep_alive_us, write_us, client_kib, .. } = self;
        let new_client_ms = self.new_client_us / 1e3;
        write!(
            f,
            "Measured with {} clients: a keep-alive costs {keep_alive_us:.0} us, a write {write_us:.0} us, \
             a new client {new_client_ms:.2} ms, and a connected client {client_kib:.0} KiB",
            grouped(self.clients)
        )
    }
}
