//! Closed-loop pairs: each client acquires a lock, releases it, and begins again.
//!
//! Every client has a session and a lock of its own; some acquires, as many as is asked for, go to locks that all clients
//! share, and wait in line there.
//!
//! Invariant: a client has one request under way at most. After a failure it rests, so that a cell that refuses
//! everything is not hammered.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client::core::{
    AcquireOptions, CallId, ClientCore, Condition, Event, Outcome, SessionKey, Time,
};
use lockstep_wire::FencingToken;
use lockstep_wire::reply::Grant;
use lockstep_wire::request::Mode;

use super::contend::{Handover, Line};
use super::{Crowd, Leaving, failure, leave};
use crate::chance::Chance;
use crate::fleet::{self, Fleet, Homes, Progress};
use crate::ledger::{Belief, ClientIndex, Ledger, NameIndex};
use crate::report::Report;
use crate::tally::{Pulse, Tally};
use crate::timeline::Operation;

/// How long an acquire stands in line, in ms.
const WAIT_MS: u32 = 10_000;
/// How long a client rests after a failure, in ms; up to as much again by chance.
const REST_MS: u64 = 10;

/// The options of the profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Whom to load, and with how many.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Locks that the clients of a cell share; contended acquires go to one of them.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub names: u32,
    /// The part of the acquires that go to a shared lock, from 0 to 1; the others go to a lock of the client's own.
    #[arg(long, default_value_t = 0.0, value_parser = share)]
    pub contended: f64,
    /// How long a client keeps a lock before it releases it, in ms [default: 0, with --contended 1, so that holds could overlap]
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub hold_ms: Option<u32>,
}

fn share(text: &str) -> Result<f64, String> {
    let value: f64 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    if (0.0..=1.0).contains(&value) { Ok(value) } else { Err(format!("{text} is not between 0 and 1")) }
}

impl Options {
    fn hold_ms(&self) -> u32 {
        self.hold_ms.unwrap_or(u32::from(self.contended > 0.0))
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is between 0 and 1")]
    fn contended_of_million(&self) -> u32 {
        (self.contended * 1e6).round() as u32
    }
}

/// Runs the profile, to its end.
///
/// # Errors
/// When it could not be run at all, as without a cluster that answers.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut progress = Progress::new(Operation::Release);
    run_watched(options, |second, pulse, at| progress.print(second, pulse, at))
}

/// Likewise; `on_second` is called after each measured second, and may end the load.
pub(super) fn run_watched(
    options: &Options,
    on_second: impl FnMut(u32, &Pulse, Time) -> ControlFlow<()>,
) -> anyhow::Result<Report> {
    run_fleet(options, Fleet::new(&options.fleet)?, None, on_second)
}

/// Likewise, with all clients in the first cell, and with a look at the order of their grants.
pub(super) fn run_in_line(options: &Options, line: &Arc<Line>) -> anyhow::Result<Report> {
    let fleet = Fleet::new(&options.fleet)?.in_one_cell();
    let mut progress = Progress::new(fleet.counted());
    run_fleet(options, fleet, Some(Arc::clone(line)), |second, pulse, at| progress.print(second, pulse, at))
}

fn run_fleet(
    options: &Options,
    fleet: Fleet,
    line: Option<Arc<Line>>,
    on_second: impl FnMut(u32, &Pulse, Time) -> ControlFlow<()>,
) -> anyhow::Result<Report> {
    let shared = options.names * fleet.homes.cells();
    let ledger = Arc::new(Ledger::new(shared + options.fleet.clients));
    let plan = Arc::new(Plan {
        run: fleet.seed,
        ttl_ms: options.fleet.ttl_ms,
        homes: fleet.homes.clone(),
        names: options.names,
        contended_of_million: options.contended_of_million(),
        hold_ms: options.hold_ms(),
        ledger: ledger.clone(),
        line,
    });
    let make = move |clients, tally, pulse| Pairs::new(&plan, clients, tally, pulse);
    let cells = fleet.homes.cells();
    let sum = fleet.run_watched(make, on_second)?;
    Ok(Report::new("pairs", &options.fleet, sum, cells, &ledger))
}

