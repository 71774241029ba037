//! The `pairs` profile: each client acquires and releases a lock in a closed loop.
//!
//! Every client has its own session and lock. A configurable fraction of acquires goes to contended locks
//! instead. A client has at most one request in flight, and backs off after a failure.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client::core::{AcquireOptions, CallId, Condition, Event, Outcome, SessionKey, Time};
use lockstep_wire::reply::Grant;
use lockstep_wire::request::Mode;
use lockstep_wire::rng::Rng;
use lockstep_wire::{FencingToken, Nonce};

use super::contend::{FifoChecker, Handoff};
use super::{ClosingClient, Sessions, Workload, close_sessions};
use crate::engine::fleet::{self, Fleet, Progress, Routes};
use crate::measure::ledger::{ClientIndex, Lease, Ledger, NameIndex};
use crate::measure::tally::{Monitor, Tally};
use crate::measure::timeline::Operation;
use crate::report::Report;
use crate::workload::failure;

/// Acquire timeout.
const WAIT_MS: u32 = 10_000;
/// Delay after a failure, plus up to 100% jitter.
const BACKOFF_MS: u64 = 10;

/// Options of the `pairs` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and clients.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Number of contended locks per cell.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub names: u32,
    /// Fraction of acquires (0 to 1) that use a contended lock instead of the client's own.
    #[arg(long, default_value_t = 0.0, value_parser = parse_fraction)]
    pub contended: f64,
    /// Lock hold time in milliseconds [default: 0, or 1 with --contended so that overlapping holds are
    /// detectable]
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub hold_ms: Option<u32>,
}

fn parse_fraction(text: &str) -> Result<f64, String> {
    let value: f64 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    if (0.0..=1.0).contains(&value) { Ok(value) } else { Err(format!("{text} is not between 0 and 1")) }
}

impl Options {
    fn hold_ms(&self) -> u32 {
        self.hold_ms.unwrap_or(u32::from(self.contended > 0.0))
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is between 0 and 1")]
    fn contended_ppm(&self) -> u32 {
        (self.contended * 1e6).round() as u32
    }
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start, for example because the cluster is unreachable.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut progress = Progress::new(Operation::Release);
    run_with_callback(options, |second, monitor, at| progress.print(second, monitor, at))
}

/// Like [`run`], but calls `on_second` after each measured second. The callback can stop the load.
pub(super) fn run_with_callback(
    options: &Options,
    on_second: impl FnMut(u32, &Monitor, Time) -> ControlFlow<()>,
) -> anyhow::Result<Report> {
    run_fleet(options, Fleet::new(&options.fleet)?, None, on_second)
}

/// Like [`run`], but puts all clients in the first cell and records the order of grants.
pub(super) fn run_with_fifo_check(
    options: &Options,
    fifo_checker: &Arc<FifoChecker>,
) -> anyhow::Result<Report> {
    let fleet = Fleet::new(&options.fleet)?.in_one_cell();
    let mut progress = Progress::new(fleet.counted());
    run_fleet(options, fleet, Some(Arc::clone(fifo_checker)), |second, monitor, at| {
        progress.print(second, monitor, at)
    })
}

fn run_fleet(
    options: &Options,
    fleet: Fleet,
    fifo_checker: Option<Arc<FifoChecker>>,
    on_second: impl FnMut(u32, &Monitor, Time) -> ControlFlow<()>,
) -> anyhow::Result<Report> {
    let shared = options.names * fleet.routes.cells();
    let ledger = Arc::new(Ledger::new(shared + options.fleet.clients));
    let plan = Arc::new(Plan {
        run_id: fleet.seed,
        ttl_ms: options.fleet.ttl_ms,
        routes: fleet.routes.clone(),
        names: options.names,
        contended_ppm: options.contended_ppm(),
        hold_ms: options.hold_ms(),
        ledger: ledger.clone(),
        fifo_checker,
    });
    let cells = fleet.routes.cells();
    let run =
        fleet.start_selected(move |clients, tally, monitor| Pairs::new(&plan, clients, tally, monitor))?;
    run.measure_with(on_second);
    Ok(Report::new("pairs", &options.fleet, run.finish()?, cells, &ledger))
}

/// Parameters shared by all clients of a run.
#[derive(Debug)]
struct Plan {
    /// Makes lock names unique to this run.
    run_id: u64,
    routes: Routes,
    ttl_ms: u32,
    /// Contended locks per cell.
    names: u32,
    contended_ppm: u32,
    hold_ms: u32,
    ledger: Arc<Ledger>,
    fifo_checker: Option<Arc<FifoChecker>>,
}

impl Plan {
    /// The shared names come first, cell by cell, then one for each client.
    fn name(&self, index: NameIndex) -> String {
        let (cell, name) = match index.0.checked_sub(self.names * self.routes.cells()) {
            None => (index.0 / self.names, format!("shared-{}", index.0 % self.names)),
            Some(client) => (self.routes.cell_of(client), format!("own-{client}")),
        };
        format!("/ls/{}/{:016x}/{name}", self.routes.namespace(cell), self.run_id)
    }

