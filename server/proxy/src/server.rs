//! Starts the proxy, accepts its connections, and shuts it down.

use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockstep_net::guard::Guard;
use lockstep_net::{
    Admission, Event, Failure, IDLE_TOUCH_INTERVAL, Service, Throttle, Timestamp, Turns, workers,
};
use lockstep_relay::WATCH_BYTES;
use lockstep_tls::ServerState;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::budget::Budget;
use crate::connection;
use crate::limits::{MEMORY_SETTING, Memory, SHUTDOWN_TIMEOUT};
use crate::metrics::{Closure, Metrics, State};
use crate::router::Router;
use crate::scheduler::Scheduler;
use crate::upstream::{Upstream, UpstreamConfig};
use crate::v1::lock_service_server::SERVICE_NAME;

const RECLAIM_INTERVAL: Duration = Duration::from_millis(100);
const PING_INTERVAL: Duration = Duration::from_secs(5);
const HEALTH_INTERVAL: Duration = Duration::from_millis(50);

/// The latest TLS settings.
pub type TlsState = watch::Receiver<Arc<ServerState>>;

/// A proxy's settings.
#[derive(Debug)]
pub struct Config {
    /// How to reach the cluster.
    pub upstream: UpstreamConfig,
    /// The listener's TLS settings, or `None` for plaintext.
    pub tls: Option<TlsState>,
    /// Whether to listen in plaintext despite `tls`, which then only supplies the certificate's metrics.
    pub is_plaintext: bool,
    /// The browser defences. `is_tls` is derived from `tls`.
    pub guard: Guard,
    /// The memory budget. It also sets the upstream's limit for watches.
    pub memory: Memory,
    /// Beyond this many connections, the caller with the most loses one. `memory` also limits them.
    pub connections_max: usize,
    /// The number of threads that serve requests.
    pub threads: NonZeroUsize,
    /// How long to keep serving after [`Proxy::stop`], so that load balancers see the failing probes.
    pub drain_delay: Duration,
    /// Other metrics to serve.
    pub registry: Registry,
}

/// A running proxy. Dropping it starts a shutdown.
#[derive(Debug)]
pub struct Proxy {
    url: String,
    /// The proxy's thread holds the only receiver until it exits.
    stop: watch::Sender<bool>,
}

/// The state that all connections share.
pub(crate) struct Shared {
    pub(crate) upstream: Upstream,
    pub(crate) tls: Option<TlsState>,
    pub(crate) guard: Guard,
    pub(crate) budget: Arc<Budget>,
    admission: Admission,
    /// Runs the TLS handshakes.
    pub(crate) workers: Handle,
    pub(crate) scheduler: Arc<Scheduler>,
    /// Spaces out the rendering of metrics. One read can hold hundreds of scrapes, and each costs dozens of
    /// calls.
    pub(crate) scrapes: Turns,
    pub(crate) metrics: Metrics,
    pub(crate) router: Router,
    /// Becomes `true` when the shutdown starts. The shutdown ends when no receiver is left.
    pub(crate) shutting_down: watch::Sender<bool>,
    pub(crate) unauthenticated_line: Throttle,
    pub(crate) denied_line: Throttle,
    handshake_warning: Throttle,
    eviction_warning: Throttle,
    victim_warning: Throttle,
    is_stopping: AtomicBool,
}

impl Proxy {
    /// Serves `listener` on background threads. The cluster need not be reachable yet.
    ///
    /// # Errors
    ///
    /// Fails if the upstream configuration is invalid, or a thread cannot be created.
    pub fn start(listener: std::net::TcpListener, config: Config) -> io::Result<Proxy> {
        let Config {
            mut upstream, mut guard, memory, connections_max, threads, drain_delay, registry, ..
        } = config;
        let tls = config.tls.clone().filter(|_| !config.is_plaintext);
        upstream.watches_bytes_max = memory.watch_buffer_bytes();
        guard.is_tls = tls.is_some();
        let url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr()?);
        // Any connection can be evicted, because none holds state.
        let admission = Admission::new(connections_max, connections_max, workers::count());
        let caught_up = admission.prioritize();
        let runtime = serving_runtime(threads, Arc::clone(&caught_up))?;
        listener.set_nonblocking(true)?;
        let (listener, upstream) = {
            let _entered = runtime.enter();
            (TcpListener::from_std(listener)?, Upstream::start(upstream).map_err(io::Error::other)?)
        };
        let budget = Budget::new(memory);
        let health = HealthReporter::new();
        let workers = tls.is_some().then(workers::start).transpose()?;
        let state = State {
            admission: admission.clone(),
            upstream: upstream.clone(),
            budget: Arc::clone(&budget),
            tls: config.tls,
        };
        let metrics = Metrics::new(registry, state);
        let shared = Arc::new(Shared {
            router: Router::new(&metrics, health.clone()),
            upstream,
            tls,
            guard,
            budget,
            admission,
            workers: workers.as_ref().unwrap_or(&runtime).handle().clone(),
            scheduler: Scheduler::new(threads, caught_up),
            scrapes: Turns::default(),
            metrics,
            shutting_down: watch::Sender::new(false),
            unauthenticated_line: Throttle::default(),
            denied_line: Throttle::default(),
            handshake_warning: Throttle::default(),
            eviction_warning: Throttle::default(),
            victim_warning: Throttle::default(),
            is_stopping: AtomicBool::new(false),
        });
        runtime.spawn(Arc::clone(&shared.scheduler).run());
        let (stop, mut stop_requests) = watch::channel(false);
        std::thread::Builder::new().name("proxy".to_owned()).spawn(move || {
            runtime.block_on(async {
                let stopped = async {
                    drop(stop_requests.wait_for(|is_requested| *is_requested).await);
                    shared.is_stopping.store(true, Ordering::Relaxed);
                    sleep(drain_delay).await;
                };
                tokio::select! {
                    biased;
                    () = report_health(&health, &shared) => {}
                    () = stopped => {}
                    () = reclaim(&shared) => {}
                    () = ping_leaders(&shared) => {}
                    () = lockstep_net::accept(&listener, &shared.admission, Arc::clone(&shared)) => {}
                }
                drop(listener);
                shut_down(health, &shared).await;
            });
            drop(workers);
            runtime.shutdown_background();
            drop(stop_requests);
        })?;
        Ok(Proxy { url, stop })
    }

    /// Returns the base URL, such as `http://127.0.0.1:7410`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Starts a graceful shutdown.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Completes when the proxy has exited, and returns whether [`Proxy::stop`] was the cause.
    pub async fn stopped(&self) -> bool {
        self.stop.closed().await;
        *self.stop.borrow()
    }
}