/// What all clients of the run have in common.
#[derive(Debug)]
struct Plan {
    /// Tells the names of this run from those of any other.
    run: u64,
    homes: Homes,
    ttl_ms: u32,
    /// Shared names of each cell.
    names: u32,
    contended_of_million: u32,
    hold_ms: u32,
    ledger: Arc<Ledger>,
    /// Where the order of grants is looked at.
    line: Option<Arc<Line>>,
}

impl Plan {
    /// The shared names come first, cell by cell, then one for each client.
    fn name(&self, index: NameIndex) -> String {
        let (cell, name) = match index.0.checked_sub(self.names * self.homes.cells()) {
            None => (index.0 / self.names, format!("shared-{}", index.0 % self.names)),
            Some(client) => (self.homes.cell_of(client), format!("own-{client}")),
        };
        format!("/ls/{}/{:016x}/{name}", self.homes.namespace(cell), self.run)
    }

    fn own(&self, client: ClientIndex) -> NameIndex {
        NameIndex(self.names * self.homes.cells() + client.0)
    }

    /// One of the names that a client shares with others.
    fn shared(&self, client: ClientIndex, number: u32) -> NameIndex {
        NameIndex(self.names * self.homes.cell_of(client.0) + number)
    }
}

/// What a client is at.
#[derive(Clone, Copy, Debug)]
enum Standing {
    /// It has no session; it is due to open one.
    Outside,
    Opening {
        call: CallId,
    },
    /// It has a session and is due to acquire.
    Ready,
    Acquiring {
        call: CallId,
        name: NameIndex,
        since: Time,
        /// When it was told that it stands in line.
        queued: Option<Time>,
    },
    /// It is due to release.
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

impl Standing {
    fn call(&self) -> Option<CallId> {
        match self {
            Standing::Outside | Standing::Ready | Standing::Holding { .. } => None,
            Standing::Opening { call }
            | Standing::Acquiring { call, .. }
            | Standing::Releasing { call, .. } => Some(*call),
        }
    }

    /// Since when it waits for an answer about a lock.
    fn since(&self) -> Option<Time> {
        match self {
            Standing::Outside | Standing::Opening { .. } | Standing::Ready | Standing::Holding { .. } => None,
            Standing::Acquiring { since, .. } | Standing::Releasing { since, .. } => Some(*since),
        }
    }
}

#[derive(Debug)]
struct Client {
    index: ClientIndex,
    session: Option<SessionKey>,
    standing: Standing,
    /// When it goes on, if that is up to itself.
    due: Option<Time>,
}

/// The clients of one connection.
pub(crate) struct Pairs {
    plan: Arc<Plan>,
    clients: Vec<Client>,
    due: BTreeSet<(Time, usize)>,
    by_call: HashMap<CallId, usize>,
    by_session: HashMap<SessionKey, usize>,
    chance: Chance,
    is_closing: bool,
    tally: Rc<RefCell<Tally>>,
    pulse: Arc<Pulse>,
}

impl Pairs {
    fn new(plan: &Arc<Plan>, clients: Range<u32>, tally: Rc<RefCell<Tally>>, pulse: Arc<Pulse>) -> Pairs {
        let seed = plan.run ^ (u64::from(clients.start) << 32);
        let outside = |index| Client {
            index: ClientIndex(index),
            session: None,
            standing: Standing::Outside,
            due: Some(Time(0)),
        };
        let clients: Vec<Client> = clients.map(outside).collect();
        Pairs {
            plan: Arc::clone(plan),
            due: (0..clients.len()).map(|at| (Time(0), at)).collect(),
            clients,
            by_call: HashMap::new(),
            by_session: HashMap::new(),
            chance: Chance::new(seed),
            is_closing: false,
            tally,
            pulse,
        }
    }

