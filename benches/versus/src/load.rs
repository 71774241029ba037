//! System-independent closed-loop load driver, with one task per client.
//!
//! Measurement starts after all clients are open and a warm-up has passed. Failed operations are counted
//! separately and never as throughput.

use std::future::Future;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::cpu::{self, ThreadTimes};
use crate::workload::{KEEP_ALIVE_INTERVAL, Work, Workload};

pub(crate) const WARM_UP: Duration = Duration::from_secs(1);
/// Timeout for opening all clients.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum concurrent opens. etcd rejects requests when its apply backlog grows too large.
const OPENING_MAX: usize = 256;
const OPEN_ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval between progress updates.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The running servers of a system.
pub(crate) trait Servers {
    type Connection: Connection;

    /// Returns the servers' process ids.
    fn processes(&self) -> Vec<u32>;

    fn connect(&self) -> impl Future<Output = anyhow::Result<Self::Connection>>;
}

/// A connection shared by several clients. Clones refer to the same connection.
pub(crate) trait Connection: Clone + Send + 'static {
    type Client: Client;

    /// Opens a client that will use `lock`.
    fn open(
        &self,
        workload: Workload,
        lock: String,
    ) -> impl Future<Output = anyhow::Result<Self::Client>> + Send;
}

/// A client with one lock.
pub(crate) trait Client: Send {
    /// Acquires the lock, waiting if necessary, and releases it.
    fn acquire_and_release(&mut self) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Waits until the next keep-alive is due and completes it.
    fn keep_alive(&mut self) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Schedules keep-alives for clients whose library does not send them.
pub(crate) struct KeepAliveTimer(tokio::time::Instant);

impl KeepAliveTimer {
    pub(crate) fn new() -> KeepAliveTimer {
        KeepAliveTimer(tokio::time::Instant::now() + KEEP_ALIVE_INTERVAL)
    }

    /// Waits until the next keep-alive is due. Missed intervals are skipped.
    pub(crate) async fn wait(&mut self) {
        tokio::time::sleep_until(self.0).await;
        self.0 = tokio::time::Instant::now().max(self.0 + KEEP_ALIVE_INTERVAL);
    }
}

/// The result of one round.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Measurement {
    /// Completed pairs, handoffs or keep-alives.
    pub(crate) count: u64,
    pub(crate) seconds: f64,
    pub(crate) clients_cpu_seconds: f64,
    /// Total across all servers.
    pub(crate) servers_cpu_seconds: f64,
    /// The largest share of one server process.
    pub(crate) busiest_cpu_seconds: f64,
    /// Server CPU time over an equally long idle period. Measured only for keep-alives.
    pub(crate) idle_cpu_seconds: Option<f64>,
    /// CPU time of all other processes on the machine.
    pub(crate) others_cpu_seconds: f64,
    pub(crate) errors: u64,
    pub(crate) last_error: Option<String>,
}

#[derive(Debug, Default)]
struct Counters {
    open: AtomicU32,
    done: AtomicU64,
    errors: AtomicU64,
    last_error: Mutex<Option<String>>,
}

impl Counters {
    fn on_error(&self, error: &anyhow::Error) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(format!("{error:#}"));
    }

    fn totals(&self) -> Totals {
        Totals {
            done: self.done.load(Ordering::Relaxed),
            errors: self.errors.load(Ordering::Relaxed),
            last_error: self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        }
    }
}

/// The operations of all clients so far.
#[derive(Deserialize)]
pub(crate) struct Totals {
    done: u64,
    errors: u64,
    last_error: Option<String>,
}

impl Totals {
    pub(crate) fn is_empty(&self) -> bool {
        self.done == 0 && self.errors == 0
    }
}

/// Totals and CPU times at the start or end of a measurement.
pub(crate) struct Sample {
    at: Instant,
    totals: Totals,
    clients: Duration,
    servers: ThreadTimes,
    machine: Duration,
}

impl Sample {
    pub(crate) fn now(totals: Totals, clients_cpu: Duration, servers: &[u32]) -> anyhow::Result<Sample> {
        Ok(Sample {
            at: Instant::now(),
            totals,
            clients: clients_cpu,
            servers: ThreadTimes::now(servers)?,
            machine: cpu::machine_cpu_time().unwrap_or_default(),
        })
    }

