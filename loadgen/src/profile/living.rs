//! Clients that only live: each has a session, and if that is wished a lock of its own.
//!
//! The client core beats for all sessions of a connection together, as a proxy for many clients would. The connection may break
//! once. Then its clients come back all together, with the sessions that they had, or as new processes that open new ones. A new
//! process gets its lock when the old session has expired. Invariant: a client counts as here when it has its session and its
//! lock. Deliberately absent: any other wish.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client::core::{CallId, ClientCore, Condition, Event, Outcome, SessionKey, Time};

use super::{Crowd, Outage, exclusive, failure};
use crate::chance::Chance;
use crate::fleet::Homes;
use crate::ledger::{Belief, ClientIndex, Ledger, NameIndex};
use crate::tally::{Pulse, Tally};

/// How many clients of a connection are on their way to a session and a lock at a time.
const COMING_MAX: usize = 64;
/// How long a client that was refused waits before it tries again, in ms.
const REST_MS: u64 = 100;
/// How long an acquire stands in line, in ms: longer than any session outlives its client.
const WAIT_MS: u32 = 90_000;

/// What all clients of a run have in common.
#[derive(Debug)]
pub(super) struct Plan {
    /// Tells the names of this run from those of any other.
    pub(super) run: u64,
    pub(super) homes: Homes,
    pub(super) ttl_ms: u32,
    /// Has one name for each client.
    pub(super) ledger: Arc<Ledger>,
    pub(super) has_locks: bool,
    /// When the first client comes, and the time from one client to the next, in ns.
    pub(super) arrivals: (Time, u64),
    pub(super) storm: Option<Storm>,
}

/// Every connection breaks at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Storm {
    /// So long after measuring began, in ms.
    pub(super) after_ms: u64,
    /// The connections are made again spread over this time, in ms.
    pub(super) window_ms: u32,
    /// By new processes.
    pub(super) is_restart: bool,
}

/// A client on its way.
#[derive(Clone, Copy, Debug)]
struct Coming {
    client: u32,
    session: SessionKey,
}

/// The clients of one connection.
pub(super) struct Living {
    plan: Arc<Plan>,
    chance: Chance,
    cell: u32,
    /// Who has no session.
    outside: Vec<u32>,
    /// When the next of them may come.
    due: Time,
    /// By what they wait for: the session, then the lock.
    coming: BTreeMap<CallId, Coming>,
    /// Who is here.
    here: BTreeMap<SessionKey, u32>,
    /// When the outage ends for this connection, in ns after it begins.
    away_ns: u64,
    /// When the outage was over, and how many have yet to come back.
    returned: Option<(Time, u32)>,
    is_closing: bool,
    tally: Rc<RefCell<Tally>>,
    pulse: Arc<Pulse>,
}

impl Living {
    pub(super) fn new(
        plan: &Arc<Plan>,
        clients: Range<u32>,
        tally: Rc<RefCell<Tally>>,
        pulse: Arc<Pulse>,
    ) -> Living {
        let mut chance = Chance::new(plan.run ^ (u64::from(clients.start) << 32));
        let window_ms = plan.storm.map_or(0, |storm| storm.window_ms);
        Living {
            plan: Arc::clone(plan),
            away_ns: u64::from(chance.below(window_ms.max(1))) * 1_000_000,
            chance,
            cell: plan.homes.cell_of(clients.start),
            due: plan.arrivals.0.plus_ns(plan.arrivals.1 * u64::from(clients.start)),
            outside: clients.rev().collect(),
            coming: BTreeMap::new(),
            here: BTreeMap::new(),
            returned: None,
            is_closing: false,
            tally,
            pulse,
        }
    }

    /// Lets clients come, a few at a time, so that a cell is not asked for thousands at once.
    fn let_in(&mut self, core: &mut ClientCore, now: Time) {
        while self.coming.len() < COMING_MAX
            && self.due <= now
            && let Some(client) = self.outside.pop()
        {
            let (session, call) = core.open_session(self.plan.ttl_ms, self.chance.nonce(), now);
            self.coming.insert(call, Coming { client, session });
        }
    }

