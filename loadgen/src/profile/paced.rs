//! Clients that work at a given pace: so many pairs (an acquire and its release) and reads a second, whatever the cluster makes of it.
//!
//! The loop is open: a pair begins when it is due, and its latency counts from then, also when all clients were busy. So a stall is not
//! left out. Invariant: what is due is begun, or counted as given up. Deliberately absent: contention; `pairs` has that.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client::core::{CallId, ClientCore, Condition, Event, Outcome, Question, SessionKey, Time};

use super::{Crowd, exclusive, failure};
use crate::chance::Chance;
use crate::fleet::Homes;
use crate::ledger::{Belief, ClientIndex, Ledger, NameIndex};
use crate::tally::{Pulse, Tally};
use crate::timeline::Operation;

/// How long an acquire stands in line, in ms; nobody else wants the lock.
const WAIT_MS: u32 = 10_000;
/// How many clients of a connection open their sessions at a time.
const OPENING_MAX: usize = 64;

/// What all clients of a run have in common.
#[derive(Debug)]
pub(super) struct Plan {
    /// Tells the names of this run from those of any other.
    pub(super) run: u64,
    pub(super) homes: Homes,
    pub(super) ttl_ms: u32,
    /// Has one name for each client.
    pub(super) ledger: Arc<Ledger>,
    /// One after the other; the last one lasts to the end.
    pub(super) phases: Vec<Phase>,
    /// Questions of each connection about its locks, each second.
    pub(super) reads: f64,
    /// A pair that no client could begin for so long is given up, in ms.
    pub(super) patience_ms: u64,
}

/// A time with the same pace.
#[derive(Clone, Copy, Debug)]
pub(super) struct Phase {
    /// When it ends, in ms since measuring began.
    pub(super) until_ms: u64,
    /// Pairs of each connection, each second.
    pub(super) pairs: f64,
}

/// What a call is for.
#[derive(Clone, Copy, Debug)]
enum Errand {
    Open,
    /// The pair was due then.
    Acquire(Time),
    Release(Time),
}

/// The clients of one connection.
pub(super) struct Paced {
    plan: Arc<Plan>,
    chance: Chance,
    /// Where the names of the clients begin, without their numbers.
    names: String,
    cell: u32,
    /// Who has no session.
    outside: Vec<u32>,
    opening: usize,
    /// Who has nothing to do.
    free: Vec<(u32, SessionKey)>,
    calls: BTreeMap<CallId, (u32, SessionKey, Errand)>,
    /// When each question that has no answer yet was due.
    reads: BTreeMap<CallId, Time>,
    /// Pairs that are due and wait for a client.
    waiting: VecDeque<Time>,
    /// When the next pair and the next question are due; unknown until measuring begins.
    next: Option<(Time, Time)>,
    is_closing: bool,
    tally: Rc<RefCell<Tally>>,
    pulse: Arc<Pulse>,
}

impl Paced {
    pub(super) fn new(
        plan: &Arc<Plan>,
        clients: Range<u32>,
        tally: Rc<RefCell<Tally>>,
        pulse: Arc<Pulse>,
    ) -> Paced {
        let cell = plan.homes.cell_of(clients.start);
        Paced {
            plan: Arc::clone(plan),
            chance: Chance::new(plan.run ^ (u64::from(clients.start) << 32)),
            names: format!("/ls/{}/{:016x}", plan.homes.namespace(cell), plan.run),
            cell,
            outside: clients.rev().collect(),
            opening: 0,
            free: Vec::new(),
            calls: BTreeMap::new(),
            reads: BTreeMap::new(),
            waiting: VecDeque::new(),
            next: None,
            is_closing: false,
            tally,
            pulse,
        }
    }

    /// When the next one comes, of so many a second: by chance, as from many clients that know nothing of each other.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is positive and short")]
    fn after(&mut self, at: Time, each_second: f64) -> Time {
        if each_second <= 0.0 {
            return Time::NEVER;
        }
        let part = (f64::from(self.chance.below(1 << 24)) + 0.5) / f64::from(1 << 24);
        at.plus_ns((-part.ln() * 1e9 / each_second) as u64)
    }

    fn pairs_at(&self, at: Time) -> f64 {
        let elapsed_ms = at.ms_since(self.pulse.began());
        let phase = self.plan.phases.iter().find(|phase| elapsed_ms < phase.until_ms);
        phase.or(self.plan.phases.last()).map_or(0.0, |phase| phase.pairs)
    }

    fn open(&mut self, core: &mut ClientCore, now: Time) {
        while self.opening < OPENING_MAX
            && let Some(client) = self.outside.pop()
        {
            let (session, call) = core.open_session(self.plan.ttl_ms, self.chance.nonce(), now);
            self.calls.insert(call, (client, session, Errand::Open));
            self.opening += 1;
        }
    }

    fn go_on(&mut self, core: &mut ClientCore, now: Time) {
        self.open(core, now);
        if self.next.is_none() && self.pulse.is_measuring(now) {
            let began = self.pulse.began();
            let pairs = self.pairs_at(began);
            self.next = Some((self.after(began, pairs), self.after(began, self.plan.reads)));
        }
        while let Some((due, read)) = self.next.filter(|(due, read)| (*due).min(*read) <= now) {
            if read <= due {
                self.next = Some((due, self.after(read, self.plan.reads)));
                self.ask(read, core, now);
                continue;
            }
            if !self.free.is_empty() && self.waiting.is_empty() {
                self.tally.borrow_mut().on_sent(due, now, &self.pulse);
            }
            self.waiting.push_back(due);
            let pairs = self.pairs_at(due);
            self.next = Some((self.after(due, pairs), read));
            self.serve(core, now);
        }
    }

