//! A closed-loop workload: each client acquires and releases a lock, over and over.
//!
//! Every client has its own session and lock. A configurable fraction of acquires goes to contended locks
//! instead. A client has at most one request in flight, and backs off after a failure.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client_core::{CallId, Event, LossReason, Outcome, SessionKey, Time};
use lockstep_wire::FencingToken;

use super::connection::{Connection, SessionChange};
use super::soak::Soak;
use super::{Lock, Sessions, Usage, Workload, exclusive};
use crate::measure::{ClientIndex, FifoChecker, Handoff, Lease, NameIndex, Operation};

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
    /// Chooses the locks instead of `names` and `contended_ppm`.
    pub(crate) soak: Option<Arc<Soak>>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// Waiting for a session, or for a backoff to pass.
    Waiting,
    Acquiring {
        call: CallId,
        usage: Usage,
        since: Time,
        /// When the client learned that it was queued.
        queued: Option<Time>,
    },
    /// Waiting for the hold time to pass.
    Holding {
        acquire: CallId,
        usage: Usage,
        token: FencingToken,
    },
    Releasing {
        call: CallId,
        usage: Usage,
        since: Time,
    },
    /// Finished its part of a soak.
    Done,
}

impl State {
    fn call(&self) -> Option<CallId> {
        match self {
            State::Waiting | State::Holding { .. } | State::Done => None,
            State::Acquiring { call, .. } | State::Releasing { call, .. } => Some(*call),
        }
    }
}

#[derive(Debug)]
struct Client {
    index: ClientIndex,
    session: Option<SessionKey>,
    state: State,
    /// The end of the backoff or hold time.
    due: Option<Time>,
    /// Completed pairs.
    pairs: u64,
    /// The acquires of its long-lived locks.
    long_lived: Vec<CallId>,
}

/// The clients of one connection.
pub(super) struct Pairs {
    connection: Connection,
    mix: Mix,
    clients: Vec<Client>,
    due: BTreeSet<(Time, usize)>,
    by_call: HashMap<CallId, usize>,
}

impl Pairs {
    pub(super) fn new(connection: Connection, mix: Mix) -> Pairs {
        let new_client = |index| Client {
            index: ClientIndex(index),
            session: None,
            state: State::Waiting,
            due: None,
            pairs: 0,
            long_lived: Vec::new(),
        };
        let clients = connection.clients.clone().map(new_client).collect();
        Pairs { connection, mix, clients, due: BTreeSet::new(), by_call: HashMap::new() }
    }

    /// Returns a client's position in `clients`.
    fn position(&self, client: u32) -> usize {
        (client - self.connection.clients.start) as usize
    }

    /// Chooses the next lock. In the checker, the clients' own locks come first, then the contended ones by
    /// cell.
    fn choose(&mut self, at: usize) -> Lock {
        let connection = &mut self.connection;
        let client = &self.clients[at];
        let ClientIndex(index) = client.index;
        if let Some(soak) = &self.mix.soak {
            return soak.choose(connection, index, client.long_lived.len(), client.pairs);
        }
        if !connection.rng.bool_ppm(self.mix.contended_ppm) {
            let name = connection.lock_name(format_args!("own-{index}"));
            return Lock { name, usage: Usage::Repeated(NameIndex(index)) };
        }
        let number = connection.rng.below_u32(self.mix.names);
        let first = connection.group.clients + self.mix.names * u32::from(connection.cell());
        let name = connection.lock_name(format_args!("shared-{number}"));
        Lock { name, usage: Usage::Repeated(NameIndex(first + number)) }
    }

    /// Issues the next request of a client that holds no short-lived lock.
    fn advance(&mut self, at: usize, core: &mut impl Sessions, now: Time) {
        let session = self.clients[at].session.expect("only a client with a session advances");
        if let Some(soak) = self.mix.soak.as_ref().filter(|soak| soak.is_winding_down.load(Ordering::Relaxed))
        {
            if let Some(acquire) = self.clients[at].long_lived.pop() {
                return self.release(at, acquire, Usage::LongLived, core, now);
            }
            soak.clients_done.fetch_add(1, Ordering::Relaxed);
            return self.set_state(at, State::Done, None);
        }
        let Lock { name, usage } = self.choose(at);
        let call = core.acquire(session, exclusive(name, WAIT_MS), now);
        self.by_call.insert(call, at);
        self.set_state(at, State::Acquiring { call, usage, since: now, queued: None }, None);
    }

    fn release(&mut self, at: usize, acquire: CallId, usage: Usage, core: &mut impl Sessions, now: Time) {
        self.end_lease(at);
        let call = core.release(acquire, now);
        self.by_call.insert(call, at);
        self.set_state(at, State::Releasing { call, usage, since: now }, None);
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut impl Sessions, now: Time) {
        let Some(at) = self.by_call.get(&call).copied() else { return };
        match (self.clients[at].state, outcome) {
            (State::Acquiring { usage, since, queued, .. }, Outcome::Granted(grant)) => {
                let token = grant.token;
                if let Some(fifo_checker) = &self.mix.fifo_checker {
                    fifo_checker.on_granted(Handoff {
                        token,
                        requested: since,
                        queued: queued.unwrap_or(now),
                    });
                }
                self.mix.soak.iter().for_each(|soak| soak.on_granted(usage));
                self.connection.recorder.on_success(Operation::Acquire, since, now);
                self.hold(at, call, usage, token, core, now);
            }
            (State::Releasing { usage, since, .. }, Outcome::Released) => {
                self.mix.soak.iter().for_each(|soak| soak.on_released(usage));
                self.connection.recorder.on_success(Operation::Release, since, now);
                self.clients[at].pairs += 1;
                self.advance(at, core, now);
            }
            _ => {
                self.connection.on_failed(outcome, now);
                self.back_off(at, now);
            }
        }
    }

