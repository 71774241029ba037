//! An open-loop workload of uncontended pairs (acquire and release) and reads, with Poisson arrivals.
//!
//! Every scheduled request gets exactly one outcome; see [`step`].

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, RwLock};

use lockstep_client::core::{CallId, ClientCore, Condition, Event, Outcome, Query, SessionKey, Time};
use lockstep_local::cleanup::is_interrupted;
use lockstep_wire::Nonce;
use lockstep_wire::rng::Rng;

use crate::engine::fleet::{self, Fleet, Routes, Run, RunResult};
use crate::measure::ledger::{ClientIndex, Lease, Ledger, NameIndex};
use crate::measure::step::{self, Phase, Step, TIMEOUT_MS};
use crate::measure::tally::{Monitor, Tally};
use crate::measure::timeline::Operation;
use crate::profile::{Outage, Storm, Workload, exclusive};
use crate::report::{CellRates, SafetyCheck};
use crate::workload::failure;

/// Acquire timeout. The locks are uncontended.
const WAIT_MS: u32 = 10_000;
/// Maximum number of concurrent session opens per connection.
const OPENING_MAX: usize = 64;
/// Maximum writes in flight per connection. The rest wait in the generator, where they delay no keep-alive.
pub(crate) const WRITES_MAX: u32 = 256;
/// Bounds the work of one tick when the generator is behind.
const ARRIVALS_PER_TICK_MAX: usize = 1_024;

/// Parameters shared by a group of connections.
#[derive(Debug)]
pub(crate) struct Plan {
    /// Makes lock names unique to this run.
    run_id: u64,
    pub(crate) routes: Routes,
    ttl_ms: u32,
    /// The cell and clients of each connection, by ascending client.
    connections: Vec<(u32, Range<u32>)>,
    /// One entry per client.
    pub(crate) ledger: Ledger,
    /// In order. Steps can be appended during the run.
    steps: RwLock<Vec<Arc<Step>>>,
    /// Reads per second, during every step.
    reads: u32,
    /// A pair counts as unsent if no client becomes free within this time.
    pub(crate) backlog_timeout_ms: u64,
    pub(crate) storm: Option<Storm>,
    /// Marks load that only disturbs another group. Its retries replace new arrivals, so that the rate is one of
    /// attempts, and its writes stay out of the run's tally.
    pub(crate) is_noise: bool,
}

impl Plan {
    pub(crate) fn new(run_id: u64, routes: &Routes, ttl_ms: u32, connections: &[(u32, Range<u32>)]) -> Plan {
        Plan {
            run_id,
            routes: routes.clone(),
            ttl_ms,
            connections: connections.to_vec(),
            ledger: Ledger::new(connections.last().map_or(0, |(_, clients)| clients.end)),
            steps: RwLock::default(),
            reads: 0,
            backlog_timeout_ms: TIMEOUT_MS,
            storm: None,
            is_noise: false,
        }
    }

    /// Appends a step, which must start after the previous one ends.
    pub(crate) fn push(&self, from: Time, duration_ms: u64, rate: u32, is_hot: bool) -> Arc<Step> {
        let step = Arc::new(Step::new(from, duration_ms, rate, is_hot, self.connections.len()));
        self.steps.write().expect("lock poisoned").push(Arc::clone(&step));
        step
    }

    /// Runs consecutive `(duration in ms, writes/s)` steps that fill the measurement window. After Ctrl-C, the
    /// results end with the interrupted step.
    pub(crate) fn run_steps(&self, run: &Run, steps: &[(u64, u32)]) -> Vec<Phase> {
        let (mut from, mut pushed) = (run.monitor.started_at(), Vec::new());
        for (duration_ms, rate) in steps {
            pushed.push(self.push(from, *duration_ms, *rate, false));
            from = from.plus_ms(*duration_ms);
        }
        run.measure();
        let mut phases: Vec<Phase> = pushed.iter().map(|step| step.finish(run)).collect();
        phases.truncate(phases.partition_point(|phase| phase.seconds > 0.0).max(1));
        phases
    }

