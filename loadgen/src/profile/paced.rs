//! An open-loop workload with fixed rates of uncontended pairs (acquire and release) and reads.
//!
//! Latency is measured from the scheduled time, even if all clients were busy, which avoids coordinated
//! omission. Every scheduled pair is either started or counted as dropped.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client::core::{CallId, ClientCore, Condition, Event, Outcome, Query, SessionKey, Time};
use lockstep_wire::Nonce;
use lockstep_wire::rng::Rng;

use super::{Workload, exclusive, failure};
use crate::fleet::Routes;
use crate::ledger::{ClientIndex, Lease, Ledger, NameIndex};
use crate::tally::{Monitor, Tally};
use crate::timeline::Operation;

/// Acquire timeout. The locks are uncontended.
const WAIT_MS: u32 = 10_000;
/// Maximum number of concurrent session opens per connection.
const OPENING_MAX: usize = 64;

/// Parameters shared by all clients of a run.
#[derive(Debug)]
pub(super) struct Plan {
    /// Makes lock names unique to this run.
    pub(super) run_id: u64,
    pub(super) routes: Routes,
    pub(super) ttl_ms: u32,
    /// One entry per client.
    pub(super) ledger: Arc<Ledger>,
    /// In order. The last phase lasts until the run ends.
    pub(super) phases: Vec<Phase>,
    /// Reads per second per connection.
    pub(super) reads: f64,
    /// A pair is dropped if no client becomes free within this time.
    pub(super) backlog_timeout_ms: u64,
}

/// A period with a constant rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Phase {
    /// End time, relative to the start of the measurement.
    pub(super) until_ms: u64,
    /// Pairs per second per connection.
    pub(super) pairs: f64,
}

#[derive(Clone, Copy, Debug)]
enum PendingCall {
    Open,
    /// Carries the pair's scheduled time.
    Acquire(Time),
    Release(Time),
}

/// The clients of one connection.
pub(super) struct Paced {
    plan: Arc<Plan>,
    rng: Rng,
    name_prefix: String,
    cell: u32,
    /// Clients without a session.
    unopened: Vec<u32>,
    opening: usize,
    /// Clients without a pending call.
    free: Vec<(u32, SessionKey)>,
    calls: BTreeMap<CallId, (u32, SessionKey, PendingCall)>,
    /// Scheduled times of pending reads.
    reads: BTreeMap<CallId, Time>,
    /// Scheduled times of pairs that are waiting for a free client.
    backlog: VecDeque<Time>,
    /// When the next pair and the next read are due. `None` until the measurement starts.
    next: Option<(Time, Time)>,
    is_closing: bool,
    tally: Rc<RefCell<Tally>>,
    monitor: Arc<Monitor>,
}

impl Paced {
    pub(super) fn new(
        plan: &Arc<Plan>,
        clients: Range<u32>,
        tally: Rc<RefCell<Tally>>,
        monitor: Arc<Monitor>,
    ) -> Paced {
        let cell = plan.routes.cell_of(clients.start);
        Paced {
            plan: Arc::clone(plan),
            rng: Rng::new(plan.run_id ^ (u64::from(clients.start) << 32)),
            name_prefix: format!("/ls/{}/{:016x}", plan.routes.namespace(cell), plan.run_id),
            cell,
            unopened: clients.rev().collect(),
            opening: 0,
            free: Vec::new(),
            calls: BTreeMap::new(),
            reads: BTreeMap::new(),
            backlog: VecDeque::new(),
            next: None,
            is_closing: false,
            tally,
            monitor,
        }
    }

    /// Draws the next arrival time of a Poisson process.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "positive and small")]
    fn next_arrival(&mut self, at: Time, per_second: f64) -> Time {
        if per_second <= 0.0 {
            return Time::NEVER;
        }
        let uniform = (f64::from(self.rng.below_u32(1 << 24)) + 0.5) / f64::from(1 << 24);
        at.plus_ns((-uniform.ln() * 1e9 / per_second) as u64)
    }

    fn pairs_at(&self, at: Time) -> f64 {
        let elapsed_ms = at.ms_since(self.monitor.started_at());
        let phase = self.plan.phases.iter().find(|phase| elapsed_ms < phase.until_ms);
        phase.or(self.plan.phases.last()).map_or(0.0, |phase| phase.pairs)
    }

