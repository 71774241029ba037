//! A closed-loop workload: each client acquires and releases a lock, over and over.
//!
//! Every client has its own session and lock. A configurable fraction of acquires goes to contended locks
//! instead. A client has at most one request in flight, and backs off after a failure.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use lockstep_client::core::{CallId, Condition, Event, Outcome, SessionKey, Time};
use lockstep_wire::FencingToken;
use lockstep_wire::reply::Grant;

use super::group::Connection;
use super::{Sessions, Workload, exclusive};
use crate::measure::fifo::{FifoChecker, Handoff};
use crate::measure::ledger::{ClientIndex, Lease, NameIndex};
use crate::measure::timeline::Operation;

/// Acquire timeout.
const WAIT_MS: u32 = 10_000;
/// Delay after a failure, plus up to 100% jitter.
const BACKOFF_MS: u64 = 10;

/// Which locks the clients use, and how. By default, each uses only its own and releases it at once.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mix {
    /// Contended locks per cell.
    pub(crate) names: u32,
    /// Acquires per million that use a contended lock.
    pub(crate) contended_ppm: u32,
    pub(crate) hold_ms: u32,
    pub(crate) fifo_checker: Option<Arc<FifoChecker>>,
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
pub(super) struct Pairs {
    connection: Connection,
    mix: Mix,
    clients: Vec<Client>,
    due: BTreeSet<(Time, usize)>,
    by_call: HashMap<CallId, usize>,
    by_session: HashMap<SessionKey, usize>,
    is_closing: bool,
}

impl Pairs {
    pub(super) fn new(connection: Connection, mix: Mix) -> Pairs {
        let new_client = |index| Client {
            index: ClientIndex(index),
            session: None,
            state: State::NoSession,
            due: Some(Time(0)),
        };
        let clients: Vec<Client> = connection.clients.clone().map(new_client).collect();
        Pairs {
            connection,
            mix,
            due: (0..clients.len()).map(|at| (Time(0), at)).collect(),
            clients,
            by_call: HashMap::new(),
            by_session: HashMap::new(),
            is_closing: false,
        }
    }

    fn open(&mut self, at: usize, core: &mut impl Sessions, now: Time) {
        let (session, call) = self.connection.open_session(core, now);
        self.clients[at].session = Some(session);
        self.by_session.insert(session, at);
        self.by_call.insert(call, at);
        self.set_state(at, State::Opening { call }, None);
    }

    /// Chooses the next lock. In the ledger, the clients' own locks come first, then the contended ones by cell.
    fn choose(&mut self, client: ClientIndex) -> (NameIndex, String) {
        let connection = &mut self.connection;
        if !connection.rng.bool_ppm(self.mix.contended_ppm) {
            return (NameIndex(client.0), connection.lock_name(format_args!("own-{}", client.0)));
        }
        let number = connection.rng.below_u32(self.mix.names);
        let first = connection.group.clients + self.mix.names * u32::from(connection.cell());
        (NameIndex(first + number), connection.lock_name(format_args!("shared-{number}")))
    }

    fn acquire(&mut self, at: usize, core: &mut impl Sessions, now: Time) {
        let Some(session) = self.clients[at].session else { return };
        let (name, text) = self.choose(self.clients[at].index);
        let call = core.acquire(session, exclusive(text, WAIT_MS), now);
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
                self.connection.recorder.on_session_opened();
                self.acquire(at, core, now);
            }
            (State::Opening { .. }, outcome) => {
                self.connection.recorder.on_open_failed();
                self.connection.on_failed(&outcome, now);
                self.schedule_reopen(at, now);
            }
            (State::Acquiring { call, name, since, queued }, Outcome::Granted(grant)) => {
                if let Some(fifo_checker) = &self.mix.fifo_checker {
                    fifo_checker.on_granted(Handoff {
                        token: grant.token,
                        requested: since,
                        queued: queued.unwrap_or(now),
                    });
                }
                self.on_granted(at, call, name, grant, core, now);
                self.connection.recorder.on_success(Operation::Acquire, since, now);
                if self.mix.hold_ms == 0 {
                    self.release(at, call, core, now);
                }
            }
            (State::Releasing { since, .. }, Outcome::Released) => {
                self.connection.recorder.on_success(Operation::Release, since, now);
                self.acquire(at, core, now);
            }
            (State::Acquiring { .. } | State::Releasing { .. }, outcome) => {
                self.connection.on_failed(&outcome, now);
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
        self.connection.group.ledger.on_granted(
            name,
            Lease { client: self.clients[at].index, token, until },
            now,
        );
        let due = now.plus_ms(u64::from(self.mix.hold_ms));
        self.set_state(at, State::Holding { acquire, name, token }, Some(due));
    }

    /// Handles a session that ended without being closed.
    fn on_session_ended(&mut self, session: SessionKey, now: Time) {
        let Some(at) = self.by_session.get(&session).copied() else { return };
        if matches!(self.clients[at].state, State::Opening { .. }) {
            self.connection.recorder.on_open_failed();
        } else {
            self.connection.recorder.on_session_lost();
        }
        self.end_lease(at);
        self.schedule_reopen(at, now);
    }

    fn on_hold_lost(&mut self, session: SessionKey, lost: CallId, now: Time) {
        let Some(at) = self.by_session.get(&session).copied() else { return };
        if matches!(self.clients[at].state, State::Holding { acquire, .. } if acquire == lost) {
            self.end_lease(at);
            self.connection.recorder.on_error("HOLD_LOST", "", now);
            self.back_off(at, now);
        }
    }

    /// Removes the client's hold from the ledger.
    fn end_lease(&self, at: usize) {
        let client = &self.clients[at];
        if let State::Holding { name, token, .. } = client.state {
            self.connection.group.ledger.on_released(name, client.index, token);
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
        now.plus_ms(BACKOFF_MS + u64::from(self.connection.rng.below_u32(10)) * BACKOFF_MS / 10)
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
                self.connection.recorder.on_sessions_dropped(was_open.into());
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