    fn open(&mut self, at: usize, core: &mut ClientCore, now: Time) {
        let nonce = self.chance.nonce();
        let (session, call) = core.open_session(self.plan.ttl_ms, nonce, now);
        self.clients[at].session = Some(session);
        self.by_session.insert(session, at);
        self.by_call.insert(call, at);
        self.stand(at, Standing::Opening { call }, None);
    }

    fn acquire(&mut self, at: usize, core: &mut ClientCore, now: Time) {
        let Some(session) = self.clients[at].session else { return };
        let name = if self.chance.is_one_of_million(self.plan.contended_of_million) {
            let number = self.chance.below(self.plan.names);
            self.plan.shared(self.clients[at].index, number)
        } else {
            self.plan.own(self.clients[at].index)
        };
        let options = AcquireOptions {
            name: self.plan.name(name),
            mode: Mode::Exclusive,
            wait_ms: WAIT_MS,
            data: Vec::new(),
        };
        let call = core.acquire(session, options, now);
        self.by_call.insert(call, at);
        self.stand(at, Standing::Acquiring { call, name, since: now, queued: None }, None);
    }

    fn release(&mut self, at: usize, acquire: CallId, core: &mut ClientCore, now: Time) {
        self.give_up(at);
        let call = core.release(acquire, now);
        self.by_call.insert(call, at);
        self.stand(at, Standing::Releasing { call, since: now }, None);
    }

    fn on_finished(&mut self, at: usize, outcome: Outcome, core: &mut ClientCore, now: Time) {
        match (self.clients[at].standing, outcome) {
            (Standing::Opening { .. }, Outcome::Opened { .. }) => {
                self.pulse.sessions.fetch_add(1, Ordering::Relaxed);
                self.acquire(at, core, now);
            }
            (Standing::Opening { .. }, outcome) => {
                self.pulse.opens_failed.fetch_add(1, Ordering::Relaxed);
                self.on_error(&outcome, now);
                self.leave(at, now);
            }
            (Standing::Acquiring { call, name, since, queued }, Outcome::Granted(grant)) => {
                if let Some(line) = &self.plan.line {
                    line.on_granted(Handover {
                        token: grant.token,
                        asked: since,
                        queued: queued.unwrap_or(now),
                    });
                }
                self.on_granted(at, call, name, grant, core, now);
                self.tally.borrow_mut().on_success(Operation::Acquire, since, now, &self.pulse);
                if self.plan.hold_ms == 0 {
                    self.release(at, call, core, now);
                }
            }
            (Standing::Releasing { since, .. }, Outcome::Released) => {
                let cell = self.plan.homes.cell_of(self.clients[at].index.0);
                let mut tally = self.tally.borrow_mut();
                tally.on_success(Operation::Release, since, now, &self.pulse);
                tally.on_done(cell, 1, now, &self.pulse);
                drop(tally);
                self.acquire(at, core, now);
            }
            (Standing::Acquiring { .. } | Standing::Releasing { .. }, outcome) => {
                self.on_error(&outcome, now);
                self.rest(at, now);
            }
            (Standing::Outside | Standing::Ready | Standing::Holding { .. }, _) => {
                unreachable!("a call is on the books only while its client waits for it")
            }
        }
    }

    fn on_granted(
        &mut self,
        at: usize,
        acquire: CallId,
        name: NameIndex,
        grant: Grant,
        core: &ClientCore,
        now: Time,
    ) {
        let token = grant.token;
        // Without a deadline the hold is gone already: there is nothing to believe, but the token has been seen.
        let until = core.safe_until(acquire).unwrap_or(Time(0));
        self.plan.ledger.on_granted(name, Belief { client: self.clients[at].index, token, until }, now);
        let due = now.plus_ms(u64::from(self.plan.hold_ms));
        self.stand(at, Standing::Holding { acquire, name, token }, Some(due));
    }

