//! The session layer: deadlines, request ids and holds.

mod abandoned;
mod call;
mod command;
mod hold_options;
mod keep_alive;
mod lifecycle;
mod reply;
mod send;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::{SessionId, Status, mutant};

pub use self::call::AcquireOptions;
use self::call::{Body, Call, InFlight, Purpose};
use self::state::Session;
use super::collections::{IdMap, SortedSet};
use super::config::ClientConfig;
use super::lease::Leases;
use super::link::{Incoming, KnownCell, Link, LinkEvent, Obstacle, ReadBuffer, Target, should_log_retry};
use super::outcome::{Action, CallId, ConnectionId, Event, SessionKey};
use super::query::Query;
use super::retry::{Effect, RetryCounts};
use super::time::{LazyTimers, Time, Timers};
use super::watch::{WatchEvent, Watches};

/// Maximum number of sessions per core.
pub const SESSIONS_MAX: usize = 65_536;
/// Number of pending calls at which new queries are rejected.
pub const READS_MAX: usize = 65_536;

/// The client state machine for one cell.
#[derive(Debug)]
pub struct ClientCore {
    config: ClientConfig,
    now: Time,
    link: Link<InFlight>,
    buffer: ReadBuffer,
    watches: Watches,
    leases: Leases,
    /// The pending read of the revision for new watches.
    revision_read: Option<CallId>,
    refusals: u64,
    events: VecDeque<Event>,
    /// See [`ClientCore::poll_denial`].
    was_denied: bool,
    retry_counts: RetryCounts,
    /// See [`ClientCore::poll_retry`].
    retry_to_log: Option<String>,
    calls: IdMap<CallId, Call>,
    /// Sessionless calls waiting to be sent.
    unsent: SortedSet<CallId>,
    sessions: IdMap<SessionKey, Session>,
    by_id: BTreeMap<SessionId, SessionKey>,
    /// The session of each granted acquire.
    holds: IdMap<CallId, SessionKey>,
    /// The session of each lost hold that the user has not released yet.
    lost_holds: IdMap<CallId, SessionKey>,
    /// Ended sessions that are closed when the user has released their lost holds.
    abandoned: IdMap<SessionKey, Session>,
    grants: u64,
    /// Sessions that may have something to send.
    dirty: SortedSet<SessionKey>,
    /// Each call's retry time or deadline.
    timers: LazyTimers<CallId>,
    /// End of each session's lease or grace period.
    expiries: Timers<SessionKey>,
    /// The local deadline of each hold that has a max-hold.
    max_holds: Timers<CallId>,
    /// Next attach or keep-alive of each open session that has none in flight.
    keep_alives: Timers<SessionKey>,
    next_key: u64,
}

impl ClientCore {
    /// Creates a core. It connects on the first call.
    ///
    /// # Panics
    /// Panics if `config.endpoints` is empty.
    pub fn new(config: ClientConfig, now: Time) -> ClientCore {
        let target = if config.is_pinned { Target::Pinned } else { Target::Leader };
        let known = KnownCell::default();
        ClientCore {
            link: Link::new(&config, &known, target, 0),
            buffer: ReadBuffer::default(),
            watches: Watches::new(&config, &known),
            leases: Leases::new(&config, &known),
            revision_read: None,
            refusals: 0,
            config,
            now,
            events: VecDeque::new(),
            was_denied: false,
            retry_counts: RetryCounts::default(),
            retry_to_log: None,
            calls: IdMap::default(),
            unsent: SortedSet::new(),
            sessions: IdMap::default(),
            by_id: BTreeMap::new(),
            holds: IdMap::default(),
            lost_holds: IdMap::default(),
            abandoned: IdMap::default(),
            grants: 0,
            dirty: SortedSet::new(),
            timers: LazyTimers::default(),
            expiries: Timers::new(),
            max_holds: Timers::new(),
            keep_alives: Timers::new(),
            next_key: 0,
        }
    }

    /// Handles an established connection.
    pub fn on_connected(&mut self, connection: ConnectionId, now: Time) {
        self.advance_time(now);
        self.link.on_connected(connection);
        self.watches.on_connected(connection);
        self.leases.on_connected(connection);
        self.flush();
    }

    /// Handles a failed connection attempt. `reason` is used in error messages.
    pub fn on_connect_failed(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.on_disconnected(connection, reason, now);
    }

    /// Like [`ClientCore::on_disconnected`], but a pinned client does not retry a failed TLS handshake.
    pub fn on_tls_failed(&mut self, connection: ConnectionId, status: Status, reason: &str, now: Time) {
        self.advance_time(now);
        self.link.on_tls_failed(connection, status, reason, self.now);
        self.on_disconnected(connection, reason, now);
    }