    fn private(&self, client: ClientIndex) -> NameIndex {
        NameIndex(self.names * self.routes.cells() + client.0)
    }

    /// Returns one of the contended locks in the client's cell.
    fn shared(&self, client: ClientIndex, number: u32) -> NameIndex {
        NameIndex(self.names * self.routes.cell_of(client.0) + number)
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// Waiting to open a session.
    NoSession,
    Opening {
        call: CallId,
    },
    /// Waiting to start the next acquire.
    Ready,
    Acquiring {
        call: CallId,
        name: NameIndex,
        since: Time,
        /// When the client learned that it was queued.
        queued: Option<Time>,
    },
    /// Waiting for the hold time to pass.
    Holding {
        acquire: CallId,
        name: NameIndex,
        token: FencingToken,
    },
    Releasing {
        call: CallId,
        since: Time,
    },
}

impl State {
    fn call(&self) -> Option<CallId> {
        match self {
            State::NoSession | State::Ready | State::Holding { .. } => None,
            State::Opening { call } | State::Acquiring { call, .. } | State::Releasing { call, .. } => {
                Some(*call)
            }
        }
    }

    /// Returns the start time of the pending acquire or release.
    fn since(&self) -> Option<Time> {
        match self {
            State::NoSession | State::Opening { .. } | State::Ready | State::Holding { .. } => None,
            State::Acquiring { since, .. } | State::Releasing { since, .. } => Some(*since),
        }
    }
}

#[derive(Debug)]
struct Client {
    index: ClientIndex,
    session: Option<SessionKey>,
    state: State,
    /// Time of the next step. `None` while a call is pending.
    due: Option<Time>,
}

/// The clients of one connection.
pub(crate) struct Pairs {
    plan: Arc<Plan>,
    clients: Vec<Client>,
    due: BTreeSet<(Time, usize)>,
    by_call: HashMap<CallId, usize>,
    by_session: HashMap<SessionKey, usize>,
    rng: Rng,
    is_closing: bool,
    tally: Rc<RefCell<Tally>>,
    monitor: Arc<Monitor>,
}

impl Pairs {
    fn new(plan: &Arc<Plan>, clients: Range<u32>, tally: Rc<RefCell<Tally>>, monitor: Arc<Monitor>) -> Pairs {
        let seed = plan.run_id ^ (u64::from(clients.start) << 32);
        let new_client = |index| Client {
            index: ClientIndex(index),
            session: None,
            state: State::NoSession,
            due: Some(Time(0)),
        };
        let clients: Vec<Client> = clients.map(new_client).collect();
        Pairs {
            plan: Arc::clone(plan),
            due: (0..clients.len()).map(|at| (Time(0), at)).collect(),
            clients,
            by_call: HashMap::new(),
            by_session: HashMap::new(),
            rng: Rng::new(seed),
            is_closing: false,
            tally,
            monitor,
        }
    }

    fn open(&mut self, at: usize, core: &mut impl Sessions, now: Time) {
        let nonce = Nonce(self.rng.bytes_16());
        let (session, call) = core.open_session(self.plan.ttl_ms, nonce, now);
        self.clients[at].session = Some(session);
        self.by_session.insert(session, at);
        self.by_call.insert(call, at);
        self.set_state(at, State::Opening { call }, None);
    }

