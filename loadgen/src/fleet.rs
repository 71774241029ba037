//! The executors of a run, and the watch over them.
//!
//! Invariant: a run ends by itself. Opening lasts while sessions come, the load as long as was asked for, closing
//! `CLOSE_MS_MAX` of the driver at most; an executor that fails ends the run. Deliberately absent: what the clients do.

use std::cell::RefCell;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use glommio::{LocalExecutor, LocalExecutorPoolBuilder, PoolPlacement, PoolThreadHandles};
use lockstep_client::core::{ClientConfig, SESSIONS_MAX, Time};
use lockstep_client::{cluster_at, is_endpoint};
use lockstep_wire::limit::{TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::{CellId, namespace_at_home};
use rustix::process::{Resource, getrlimit};

use crate::chance::Chance;
use crate::clock;
use crate::driver::{Driver, SLEEP_MS_MAX};
use crate::host;
use crate::output::progress;
use crate::profile::Crowd;
use crate::tally::{Pulse, Tally, lateness};
use crate::timeline::{Operation, interval_ms};

/// A run fails when no further session has opened for so long, in ms. Longer than a single open is tried, so that a
/// cluster that does not answer has given its reason by then.
const STALL_MS_MAX: u64 = 12_000;
/// The begin of measuring is announced so early, in ms. A driver that slept through the begin would send late.
const NOTICE_MS: u64 = 2 * SLEEP_MS_MAX;
/// How long it may take until a member of the cluster answers at all.
const REACH_MAX: Duration = Duration::from_secs(4);
/// How often the watch looks, in ms.
const LOOK_MS: u64 = 5;
/// What people see of the clients.
const CLIENT_ID: &str = "loadgen";
/// Sessions on one connection.
const SESSIONS_PER_CONNECTION_MAX: u16 = 4_096;
const _: () = assert!((u16::MAX as usize) < SESSIONS_MAX, "a core takes as many");

/// Whom to load, and with how many.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// The members of the cluster, as host:port; without them a cluster of five processes is started on this machine, and
    /// ended afterwards.
    #[arg(long, env = "LOCKSTEP_ENDPOINTS", value_delimiter = ',', value_parser = endpoint)]
    pub endpoints: Vec<String>,
    /// Simulated clients, each with a session of its own.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub clients: u32,
    /// How many clients share a connection.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=i64::from(SESSIONS_PER_CONNECTION_MAX)))]
    pub sessions_per_connection: u32,
    /// How long the load is measured, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub seconds: u32,
    /// Executors, each a thread of its own.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub cores: u32,
    /// The TTL of the sessions, in ms.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(i64::from(TTL_MS_MIN)..=i64::from(TTL_MS_MAX)))]
    pub ttl_ms: u32,
}

fn endpoint(text: &str) -> Result<String, &'static str> {
    is_endpoint(text).then(|| text.to_owned()).ok_or("an endpoint is host:port")
}

impl Options {
    /// How many connections the clients need.
    pub fn connections(&self) -> u32 {
        self.clients.div_ceil(self.sessions_per_connection)
    }

    /// Lets more clients share a connection if the limit of open files demands that, and then says so.
    pub fn fit_to_open_files(&mut self) -> Option<String> {
        self.fit_to(getrlimit(Resource::Nofile).maximum?)
    }

    fn fit_to(&mut self, files: u64) -> Option<String> {
        let wanted = self.connections();
        let room = u32::try_from(host::connections_max(u64::from(self.cores), files)).ok();
        let room = room.filter(|room| (1..wanted).contains(room))?;
        self.sessions_per_connection = self.clients.div_ceil(room).min(SESSIONS_PER_CONNECTION_MAX.into());
        let connections = self.connections();
        Some(format!(
            "the limit of {files} open files binds: {connections} connections instead of {wanted}; raise `ulimit -Hn`"
        ))
    }

    /// Lets fewer clients share a connection if a cell would have none, and says so if the cells' shares stay uneven.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub fn spread_over_cells(&mut self) -> anyhow::Result<Option<String>> {
        Ok(self.spread_over(self.cells()?.into()))
    }

    fn spread_over(&mut self, cells: u32) -> Option<String> {
        self.sessions_per_connection = self.sessions_per_connection.min(self.clients.div_ceil(cells));
        let share = |cell| {
            (cell..self.connections()).step_by(cells as usize).map(|at| self.clients_of(at).len()).sum()
        };
        let (most, least): (usize, usize) = (share(0), share(cells - 1));
        (most > 1 && 4 * most > 5 * least).then(|| {
            format!(
                "the cells have {least} to {most} clients each; for an even load make --clients a multiple of {}",
                cells * self.sessions_per_connection
            )
        })
    }

    /// Prepares this machine, and asks the cluster how many cells it has.
    fn cells(&self) -> anyhow::Result<u16> {
        host::prepare(u64::from(self.cores), u64::from(self.connections()))?;
        // The answer comes from a thread of the client's own, so that any executor can wait for it.
        Ok(LocalExecutor::default().run(cluster_at(&self.endpoints, REACH_MAX))?.cells)
    }

    /// Who shares a connection.
    fn clients_of(&self, connection: u32) -> Range<u32> {
        let start = connection * self.sessions_per_connection;
        start..self.clients.min(start + self.sessions_per_connection)
    }
}