    /// Fails if no operation succeeded after `from`.
    pub(crate) fn since(self, from: &Sample) -> anyhow::Result<Measurement> {
        let clients = self.clients - from.clients;
        let each_server = self.servers.since(&from.servers);
        let servers: Duration = each_server.iter().sum();
        let others = self.machine.saturating_sub(from.machine).saturating_sub(clients + servers);
        let measurement = Measurement {
            count: self.totals.done - from.totals.done,
            seconds: (self.at - from.at).as_secs_f64(),
            clients_cpu_seconds: clients.as_secs_f64(),
            servers_cpu_seconds: servers.as_secs_f64(),
            busiest_cpu_seconds: each_server.iter().max().expect("a system has a server").as_secs_f64(),
            idle_cpu_seconds: None,
            others_cpu_seconds: others.as_secs_f64(),
            errors: self.totals.errors - from.totals.errors,
            last_error: self.totals.last_error,
        };
        if measurement.count == 0 {
            bail!(
                "no operation succeeded in {:.0} s ({})",
                measurement.seconds,
                measurement.last_error.unwrap_or("no response".to_owned())
            );
        }
        Ok(measurement)
    }
}

/// Runs `workload` for `measured`. Periodically calls `progress` with the operation count and elapsed time.
pub(crate) async fn drive<S: Servers>(
    servers: &S,
    workload: Workload,
    measured: Duration,
    progress: &mut dyn FnMut(u64, Duration),
) -> anyhow::Result<Measurement> {
    let idle_cpu_seconds = match workload.work() {
        Work::Pairs | Work::Handoffs => None,
        Work::KeepAlives => Some(idle(servers, measured).await?),
    };
    let counters = Arc::new(Counters::default());
    let opening = Arc::new(Semaphore::new(OPENING_MAX));
    let mut connections = Vec::new();
    for _ in 0..workload.connections() {
        connections.push(servers.connect().await.context("connecting")?);
    }
    let mut clients = JoinSet::new();
    for (number, connection) in (0..workload.clients()).zip(connections.iter().cycle()) {
        clients.spawn(run_client(
            connection.clone(),
            workload,
            number,
            Arc::clone(&opening),
            Arc::clone(&counters),
        ));
    }
    drop(connections);

    let deadline = Instant::now() + OPEN_TIMEOUT;
    while counters.open.load(Ordering::Relaxed) < workload.clients() {
        // A client task returns only on failure.
        if let Some(Ok(error)) = clients.try_join_next() {
            return Err(error);
        }
        if Instant::now() > deadline {
            let open = counters.open.load(Ordering::Relaxed);
            bail!("only {open} of {} clients opened within {OPEN_TIMEOUT:?}", workload.clients());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tokio::time::sleep(WARM_UP).await;

    let processes = servers.processes();
    let from = Sample::now(counters.totals(), cpu::client_cpu_time(), &processes)?;
    while from.at.elapsed() < measured {
        tokio::time::sleep(measured.saturating_sub(from.at.elapsed()).min(POLL_INTERVAL)).await;
        progress(counters.done.load(Ordering::Relaxed) - from.totals.done, from.at.elapsed());
    }
    let to = Sample::now(counters.totals(), cpu::client_cpu_time(), &processes)?;
    clients.shutdown().await;

    Ok(Measurement { idle_cpu_seconds, ..to.since(&from)? })
}

/// Measures the CPU time of idle servers, in seconds.
async fn idle<S: Servers>(servers: &S, measured: Duration) -> anyhow::Result<f64> {
    tokio::time::sleep(WARM_UP).await;
    let processes = servers.processes();
    let before = ThreadTimes::now(&processes)?;
    tokio::time::sleep(measured).await;
    Ok(ThreadTimes::now(&processes)?.since(&before).iter().sum::<Duration>().as_secs_f64())
}

/// Runs one client until its task is aborted. Returns only if the client cannot be opened.
async fn run_client<C: Connection>(
    connection: C,
    workload: Workload,
    number: u32,
    opening: Arc<Semaphore>,
    counters: Arc<Counters>,
) -> anyhow::Error {
    let mut client = {
        let _permit = opening.acquire().await.expect("semaphore is never closed");
        let mut tries = 1;
        loop {
            match connection.open(workload, workload.lock(number)).await {
                Ok(client) => break client,
                Err(error) if tries == OPEN_ATTEMPTS => {
                    return error.context(format!("client {number} cannot open a session"));
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY * tries).await,
            }
            tries += 1;
        }
    };
    counters.open.fetch_add(1, Ordering::Relaxed);
    loop {
        let done = match workload.work() {
            Work::Pairs | Work::Handoffs => client.acquire_and_release().await,
            Work::KeepAlives => client.keep_alive().await,
        };
        match done {
            Ok(()) => {
                counters.done.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                counters.on_error(&error);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