    fn open(&mut self, core: &mut ClientCore, now: Time) {
        while self.opening < OPENING_MAX
            && let Some(client) = self.unopened.pop()
        {
            let (session, call) = core.open_session(self.plan.ttl_ms, Nonce(self.rng.bytes_16()), now);
            self.calls.insert(call, (client, session, PendingCall::Open));
            self.opening += 1;
        }
    }

    fn advance(&mut self, core: &mut ClientCore, now: Time) {
        self.open(core, now);
        if self.next.is_none() && self.monitor.is_measuring(now) {
            let started_at = self.monitor.started_at();
            let pairs = self.pairs_at(started_at);
            self.next =
                Some((self.next_arrival(started_at, pairs), self.next_arrival(started_at, self.plan.reads)));
        }
        while let Some((due, read)) = self.next.filter(|(due, read)| (*due).min(*read) <= now) {
            if read <= due {
                self.next = Some((due, self.next_arrival(read, self.plan.reads)));
                self.send_read(read, core, now);
                continue;
            }
            if !self.free.is_empty() && self.backlog.is_empty() {
                self.tally.borrow_mut().on_sent(due, now, &self.monitor);
            }
            self.backlog.push_back(due);
            let pairs = self.pairs_at(due);
            self.next = Some((self.next_arrival(due, pairs), read));
            self.dispatch_backlog(core, now);
        }
    }

    /// Reads the lock of a random client.
    fn send_read(&mut self, due: Time, core: &mut ClientCore, now: Time) {
        let clients = u32::try_from(self.free.len().max(1)).expect("a connection has few clients");
        let client = self.free.get(self.rng.below_u32(clients) as usize).map_or(0, |(client, _)| *client);
        let name = format!("{}/{client}", self.name_prefix);
        self.reads.insert(core.query(Query::Lock { name }, now), due);
    }

    /// Assigns the oldest backlog entries to free clients.
    fn dispatch_backlog(&mut self, core: &mut ClientCore, now: Time) {
        while self.backlog.front().is_some_and(|due| now.ms_since(*due) > self.plan.backlog_timeout_ms) {
            self.backlog.pop_front();
            self.tally.borrow_mut().on_error("DROPPED", "no client was free in time", now, &self.monitor);
        }
        while !self.backlog.is_empty()
            && let Some((client, session)) = self.free.pop()
            && let Some(due) = self.backlog.pop_front()
        {
            let call =
                core.acquire(session, exclusive(format!("{}/{client}", self.name_prefix), WAIT_MS), now);
            self.calls.insert(call, (client, session, PendingCall::Acquire(due)));
        }
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut ClientCore, now: Time) {
        if let Some(due) = self.reads.remove(&call) {
            let mut tally = self.tally.borrow_mut();
            return match outcome {
                Outcome::Lock(_) => tally.on_success(Operation::Read, due, now, &self.monitor),
                _ => {
                    let (status, detail) = failure::describe(outcome);
                    tally.on_error(status, &detail, now, &self.monitor);
                }
            };
        }
        let Some((client, session, pending)) = self.calls.remove(&call) else { return };
        if matches!(pending, PendingCall::Open) {
            self.opening -= 1;
        }
        match (pending, outcome) {
            (PendingCall::Open, Outcome::Opened { .. }) => {
                self.monitor.sessions.fetch_add(1, Ordering::Relaxed);
                self.free.push((client, session));
            }
            (PendingCall::Acquire(due), Outcome::Granted(grant)) => {
                // The client releases the lock at once.
                let lease = Lease { client: ClientIndex(client), token: grant.token, until: now };
                self.plan.ledger.on_granted(NameIndex(client), lease, now);
                self.tally.borrow_mut().on_success(Operation::Acquire, due, now, &self.monitor);
                let release = core.release(call, now);
                self.calls.insert(release, (client, session, PendingCall::Release(now)));
            }
            (PendingCall::Release(since), Outcome::Released) => {
                let mut tally = self.tally.borrow_mut();
                tally.on_success(Operation::Release, since, now, &self.monitor);
                tally.on_done(self.cell, 1, now, &self.monitor);
                self.free.push((client, session));
            }
            (pending, outcome) => {
                let (status, detail) = failure::describe(outcome);
                self.tally.borrow_mut().on_error(status, &detail, now, &self.monitor);
                match pending {
                    PendingCall::Open => self.unopened.push(client),
                    PendingCall::Acquire(_) | PendingCall::Release(_) => self.free.push((client, session)),
                }
            }
        }
        self.open(core, now);
        self.dispatch_backlog(core, now);
    }