    /// Handles a lost connection. `reason` is used in error messages.
    pub fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.advance_time(now);
        self.link.on_disconnected(connection, reason, self.now);
        self.watches.on_disconnected(connection, reason, self.now);
        self.leases.on_disconnected(connection, reason, self.now);
        self.flush();
    }

    /// Handles received bytes.
    pub fn on_bytes(&mut self, connection: ConnectionId, mut bytes: &[u8], now: Time) {
        self.advance_time(now);
        self.watches.on_bytes(connection, bytes, self.now);
        self.leases.on_bytes(connection, bytes, self.now);
        let mut buffer = std::mem::take(&mut self.buffer);
        while let Some(incoming) = self.link.read(connection, &mut buffer, &mut bytes, self.now) {
            match incoming {
                Incoming::Reply(correlation, reply) => self.on_reply(correlation, reply),
                Incoming::Event(event) => self.on_server_event(&event),
                Incoming::Handled => {}
            }
        }
        self.buffer = buffer;
        self.flush();
    }

    /// Fires expired timers. Call no later than [`ClientCore::deadline`], after passing on the input that has
    /// arrived.
    pub fn on_tick(&mut self, now: Time) {
        self.advance_time(now);
        while let Some(call) = self.timers.take_due(self.now) {
            self.on_call_due(call);
        }
        self.link.on_tick(self.now);
        self.watches.on_tick(self.now);
        self.leases.on_tick(self.now);
        self.flush();
    }

    /// Returns when [`ClientCore::on_tick`] must be called next. That tick may find nothing due.
    pub fn deadline(&self) -> Option<Time> {
        let keep_alive = self.keep_alives.first().filter(|_| self.link.is_ready());
        [
            self.timers.first(),
            self.expiries.first(),
            keep_alive,
            self.link.deadline(),
            self.watches.deadline(),
            self.leases.deadline(),
            self.max_holds.first(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next action for the driver. Drain this after every input.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.link.poll_action().or_else(|| self.watches.poll_action()).or_else(|| self.leases.poll_action())
    }

    /// Returns the next watch event. Drain this after every input.
    pub fn poll_watch_event(&mut self) -> Option<WatchEvent> {
        self.watches.poll_event()
    }

    /// Returns the next event for the user. Drain this after every input.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front().or_else(|| self.leases.poll_event())
    }

    /// Returns whether the hold is valid at `now`.
    pub fn is_held(&self, acquire: CallId, now: Time) -> bool {
        self.safe_until(acquire).is_some_and(|until| now < until)
    }

    /// Returns the hold's local deadline, or `None` if it is not held.
    pub fn safe_until(&self, acquire: CallId) -> Option<Time> {
        let session = self.sessions.get(self.holds.get(&acquire)?)?;
        let hold = session.holds.get(&acquire)?;
        (session.is_live() && !hold.is_withheld).then_some(session.safe_until.min(hold.ends_at))
    }

    /// Returns the session's local deadline, or `None` if it is not open.
    pub fn session_safe_until(&self, session: SessionKey) -> Option<Time> {
        let session = self.sessions.get(&session)?;
        session.is_live().then_some(session.safe_until)
    }

    /// Returns the server-assigned id, or `None` before the session opens and after it ends.
    pub fn session_id(&self, session: SessionKey) -> Option<SessionId> {
        self.sessions.get(&session)?.id
    }

    /// Returns the request id that identifies the hold on the server.
    pub fn acquire_id(&self, acquire: CallId) -> Option<lockstep_wire::RequestId> {
        let session = self.sessions.get(self.holds.get(&acquire)?)?;
        session.holds.get(&acquire).map(|hold| hold.acquire_id)
    }

    /// Describes why requests are not completing.
    pub fn last_error(&self) -> String {
        self.link.last_error()
    }

    /// See [`Link::has_found`].
    pub fn has_found(&self, obstacle: Obstacle) -> bool {
        self.link.has_found(obstacle)
    }

    /// Returns whether a keep-alive was denied since the last call. The driver should then reload the token.
    pub fn poll_denial(&mut self) -> bool {
        std::mem::take(&mut self.was_denied)
    }

    /// Returns the cause if the driver should log that reconnecting keeps failing. This gets rarer during an
    /// outage.
    pub fn poll_retry(&mut self) -> Option<String> {
        self.retry_to_log.take().or(self.leases.retry_to_log.take())
    }

    /// Returns the retries since the last call, without those of watches.
    pub fn take_retry_counts(&mut self) -> RetryCounts {
        let own = std::mem::take(&mut self.retry_counts);
        let leases = std::mem::take(&mut self.leases.retry_counts);
        RetryCounts { connects: own.connects + leases.connects, requests: own.requests + leases.requests }
    }

    /// Returns the number of pending calls, including cancelled ones that await a reply.
    pub fn outstanding_total(&self) -> usize {
        self.calls.len() + self.leases.outstanding_total()
    }

    /// Returns the cancels and releases that await confirmation, except those deferred by a lock-delay.
    pub fn pending_releases(&self) -> Vec<CallId> {
        let is_due = |call: &Call| call.body.effect() == Effect::Release && call.deferred_until.is_none();
        let mut calls = self.calls.sorted_keys();
        calls.retain(|call| self.calls.get(call).is_some_and(is_due));
        calls
    }

    /// Returns whether a session's call is still pending, even in the background.
    pub fn is_pending(&self, call: CallId) -> bool {
        self.calls.contains_key(&call)
    }

    /// Returns whether any lease call is pending, including a background release.
    pub fn has_lease_calls(&self) -> bool {
        self.leases.outstanding_total() > 0
    }

    /// Returns how many attempts the cell has refused with a request to retry later.
    pub fn refusals(&self) -> u64 {
        self.refusals + self.leases.refusals()
    }

    /// Returns whether any session is opening, open or closing.
    pub fn has_sessions(&self) -> bool {
        !self.sessions.is_empty()
    }

    /// Returns whether the connection is ready for requests.
    pub fn is_connected(&self) -> bool {
        self.link.is_ready()
    }

    /// Returns the leader's address, if the connection for sessions or the one for leases is ready.
    pub fn leader_endpoint(&self) -> Option<&str> {
        self.link.leader_endpoint().or_else(|| self.leases.leader_endpoint())
    }

    /// Returns the address of the member that the connection for sessions leads to, if it is ready.
    pub fn member_endpoint(&self) -> Option<&str> {
        self.link.endpoint()
    }

    /// Returns the connection if another core could take it over: it is idle, and its token is current.
    pub fn idle_connection(&self) -> Option<ConnectionId> {
        self.link.connection_with_current_token().filter(|_| self.is_idle())
    }

    /// Returns whether there are no sessions and no pending calls.
    pub fn is_idle(&self) -> bool {
        self.sessions.is_empty() && self.outstanding_total() == 0
    }

    /// Closes the connections for sessions and leases, unless they are in use. The next call connects again.
    pub fn disconnect_if_idle(&mut self) {
        if self.is_idle() {
            self.link.close();
            self.leases.disconnect();
            self.flush();
        }
    }

    /// Runs before every input, so that expired leases take effect before any reply is handled.
    fn advance_time(&mut self, now: Time) {
        self.now = self.now.max(now);
        while let Some(session) = self.expiries.take_due(self.now) {
            self.on_lease_timer(session);
        }
        while let Some(acquire) = self.max_holds.take_due(self.now) {
            self.on_max_hold(acquire);
        }
    }

    /// Runs after every input: connects if needed and sends pending requests.
    fn flush(&mut self) {
        self.handle_link_events();
        self.watches.flush(self.now);
        self.leases.flush(self.now);
        if let Some(name) = self.watches.poll_revision_read() {
            let call = self.new_call(None, Body::Query(Query::Lock { name }));
            self.revision_read = Some(call);
            self.requeue(call);
        }
        self.link.set_local_deadline(self.expiries.first(), self.now);
        self.link.connect_if(self.has_sessions() || !self.calls.is_empty(), self.now);
        self.handle_link_events();
        if self.link.is_ready() {
            self.send_due();
        }
        self.link.expect_replies(self.now);
    }

    fn handle_link_events(&mut self) {
        while let Some(event) = self.link.poll_event() {
            match event {
                LinkEvent::Ready => {
                    for key in self.by_id.values() {
                        self.keep_alives.set(*key, self.now);
                    }
                }
                LinkEvent::Lost(requests) => self.on_connection_lost(requests),
                LinkEvent::Retrying(count) => {
                    self.retry_counts.connects += 1;
                    // A pinned member may well be down.
                    if !self.config.is_pinned && should_log_retry(count) {
                        self.retry_to_log = Some(self.link.last_error());
                    }
                }
                LinkEvent::Failed(failure) => self.fail_all(&failure),
            }
        }
    }

    /// Closes the connection and moves on to another member.
    fn fail_over(&mut self, reason: &str) {
        self.link.fail_over(reason, self.now);
        self.handle_link_events();
    }

    /// Marks in-flight calls as in doubt and queues them for the next connection.
    fn on_connection_lost(&mut self, requests: Vec<InFlight>) {
        for request in requests {
            if let Purpose::Call(call) = request.purpose
                && let Some(state) = self.calls.get_mut(&call)
            {
                state.in_flight = None;
                state.attempts.mark_in_doubt();
                if matches!(state.body, Body::Reconcile { .. } | Body::Verify { .. } | Body::ListClaims(_)) {
                    // The next attach reconciles again.
                    self.remove_call(call);
                } else {
                    self.requeue(call);
                }
            }
        }
        for call in self.calls.sorted_keys() {
            let Some(state) = self.calls.get_mut(&call) else { continue };
            mutant!(ReconnectEndsLockDelay, {
                state.retry_at = state.retry_at.or(state.deferred_until.take());
            });
            // The next leader may accept a call that is backing off.
            if state.retry_at.take().is_some() {
                self.requeue(call);
                self.arm_call_timer(call);
            }
        }
        for key in self.sessions.sorted_keys() {
            let Some(session) = self.sessions.get_mut(&key) else { continue };
            session.is_attached = false;
            session.is_keep_alive_pending = false;
            if session.id.is_some() {
                self.keep_alives.set(key, Time(0));
            }
        }
    }
}
