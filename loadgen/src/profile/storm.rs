//! The `storm` profile: all connections drop at once and reconnect within a window, or a node has a fault.
//!
//! The storm starts once every client holds a lock. A client keeps its lock if it returns before its local
//! deadline. Otherwise it opens a new session, if necessary, and acquires the lock again. With `--restart`,
//! all clients open new sessions, and get their locks once the old sessions expire.

pub(super) mod connections;
mod fault;
pub(super) mod handshake_rate;
mod results;

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use lockstep_client_core::Time;
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::cluster::Cluster;

use self::connections::{Connections, admitted_in_time, keep_alive_limit};
use self::fault::{Fault, Injector};
use self::handshake_rate::HandshakeRate;
use self::results::Results;
use crate::clock;
use crate::cluster::caps::{self, Throttling};
use crate::cluster::credentials::credentials;
use crate::cluster::{proxy, query};
use crate::console::status;
use crate::engine::Run;
use crate::engine::fleet::Fleet;
use crate::engine::options::FleetOptions;
use crate::measure::{Phase, Recovery, format_us, grouped};
use crate::report::Report;
use crate::workload::Storm;
use crate::workload::load::Load;

/// Time from the start of the measurement to the storm.
const STORM_DELAY_MS: u64 = 1_000;
const POLL_INTERVAL_MS: u64 = 10;

/// Options of the `storm` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Spread reconnects over this many milliseconds.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub(crate) window_ms: u32,
    /// Simulate client restarts: reconnect without the old sessions.
    #[arg(long)]
    pub(crate) restart: bool,
    /// Inject a fault instead of dropping the connections (local cluster only). Roles are those in the first
    /// cell.
    #[arg(long, conflicts_with_all = ["endpoints", "window_ms", "restart"])]
    pub(crate) fault: Option<Fault>,
    /// Expect more clients than can return in time. Late ones may lose their locks, but the storm must end by
    /// itself. Within the keep-alive limit, clients that keep their connections must keep their locks. Without
    /// a fault, clients must also be admitted at 80% of the handshake rate that established
    /// connections leave.
    #[arg(long, conflicts_with = "restart")]
    pub(crate) overload: bool,
}

pub(crate) fn run(options: &Options, cluster: Option<&mut Cluster>) -> anyhow::Result<Report> {
    ensure!(options.fleet.seconds > 1, "the storm starts after 1 s, so --seconds must be at least 2");
    let needs_rate = options.overload && options.fault.is_none();
    let handshake_rate = needs_rate.then(|| HandshakeRate::measure(&options.fleet, 1.0)).transpose()?;
    let plan = handshake_rate.as_ref().map(|rate| describe_plan(rate, &options.fleet)).transpose()?;
    let keep_alive_limit = match options.fault {
        Some(_) => {
            let topology = query::topology(&options.fleet.endpoints)?;
            Some(keep_alive_limit(&topology, options.fleet.ttl_ms, caps::percent()))
        }
        None => None,
    };
    let fleet = Fleet::new(&options.fleet)?;
    // A client that is not served after its return loses its lock within one TTL.
    let linger_ms = options.fleet.ttl_ms.into();
    let (mut report, observed) = match options.fault {
        Some(fault) => {
            inject_fault(fleet, fault, cluster.context("--fault needs a local cluster")?, linger_ms)?
        }
        None => drop_connections(fleet, options.window_ms, options.restart, linger_ms)?,
    };
    Results::new(options, &observed, handshake_rate, keep_alive_limit).add_to(&mut report);
    report.notes.extend(plan);
    Ok(report)
}

/// Applies the planning rule to the measured rate.
fn describe_plan(rate: &HandshakeRate, fleet: &FleetOptions) -> anyhow::Result<String> {
    if proxy::selected().is_some() {
        // The rate is that of all proxies together.
        let connections = grouped(admitted_in_time(1, rate, fleet.ttl_ms));
        return Ok(format!("The planning rule allows {connections} connections while every proxy is up."));
    }
    let topology = query::topology(&fleet.endpoints)?;
    Ok(Connections::new(rate.clone(), credentials().tls.is_some(), fleet.ttl_ms, &topology).to_string())
}

fn drop_connections(
    fleet: Fleet,
    window_ms: u32,
    is_restart: bool,
    linger_ms: u64,
) -> anyhow::Result<(Report, Observed)> {
    let affected = Affected::new(&fleet);
    let run = start(fleet.with_storm(Storm { after_ms: STORM_DELAY_MS, window_ms, is_restart }))?;
    let observed = observe(&run, affected, linger_ms, || ());
    Ok((run.finish()?, observed?))
}

fn inject_fault(
    fleet: Fleet,
    fault: Fault,
    cluster: &mut Cluster,
    linger_ms: u64,
) -> anyhow::Result<(Report, Observed)> {
    let mut injector = Injector::new(cluster, fault)?;
    let affected = Affected::new(&fleet);
    let run = start(fleet)?;
    let is_on_target = injector.is_on_target();
    let mut injected = Ok(());
    let observed = observe(&run, affected, linger_ms, || {
        injected = injector.inject(&run);
        run.monitor.fault_completed_at.get_or_init(clock::now);
    });
    injector.finish();
    let mut report = run.finish()?;
    if !is_on_target {
        report.flaws.push("a leader changed before the fault; raise --election-ms-min".to_owned());
    }
    report.flaws.extend(injected.err().filter(|_| !is_interrupted()).map(|error| format!("{error:#}")));
    // The nodes also count the injector's connections, and a restart resets their counters.
    if matches!(fault, Fault::Transfer | Fault::RollingRestart) {
        report.handshakes.completed_by_servers = None;
    }
    Ok((report, observed?))
}