    /// Counts a lost session and queues its client to reopen.
    fn on_session_lost(&mut self, lost: SessionKey) {
        let free = self.free.iter().position(|(_, session)| *session == lost);
        // A session that never opened was never counted. `on_finished` handles its failed open.
        let mut opened = self.calls.iter().filter(|(_, (.., pending))| !matches!(pending, PendingCall::Open));
        let busy = opened.find(|(_, (_, session, _))| *session == lost).map(|(call, _)| *call);
        let client = match free {
            Some(at) => Some(self.free.swap_remove(at).0),
            None => busy.and_then(|call| self.calls.remove(&call)).map(|(client, ..)| client),
        };
        if let Some(client) = client {
            self.monitor.sessions.fetch_sub(1, Ordering::Relaxed);
            self.tally.borrow_mut().sessions_lost += 1;
            self.unopened.push(client);
        }
    }
}

impl Workload for Paced {
    fn on_event(&mut self, event: Event, core: &mut ClientCore, now: Time) {
        if self.is_closing {
            return;
        }
        match event {
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::SessionChanged { session, condition: Condition::Ended(_) } => {
                self.on_session_lost(session)
            }
            Event::Confirmed { sessions, sent_at } => {
                self.tally.borrow_mut().on_keep_alive(sessions, sent_at, now, &self.monitor);
            }
            Event::SessionChanged { .. }
            | Event::Queued { .. }
            | Event::MembersLearned { .. }
            | Event::HoldLost { .. } => {}
        }
    }

    fn on_tick(&mut self, core: &mut ClientCore, now: Time) {
        if !self.is_closing {
            self.advance(core, now);
        }
    }

    fn deadline(&self) -> Option<Time> {
        let begin = Some(self.monitor.started_at()).filter(|started_at| *started_at != Time::NEVER);
        let unopened = (!self.unopened.is_empty() && self.opening < OPENING_MAX).then_some(Time(0));
        unopened.or(self.next.map(|(due, read)| due.min(read))).or(begin).filter(|_| !self.is_closing)
    }

    fn close(&mut self, core: &mut ClientCore, now: Time) {
        self.is_closing = true;
        if let Some(due) = self.backlog.front() {
            let mut tally = self.tally.borrow_mut();
            tally.pending_ms_max = tally.pending_ms_max.max(now.ms_since(*due));
        }
        let busy = self.calls.values().map(|(_, session, _)| session);
        for session in self.free.iter().map(|(_, session)| session).chain(busy) {
            core.close_session(*session, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::core::ClientConfig;
    use lockstep_wire::CellId;

    use super::*;

    #[test]
    fn session_that_never_opened_is_not_counted_as_lost() {
        let plan = Arc::new(Plan {
            run_id: 7,
            routes: Routes::new("load", 1, 16),
            ttl_ms: 10_000,
            ledger: Arc::new(Ledger::new(1)),
            phases: Vec::new(),
            reads: 0.0,
            backlog_timeout_ms: 0,
        });
        let monitor = Arc::new(Monitor::new(Operation::Release));
        let mut paced = Paced::new(&plan, 0..1, Rc::new(RefCell::new(Tally::new())), monitor);
        let config = ClientConfig::new(CellId(0), vec!["127.0.0.1:1".to_owned()], "test", 7);
        paced.open(&mut ClientCore::new(config, Time(0)), Time(0));
        let (_, session, _) = *paced.calls.values().next().expect("an open is pending");
        paced.on_session_lost(session);
        assert_eq!(paced.monitor.sessions.load(Ordering::Relaxed), 0);
        assert_eq!(paced.tally.borrow().sessions_lost, 0);
    }
}
