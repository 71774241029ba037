//! Starts and supervises the executors of a run.
//!
//! Every run terminates. Opening sessions times out when it stalls, the load has a fixed duration, and
//! closing is bounded by the driver's `CLOSE_MS_MAX`. A failed executor ends the run.

use std::cell::RefCell;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use glommio::{LocalExecutor, LocalExecutorPoolBuilder, PoolPlacement, PoolThreadHandles};
use lockstep_client::admin::{MembersInfo, cluster_at};
use lockstep_client::core::{ClientConfig, ClientCore, SESSIONS_MAX, Time};
use lockstep_client::is_endpoint;
use lockstep_local::cleanup::{defer_interrupt, is_interrupted};
use lockstep_proxy::Memory;
use lockstep_wire::limit::{TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, namespace_in_cell};
use rustix::process::{Resource, getrlimit};

use crate::clock;
use crate::console::status;
use crate::driver::grpc::{self, GrpcClient};
use crate::driver::native::{Driver, SLEEP_MS_MAX};
use crate::host::limits;
use crate::measure::tally::{Monitor, Tally};
use crate::measure::timeline::{Operation, interval_ms};
use crate::profile::Workload;

/// A run fails if no new session opens for this long. This exceeds the timeout of a single open, so the cause
/// is known by then.
const STALL_MS_MAX: u64 = 12_000;
/// The measurement window is announced this far ahead, so that no driver sleeps through its start and sends
/// late.
pub(crate) const START_DELAY_MS: u64 = 2 * SLEEP_MS_MAX;
/// Timeout for the first response from any node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a busy executor polls for I/O and timers. glommio's default of 100 ms would show up as latency.
const PREEMPT_INTERVAL: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MS: u64 = 5;
/// The client id shown in session listings.
pub(crate) const CLIENT_ID: &str = "loadgen";
const SESSIONS_PER_CONNECTION_MAX: u16 = 4_096;
const _: () = assert!((u16::MAX as usize) < SESSIONS_MAX, "must fit in one client core");

/// The target cluster and the client population.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Cluster members as host:port. If omitted, a temporary five-node cluster is started on this machine.
    #[arg(long, env = "LOCKSTEP_ENDPOINTS", value_delimiter = ',', value_parser = endpoint)]
    pub endpoints: Vec<String>,
    /// Number of simulated clients, each with its own session.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub clients: u32,
    /// Number of clients that share a connection.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=i64::from(SESSIONS_PER_CONNECTION_MAX)))]
    pub sessions_per_connection: u32,
    /// Measurement duration in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub seconds: u32,
    /// Number of executor threads.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub cores: u32,
    /// Session TTL in milliseconds.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(i64::from(TTL_MS_MIN)..=i64::from(TTL_MS_MAX)))]
    pub ttl_ms: u32,
}

pub(crate) fn endpoint(text: &str) -> Result<String, &'static str> {
    is_endpoint(text).then(|| text.to_owned()).ok_or("expected host:port")
}

impl Options {
    /// Returns the number of connections that the clients need.
    pub fn connections(&self) -> u32 {
        self.clients.div_ceil(self.sessions_per_connection)
    }

    /// Raises `sessions_per_connection` if the open-file limit requires it, and returns a warning if so.
    pub fn fit_to_open_files(&mut self) -> Option<String> {
        self.fit_to(getrlimit(Resource::Nofile).maximum?)
    }

    /// Raises `sessions_per_connection` if the connections would fill most of a default proxy's limit, and returns
    /// a warning if so.
    pub fn fit_to_local_proxy(&mut self) -> Option<String> {
        let limit = Memory::from_mib(Memory::DEFAULT_MIB).connections();
        let (requested, capacity) = (self.connections(), u32::try_from(limit * 7 / 8).ok()?);
        (requested > capacity).then(|| {
            self.sessions_per_connection =
                self.clients.div_ceil(capacity).min(SESSIONS_PER_CONNECTION_MAX.into());
            format!(
                "the proxy allows {limit} connections: using {} instead of {requested}",
                self.connections()
            )
        })
    }