    fn hold(
        &mut self,
        at: usize,
        acquire: CallId,
        usage: Usage,
        token: FencingToken,
        core: &mut impl Sessions,
        now: Time,
    ) {
        if usage == Usage::LongLived {
            self.clients[at].long_lived.push(acquire);
            return self.advance(at, core, now);
        }
        if let Usage::Repeated(name) = usage {
            // No deadline means that the hold is already lost. Its token is still checked.
            let until = core.safe_until(acquire).unwrap_or(Time(0));
            let lease = Lease { client: self.clients[at].index, token, until };
            self.connection.group.checker.on_granted(name, lease, now);
        }
        let due = (self.mix.hold_ms > 0).then(|| now.plus_ms(self.mix.hold_ms.into()));
        self.set_state(at, State::Holding { acquire, usage, token }, due);
        if due.is_none() {
            self.release(at, acquire, usage, core, now);
        }
    }

    fn on_hold_lost(&mut self, session: SessionKey, lost: CallId, reason: LossReason, now: Time) {
        let Some(at) = self.connection.client_of(session).map(|client| self.position(client)) else { return };
        let is_current = matches!(self.clients[at].state, State::Holding { acquire, .. } if acquire == lost);
        // A soak tolerates no loss, even of a lock that is being released.
        if is_current || self.mix.soak.is_some() {
            self.connection.recorder.on_error("HOLD_LOST", &reason.to_string(), now);
        }
        if is_current {
            self.end_lease(at);
            self.back_off(at, now);
        }
    }

    /// Removes the client's hold from the checker.
    fn end_lease(&self, at: usize) {
        let client = &self.clients[at];
        if let State::Holding { usage: Usage::Repeated(name), token, .. } = client.state {
            self.connection.group.checker.on_released(name, client.index, token);
        }
    }

    /// Forgets the client's session, its holds and its pending call.
    fn reset(&mut self, at: usize) {
        self.end_lease(at);
        self.clients[at].session = None;
        self.clients[at].long_lived.clear();
        if !matches!(self.clients[at].state, State::Done) {
            self.set_state(at, State::Waiting, None);
        }
    }

    /// Starts the client's next pair after a backoff.
    fn back_off(&mut self, at: usize, now: Time) {
        let jitter_ms = self.connection.rng.below(BACKOFF_MS);
        self.set_state(at, State::Waiting, Some(now.plus_ms(BACKOFF_MS + jitter_ms)));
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
        self.connection.close_sessions(core, now);
        for at in 0..self.clients.len() {
            if let (Some(soak), State::Releasing { usage, .. }) = (&self.mix.soak, self.clients[at].state) {
                // The namespace could not have left before.
                soak.on_released(usage);
            }
            self.reset(at);
        }
    }

    fn on_event(&mut self, event: Event, core: &mut C, now: Time) {
        if self.connection.is_closing {
            return;
        }
        match self.connection.on_event(&event, core, now) {
            Some(SessionChange::Opened { client, session }) => {
                let at = self.position(client);
                self.connection.on_ready(session);
                self.clients[at].session = Some(session);
                if let State::Waiting = self.clients[at].state {
                    self.advance(at, core, now);
                }
            }
            Some(SessionChange::Lost { client }) => self.reset(self.position(client)),
            None => {}
        }
        match event {
            Event::Queued { call, .. } => {
                let at = self.by_call.get(&call).copied();
                if let Some(State::Acquiring { queued, .. }) = at.map(|at| &mut self.clients[at].state) {
                    queued.get_or_insert(now);
                }
            }
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::HoldLost { session, acquire, reason } => self.on_hold_lost(session, acquire, reason, now),
            Event::SessionChanged { .. } | Event::Confirmed { .. } | Event::ReleaseRequested { .. } => {}
        }
    }

    fn on_tick(&mut self, core: &mut C, now: Time) {
        self.connection.open_sessions(core, now);
        while let Some((due, at)) = self.due.first().copied()
            && due <= now
        {
            match self.clients[at].state {
                State::Holding { acquire, usage, .. } => self.release(at, acquire, usage, core, now),
                State::Waiting => self.advance(at, core, now),
                State::Acquiring { .. } | State::Releasing { .. } | State::Done => {
                    unreachable!("only a backoff or a hold has a timer")
                }
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.due.first().map(|(due, _)| *due).into_iter().chain(self.connection.deadline()).min()
    }

    fn close(&mut self, core: &mut C, now: Time) {
        for at in 0..self.clients.len() {
            if let State::Acquiring { since, .. } | State::Releasing { since, .. } = self.clients[at].state {
                self.connection.recorder.on_pending(since, now);
            }
            self.reset(at);
        }
        self.connection.close(core, now);
    }
}

#[cfg(test)]
mod tests;