/// Where the clients of a run have their locks: each connection goes to one cell, and the cells take turns.
#[derive(Clone, Debug)]
pub(crate) struct Homes {
    /// A namespace in each cell, in their order.
    namespaces: Vec<String>,
    sessions_per_connection: u32,
}

impl Homes {
    pub(crate) fn new(prefix: &str, cells: u16, sessions_per_connection: u32) -> Homes {
        let namespaces = (0..cells).map(|cell| namespace_at_home(prefix, CellId(cell), cells)).collect();
        Homes { namespaces, sessions_per_connection }
    }

    pub(crate) fn cells(&self) -> u32 {
        u32::try_from(self.namespaces.len()).expect("cells are few")
    }

    /// The cell of a client, by its number.
    pub(crate) fn cell_of(&self, client: u32) -> u32 {
        client / self.sessions_per_connection % self.cells()
    }

    /// The namespace of a cell.
    pub(crate) fn namespace(&self, cell: u32) -> &str {
        &self.namespaces[cell as usize]
    }
}

/// What a run came to.
#[derive(Debug)]
pub(crate) struct Sum {
    pub(crate) tally: Tally,
    pub(crate) gap_ms_max: u64,
    /// How long was measured, in seconds.
    pub(crate) measured_s: u32,
    /// Sessions that were open when measuring began.
    pub(crate) sessions: u64,
    pub(crate) opens_failed: u64,
    /// When a client was back from an outage last, as time since measuring began, in ms.
    pub(crate) last_return_ms: u64,
}

/// A run that is ready to start.
#[derive(Debug)]
pub(crate) struct Fleet {
    options: Options,
    /// Different for each run.
    pub(crate) seed: u64,
    pub(crate) homes: Homes,
    /// What is counted while it runs.
    counted: Operation,
}

impl Fleet {
    /// Checks that the options fit each other and the machine, and asks the cluster how many cells it has.
    pub(crate) fn new(options: &Options) -> anyhow::Result<Fleet> {
        let connections = options.connections();
        ensure!(
            options.cores <= connections,
            "{} clients, {} to a connection, make {connections} connections, too few for {} cores: take fewer cores, or fewer \
             sessions per connection",
            options.clients,
            options.sessions_per_connection,
            options.cores
        );
        let seed = getrandom::u64().context("asking the system for a random number")?;
        let homes = Homes::new("load", options.cells()?, options.sessions_per_connection);
        Ok(Fleet { options: options.clone(), seed, homes, counted: Operation::Release })
    }

    /// Counts this operation instead of pairs.
    pub(crate) fn counting(self, counted: Operation) -> Fleet {
        Fleet { counted, ..self }
    }

    /// All clients go to the first cell.
    pub(crate) fn in_one_cell(mut self) -> Fleet {
        self.homes.namespaces.truncate(1);
        self
    }

    /// What is counted while it runs.
    pub(crate) fn counted(&self) -> Operation {
        self.counted
    }

    /// Runs the clients that `make` makes for each connection, to the end.
    pub(crate) fn run<C, M>(self, make: M) -> anyhow::Result<Sum>
    where
        C: Crowd + 'static,
        M: Fn(Range<u32>, Rc<RefCell<Tally>>, Arc<Pulse>) -> C + Clone + Send + 'static,
    {
        let mut progress = Progress::new(self.counted);
        self.run_watched(make, |second, pulse, at| progress.print(second, pulse, at))
    }