/// Gives every client a lock, and returns when the storm is due.
fn start(fleet: Fleet) -> anyhow::Result<Run> {
    let FleetOptions { clients, seconds, .. } = fleet.options;
    let run = Run::start(fleet.with_clients(Load::Idle { locks: clients }), &[Phase::unpaced(seconds)])?;
    run.sleep_until(run.monitor.started_at().plus_ms(STORM_DELAY_MS));
    Ok(run)
}

/// The clients that must be served again. These are all of them, because a client may be connected to any
/// member.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
struct Affected {
    clients: usize,
    connections: usize,
}

impl Affected {
    fn new(fleet: &Fleet) -> Affected {
        let placements = fleet.options.placements(fleet.cells);
        Affected {
            clients: placements.iter().map(|it| it.clients.len()).sum(),
            connections: placements.len(),
        }
    }
}

/// The course of a storm.
#[derive(Debug)]
struct Observed {
    from: Time,
    until: Time,
    affected: Affected,
    recovery: Recovery,
    /// These two cover the time until the last admission.
    caps: Option<Throttling>,
    was_generator_busy: bool,
    /// These two cover the second half of the time after the last return. The share is that of the busiest
    /// server's quota.
    established_share: Option<f64>,
    settled_handshakes: u64,
}

/// Calls `trigger`, and follows the storm until `linger_ms` after the last client has returned, or until the
/// run's time is up.
fn observe(
    run: &Run,
    affected: Affected,
    linger_ms: u64,
    trigger: impl FnOnce(),
) -> anyhow::Result<Observed> {
    let monitor = &run.monitor;
    let from = monitor.started_at().plus_ms(STORM_DELAY_MS);
    let before = caps::Sample::take()?;
    trigger();
    let mut second = clock::now().ms_since(from) / 1_000 + 1;
    let mut wait_until = |is_done: &dyn Fn() -> bool| {
        while !is_done()
            && clock::now() < monitor.end()
            && run.sleep_until(clock::now().plus_ms(POLL_INTERVAL_MS))
        {
            if clock::now() >= from.plus_ms(second * 1_000) {
                let back = monitor.recovery().returns.len();
                let lost = monitor.recovery().losses.len();
                let line = format!(
                    "{second:>4} s: {back} of {} clients are back, {lost} locks lost, {} handshakes",
                    affected.clients,
                    monitor.handshakes()
                );
                status(back as u64, affected.clients as u64, &line);
                second += 1;
            }
        }
    };
    wait_until(&|| monitor.recovery().admissions.len() >= affected.connections);
    let cleared = caps::Sample::take()?;
    wait_until(&|| monitor.recovery().returns.len() >= affected.clients);
    let returned_at = clock::now();
    wait_until(&|| clock::now() >= returned_at.plus_ms(linger_ms / 2));
    let settled = caps::Sample::take()?;
    let handshakes = monitor.handshakes();
    wait_until(&|| clock::now() >= returned_at.plus_ms(linger_ms));
    // A shorter sample is too coarse.
    let is_long_enough = clock::now().ms_since(returned_at) >= linger_ms.max(1);
    let settled = caps::Sample::take()?.since(&settled, run.executors()).filter(|_| is_long_enough);
    let recovery = monitor.recovery().clone();
    Ok(Observed {
        from,
        until: clock::now(),
        affected,
        recovery,
        caps: cleared.since(&before, run.executors()),
        established_share: settled
            .and_then(|caps| caps.servers.values().map(|it| it.quota_used).reduce(f64::max)),
        settled_handshakes: monitor.handshakes().saturating_sub(handshakes),
        was_generator_busy: cleared.was_generator_busy(&before, run.executors()),
    })
}

impl Observed {
    /// Returns the connections per second that the node with the most admissions accepted, or all proxies
    /// together. If nodes tie, the slowest counts.
    fn admission_rate(&self) -> f64 {
        let by_server = self.admissions_by_server();
        let servers = by_server.values().filter_map(|times| Some((times.len(), *times.iter().max()?)));
        let Some((count, last)) = servers.max() else { return 0.0 };
        let end = if self.is_backlog_cleared() { last } else { self.until };
        count as f64 * 1e3 / end.ms_since(self.from).max(1) as f64
    }

    fn admissions_by_server(&self) -> BTreeMap<Option<&str>, Vec<Time>> {
        let mut by_server = BTreeMap::<_, Vec<Time>>::new();
        for admission in &self.recovery.admissions {
            by_server.entry(admission.node.as_deref()).or_default().push(admission.at);
        }
        by_server
    }

    fn is_backlog_cleared(&self) -> bool {
        self.recovery.admissions.len() >= self.affected.connections
    }
}

fn highlight_recovery(report: &mut Report) {
    let us = report.all_recovered_ms.map_or(u64::MAX, |ms| ms * 1_000);
    report.highlight(format_us(us), "until all clients recovered");
}