    fn fit_to(&mut self, files: u64) -> Option<String> {
        let requested = self.connections();
        let capacity = u32::try_from(limits::connections_max(u64::from(self.cores), files)).ok();
        let capacity = capacity.filter(|capacity| (1..requested).contains(capacity))?;
        self.sessions_per_connection =
            self.clients.div_ceil(capacity).min(SESSIONS_PER_CONNECTION_MAX.into());
        let connections = self.connections();
        Some(format!(
            "open-file limit is {files}: using {connections} connections instead of {requested}; raise \
             `ulimit -Hn`"
        ))
    }

    /// Lowers `sessions_per_connection` if a cell would get no connection. Returns a warning if the load is
    /// still uneven.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or the host cannot run the executors.
    pub fn spread_over_cells(&mut self) -> anyhow::Result<Option<String>> {
        Ok(self.spread_over(self.cells()?.into()))
    }

    fn spread_over(&mut self, cells: u32) -> Option<String> {
        self.sessions_per_connection = self.sessions_per_connection.min(self.clients.div_ceil(cells));
        let share = |cell| {
            (cell..self.connections()).step_by(cells as usize).map(|at| self.clients_of(at).len()).sum()
        };
        let (max, min): (usize, usize) = (share(0), share(cells - 1));
        (max > 1 && 4 * max > 5 * min).then(|| {
            format!(
                "the cells have {min} to {max} clients each; for an even load make --clients a multiple of {}",
                cells * self.sessions_per_connection
            )
        })
    }

    /// Prepares the host and queries the cluster's cell count.
    fn cells(&self) -> anyhow::Result<u16> {
        limits::prepare(u64::from(self.cores), u64::from(self.connections()))?;
        Ok(self.members()?.cells)
    }

    /// Queries the cluster's layout and members.
    pub(crate) fn members(&self) -> anyhow::Result<MembersInfo> {
        // The client does its I/O on its own thread, so any executor can await it.
        let credentials = crate::cluster::credentials::credentials();
        Ok(LocalExecutor::default().run(cluster_at(&self.endpoints, CONNECT_TIMEOUT, &credentials))?)
    }

    /// Returns the clients that share a connection.
    fn clients_of(&self, connection: u32) -> Range<u32> {
        let start = connection * self.sessions_per_connection;
        start..self.clients.min(start + self.sessions_per_connection)
    }
}

/// Maps clients to cells. Connections are assigned to cells round-robin.
#[derive(Clone, Debug)]
pub(crate) struct Routes {
    /// One namespace per cell, indexed by cell.
    namespaces: Vec<String>,
    sessions_per_connection: u32,
}

impl Routes {
    pub(crate) fn new(prefix: &str, cells: u16, sessions_per_connection: u32) -> Routes {
        let namespaces = (0..cells).map(|cell| namespace_in_cell(prefix, CellId(cell), cells)).collect();
        Routes { namespaces, sessions_per_connection }
    }

    pub(crate) fn cells(&self) -> u32 {
        u32::try_from(self.namespaces.len()).expect("cell count fits in u16")
    }

    pub(crate) fn cell_of(&self, client: u32) -> u32 {
        client / self.sessions_per_connection % self.cells()
    }

    pub(crate) fn namespace(&self, cell: u32) -> &str {
        &self.namespaces[cell as usize]
    }
}

/// The combined results of all executors.
#[derive(Debug)]
pub(crate) struct RunResult {
    pub(crate) tally: Tally,
    pub(crate) gap_ms_max: u64,
    pub(crate) measured_s: u32,
    /// Like `measured_s`, but includes the partial last second of a run that was stopped.
    pub(crate) elapsed_s: f64,
    /// Sessions open at the start of the measurement.
    pub(crate) sessions: u64,
    pub(crate) opens_failed: u64,
    /// When the last client recovered from an outage, relative to the start of the measurement.
    pub(crate) last_return_ms: u64,
}