    fn step(&self, index: usize) -> Option<Arc<Step>> {
        self.steps.read().expect("lock poisoned").get(index).cloned()
    }
}

/// The results of [`run`].
pub(crate) struct Results {
    pub(crate) phases: Vec<Phase>,
    pub(crate) result: RunResult,
    pub(crate) cells: CellRates,
    pub(crate) check: SafetyCheck,
}

/// Runs `(duration in ms, writes/s)` steps on all clients.
pub(crate) fn run(
    options: &fleet::Options,
    steps: &[(u64, u32)],
    reads: u32,
    backlog_timeout_ms: u64,
) -> anyhow::Result<Results> {
    let fleet = Fleet::new(options)?;
    let plan = Plan::new(fleet.seed, &fleet.routes, options.ttl_ms, &fleet.connections);
    let plan = Arc::new(Plan { reads, backlog_timeout_ms, ..plan });
    let shared = Arc::clone(&plan);
    let run =
        fleet.start(move |clients, tally, monitor| Box::new(Paced::new(&shared, clients, tally, monitor)))?;
    let phases = plan.run_steps(&run, steps);
    let result = step::finish(run, &phases)?;
    let cells = CellRates::new(&result, plan.routes.cells());
    Ok(Results { phases, result, cells, check: SafetyCheck::new(&plan.ledger) })
}

/// A scheduled request without an outcome.
#[derive(Debug)]
struct Request {
    operation: Operation,
    due: Time,
    step: Arc<Step>,
}

/// The clients of one connection.
pub(crate) struct Paced {
    plan: Arc<Plan>,
    rng: Rng,
    name_prefix: String,
    /// This connection's index in the plan.
    index: usize,
    cell: u32,
    clients: Range<u32>,
    /// Clients without a session.
    unopened: Vec<u32>,
    opening: HashMap<CallId, (u32, SessionKey)>,
    /// The client of each open session.
    sessions: HashMap<SessionKey, u32>,
    /// Sessions without a pending call. Lost ones are skipped when they come up.
    free: Vec<SessionKey>,
    writes: HashMap<CallId, (u32, SessionKey, Request)>,
    reads: HashMap<CallId, Request>,
    /// Reads to repeat after a move.
    moved_reads: Vec<Request>,
    /// Acquires that are waiting for a free client.
    backlog: VecDeque<Request>,
    /// The current or most recent step.
    step: Option<Arc<Step>>,
    steps_started: usize,
    /// The next arrival, or `None` between steps.
    next: Option<Time>,
    /// The core's refusals that have been recorded.
    refusals: u64,
    /// Arrivals to skip; see [`Plan::is_noise`].
    retries: u64,
    is_closing: bool,
    tally: Rc<RefCell<Tally>>,
    monitor: Arc<Monitor>,
}

impl Paced {
    pub(crate) fn new(
        plan: &Arc<Plan>,
        clients: Range<u32>,
        tally: Rc<RefCell<Tally>>,
        monitor: Arc<Monitor>,
    ) -> Paced {
        let index = plan.connections.partition_point(|(_, other)| other.start < clients.start);
        let cell = plan.connections[index].0;
        Paced {
            plan: Arc::clone(plan),
            rng: Rng::new(plan.run_id ^ (u64::from(clients.start) << 32)),
            name_prefix: format!("/ls/{}/{:016x}", plan.routes.namespace(cell), plan.run_id),
            index,
            cell,
            unopened: clients.clone().rev().collect(),
            clients,
            opening: HashMap::new(),
            sessions: HashMap::new(),
            free: Vec::new(),
            writes: HashMap::new(),
            reads: HashMap::new(),
            moved_reads: Vec::new(),
            backlog: VecDeque::new(),
            step: None,
            steps_started: 0,
            next: None,
            refusals: 0,
            retries: 0,
            is_closing: false,
            tally,
            monitor,
        }
    }

    /// Draws from the open interval (0, 1).
    fn uniform(&mut self) -> f64 {
        (f64::from(self.rng.below_u32(1 << 24)) + 0.5) / f64::from(1 << 24)
    }