    fn acquire(&mut self, at: usize, core: &mut impl Sessions, now: Time) {
        let Some(session) = self.clients[at].session else { return };
        let name = if self.rng.bool_ppm(self.plan.contended_ppm) {
            let number = self.rng.below_u32(self.plan.names);
            self.plan.shared(self.clients[at].index, number)
        } else {
            self.plan.private(self.clients[at].index)
        };
        let options = AcquireOptions {
            name: self.plan.name(name),
            mode: Mode::Exclusive,
            wait_ms: WAIT_MS,
            timing: Default::default(),
            value: Vec::new(),
        };
        let call = core.acquire(session, options, now);
        self.by_call.insert(call, at);
        self.set_state(at, State::Acquiring { call, name, since: now, queued: None }, None);
    }

    fn release(&mut self, at: usize, acquire: CallId, core: &mut impl Sessions, now: Time) {
        self.end_lease(at);
        let call = core.release(acquire, now);
        self.by_call.insert(call, at);
        self.set_state(at, State::Releasing { call, since: now }, None);
    }

    fn on_finished(&mut self, at: usize, outcome: Outcome, core: &mut impl Sessions, now: Time) {
        match (self.clients[at].state, outcome) {
            (State::Opening { .. }, Outcome::Opened { .. }) => {
                self.monitor.sessions.fetch_add(1, Ordering::Relaxed);
                self.acquire(at, core, now);
            }
            (State::Opening { .. }, outcome) => {
                self.monitor.opens_failed.fetch_add(1, Ordering::Relaxed);
                self.on_error(&outcome, now);
                self.schedule_reopen(at, now);
            }
            (State::Acquiring { call, name, since, queued }, Outcome::Granted(grant)) => {
                if let Some(fifo_checker) = &self.plan.fifo_checker {
                    fifo_checker.on_granted(Handoff {
                        token: grant.token,
                        requested: since,
                        queued: queued.unwrap_or(now),
                    });
                }
                self.on_granted(at, call, name, grant, core, now);
                self.tally.borrow_mut().on_success(Operation::Acquire, since, now, &self.monitor);
                if self.plan.hold_ms == 0 {
                    self.release(at, call, core, now);
                }
            }
            (State::Releasing { since, .. }, Outcome::Released) => {
                let cell = self.plan.routes.cell_of(self.clients[at].index.0);
                let mut tally = self.tally.borrow_mut();
                tally.on_success(Operation::Release, since, now, &self.monitor);
                tally.on_done(cell, 1, now, &self.monitor);
                drop(tally);
                self.acquire(at, core, now);
            }
            (State::Acquiring { .. } | State::Releasing { .. }, outcome) => {
                self.on_error(&outcome, now);
                self.back_off(at, now);
            }
            (State::NoSession | State::Ready | State::Holding { .. }, _) => {
                unreachable!("`by_call` contains only pending calls")
            }
        }
    }

    fn on_granted(
        &mut self,
        at: usize,
        acquire: CallId,
        name: NameIndex,
        grant: Grant,
        core: &impl Sessions,
        now: Time,
    ) {
        let token = grant.token;
        // No deadline means that the hold is already lost. Its token is still checked.
        let until = core.safe_until(acquire).unwrap_or(Time(0));
        self.plan.ledger.on_granted(name, Lease { client: self.clients[at].index, token, until }, now);
        let due = now.plus_ms(u64::from(self.plan.hold_ms));
        self.set_state(at, State::Holding { acquire, name, token }, Some(due));
    }

    /// Handles a session that ended without being closed.
    fn on_session_ended(&mut self, session: SessionKey, now: Time) {
        let Some(at) = self.by_session.get(&session).copied() else { return };
        match self.clients[at].state {
            State::Opening { .. } => {
                self.monitor.opens_failed.fetch_add(1, Ordering::Relaxed);
            }
            State::NoSession
            | State::Ready
            | State::Acquiring { .. }
            | State::Holding { .. }
            | State::Releasing { .. } => {
                self.monitor.sessions.fetch_sub(1, Ordering::Relaxed);
                self.tally.borrow_mut().sessions_lost += 1;
            }
        }
        self.end_lease(at);
        self.schedule_reopen(at, now);
    }

    fn on_hold_lost(&mut self, session: SessionKey, lost: CallId, now: Time) {
        let Some(at) = self.by_session.get(&session).copied() else { return };
        if matches!(self.clients[at].state, State::Holding { acquire, .. } if acquire == lost) {
            self.end_lease(at);
            self.tally.borrow_mut().on_error("HOLD_LOST", "", now, &self.monitor);
            self.back_off(at, now);
        }
    }