/// Creates the workload of a connection from its clients.
pub(crate) trait Factory<C = ClientCore>:
    Fn(Range<u32>, Rc<RefCell<Tally>>, Arc<Monitor>) -> Box<dyn Workload<C>> + Clone + Send + 'static
{
}

impl<C, F> Factory<C> for F where
    F: Fn(Range<u32>, Rc<RefCell<Tally>>, Arc<Monitor>) -> Box<dyn Workload<C>> + Clone + Send + 'static
{
}

/// A run that is ready to start.
#[derive(Clone, Debug)]
pub(crate) struct Fleet {
    pub(crate) options: Options,
    /// The cell and clients of each connection.
    pub(crate) connections: Vec<(u32, Range<u32>)>,
    /// Random per run.
    pub(crate) seed: u64,
    pub(crate) routes: Routes,
    /// The operation shown in progress lines.
    counted: Operation,
}

impl Fleet {
    /// Validates the options, prepares the host and queries the cluster's cell count.
    pub(crate) fn new(options: &Options) -> anyhow::Result<Fleet> {
        let connections = options.connections();
        ensure!(
            options.cores <= connections,
            "{} clients at {} per connection use {connections} connections, too few for {} cores; \
             lower --cores or --sessions-per-connection",
            options.clients,
            options.sessions_per_connection,
            options.cores
        );
        let seed = getrandom::u64().context("failed to generate a seed")?;
        let routes = Routes::new("load", options.cells()?, options.sessions_per_connection);
        let clients = (0..connections).map(|connection| options.clients_of(connection));
        let connections = clients.map(|clients| (routes.cell_of(clients.start), clients)).collect();
        Ok(Fleet { options: options.clone(), connections, seed, routes, counted: Operation::Release })
    }

    /// Counts this operation instead of pairs.
    pub(crate) fn counting(self, counted: Operation) -> Fleet {
        Fleet { counted, ..self }
    }

    /// Routes all clients to the first cell.
    pub(crate) fn in_one_cell(mut self) -> Fleet {
        self.routes.namespaces.truncate(1);
        self.connections.iter_mut().for_each(|(cell, _)| *cell = 0);
        self
    }

    pub(crate) fn counted(&self) -> Operation {
        self.counted
    }

    /// Runs to completion.
    pub(crate) fn run(self, make: impl Factory) -> anyhow::Result<RunResult> {
        let run = self.start(make)?;
        run.measure();
        run.finish()
    }

    /// Like `run`, but calls `on_second` after each measured second. The callback can stop the load.
    pub(crate) fn run_with_callback(
        self,
        make: impl Factory,
        on_second: impl FnMut(u32, &Monitor, Time) -> ControlFlow<()>,
    ) -> anyhow::Result<RunResult> {
        let run = self.start(make)?;
        run.measure_with(on_second);
        run.finish()
    }

    /// Opens all sessions and announces the measurement window.
    pub(crate) fn start(self, make: impl Factory) -> anyhow::Result<Run> {
        self.start_executors(async move |number, fleet, monitor| {
            run_executor(number, &fleet, make, &monitor).await
        })
    }