    /// Returns the pairs and reads per second of all connections.
    fn arrival_rate(&self, step: &Step) -> f64 {
        f64::from(step.rate) / 2.0 + f64::from(self.plan.reads)
    }

    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates, so a zero rate means never")]
    fn next_arrival(&mut self, after: Time, step: &Step) -> Time {
        let weight = if step.is_hot { u32::from(self.cell == 0) * self.plan.routes.cells() } else { 1 };
        let per_second = self.arrival_rate(step) * f64::from(weight) / self.plan.connections.len() as f64;
        after.plus_ns((-self.uniform().ln() * 1e9 / per_second) as u64)
    }

    /// Returns the time of the next arrival, or of the next start or end of a step.
    fn next_due(&self) -> Option<Time> {
        match self.next.zip(self.step.as_ref()) {
            Some((next, step)) => Some(next.min(step.until())),
            None => self.plan.step(self.steps_started).map(|step| step.from),
        }
    }

    /// Handles the event at [`Paced::next_due`].
    fn advance(&mut self, core: &mut ClientCore, now: Time) {
        let Some((due, step)) = self.next.take().zip(self.step.clone()) else {
            let step = self.plan.step(self.steps_started).expect("a step is due");
            self.next = Some(self.next_arrival(step.from, &step));
            (self.step, self.steps_started) = (Some(step), self.steps_started + 1);
            self.retries = 0;
            return;
        };
        if due >= step.until() {
            return step.on_connection_done();
        }
        self.next = Some(self.next_arrival(due, &step));
        // Absent clients issue no requests. This hides no latency, because the outage is fixed in advance.
        if self.outage().is_some_and(|outage| (outage.from..outage.until).contains(&due)) {
            return;
        }
        if self.retries > 0 {
            self.retries -= 1;
            return;
        }
        let is_read = self.uniform() * self.arrival_rate(&step) < f64::from(self.plan.reads);
        let operation = if is_read { Operation::Read } else { Operation::Acquire };
        step.on_scheduled(operation, due, now);
        let request = Request { operation, due, step };
        if is_read {
            self.read(request, core, now);
        } else {
            self.backlog.push_back(request);
        }
    }

    fn read(&mut self, request: Request, core: &mut ClientCore, now: Time) {
        let client = self.clients.start + self.rng.below_u32(self.clients.end - self.clients.start);
        let name = format!("{}/{client}", self.name_prefix);
        self.reads.insert(core.query(Query::Lock { name }, now), request);
    }

    /// Opens missing sessions, and assigns the oldest backlog entries to free clients.
    fn dispatch(&mut self, core: &mut ClientCore, now: Time) {
        while let Some(request) = self.moved_reads.pop() {
            self.read(request, core, now);
        }
        while self.opening.len() < OPENING_MAX
            && let Some(client) = self.unopened.pop()
        {
            let (session, call) = core.open_session(self.plan.ttl_ms, Nonce(self.rng.bytes_16()), now);
            self.opening.insert(call, (client, session));
        }
        while self
            .backlog
            .front()
            .is_some_and(|request| now.ms_since(request.due) > self.plan.backlog_timeout_ms)
            && let Some(request) = self.backlog.pop_front()
        {
            self.on_failure(&request, ("UNSENT", ""), now);
        }
        while !self.backlog.is_empty()
            && self.writes.len() < WRITES_MAX as usize
            && let Some(session) = self.free.pop()
        {
            if let Some(client) = self.sessions.get(&session)
                && let Some(request) = self.backlog.pop_front()
            {
                let options = exclusive(format!("{}/{client}", self.name_prefix), WAIT_MS);
                self.writes.insert(core.acquire(session, options, now), (*client, session, request));
            }
        }
    }

    fn record_refusals(&mut self, core: &ClientCore, now: Time) {
        let recorded = std::mem::replace(&mut self.refusals, core.refusals());
        let Some(step) = &self.step else { return };
        for _ in recorded..self.refusals {
            step.on_refused(now);
            if self.plan.is_noise {
                self.retries += 1;
                continue;
            }
            self.tally.borrow_mut().on_scheduled_failure(
                Operation::Acquire,
                ("REFUSED", ""),
                now,
                &self.monitor,
            );
        }
    }

