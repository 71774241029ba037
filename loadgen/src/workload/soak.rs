//! A workload of long-lived locks plus millions of uncontended writes.
//!
//! Each client first acquires its share of the long-lived locks. It then acquires and releases short-lived
//! locks, alternating between a reused name, whose token must increase, and a fresh name. At the write or
//! time limit it releases the long-lived locks, all of which it must still hold.
//!
//! A client has at most one request in flight. The first failed call ends the run.

pub(crate) mod plan;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client::core::{CallId, ClientCore, Condition, Event, Outcome, SessionKey, Time};
use lockstep_wire::FencingToken;

use self::plan::Plan;
use super::group::Connection;
use super::{Workload, exclusive, failure};
use crate::measure::timeline::Operation;

/// Acquire timeout. The locks are uncontended.
const WAIT_MS: u32 = 10_000;
/// The kind of error that reports a safety violation.
pub(crate) const TOKEN_NOT_GREATER: &str = "TOKEN_NOT_GREATER";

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
pub(super) struct Soak {
    connection: Connection,
    plan: Arc<Plan>,
    clients: Vec<Client>,
    by_call: HashMap<CallId, usize>,
    /// Open sessions only.
    by_session: HashMap<SessionKey, usize>,
    /// Whether some clients need a session.
    must_open: bool,
    is_closing: bool,
}

impl Soak {
    pub(super) fn new(connection: Connection, plan: Arc<Plan>) -> Soak {
        let new_client = |number| Client {
            number,
            session: None,
            state: State::NoSession,
            long_lived: Vec::new(),
            pairs: 0,
            tokens: vec![FencingToken::default(); plan.names_per_client as usize],
        };
        Soak {
            clients: connection.clients.clone().map(new_client).collect(),
            connection,
            plan,
            by_call: HashMap::new(),
            by_session: HashMap::new(),
            must_open: true,
            is_closing: false,
        }
    }

    fn open(&mut self, at: usize, core: &mut ClientCore, now: Time) {
        let (session, call) = self.connection.open_session(core, now);
        self.clients[at].session = Some(session);
        self.clients[at].state = State::Opening;
        self.by_call.insert(call, at);
    }

    /// Issues the client's next request.
    fn advance(&mut self, at: usize, core: &mut ClientCore, now: Time) {
        let plan = &self.plan;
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
            let name = self.connection.lock_name(format_args!("long-lived-{number}-{held}"));
            return self.acquire(at, name, true, core, now);
        }
        let name = plan.short_lived_name(&self.connection, number, client.pairs);
        client.pairs += 1;
        self.acquire(at, name, false, core, now);
    }

    fn acquire(&mut self, at: usize, name: String, is_long_lived: bool, core: &mut ClientCore, now: Time) {
        let Some(session) = self.clients[at].session else { return };
        let call = core.acquire(session, exclusive(name, WAIT_MS), now);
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
                self.connection.recorder.on_session_opened();
                self.advance(at, core, now);
            }
            (State::Acquiring { is_long_lived, since }, Outcome::Granted(grant)) => {
                self.on_write(Operation::Acquire, since, now);
                if is_long_lived {
                    self.clients[at].long_lived.push(call);
                    self.plan.counters.held.fetch_add(1, Ordering::Relaxed);
                    self.advance(at, core, now);
                } else if let Err(detail) = self.check_token(at, grant.token) {
                    self.fail(at, TOKEN_NOT_GREATER, &detail, now);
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
                    self.connection.recorder.on_open_failed();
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
            let name = self.plan.short_lived_name(&self.connection, client.number, pair);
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
        self.connection.recorder.on_success(operation, since, now);
    }

    fn fail(&mut self, at: usize, status: &'static str, detail: &str, now: Time) {
        self.clients[at].state = State::Stopped;
        self.plan.counters.failures.fetch_add(1, Ordering::Relaxed);
        self.connection.recorder.on_error(status, detail, now);
    }

    /// Handles a session that ended without being closed.
    fn on_session_ended(&mut self, session: SessionKey, reason: &str, now: Time) {
        let Some(at) = self.by_session.remove(&session) else { return };
        self.clients[at].session = None;
        self.connection.recorder.on_session_lost();
        self.fail(at, "SESSION_ENDED", reason, now);
    }
}

impl Workload for Soak {
    fn on_moved(&mut self, core: &mut ClientCore, now: Time) {
        self.connection.recorder.on_sessions_dropped(self.by_session.len());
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
        for client in &mut self.clients {
            if let State::Acquiring { since, .. } | State::Releasing { since, .. } = client.state {
                self.connection.recorder.on_pending(since, now);
            }
            if let Some(session) = client.session.take() {
                core.close_session(session, now);
            }
        }
    }
}

#[cfg(test)]
mod tests;