    /// Like [`Fleet::start`], but over gRPC if proxies are selected.
    pub(crate) fn start_selected<W: Workload + Workload<GrpcClient> + 'static>(
        self,
        make: impl Fn(Range<u32>, Rc<RefCell<Tally>>, Arc<Monitor>) -> W + Clone + Send + 'static,
    ) -> anyhow::Result<Run> {
        let Some(proxies) = grpc::selected() else {
            return self.start(move |clients, tally, monitor| Box::new(make(clients, tally, monitor)));
        };
        let make = move |clients, tally, monitor| Box::new(make(clients, tally, monitor)) as _;
        self.start_executors(async move |number, fleet, monitor| {
            grpc::run_executor(proxies, number, &fleet, make, &monitor)
        })
    }

    fn start_executors(
        self,
        executor: impl AsyncFnOnce(u32, Fleet, Arc<Monitor>) -> Tally + Clone + Send + 'static,
    ) -> anyhow::Result<Run> {
        limits::prepare(u64::from(self.options.cores), self.connections.len() as u64)?;
        let monitor = Arc::new(Monitor::new(self.counted).with_cells(self.routes.cells()));
        let (fleet, shared, numbers) = (self.clone(), Arc::clone(&monitor), Arc::new(AtomicU32::new(0)));
        let pool = LocalExecutorPoolBuilder::new(PoolPlacement::Unbound(self.options.cores as usize));
        let pool = pool.name("loadgen").io_memory(limits::IO_MEMORY_BYTES).ring_depth(limits::RING_DEPTH);
        let started = pool.preempt_timer(PREEMPT_INTERVAL).on_all_shards(move || async move {
            executor(numbers.fetch_add(1, Ordering::Relaxed), fleet, shared).await
        });
        let handles = started.map_err(|error| anyhow::anyhow!("failed to start the executors: {error}"))?;
        let run = Run { fleet: self, monitor, handles };
        let (sessions, clients) = (run.open_sessions(), run.fleet.clients());
        if sessions < clients {
            let last_error = run.join()?.last_error;
            let cause = if last_error.is_empty() { last_error } else { format!(" ({last_error})") };
            bail!(
                "nothing was measured: only {sessions} of {clients} sessions opened, with no progress for {} s{cause}",
                STALL_MS_MAX / 1_000
            );
        }
        defer_interrupt();
        let begin = clock::now().plus_ms(START_DELAY_MS);
        run.monitor.begin(begin, begin.plus_ms(u64::from(run.fleet.options.seconds) * 1_000));
        Ok(run)
    }

    pub(crate) fn clients(&self) -> u64 {
        self.connections.last().map_or(0, |(_, clients)| clients.end.into())
    }
}

/// A run in progress. The load continues until [`Run::finish`].
pub(crate) struct Run {
    fleet: Fleet,
    pub(crate) monitor: Arc<Monitor>,
    handles: PoolThreadHandles<Tally>,
}

impl Run {
    /// Waits until all sessions are open or progress stalls. Returns the number of open sessions.
    fn open_sessions(&self) -> u64 {
        let (clients, start) = (self.fleet.clients(), clock::now());
        let (mut deadline, mut progress_max, mut second) = (start.plus_ms(STALL_MS_MAX), 0, 1);
        loop {
            let (opened, now) = (self.monitor.sessions.load(Ordering::Relaxed), clock::now());
            let progress = opened + self.monitor.locks.load(Ordering::Relaxed);
            if progress > progress_max {
                (deadline, progress_max) = (now.plus_ms(STALL_MS_MAX), progress);
            }
            if opened >= clients || now >= deadline || !self.sleep_until(now.plus_ms(POLL_INTERVAL_MS)) {
                return opened;
            }
            if now >= start.plus_ms(second * 1_000) {
                status(opened, clients, &format!("{second:>4} s: {opened} of {clients} sessions are open"));
                second += 1;
            }
        }
    }

    /// Returns `false` early on Ctrl-C or if an executor has failed.
    pub(crate) fn sleep_until(&self, at: Time) -> bool {
        while !is_interrupted() && !self.handles.handles().iter().any(thread::JoinHandle::is_finished) {
            if clock::now() >= at {
                return true;
            }
            thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
        }
        false
    }

    /// Shows progress until the measurement window ends.
    pub(crate) fn measure(&self) {
        let mut progress = Progress::new(self.fleet.counted);
        self.measure_with(|second, monitor, at| progress.print(second, monitor, at));
    }

    pub(crate) fn measure_with(&self, mut on_second: impl FnMut(u32, &Monitor, Time) -> ControlFlow<()>) {
        for second in 1..=self.fleet.options.seconds {
            let at = self.monitor.started_at().plus_ms(u64::from(second) * 1_000);
            if !self.sleep_until(at) || on_second(second, &self.monitor, at).is_break() {
                return;
            }
        }
    }