    fn on_failure(&self, request: &Request, error: (&'static str, &str), now: Time) {
        request.step.on_outcome(request.operation, request.due, None);
        if !self.plan.is_noise {
            self.tally.borrow_mut().on_scheduled_failure(request.operation, error, now, &self.monitor);
        }
    }

    fn record(&self, request: &Request, outcome: &Outcome, now: Time) {
        if !matches!(outcome, Outcome::Granted(_) | Outcome::Released | Outcome::Lock(_)) {
            let (status, detail) = failure::describe(outcome);
            return self.on_failure(request, (status, &detail), now);
        }
        request.step.on_outcome(request.operation, request.due, Some(now));
        if request.operation != Operation::Read
            && let Some(step) = &self.step
        {
            step.on_write_completed(now);
        }
        if self.plan.is_noise {
            return;
        }
        let mut tally = self.tally.borrow_mut();
        tally.on_scheduled_success(request.operation, request.due, now, &self.monitor);
        if request.operation == Operation::Release {
            tally.on_done(self.cell, 1, now, &self.monitor);
        }
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut ClientCore, now: Time) {
        if let Some((client, session, request)) = self.writes.remove(&call) {
            self.record(&request, outcome, now);
            let Outcome::Granted(grant) = outcome else { return self.free.push(session) };
            // The client releases the lock at once.
            let lease = Lease { client: ClientIndex(client), token: grant.token, until: now };
            self.plan.ledger.on_granted(NameIndex(client), lease, now);
            let release = Request { operation: Operation::Release, due: now, ..request };
            self.writes.insert(core.release(call, now), (client, session, release));
        } else if let Some(request) = self.reads.remove(&call) {
            self.record(&request, outcome, now);
        } else if let Some((client, session)) = self.opening.remove(&call) {
            if let Outcome::Opened { .. } = outcome {
                self.monitor.sessions.fetch_add(1, Ordering::Relaxed);
                self.sessions.insert(session, client);
                self.free.push(session);
            } else {
                let (status, detail) = failure::describe(outcome);
                self.tally.borrow_mut().on_error(status, &detail, now, &self.monitor);
                self.unopened.push(client);
            }
        }
    }

    /// Counts a lost session and queues its client to reopen. The core fails its pending call.
    fn on_session_lost(&mut self, session: SessionKey) {
        if let Some(client) = self.sessions.remove(&session) {
            self.monitor.sessions.fetch_sub(1, Ordering::Relaxed);
            self.tally.borrow_mut().sessions_lost += 1;
            self.unopened.push(client);
        }
    }
}

impl Workload for Paced {
    fn on_moved(&mut self, core: &mut ClientCore, now: Time) {
        self.monitor.sessions.fetch_sub(self.sessions.len() as u64, Ordering::Relaxed);
        let opening = self.opening.drain().map(|(_, (client, session))| (session, client));
        for (session, client) in self.sessions.drain().chain(opening) {
            core.close_session(session, now);
            self.unopened.push(client);
        }
        (self.free, self.refusals) = (Vec::new(), 0);
        for (.., request) in std::mem::take(&mut self.writes).into_values() {
            match request.operation {
                // The namespace could not have left before.
                Operation::Release => self.record(&request, &Outcome::Released, now),
                _ => self.backlog.push_back(request),
            }
        }
        self.backlog.make_contiguous().sort_by_key(|request| request.due);
        self.moved_reads.extend(self.reads.drain().map(|(_, request)| request));
    }

    fn on_event(&mut self, event: Event, core: &mut ClientCore, now: Time) {
        if self.is_closing {
            return;
        }
        self.record_refusals(core, now);
        match event {
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::SessionChanged { session, condition: Condition::Ended(_) } => {
                self.on_session_lost(session)
            }
            Event::Confirmed { sessions, sent_at } => {
                self.tally.borrow_mut().on_keep_alive(sessions, sent_at, now, &self.monitor);
            }
            _ => {}
        }
        self.dispatch(core, now);
    }