    /// Asks who holds a lock of one of the clients.
    fn ask(&mut self, due: Time, core: &mut ClientCore, now: Time) {
        let clients = u32::try_from(self.free.len().max(1)).expect("a connection has few clients");
        let client = self.free.get(self.chance.below(clients) as usize).map_or(0, |(client, _)| *client);
        let name = format!("{}/{client}", self.names);
        self.reads.insert(core.ask(Question::Lock { name }, now), due);
    }

    /// Whoever is free begins with what has waited longest.
    fn serve(&mut self, core: &mut ClientCore, now: Time) {
        while self.waiting.front().is_some_and(|due| now.ms_since(*due) > self.plan.patience_ms) {
            self.waiting.pop_front();
            self.tally.borrow_mut().on_error("GIVEN_UP", "no client was free in time", now, &self.pulse);
        }
        while !self.waiting.is_empty()
            && let Some((client, session)) = self.free.pop()
            && let Some(due) = self.waiting.pop_front()
        {
            let call = core.acquire(session, exclusive(format!("{}/{client}", self.names), WAIT_MS), now);
            self.calls.insert(call, (client, session, Errand::Acquire(due)));
        }
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut ClientCore, now: Time) {
        if let Some(due) = self.reads.remove(&call) {
            let mut tally = self.tally.borrow_mut();
            return match outcome {
                Outcome::Lock(_) => tally.on_success(Operation::Read, due, now, &self.pulse),
                _ => {
                    let (status, trouble) = failure::describe(outcome);
                    tally.on_error(status, &trouble, now, &self.pulse);
                }
            };
        }
        let Some((client, session, errand)) = self.calls.remove(&call) else { return };
        if matches!(errand, Errand::Open) {
            self.opening -= 1;
        }
        match (errand, outcome) {
            (Errand::Open, Outcome::Opened { .. }) => {
                self.pulse.sessions.fetch_add(1, Ordering::Relaxed);
                self.free.push((client, session));
            }
            (Errand::Acquire(due), Outcome::Granted(grant)) => {
                // The client releases the lock at once.
                let belief = Belief { client: ClientIndex(client), token: grant.token, until: now };
                self.plan.ledger.on_granted(NameIndex(client), belief, now);
                self.tally.borrow_mut().on_success(Operation::Acquire, due, now, &self.pulse);
                let release = core.release(call, now);
                self.calls.insert(release, (client, session, Errand::Release(now)));
            }
            (Errand::Release(since), Outcome::Released) => {
                let mut tally = self.tally.borrow_mut();
                tally.on_success(Operation::Release, since, now, &self.pulse);
                tally.on_done(self.cell, 1, now, &self.pulse);
                self.free.push((client, session));
            }
            (errand, outcome) => {
                let (status, trouble) = failure::describe(outcome);
                self.tally.borrow_mut().on_error(status, &trouble, now, &self.pulse);
                match errand {
                    Errand::Open => self.outside.push(client),
                    Errand::Acquire(_) | Errand::Release(_) => self.free.push((client, session)),
                }
            }
        }
        self.open(core, now);
        self.serve(core, now);
    }

    /// The session is over without having been closed: its client opens another one.
    fn on_gone(&mut self, gone: SessionKey) {
        let free = self.free.iter().position(|(_, session)| *session == gone);
        let busy = || self.calls.iter().find(|(_, (_, session, _))| *session == gone).map(|(call, _)| *call);
        let client = match free {
            Some(at) => Some(self.free.swap_remove(at).0),
            None => busy().and_then(|call| self.calls.remove(&call)).map(|(client, _, errand)| {
                self.opening -= usize::from(matches!(errand, Errand::Open));
                client
            }),
        };
        if let Some(client) = client {
            self.pulse.sessions.fetch_sub(1, Ordering::Relaxed);
            self.tally.borrow_mut().sessions_lost += 1;
            self.outside.push(client);
        }
    }
}

impl Crowd for Paced {
    fn on_event(&mut self, event: Event, core: &mut ClientCore, now: Time) {
        if self.is_closing {
            return;
        }
        match event {
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::SessionChanged { session, condition: Condition::Ended(_) } => self.on_gone(session),
            Event::Confirmed { sessions, since } => {
                self.tally.borrow_mut().on_beat(sessions, since, now, &self.pulse);
            }
            Event::SessionChanged { .. }
            | Event::Queued { .. }
            | Event::MembersLearned { .. }
            | Event::HoldLost { .. } => {}
        }
    }

    fn on_tick(&mut self, core: &mut ClientCore, now: Time) {
        if !self.is_closing {
            self.go_on(core, now);
        }
    }

    fn deadline(&self) -> Option<Time> {
        let begin = Some(self.pulse.began()).filter(|began| *began != Time::NEVER);
        let outside = (!self.outside.is_empty() && self.opening < OPENING_MAX).then_some(Time(0));
        outside.or(self.next.map(|(due, read)| due.min(read))).or(begin).filter(|_| !self.is_closing)
    }

    fn close(&mut self, core: &mut ClientCore, now: Time) {
        self.is_closing = true;
        if let Some(due) = self.waiting.front() {
            let mut tally = self.tally.borrow_mut();
            tally.unanswered_ms_max = tally.unanswered_ms_max.max(now.ms_since(*due));
        }
        let busy = self.calls.values().map(|(_, session, _)| session);
        for session in self.free.iter().map(|(_, session)| session).chain(busy) {
            core.close_session(*session, now);
        }
    }
}