    /// Stops the load, closes the sessions and collects the results.
    pub(crate) fn finish(self) -> anyhow::Result<RunResult> {
        let (monitor, sessions) = (Arc::clone(&self.monitor), self.fleet.clients());
        let (begin, end) = (monitor.started_at(), monitor.end().min(clock::now()));
        let started_at = SystemTime::now() - Duration::from_millis(clock::now().ms_since(begin));
        let (gap_ms_max, elapsed_ms) = (monitor.gap_ms_max(end), end.ms_since(begin));
        let mut tally = self.join()?;
        tally.timeline.started_at = started_at;
        tally.timeline.interval_ms = interval_ms(monitor.end().ms_since(begin));
        tally.timeline.intervals = usize::try_from(elapsed_ms / tally.timeline.interval_ms)?;
        tally.timeline.leader_changes = monitor.leader_changes();
        // Ctrl-C also stops the nodes of a local cluster.
        if let silent @ 1.. = monitor.unresponsive_cells()
            && !is_interrupted()
        {
            let cells = monitor.cell_gaps.len();
            tally.timeline.flaws.push(format!(
                "{silent} of {cells} cells were unresponsive at the end; see `lockstep status`"
            ));
        }
        Ok(RunResult {
            tally,
            gap_ms_max,
            measured_s: u32::try_from(elapsed_ms / 1_000)?,
            elapsed_s: elapsed_ms as f64 / 1e3,
            sessions,
            opens_failed: monitor.opens_failed.load(Ordering::Relaxed),
            last_return_ms: monitor.last_return_ms(),
        })
    }

    fn join(self) -> anyhow::Result<Tally> {
        self.monitor.stop();
        let mut tally = Tally::new();
        for part in self.handles.join_all() {
            tally.add(&part.map_err(|error| anyhow::anyhow!("executor failed: {error}"))?);
        }
        Ok(tally)
    }
}

/// Shows the results of the last second.
#[derive(Debug)]
pub(crate) struct Progress {
    unit: &'static str,
    done: u64,
    errors: u64,
}

impl Progress {
    pub(crate) fn new(counted: Operation) -> Progress {
        let unit = match counted {
            Operation::Heartbeat => "heartbeats",
            Operation::Acquire => "acquires",
            Operation::Release => "pairs",
            Operation::Read => "reads",
            Operation::Return => "returns",
        };
        Progress { unit, done: 0, errors: 0 }
    }

    pub(crate) fn print(&mut self, second: u32, monitor: &Monitor, at: Time) -> ControlFlow<()> {
        self.print_with(second, monitor, (second.into(), monitor.end().ms_since(at) / 1_000), "s");
        ControlFlow::Continue(())
    }

    /// Like `print`, for a run whose length is measured in `unit`.
    pub(crate) fn print_with(
        &mut self,
        second: u32,
        monitor: &Monitor,
        (past, left): (u64, u64),
        unit: &str,
    ) {
        let (done, errors) = (monitor.done.load(Ordering::Relaxed), monitor.errors.load(Ordering::Relaxed));
        let latency = monitor.recent.take_ms([0.5, 0.99]);
        status(
            past,
            past + left,
            &format!(
                "{second:>4} s: {} {}/s, {}{} errors, {} sessions, {left} {unit} left",
                done - self.done,
                self.unit,
                latency.map_or_else(String::new, |[p50, p99]| format!("p50 {p50:.1} ms, p99 {p99:.1} ms, ")),
                errors - self.errors,
                monitor.sessions.load(Ordering::Relaxed),
            ),
        );
        (self.done, self.errors) = (done, errors);
    }
}

