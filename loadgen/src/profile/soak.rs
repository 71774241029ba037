//! The `soak` profile: long-lived locks plus millions of uncontended writes.
//!
//! Each client first acquires its share of the long-lived locks. It then acquires and releases short-lived
//! locks, alternating between a reused name, whose token must increase, and a fresh name. At the write or
//! time limit it releases the long-lived locks, all of which it must still hold.
//!
//! A client has at most one request in flight. The first failed call ends the run. Only [`check`] injects
//! faults.

pub mod check;
mod plan;
mod report;
mod usage;

use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::ensure;
use lockstep_client::core::{
    AcquireOptions, CallId, ClientCore, Condition, Event, Outcome, SessionKey, Time,
};
use lockstep_wire::request::Mode;
use lockstep_wire::rng::Rng;
use lockstep_wire::{FencingToken, Nonce};

use self::plan::{Counters, Plan};
use self::report::{Gauges, ProgressLine};
use super::{ClosingClient, Workload, close_sessions};
use crate::engine::fleet::{self, Fleet};
use crate::measure::tally::{Monitor, Tally};
use crate::measure::timeline::Operation;
use crate::workload::failure;

pub use report::Report;

/// Acquire timeout. The locks are uncontended.
const WAIT_MS: u32 = 10_000;
/// Stays below the server's limit of 1,024 locks per session.
const LONG_LIVED_PER_CLIENT_MAX: u32 = 1_000;
/// Extra time for releasing the long-lived locks after the time limit.
const DRAIN_TIMEOUT_S: u32 = 60;

/// Options of the `soak` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and clients.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Total number of locks held for the whole run.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub live: u32,
    /// Stop after this many acquires and releases, or after --seconds if that comes first.
    #[arg(long, default_value_t = 20_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub writes: u64,
    /// Number of reused lock names. Every second acquire uses a fresh name.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub names: u32,
    /// PIDs of local nodes whose memory usage to report.
    #[arg(long, value_delimiter = ',', value_name = "PID,...")]
    pub pids: Vec<u32>,
    /// Data directories of local nodes whose disk usage to report.
    #[arg(long, value_delimiter = ',', value_name = "DIR,...")]
    pub data: Vec<PathBuf>,
    /// Seconds between progress lines.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    pub every: u32,
    /// Fault injection and resource checks.
    #[command(flatten)]
    pub check: check::Options,
}

/// The progress of a run.
#[derive(Clone, Copy, Debug)]
struct Progress {
    /// Acquires and releases that have succeeded.
    writes: u64,
    /// Long-lived locks currently held.
    held: u64,
    /// Whether the long-lived locks are being released.
    is_draining: bool,
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if the run cannot start. Failed calls are recorded in the report instead.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    run_with_callback(options, |_| ControlFlow::Continue(()))
}