    fn on_error(&mut self, outcome: &Outcome, now: Time) {
        let (status, detail) = failure::describe(outcome);
        self.tally.borrow_mut().on_error(status, &detail, now, &self.monitor);
    }

    /// Removes the client's hold from the ledger.
    fn end_lease(&self, at: usize) {
        let client = &self.clients[at];
        if let State::Holding { name, token, .. } = client.state {
            self.plan.ledger.on_released(name, client.index, token);
        }
    }

    /// Forgets the client's session and opens a new one after a backoff.
    fn schedule_reopen(&mut self, at: usize, now: Time) {
        if let Some(session) = self.clients[at].session.take() {
            self.by_session.remove(&session);
        }
        let due = self.backoff_deadline(now);
        self.set_state(at, State::NoSession, Some(due));
    }

    /// Starts the client's next pair after a backoff.
    fn back_off(&mut self, at: usize, now: Time) {
        let due = self.backoff_deadline(now);
        self.set_state(at, State::Ready, Some(due));
    }

    fn backoff_deadline(&mut self, now: Time) -> Time {
        now.plus_ms(BACKOFF_MS + u64::from(self.rng.below_u32(10)) * BACKOFF_MS / 10)
    }

    fn set_state(&mut self, at: usize, state: State, due: Option<Time>) {
        let client = &mut self.clients[at];
        if let Some(old) = client.state.call().filter(|old| state.call() != Some(*old)) {
            self.by_call.remove(&old);
        }
        if let Some(old) = client.due {
            self.due.remove(&(old, at));
        }
        client.state = state;
        client.due = due;
        if let Some(due) = due {
            self.due.insert((due, at));
        }
    }
}

impl<C: Sessions> Workload<C> for Pairs {
    fn on_moved(&mut self, core: &mut C, now: Time) {
        self.by_session.clear();
        for at in 0..self.clients.len() {
            let client = &mut self.clients[at];
            if let Some(session) = client.session.take() {
                core.close_session(session, now);
                let was_open = !matches!(client.state, State::Opening { .. });
                self.monitor.sessions.fetch_sub(was_open.into(), Ordering::Relaxed);
            }
            self.end_lease(at);
            self.set_state(at, State::NoSession, Some(now));
        }
    }

    fn on_event(&mut self, event: Event, core: &mut C, now: Time) {
        if self.is_closing {
            return;
        }
        match event {
            Event::Queued { call, .. } => {
                let at = self.by_call.get(&call).copied();
                if let Some(State::Acquiring { queued, .. }) = at.map(|at| &mut self.clients[at].state) {
                    queued.get_or_insert(now);
                }
            }
            Event::Confirmed { .. } | Event::MembersLearned { .. } | Event::ReleaseRequested { .. } => {}
            Event::Finished { call, outcome } => {
                if let Some(at) = self.by_call.get(&call).copied() {
                    self.on_finished(at, outcome, core, now);
                }
            }
            Event::SessionChanged { session, condition } => match condition {
                Condition::Ended(_) => self.on_session_ended(session, now),
                Condition::Opening | Condition::Safe | Condition::Jeopardy => {}
            },
            Event::HoldLost { session, acquire, reason: _ } => self.on_hold_lost(session, acquire, now),
        }
    }

    fn on_tick(&mut self, core: &mut C, now: Time) {
        while let Some((due, at)) = self.due.first().copied()
            && due <= now
        {
            match self.clients[at].state {
                State::NoSession => self.open(at, core, now),
                State::Ready => self.acquire(at, core, now),
                State::Holding { acquire, .. } => self.release(at, acquire, core, now),
                State::Opening { .. } | State::Acquiring { .. } | State::Releasing { .. } => {
                    unreachable!("a client with a pending call has no timer")
                }
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.due.first().map(|(due, _)| *due)
    }

    fn close(&mut self, core: &mut C, now: Time) {
        self.is_closing = true;
        self.due.clear();
        (0..self.clients.len()).for_each(|at| self.end_lease(at));
        let closing = self
            .clients
            .iter_mut()
            .map(|client| ClosingClient { session: client.session.take(), since: client.state.since() });
        close_sessions(closing, &mut self.tally.borrow_mut(), core, now);
    }
}

#[cfg(test)]
mod tests;