/// Drives the connections for which `connection % cores == number`.
async fn run_executor(number: u32, fleet: &Fleet, make: impl Factory, monitor: &Arc<Monitor>) -> Tally {
    let Fleet { options, connections, seed, .. } = fleet;
    let tally = Rc::new(RefCell::new(Tally::new()));
    let mut tasks = Vec::new();
    for (cell, clients) in connections.iter().skip(number as usize).step_by(options.cores as usize) {
        let cell = CellId(u16::try_from(*cell).expect("cell count fits in u16"));
        let workload = make(clients.clone(), Rc::clone(&tally), Arc::clone(monitor));
        let seed = Rng::new(!seed ^ u64::from(clients.start)).next_u64();
        let config = ClientConfig::new(cell, options.endpoints.clone(), CLIENT_ID, seed);
        let config = ClientConfig { token: crate::cluster::credentials::credentials().token, ..config };
        tasks.push(glommio::spawn_local(Driver::new(config, workload, Arc::clone(monitor)).run()));
    }
    // On a busy host, a glommio 0.9 executor can stay asleep past its timers until some other event arrives.
    let waker = std::future::poll_fn(|cx| std::task::Poll::Ready(cx.waker().clone())).await;
    let (running, finished) = std::sync::mpsc::channel::<()>();
    let watchdog = std::thread::spawn(move || {
        let interval = std::time::Duration::from_millis(crate::driver::native::SLEEP_MS_MAX);
        while finished.recv_timeout(interval) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            waker.wake_by_ref();
        }
        waker
    });
    for task in tasks {
        task.await;
    }
    drop(running);
    watchdog.join().expect("the watchdog does not panic");
    tally.replace(Tally::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(clients: u32, sessions_per_connection: u32) -> Options {
        Options {
            endpoints: vec!["127.0.0.1:1".to_owned()],
            clients,
            sessions_per_connection,
            seconds: 1,
            cores: 1,
            ttl_ms: 10_000,
        }
    }

    #[test]
    fn every_client_is_on_exactly_one_connection() {
        for (clients, sessions_per_connection) in [(1, 1), (1, 16), (64, 16), (65, 16), (1_000_000, 4_096)] {
            let options = options(clients, sessions_per_connection);
            let mut next = 0;
            for connection in 0..options.connections() {
                let range = options.clients_of(connection);
                assert_eq!(range.start, next);
                assert!(!range.is_empty() && range.len() <= sessions_per_connection as usize);
                next = range.end;
            }
            assert_eq!(next, clients);
        }
    }

    #[test]
    fn connections_are_assigned_to_cells_round_robin() {
        let routes = Routes::new("load", 3, 16);
        let cells: Vec<u32> = [0, 15, 16, 32, 48, 63].map(|client| routes.cell_of(client)).to_vec();
        assert_eq!(cells, [0, 0, 1, 2, 0, 0]);
        for cell in 0..3 {
            let name = format!("/ls/{}/x", routes.namespace(cell));
            assert_eq!(u32::from(lockstep_wire::Name::parse(&name).unwrap().cell(3).0), cell);
        }
    }

    #[test]
    fn connections_fit_open_file_limit() {
        let mut options = options(10_000, 1);
        assert_eq!((options.fit_to(20_000), options.connections()), (None, 10_000));
        let warning = options.fit_to(1_024).expect("the limit is too low");
        assert_eq!((options.clients, options.connections()), (10_000, 667));
        assert!(warning.contains("667 connections instead of 10000"), "{warning}");
        assert!(options.fit_to(300).is_some() && options.connections() < 300);
    }

    #[test]
    fn clients_cover_all_cells_and_uneven_load_warns() {
        let mut few = options(2_000, 3_125);
        assert_eq!((few.spread_over(8), few.connections()), (None, 8));
        assert_eq!(options(1, 8).spread_over(8), None);
        let warning = options(72, 8).spread_over(8).expect("one cell has two connections");
        assert!(warning.contains("8 to 16 clients") && warning.contains("multiple of 64"), "{warning}");
    }

    #[test]
    fn more_cores_than_connections_is_rejected() {
        let mut options = options(16, 16);
        options.cores = 2;
        let error = Fleet::new(&options).expect_err("one connection cannot be on two cores").to_string();
        assert!(error.contains("too few for 2 cores"), "{error}");
    }
}
