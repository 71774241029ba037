//! Runs workloads through `lockstep proxy`, over gRPC.
//!
//! A `GrpcClient` replaces the client core, so the workloads, safety checks and reports are the same as for the
//! native protocol.

mod calls;
mod client;
mod usage;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use lockstep_client::core::{Event, Outcome, Time};
use lockstep_local::cluster::Cluster;
use lockstep_local::process::Process;
use lockstep_tls::rustls;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

use self::calls::Target;
pub(crate) use self::client::GrpcClient;
pub(crate) use self::usage::Sample;
pub use self::usage::Usage;
use crate::clock;
use crate::cluster::credentials;
use crate::cluster::local;
use crate::driver::native::{CLOSE_MS_MAX, SLEEP_MS_MAX};
use crate::engine::fleet::{self, Factory, Fleet};
use crate::measure::tally::{Monitor, Tally};
use crate::profile::{Outage, Workload};

/// Selects the gRPC proxy instead of the native protocol.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
#[command(next_help_heading = "gRPC proxy (pairs, heartbeats and storm)")]
pub struct Options {
    /// Send the load through these proxies. Without a value, one is started for the local cluster
    #[arg(long, global = true, num_args = 0.., require_equals = true, value_delimiter = ',')]
    #[arg(value_name = "HOST:PORT", value_parser = fleet::endpoint)]
    pub proxy: Option<Vec<String>>,
    /// Worker threads of the local proxy [default: 1]
    #[arg(long, global = true, requires = "proxy", value_name = "N")]
    pub proxy_threads: Option<u16>,
}

/// The proxies under test.
#[derive(Debug)]
pub(crate) struct Proxies {
    /// Connections are assigned to these round-robin.
    endpoints: Vec<String>,
    tls: Option<rustls::ClientConfig>,
    /// The pid of a local proxy, and the HTTP endpoints of its cluster.
    local: Option<(u32, Vec<String>)>,
}

static PROXIES: OnceLock<Proxies> = OnceLock::new();

/// Returns the proxies, or `None` for the native protocol.
pub(crate) fn selected() -> Option<&'static Proxies> {
    PROXIES.get()
}

/// Selects the proxies, if any, for the rest of the process. Returns the one that was started for `cluster`.
///
/// # Errors
/// Fails if the options do not match the kind of cluster, a TLS file is invalid, or the proxy does not start.
pub fn configure(options: &Options, cluster: Option<&Cluster>) -> anyhow::Result<Option<Process>> {
    let Some(endpoints) = &options.proxy else { return Ok(None) };
    let tls = credentials::credentials().tls.map(|tls| calls::tls_config(tls.options())).transpose()?;
    let (endpoints, local, process) = match (cluster, endpoints.is_empty()) {
        (Some(cluster), true) => {
            let threads = Vec::from_iter(options.proxy_threads.map(|count| format!("--threads={count}")));
            let (process, address) = cluster.start_proxy(&threads).context("failed to start the proxy")?;
            let local = (process.id(), local::http_endpoints(cluster));
            (vec![address.to_string()], Some(local), Some(process))
        }
        (None, false) if options.proxy_threads.is_none() => (endpoints.clone(), None, None),
        _ => anyhow::bail!(
            "use --proxy=HOST:PORT together with --endpoints, or a plain --proxy and --proxy-threads for the \
             local cluster"
        ),
    };
    PROXIES.get_or_init(|| Proxies { endpoints, tls, local });
    Ok(process)
}

/// Drives the connections for which `connection % cores == number`. Blocks, because tonic needs tokio.
pub(crate) fn run_executor(
    proxies: &'static Proxies,
    number: u32,
    fleet: &Fleet,
    make: impl Factory<GrpcClient>,
    monitor: &Arc<Monitor>,
) -> Tally {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let tally = Rc::new(RefCell::new(Tally::new()));
    let connections = fleet.connections.iter().zip(proxies.endpoints.iter().cycle());
    LocalSet::new().block_on(&runtime.expect("failed to start a tokio runtime"), async {
        let mut tasks = JoinSet::new();
        for ((cell, clients), endpoint) in
            connections.skip(number as usize).step_by(fleet.options.cores as usize)
        {
            let target = Target {
                endpoint,
                tls: proxies.tls.as_ref(),
                namespace: fleet.routes.namespace(*cell).into(),
            };
            let workload = make(clients.clone(), Rc::clone(&tally), Arc::clone(monitor));
            let cell = u16::try_from(*cell).expect("cell count fits in u16");
            tasks.spawn_local(drive(target, cell, workload, Arc::clone(monitor)));
        }
        tasks.join_all().await;
    });
    tally.replace(Tally::new())
}

/// Runs one connection until the load is over and its sessions are closed.
async fn drive(
    target: Target,
    cell: u16,
    mut workload: Box<dyn Workload<GrpcClient>>,
    monitor: Arc<Monitor>,
) {
    let mut client = GrpcClient::new(target.clone());
    let (mut close_deadline, mut is_close_acked, mut had_outage) = (None, false, false);
    let mut timer = std::pin::pin!(sleep(Duration::ZERO));
    let mut timer_at = Time(0);
    loop {
        let outage = workload.outage().filter(|_| !had_outage);
        if let Some(Outage { until, is_restart, .. }) = outage.filter(|outage| outage.from <= clock::now()) {
            had_outage = true;
            client.disconnect();
            while clock::now() < until && !monitor.is_stopped() {
                sleep(Duration::from_millis(until.ms_since(clock::now()).clamp(1, SLEEP_MS_MAX))).await;
            }
            if is_restart {
                client = GrpcClient::new(target.clone());
            }
            client.renew_all(clock::now());
            workload.on_outage_end(&mut client, clock::now());
            continue;
        }
        let now = clock::now();
        if close_deadline.is_none() && monitor.is_stopped() {
            close_deadline = Some(now.plus_ms(CLOSE_MS_MAX));
            workload.close(&mut client, now);
        }
        if client.take_moved() && close_deadline.is_none() {
            workload.on_moved(&mut client, now);
        }
        client.on_tick(now);
        while let Some(event) = client.poll_event() {
            is_close_acked |= close_deadline.is_some()
                && matches!(event, Event::Finished { outcome: Outcome::Closed { .. }, .. });
            workload.on_event(event, &mut client, now);
        }
        if workload.deadline().is_some_and(|at| at <= now) {
            workload.on_tick(&mut client, now);
        }
        if close_deadline.is_some_and(|until| client.is_idle() || until <= now) {
            return monitor.on_closed(cell, is_close_acked || client.is_idle());
        }
        let due = [client.deadline(), workload.deadline(), outage.map(|outage| outage.from), close_deadline];
        let wake_at = due.into_iter().flatten().fold(now.plus_ms(SLEEP_MS_MAX), Time::min);
        // One spurious wakeup is cheaper than resetting the timer on every reply.
        if timer.is_elapsed() || wake_at < timer_at {
            timer_at = wake_at;
            timer.as_mut().reset(Instant::now() + Duration::from_nanos(wake_at.0.saturating_sub(now.0)));
        }
        tokio::select! {
            () = client.receive() => {}
            () = &mut timer => {}
        }
    }
}