    /// Likewise; `on_second` is called after each measured second, and may end the load.
    pub(crate) fn run_watched<C, M>(
        self,
        make: M,
        mut on_second: impl FnMut(u32, &Pulse, Time) -> ControlFlow<()>,
    ) -> anyhow::Result<Sum>
    where
        C: Crowd + 'static,
        M: Fn(Range<u32>, Rc<RefCell<Tally>>, Arc<Pulse>) -> C + Clone + Send + 'static,
    {
        let pulse = Arc::new(Pulse::new(self.counted).with_cells(self.homes.cells()));
        let handles = self.start(make, &pulse)?;
        let (sessions, measured_s) = self.watch(&pulse, &handles, &mut on_second);
        let began = SystemTime::now() - Duration::from_millis(clock::now().ms_since(pulse.began()));
        let gap_ms_max = if measured_s == 0 { 0 } else { pulse.gap_ms_max(pulse.end().min(clock::now())) };
        pulse.stop();
        let mut tally = Tally::new();
        for part in handles.join_all() {
            match part {
                Ok(part) => tally.add(&part),
                Err(error) => bail!("an executor has failed: {error}"),
            }
        }
        if measured_s == 0 {
            let (clients, seconds) = (self.options.clients, STALL_MS_MAX / 1_000);
            let trouble =
                if tally.trouble.is_empty() { String::new() } else { format!(" ({})", tally.trouble) };
            bail!(
                "only {sessions} of {clients} sessions were opened, and no more for {seconds} s, so nothing was measured{trouble}"
            );
        }
        tally.timeline.began = began;
        tally.timeline.interval_ms = interval_ms(u64::from(self.options.seconds) * 1_000);
        let measured_ms = u64::from(measured_s) * 1_000;
        tally.timeline.intervals = usize::try_from(measured_ms / tally.timeline.interval_ms)?;
        tally.timeline.leader_changes = pulse.leader_changes();
        tally.timeline.flaws.extend(lateness(tally.late_us.value_at_quantile(0.99)));
        if let silent @ 1.. = pulse.silent_cells() {
            tally.timeline.flaws.push(format!(
                "{silent} of {} cells answered no more at the end, and what they left unanswered is in no figure; see `lockstep status`",
                self.homes.cells()
            ));
        }
        let opens_failed = pulse.opens_failed.load(Ordering::Relaxed);
        let last_return_ms = pulse.last_return_ms();
        Ok(Sum { tally, gap_ms_max, measured_s, sessions, opens_failed, last_return_ms })
    }

    fn start<C, M>(&self, make: M, pulse: &Arc<Pulse>) -> anyhow::Result<PoolThreadHandles<Tally>>
    where
        C: Crowd + 'static,
        M: Fn(Range<u32>, Rc<RefCell<Tally>>, Arc<Pulse>) -> C + Clone + Send + 'static,
    {
        let (options, seed, pulse) = (self.options.clone(), self.seed, Arc::clone(pulse));
        let homes = self.homes.clone();
        let numbers = Arc::new(AtomicU32::new(0));
        let cores = usize::try_from(options.cores).context("the number of cores")?;
        let pool = LocalExecutorPoolBuilder::new(PoolPlacement::Unbound(cores)).name("loadgen");
        let pool = pool.io_memory(host::IO_MEMORY_BYTES).ring_depth(host::RING_DEPTH);
        let started = pool.on_all_shards(move || async move {
            let number = numbers.fetch_add(1, Ordering::Relaxed);
            run_executor(number, &options, (seed, &homes), make, &pulse).await
        });
        started.map_err(|error| anyhow::anyhow!("the executors cannot be started: {error}"))
    }

    /// Begins to measure when all sessions are open, and comes back at the end, or when
    /// `on_second` says so or an executor has failed. Says how many sessions there were at the begin and how long was measured.
    fn watch(
        &self,
        pulse: &Pulse,
        handles: &PoolThreadHandles<Tally>,
        on_second: &mut dyn FnMut(u32, &Pulse, Time) -> ControlFlow<()>,
    ) -> (u64, u32) {
        let clients = u64::from(self.options.clients);
        let is_failed = || handles.handles().iter().any(thread::JoinHandle::is_finished);
        let opened = || pulse.sessions.load(Ordering::Relaxed);
        let start = clock::now();
        let (mut open_until, mut opened_max, mut second) = (start.plus_ms(STALL_MS_MAX), 0, 1);
        while opened() < clients && clock::now() < open_until && !is_failed() {
            if opened() > opened_max {
                (open_until, opened_max) = (clock::now().plus_ms(STALL_MS_MAX), opened());
            }
            if clock::now() >= start.plus_ms(second * 1_000) {
                progress(&format!("{second:>4} s: {} of {clients} sessions are open", opened()));
                second += 1;
            }
            thread::sleep(Duration::from_millis(LOOK_MS));
        }
        let sessions = opened();
        if sessions < clients || is_failed() {
            return (sessions, 0);
        }
        let begin = clock::now().plus_ms(NOTICE_MS);
        pulse.begin(begin, begin.plus_ms(u64::from(self.options.seconds) * 1_000));
        for second in 1..=self.options.seconds {
            let at = begin.plus_ms(u64::from(second) * 1_000);
            while clock::now() < at && !is_failed() {
                thread::sleep(Duration::from_millis(LOOK_MS));
            }
            let is_ended = on_second(second, pulse, at).is_break();
            if (is_ended || is_failed()) && second < self.options.seconds {
                return (sessions, second);
            }
        }
        (sessions, self.options.seconds)
    }
}