impl Shared {
    /// Returns the reason if load balancers should not send requests here.
    pub(crate) fn check_ready(&self, allows_uninitialized: bool) -> Result<(), &'static str> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err("the proxy is shutting down");
        }
        let stats = self.upstream.stats();
        let is_ready = stats.is_ready || (allows_uninitialized && stats.is_waiting_for_init);
        is_ready.then_some(()).ok_or("no leader is connected")
    }

    /// Evicts connections until the rest fit in the budget.
    async fn fit_connections(&self) {
        while let Some(count) = self.budget.connections_to_keep(self.upstream.stats().watches * WATCH_BYTES) {
            self.warn_of_eviction(MEMORY_SETTING);
            let Some(delay) = self.admission.trim(count) else { return };
            sleep(delay).await;
        }
    }

    fn warn_of_eviction(&self, setting: &str) {
        if self.eviction_warning.allow() {
            let connections = self.budget.connections.load(Ordering::Relaxed);
            tracing::warn!(
                connections,
                "the proxy is full and closes connections; add proxies, or raise {setting}"
            );
        }
    }
}

impl Service for Shared {
    fn serve(
        self: Arc<Shared>,
        accepted: lockstep_net::Connection,
    ) -> impl Future<Output = Result<(), Failure>> + Send + 'static {
        // Subscribes before the task starts, so that a shutdown cannot miss it.
        let shutting_down = self.shutting_down.subscribe();
        let account = self.budget.open(accepted.remote.ip());
        connection::serve(accepted, account, self, shutting_down)
    }

    fn on_event(&self, event: Event<'_>) {
        match event {
            Event::AcceptFailed(_) => {}
            Event::Refused => self.metrics.closed(Closure::Evicted),
            Event::Evicted(remote) => {
                self.metrics.closed(Closure::Evicted);
                if self.victim_warning.allow() {
                    tracing::warn!(%remote, "the proxy evicted a connection to make room for another");
                }
            }
            Event::TimedOut(_) => self.metrics.closed(Closure::Handshake),
            Event::Rejected(remote, reason) => {
                self.metrics.closed(Closure::Handshake);
                if self.handshake_warning.allow() {
                    tracing::warn!(%remote, reason, "the proxy rejected a connection");
                }
            }
        }
    }

    async fn make_room(&self) {
        self.fit_connections().await;
        if self.admission.is_full() {
            self.warn_of_eviction(
                "--max-connections, whose default follows the memory budget and the open file limit",
            );
        }
    }
}

/// Touches `caught_up` whenever a thread runs out of tasks.
fn serving_runtime(threads: NonZeroUsize, caught_up: Arc<Timestamp>) -> io::Result<Runtime> {
    // The single-threaded scheduler runs tasks in order, which batches more writes.
    let mut builder =
        if threads.get() == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.on_thread_park(move || caught_up.touch());
    let runtime = builder.worker_threads(threads.get()).thread_name("proxy").enable_all().build()?;
    // Makes an idle thread park again.
    runtime.spawn(async {
        loop {
            sleep(IDLE_TOUCH_INTERVAL).await;
        }
    });
    Ok(runtime)
}

/// Takes back the memory that connections have borrowed, when the pools need it.
async fn reclaim(shared: &Shared) {
    loop {
        sleep(RECLAIM_INTERVAL).await;
        shared.fit_connections().await;
    }
}

/// Only an unanswered message reveals a frozen or partitioned leader, which an idle proxy would report as
/// connected.
async fn ping_leaders(shared: &Shared) {
    loop {
        sleep(PING_INTERVAL).await;
        shared.upstream.ping();
    }
}

async fn set_health(health: &HealthReporter, is_ready: bool) {
    let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in ["", SERVICE_NAME] {
        health.set_service_status(service, status).await;
    }
}

async fn report_health(health: &HealthReporter, shared: &Shared) {
    let mut reported = None;
    loop {
        let is_ready = shared.check_ready(false).is_ok();
        if reported.replace(is_ready) != Some(is_ready) {
            set_health(health, is_ready).await;
        }
        sleep(HEALTH_INTERVAL).await;
    }
}

async fn shut_down(mut health: HealthReporter, shared: &Shared) {
    set_health(&health, false).await;
    // This ends the health watches, which would keep their connections open.
    for service in ["", SERVICE_NAME] {
        health.clear_service_status(service).await;
    }
    shared.shutting_down.send_replace(true);
    shared.upstream.shut_down();
    if timeout(SHUTDOWN_TIMEOUT, shared.shutting_down.closed()).await.is_err() {
        tracing::warn!("closing the proxy's remaining connections after {SHUTDOWN_TIMEOUT:?}");
    }
}