/// Like [`run`], but calls `on_second` every second. The callback can stop the run.
fn run_with_callback(
    options: &Options,
    mut on_second: impl FnMut(Progress) -> ControlFlow<()>,
) -> anyhow::Result<Report> {
    let clients = options.fleet.clients;
    ensure!(
        options.live.div_ceil(clients) <= LONG_LIVED_PER_CLIENT_MAX,
        "{} long-lived locks over {clients} clients exceeds {LONG_LIVED_PER_CLIENT_MAX} per client; \
         increase --clients",
        options.live
    );
    let mut gauges = Gauges::new(options)?;
    let seconds = options.fleet.seconds;
    let fleet = Fleet::new(&fleet::Options { seconds: seconds + DRAIN_TIMEOUT_S, ..options.fleet.clone() })?;
    let plan = Arc::new(Plan {
        run_id: fleet.seed,
        routes: fleet.routes.clone(),
        ttl_ms: options.fleet.ttl_ms,
        clients,
        live: options.live,
        writes_target: options.writes,
        names_per_client: (options.names / clients).max(1),
        counters: Counters::default(),
    });
    let (watched, mut line) = (Arc::clone(&plan), ProgressLine::new(options));
    let make = {
        let plan = Arc::clone(&plan);
        move |clients, tally, monitor| Box::new(Soak::new(&plan, clients, tally, monitor)) as _
    };
    let result = fleet.run_with_callback(make, |second, _, _| {
        let counters = &watched.counters;
        let is_over = counters.has_failed() || counters.is_drained();
        if second >= seconds {
            counters.is_draining.store(true, Ordering::Relaxed);
        }
        gauges.sample(counters.held.load(Ordering::Relaxed) == u64::from(options.live));
        if is_over || second.is_multiple_of(options.every) {
            line.print(second, counters, &gauges);
        }
        let progress = Progress {
            writes: counters.writes.load(Ordering::Relaxed),
            held: counters.held.load(Ordering::Relaxed),
            is_draining: counters.is_draining.load(Ordering::Relaxed),
        };
        if on_second(progress).is_break() || is_over {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    Ok(Report::new(options, result, &plan.counters, gauges))
}

#[derive(Clone, Copy, Debug)]
enum State {
    NoSession,
    Opening,
    Acquiring {
        is_long_lived: bool,
        since: Time,
    },
    Releasing {
        is_long_lived: bool,
        since: Time,
    },
    /// Finished or failed.
    Stopped,
}

impl State {
    /// Returns the start time of the pending acquire or release.
    fn since(&self) -> Option<Time> {
        match self {
            State::NoSession | State::Opening | State::Stopped => None,
            State::Acquiring { since, .. } | State::Releasing { since, .. } => Some(*since),
        }
    }
}

#[derive(Debug)]
struct Client {
    number: u32,
    session: Option<SessionKey>,
    state: State,
    /// The acquire calls of its long-lived locks.
    long_lived: Vec<CallId>,
    /// Number of pairs started.
    pairs: u64,
    /// The latest token of each reused name.
    tokens: Vec<FencingToken>,
}

/// The clients of one connection.
struct Soak {
    plan: Arc<Plan>,
    clients: Vec<Client>,
    by_call: HashMap<CallId, usize>,
    /// Open sessions only.
    by_session: HashMap<SessionKey, usize>,
    rng: Rng,
    /// Whether the clients have started opening sessions.
    has_started: bool,
    /// Whether some clients need a session.
    must_open: bool,
    is_closing: bool,
    tally: Rc<RefCell<Tally>>,
    monitor: Arc<Monitor>,
}

impl Soak {
    fn new(plan: &Arc<Plan>, clients: Range<u32>, tally: Rc<RefCell<Tally>>, monitor: Arc<Monitor>) -> Soak {
        let seed = plan.run_id ^ (u64::from(clients.start) << 32);
        let (session, state) = (None, State::NoSession);
        let tokens = vec![FencingToken::default(); plan.names_per_client as usize];
        let new_client = |number| {
            let (long_lived, tokens) = (Vec::new(), tokens.clone());
            Client { number, session, state, long_lived, pairs: 0, tokens }
        };
        Soak {
            plan: Arc::clone(plan),
            clients: clients.map(new_client).collect(),
            by_call: HashMap::new(),
            by_session: HashMap::new(),
            rng: Rng::new(seed),
            has_started: false,
            must_open: true,
            is_closing: false,
            tally,
            monitor,
        }
    }

    fn open(&mut self, at: usize, core: &mut ClientCore, now: Time) {
        let nonce = Nonce(self.rng.bytes_16());
        let (session, call) = core.open_session(self.plan.ttl_ms, nonce, now);
        self.clients[at].session = Some(session);
        self.clients[at].state = State::Opening;
        self.by_call.insert(call, at);
    }

    /// Issues the client's next request.
    fn advance(&mut self, at: usize, core: &mut ClientCore, now: Time) {
        let plan = Arc::clone(&self.plan);
        let client = &mut self.clients[at];
        let number = client.number;
        if plan.is_draining() {
            return match client.long_lived.pop() {
                Some(acquire) => self.release(at, acquire, true, core, now),
                None => {
                    client.state = State::Stopped;
                    plan.counters.clients_done.fetch_add(1, Ordering::Relaxed);
                }
            };
        }
        let held = client.long_lived.len();
        if held < plan.share(number) {
            return self.acquire(at, plan.name(number, "long-lived", held as u64), true, core, now);
        }
        let name = plan.short_lived_name(number, client.pairs);
        client.pairs += 1;
        self.acquire(at, name, false, core, now);
    }

    fn acquire(&mut self, at: usize, name: String, is_long_lived: bool, core: &mut ClientCore, now: Time) {
        let Some(session) = self.clients[at].session else { return };
        let options = AcquireOptions {
            name,
            mode: Mode::Exclusive,
            wait_ms: WAIT_MS,
            timing: Default::default(),
            value: Vec::new(),
        };
        let call = core.acquire(session, options, now);
        self.by_call.insert(call, at);
        self.clients[at].state = State::Acquiring { is_long_lived, since: now };
    }

    fn release(&mut self, at: usize, acquire: CallId, is_long_lived: bool, core: &mut ClientCore, now: Time) {
        let call = core.release(acquire, now);
        self.by_call.insert(call, at);
        self.clients[at].state = State::Releasing { is_long_lived, since: now };
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut ClientCore, now: Time) {
        let Some(at) = self.by_call.remove(&call) else { return };
        match (self.clients[at].state, outcome) {
            (State::Opening, Outcome::Opened { .. }) => {
                self.by_session.extend(self.clients[at].session.map(|session| (session, at)));
                self.monitor.sessions.fetch_add(1, Ordering::Relaxed);
                self.advance(at, core, now);
            }
            (State::Acquiring { is_long_lived, since }, Outcome::Granted(grant)) => {
                self.on_write(Operation::Acquire, since, now);
                if is_long_lived {
                    self.clients[at].long_lived.push(call);
                    self.plan.counters.held.fetch_add(1, Ordering::Relaxed);
                    self.advance(at, core, now);
                } else if let Err(detail) = self.check_token(at, grant.token) {
                    self.fail(at, "TOKEN_NOT_GREATER", &detail, now);
                } else {
                    self.release(at, call, false, core, now);
                }
            }
            (State::Releasing { is_long_lived, since }, Outcome::Released) => {
                self.on_write(Operation::Release, since, now);
                if is_long_lived {
                    self.plan.counters.held.fetch_sub(1, Ordering::Relaxed);
                }
                self.advance(at, core, now);
            }
            (state, outcome) => {
                if matches!(state, State::Opening) {
                    self.monitor.opens_failed.fetch_add(1, Ordering::Relaxed);
                }
                let (status, detail) = failure::describe(outcome);
                self.fail(at, status, &detail, now);
            }
        }
    }

    /// Checks that a reused name's token has increased, even though the server dropped the lock's record in
    /// between.
    fn check_token(&mut self, at: usize, token: FencingToken) -> Result<(), String> {
        let client = &mut self.clients[at];
        let pair = client.pairs - 1;
        let Some(number) = self.plan.reused_index(pair) else {
            self.plan.counters.names_new.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        };
        let before = std::mem::replace(&mut client.tokens[number as usize], token);
        if token <= before {
            let name = self.plan.short_lived_name(client.number, pair);
            return Err(format!("{name} was granted with token {before}, then with token {token}"));
        }
        let is_new = before == FencingToken::default();
        let counters = &self.plan.counters;
        let names = if is_new { &counters.names_new } else { &counters.names_reused };
        names.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn on_write(&mut self, operation: Operation, since: Time, now: Time) {
        self.plan.on_write();
        self.tally.borrow_mut().on_success(operation, since, now, &self.monitor);
    }

    fn fail(&mut self, at: usize, status: &'static str, detail: &str, now: Time) {
        self.clients[at].state = State::Stopped;
        self.plan.counters.failures.fetch_add(1, Ordering::Relaxed);
        self.tally.borrow_mut().on_error(status, detail, now, &self.monitor);
    }

    /// Handles a session that ended without being closed.
    fn on_session_ended(&mut self, session: SessionKey, reason: &str, now: Time) {
        let Some(at) = self.by_session.remove(&session) else { return };
        self.clients[at].session = None;
        self.monitor.sessions.fetch_sub(1, Ordering::Relaxed);
        self.tally.borrow_mut().sessions_lost += 1;
        self.fail(at, "SESSION_ENDED", reason, now);
    }
}

impl Workload for Soak {
    fn on_moved(&mut self, core: &mut ClientCore, now: Time) {
        self.monitor.sessions.fetch_sub(self.by_session.len() as u64, Ordering::Relaxed);
        self.by_session.clear();
        self.by_call.clear();
        for client in &mut self.clients {
            if let Some(session) = client.session.take() {
                core.close_session(session, now);
            }
            if let State::Releasing { is_long_lived: true, .. } = client.state {
                self.plan.counters.held.fetch_sub(1, Ordering::Relaxed);
            }
            if !matches!(client.state, State::Stopped) {
                client.state = State::NoSession;
            }
        }
        self.must_open = true;
    }

    fn on_event(&mut self, event: Event, core: &mut ClientCore, now: Time) {
        if self.is_closing {
            return;
        }
        match event {
            Event::Queued { .. }
            | Event::Confirmed { .. }
            | Event::MembersLearned { .. }
            | Event::ReleaseRequested { .. } => {}
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::SessionChanged { session, condition } => match condition {
                Condition::Ended(loss) => self.on_session_ended(session, &loss.to_string(), now),
                Condition::Opening | Condition::Safe | Condition::Jeopardy => {}
            },
            Event::HoldLost { session, reason, .. } => {
                if let Some(at) = self.by_session.get(&session).copied() {
                    self.fail(at, "HOLD_LOST", &reason.to_string(), now);
                }
            }
        }
    }

    fn on_tick(&mut self, core: &mut ClientCore, now: Time) {
        if !std::mem::replace(&mut self.has_started, true) {
            self.plan.counters.clients.fetch_add(self.clients.len() as u64, Ordering::Relaxed);
        }
        if std::mem::take(&mut self.must_open) {
            for at in 0..self.clients.len() {
                if matches!(self.clients[at].state, State::NoSession) {
                    self.open(at, core, now);
                }
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        (self.must_open && !self.is_closing).then_some(Time(0))
    }

    fn close(&mut self, core: &mut ClientCore, now: Time) {
        self.is_closing = true;
        let closing = self
            .clients
            .iter_mut()
            .map(|client| ClosingClient { session: client.session.take(), since: client.state.since() });
        close_sessions(closing, &mut self.tally.borrow_mut(), core, now);
    }
}

#[cfg(test)]
mod tests;