/// One line each second.
#[derive(Debug)]
pub(crate) struct Progress {
    unit: &'static str,
    done: u64,
    errors: u64,
}

impl Progress {
    /// Counts this operation.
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

    pub(crate) fn print(&mut self, second: u32, pulse: &Pulse, at: Time) -> ControlFlow<()> {
        self.print_with(second, pulse, &format!("{} s", pulse.end().ms_since(at) / 1_000));
        ControlFlow::Continue(())
    }

    /// Prints the line; `left` is how much of the run is still to come.
    pub(crate) fn print_with(&mut self, second: u32, pulse: &Pulse, left: &str) {
        let (done, errors) = (pulse.done.load(Ordering::Relaxed), pulse.errors.load(Ordering::Relaxed));
        let latency = pulse.recent.take_ms([0.5, 0.99]);
        progress(&format!(
            "{second:>4} s: {} {}/s, {}{} errors, {} sessions, {left} left",
            done - self.done,
            self.unit,
            latency.map_or_else(String::new, |[p50, p99]| format!("p50 {p50:.1} ms, p99 {p99:.1} ms, ")),
            errors - self.errors,
            pulse.sessions.load(Ordering::Relaxed),
        ));
        (self.done, self.errors) = (done, errors);
    }
}

/// One executor: every connection whose number falls to it.
async fn run_executor<C, M>(
    number: u32,
    options: &Options,
    (seed, homes): (u64, &Homes),
    make: M,
    pulse: &Arc<Pulse>,
) -> Tally
where
    C: Crowd + 'static,
    M: Fn(Range<u32>, Rc<RefCell<Tally>>, Arc<Pulse>) -> C,
{
    let tally = Rc::new(RefCell::new(Tally::new()));
    let step = usize::try_from(options.cores).expect("there are few cores");
    let mut tasks = Vec::new();
    for connection in (number..options.connections()).step_by(step) {
        let clients = options.clients_of(connection);
        let cell = CellId(u16::try_from(homes.cell_of(clients.start)).expect("cells are few"));
        let crowd = make(clients, Rc::clone(&tally), Arc::clone(pulse));
        let seed = Chance::new(seed ^ u64::from(connection)).next();
        let config = ClientConfig::new(cell, options.endpoints.clone(), CLIENT_ID, seed);
        tasks.push(glommio::spawn_local(Driver::new(config, crowd, Arc::clone(pulse)).run()));
    }
    for task in tasks {
        task.await;
    }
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
    fn connections_go_around_the_cells_with_all_their_clients() {
        let homes = Homes::new("load", 3, 16);
        let cells: Vec<u32> = [0, 15, 16, 32, 48, 63].map(|client| homes.cell_of(client)).to_vec();
        assert_eq!(cells, [0, 0, 1, 2, 0, 0]);
        for cell in 0..3 {
            let name = format!("/ls/{}/x", homes.namespace(cell));
            assert_eq!(u32::from(lockstep_wire::Name::parse(&name).unwrap().home(3).0), cell);
        }
    }

    #[test]
    fn connections_are_fitted_to_the_limit_of_open_files() {
        let mut options = options(10_000, 1);
        assert_eq!((options.fit_to(20_000), options.connections()), (None, 10_000));
        let remark = options.fit_to(1_024).expect("the limit binds");
        assert_eq!((options.clients, options.connections()), (10_000, 667));
        assert!(remark.contains("667 connections instead of 10000"), "{remark}");
        assert!(options.fit_to(300).is_some() && options.connections() < 300);
    }

    #[test]
    fn few_clients_are_spread_over_all_cells_and_an_uneven_load_is_told() {
        let mut few = options(2_000, 3_125);
        assert_eq!((few.spread_over(8), few.connections()), (None, 8));
        assert_eq!(options(1, 8).spread_over(8), None);
        let remark = options(72, 8).spread_over(8).expect("one cell has two connections");
        assert!(remark.contains("8 to 16 clients") && remark.contains("multiple of 64"), "{remark}");
    }

    #[test]
    fn more_cores_than_connections_are_refused_in_words() {
        let mut options = options(16, 16);
        options.cores = 2;
        let refusal = Fleet::new(&options).expect_err("one connection cannot be on two cores").to_string();
        assert!(refusal.contains("too few for 2 cores"), "{refusal}");
    }
}