    /// The session is over, without the client having closed it.
    fn on_session_ended(&mut self, session: SessionKey, now: Time) {
        let Some(at) = self.by_session.get(&session).copied() else { return };
        match self.clients[at].standing {
            Standing::Opening { .. } => {
                self.pulse.opens_failed.fetch_add(1, Ordering::Relaxed);
            }
            Standing::Outside
            | Standing::Ready
            | Standing::Acquiring { .. }
            | Standing::Holding { .. }
            | Standing::Releasing { .. } => {
                self.pulse.sessions.fetch_sub(1, Ordering::Relaxed);
                self.tally.borrow_mut().sessions_lost += 1;
            }
        }
        self.give_up(at);
        self.leave(at, now);
    }

    fn on_hold_lost(&mut self, session: SessionKey, lost: CallId, now: Time) {
        let Some(at) = self.by_session.get(&session).copied() else { return };
        if matches!(self.clients[at].standing, Standing::Holding { acquire, .. } if acquire == lost) {
            self.give_up(at);
            self.tally.borrow_mut().on_error("HOLD_LOST", "", now, &self.pulse);
            self.rest(at, now);
        }
    }

    fn on_error(&mut self, outcome: &Outcome, now: Time) {
        let (status, trouble) = failure::describe(outcome);
        self.tally.borrow_mut().on_error(status, &trouble, now, &self.pulse);
    }

    /// The client does not believe in its hold any more.
    fn give_up(&self, at: usize) {
        let client = &self.clients[at];
        if let Standing::Holding { name, token, .. } = client.standing {
            self.plan.ledger.on_given_up(name, client.index, token);
        }
    }

    /// The client has no session any more, and opens another one after a rest.
    fn leave(&mut self, at: usize, now: Time) {
        if let Some(session) = self.clients[at].session.take() {
            self.by_session.remove(&session);
        }
        let due = self.after_rest(now);
        self.stand(at, Standing::Outside, Some(due));
    }

    /// The client begins its next pair after a rest.
    fn rest(&mut self, at: usize, now: Time) {
        let due = self.after_rest(now);
        self.stand(at, Standing::Ready, Some(due));
    }

    fn after_rest(&mut self, now: Time) -> Time {
        now.plus_ms(REST_MS + u64::from(self.chance.below(10)) * REST_MS / 10)
    }

    fn stand(&mut self, at: usize, standing: Standing, due: Option<Time>) {
        let client = &mut self.clients[at];
        if let Some(old) = client.standing.call().filter(|old| standing.call() != Some(*old)) {
            self.by_call.remove(&old);
        }
        if let Some(old) = client.due {
            self.due.remove(&(old, at));
        }
        client.standing = standing;
        client.due = due;
        if let Some(due) = due {
            self.due.insert((due, at));
        }
    }
}

impl Crowd for Pairs {
    fn on_event(&mut self, event: Event, core: &mut ClientCore, now: Time) {
        if self.is_closing {
            return;
        }
        match event {
            Event::Queued { call, .. } => {
                let at = self.by_call.get(&call).copied();
                if let Some(Standing::Acquiring { queued, .. }) = at.map(|at| &mut self.clients[at].standing)
                {
                    queued.get_or_insert(now);
                }
            }
            Event::Confirmed { .. } | Event::MembersLearned { .. } => {}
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

    fn on_tick(&mut self, core: &mut ClientCore, now: Time) {
        while let Some((due, at)) = self.due.first().copied()
            && due <= now
        {
            match self.clients[at].standing {
                Standing::Outside => self.open(at, core, now),
                Standing::Ready => self.acquire(at, core, now),
                Standing::Holding { acquire, .. } => self.release(at, acquire, core, now),
                Standing::Opening { .. } | Standing::Acquiring { .. } | Standing::Releasing { .. } => {
                    unreachable!("whoever waits for an answer is not due")
                }
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.due.first().map(|(due, _)| *due)
    }

    fn close(&mut self, core: &mut ClientCore, now: Time) {
        self.is_closing = true;
        self.due.clear();
        (0..self.clients.len()).for_each(|at| self.give_up(at));
        let leaving = self
            .clients
            .iter_mut()
            .map(|client| Leaving { session: client.session.take(), since: client.standing.since() });
        leave(leaving, &mut self.tally.borrow_mut(), core, now);
    }
}

#[cfg(test)]
mod tests;