    fn acquire(&mut self, coming: Coming, core: &mut ClientCore, now: Time) {
        let home = self.plan.homes.namespace(self.cell);
        let name = format!("/ls/{home}/{:016x}/{}", self.plan.run, coming.client);
        let call = core.acquire(coming.session, exclusive(name, WAIT_MS), now);
        self.coming.insert(call, coming);
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut ClientCore, now: Time) {
        let Some(coming) = self.coming.remove(&call) else { return };
        if let Outcome::Granted(grant) = outcome {
            // A new process is another holder: the lease of the old process must have run out.
            let is_new = self.returned.is_some() && self.plan.storm.is_some_and(|storm| storm.is_restart);
            let client = ClientIndex(2 * coming.client + u32::from(is_new));
            let belief = Belief { client, token: grant.token, until: core.safe_until(call).unwrap_or(now) };
            self.plan.ledger.on_granted(NameIndex(coming.client), belief, now);
        }
        match outcome {
            Outcome::Opened { .. } if self.plan.has_locks => self.acquire(coming, core, now),
            Outcome::Opened { .. } | Outcome::Granted(_) => {
                self.here.insert(coming.session, coming.client);
                self.pulse.sessions.fetch_add(1, Ordering::Relaxed);
                if self.plan.storm.is_some_and(|storm| storm.is_restart) {
                    self.on_back(1, now);
                }
            }
            _ => {
                let (status, trouble) = failure::describe(outcome);
                self.tally.borrow_mut().on_error(status, &trouble, now, &self.pulse);
                core.close_session(coming.session, now);
                self.outside.push(coming.client);
                self.due = now.plus_ms(REST_MS);
            }
        }
        self.let_in(core, now);
    }

    /// So many clients have again what they had before the outage.
    fn on_back(&mut self, clients: u32, now: Time) {
        if let Some((since, missing)) = &mut self.returned {
            let clients = clients.min(*missing);
            *missing -= clients;
            if clients > 0 {
                self.tally.borrow_mut().on_return(clients, *since, now, &self.pulse);
            }
        }
    }

    /// Who is here or on the way is gone, and has to begin anew if that is for the client to do.
    fn on_gone(&mut self, session: SessionKey) {
        if let Some(client) = self.here.remove(&session) {
            self.pulse.sessions.fetch_sub(1, Ordering::Relaxed);
            self.tally.borrow_mut().sessions_lost += 1;
            self.outside.push(client);
        }
    }
}

impl Crowd for Living {
    fn on_event(&mut self, event: Event, core: &mut ClientCore, now: Time) {
        if self.is_closing {
            return;
        }
        match event {
            Event::Confirmed { sessions, since } => {
                self.tally.borrow_mut().on_beat(sessions, since, now, &self.pulse);
                self.tally.borrow_mut().on_done(self.cell, sessions, now, &self.pulse);
                if self.plan.storm.is_some_and(|storm| !storm.is_restart) {
                    self.on_back(sessions, now);
                }
            }
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::SessionChanged { session, condition: Condition::Ended(_) } => {
                self.on_gone(session);
                self.let_in(core, now);
            }
            Event::HoldLost { .. } => {
                self.tally.borrow_mut().on_error("HOLD_LOST", "", now, &self.pulse);
            }
            Event::SessionChanged { .. } | Event::Queued { .. } | Event::MembersLearned { .. } => {}
        }
    }

    fn on_tick(&mut self, core: &mut ClientCore, now: Time) {
        if !self.is_closing {
            self.let_in(core, now);
        }
    }

    fn deadline(&self) -> Option<Time> {
        (!self.is_closing && !self.outside.is_empty() && self.coming.len() < COMING_MAX).then_some(self.due)
    }

    fn outage(&self) -> Option<Outage> {
        let Storm { after_ms, is_restart, .. } = self.plan.storm?;
        let began = Some(self.pulse.began()).filter(|began| *began != Time::NEVER)?;
        let from = began.plus_ms(after_ms);
        Some(Outage { from, until: from.plus_ns(self.away_ns), is_restart })
    }

    fn on_return(&mut self, core: &mut ClientCore, now: Time) {
        self.returned = Some((now, u32::try_from(self.here.len()).expect("a connection has few clients")));
        if self.plan.storm.is_some_and(|storm| storm.is_restart) {
            self.pulse.sessions.fetch_sub(self.here.len() as u64, Ordering::Relaxed);
            self.outside.extend(std::mem::take(&mut self.here).into_values());
            self.outside.extend(std::mem::take(&mut self.coming).into_values().map(|coming| coming.client));
            self.let_in(core, now);
        }
    }

    fn close(&mut self, core: &mut ClientCore, now: Time) {
        self.is_closing = true;
        for session in self.here.keys().chain(self.coming.values().map(|coming| &coming.session)) {
            core.close_session(*session, now);
        }
    }
}