    fn on_tick(&mut self, core: &mut ClientCore, now: Time) {
        self.record_refusals(core, now);
        for _ in 0..ARRIVALS_PER_TICK_MAX {
            if self.next_due().is_none_or(|due| due > now) {
                break;
            }
            self.advance(core, now);
        }
        self.dispatch(core, now);
    }

    fn deadline(&self) -> Option<Time> {
        let can_open = !self.unopened.is_empty() && self.opening.len() < OPENING_MAX;
        if can_open { Some(Time(0)) } else { self.next_due() }.filter(|_| !self.is_closing)
    }

    fn outage(&self) -> Option<Outage> {
        let [position, total] = [self.index + 1, self.plan.connections.len()].map(u32::try_from);
        Some(self.plan.storm?.outage(self.monitor.started_at(), position.ok()?, total.ok()?))
    }

    fn close(&mut self, core: &mut ClientCore, now: Time) {
        self.is_closing = true;
        if !is_interrupted() {
            self.backlog.iter().for_each(|request| self.on_failure(request, ("UNSENT", ""), now));
            for request in self
                .writes
                .values()
                .map(|(.., request)| request)
                .chain(self.reads.values())
                .chain(&self.moved_reads)
            {
                self.on_failure(request, ("UNANSWERED", ""), now);
            }
        }
        for session in self.sessions.keys().chain(self.opening.values().map(|(_, session)| session)) {
            core.close_session(*session, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::core::ClientConfig;
    use lockstep_wire::CellId;

    use super::*;
    use crate::measure::timeline::LATENCY_US_MAX;

    /// Returns one client that is opening its session, without a server.
    fn opening() -> (Paced, ClientCore) {
        let plan = Arc::new(Plan::new(7, &Routes::new("load", 1, 16), 10_000, &[(0, 0..1)]));
        let monitor = Arc::new(Monitor::new(Operation::Release));
        monitor.begin(Time(0), Time(0).plus_ms(1_000));
        let mut paced = Paced::new(&plan, 0..1, Rc::new(RefCell::new(Tally::new())), monitor);
        let config = ClientConfig::new(CellId(0), vec!["127.0.0.1:1".to_owned()], "test", 7);
        let mut core = ClientCore::new(config, Time(0));
        paced.on_tick(&mut core, Time(0));
        (paced, core)
    }

    #[test]
    fn session_that_never_opened_is_not_counted_as_lost() {
        let (mut paced, _) = opening();
        paced.on_session_lost(paced.opening.values().next().expect("an open is pending").1);
        assert_eq!(paced.monitor.sessions.load(Ordering::Relaxed), 0);
        assert_eq!(paced.tally.borrow().sessions_lost, 0);
    }

    #[test]
    fn unsent_and_unanswered_requests_are_infinitely_slow() {
        let (mut paced, mut core) = opening();
        let open = *paced.opening.keys().next().expect("an open is pending");
        paced.on_finished(open, &Outcome::Opened { ttl_ms: 10_000 }, &mut core, Time(0));
        let (step, late) = (paced.plan.push(Time(0), 1_000, 1_000, false), Time(0).plus_ms(2_000));
        paced.on_tick(&mut core, late);
        let phase = step.summarize();
        assert!((400..600).contains(&phase.failed) && phase.acquire.p50_us >= LATENCY_US_MAX, "{phase:?}");
        assert!(phase.is_backlog_growing && phase.send_lag.p50_us > 1_000_000, "{phase:?}");

        paced.close(&mut core, late);
        let mut tally = paced.tally.borrow_mut();
        assert_eq!((tally.errors["UNANSWERED"], tally.errors["UNSENT"]), (1, phase.failed - 1));
        tally.timeline.intervals = 1;
        let slo: crate::report::slo::Slo = "p50=2h,rate=1".parse().unwrap();
        assert_eq!(slo.missed(&tally.timeline, 0).len(), 2);
    }
}
