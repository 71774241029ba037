//! The sans-io client state machine for one cell (see `docs/design/client.md`).
//!
//! A driver feeds in network events and the time, executes the polled actions, delivers the polled events,
//! and ticks the core at [`ClientCore::deadline`]. The async client, the simulator and the load generator all
//! use this core.
//!
//! Only an acknowledgement extends a lease, counted from when the acknowledged request was sent.
//! [`ClientCore::is_held`] is never true past that deadline, however late the driver runs. The core is
//! deterministic for given inputs and seed, and all its queues are bounded.

mod call;
mod command;
mod keep_alive;
mod lifecycle;
mod link;
mod outcome;
mod query;
mod reply;
mod send;
mod session;
#[cfg(test)]
mod tests;
mod time;
mod view;
mod watch_state;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, ClusterId, SessionId};

pub use call::{AcquireOptions, MembershipChange};
pub use outcome::{Action, CallId, Condition, ConnectionId, Event, Failure, LossReason, Outcome, SessionKey};
pub use query::Query;
pub use time::Time;
pub use view::{
    ChunkInfo, ClaimInfo, HolderInfo, Listing, LockInfo, LockSummary, MemberDetailInfo, MemberInfo,
    MembersInfo, PageInfo, PageRows, SessionInfo, SessionSummary, StatusInfo, WaiterInfo,
};
pub use watch_state::{Batch, Change, HoldInfo, WatchState, WatchStep};

use self::call::{Body, Call, InFlight, Purpose};
pub(crate) use self::link::truncate_utf8;

use self::link::{Link, Phase};
use self::session::Session;
use self::time::Timers;

/// Maximum number of sessions per core.
pub const SESSIONS_MAX: usize = 65_536;
/// Number of pending calls at which new queries are rejected.
pub const READS_MAX: usize = 65_536;

/// Configuration of a [`ClientCore`].
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The cell to connect to.
    pub cell: CellId,
    /// Expected cluster id. If zero, the client adopts the id of the first member that responds.
    pub cluster: ClusterId,
    /// At least one member address as `host:port`. The rest are discovered.
    pub endpoints: Vec<String>,
    /// Human-readable client name.
    pub client_id: String,
    /// Seed for jitter. Should differ between clients.
    pub seed: u64,
    /// Timeout for one request to one member. Capped at a quarter of the shortest session TTL.
    pub attempt_timeout_ms: u64,
    /// Timeout for a call, excluding the time an acquire may wait in the queue.
    pub call_timeout_ms: u64,
    /// How long a session may stay in jeopardy before the client abandons it.
    pub grace_ms: u64,
    /// Stay with the connected member even if it is not the leader, and treat a rejected Hello as final. Used
    /// for `status` and `members`, which any member serves.
    pub is_pinned: bool,
    /// Index of the endpoint to try first. Random if `None`.
    pub first_endpoint: Option<usize>,
}

impl ClientConfig {
    /// Creates a configuration with default timeouts.
    pub fn new(cell: CellId, endpoints: Vec<String>, client_id: &str, seed: u64) -> ClientConfig {
        ClientConfig {
            cell,
            cluster: ClusterId::default(),
            endpoints,
            client_id: client_id.to_owned(),
            seed,
            attempt_timeout_ms: 1_000,
            call_timeout_ms: 10_000,
            grace_ms: 45_000,
            is_pinned: false,
            first_endpoint: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A call's retry time or deadline.
    Call(CallId),
    /// The timeout of an in-flight request, by correlation id.
    Attempt(u64),
}

/// The client state machine for one cell.
#[derive(Debug)]
pub struct ClientCore {
    config: ClientConfig,
    now: Time,
    rng: Rng,
    link: Link,
    attempt_timeout_ms: u64,
    assembler: Assembler,
    /// Outgoing frames for the current connection.
    out: Vec<u8>,
    actions: VecDeque<Action>,
    events: VecDeque<Event>,
    last_correlation: u64,
    /// When the member last proved its leadership with a reply that requires a ReadIndex round.
    leader_confirmed_at: Option<Time>,
    in_flight: BTreeMap<u64, InFlight>,
    calls: BTreeMap<CallId, Call>,
    /// Sessionless calls waiting to be sent.
    unsent: BTreeSet<CallId>,
    sessions: BTreeMap<SessionKey, Session>,
    by_id: BTreeMap<SessionId, SessionKey>,
    /// The session of each granted acquire.
    holds: BTreeMap<CallId, SessionKey>,
    grants: u64,
    /// Sessions that may have something to send.
    dirty: BTreeSet<SessionKey>,
    timers: Timers<Timer>,
    /// End of each session's lease or grace period.
    leases: Timers<SessionKey>,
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
        let mut rng = Rng::new(config.seed);
        ClientCore {
            link: Link::new(config.endpoints.clone(), config.first_endpoint, &mut rng),
            attempt_timeout_ms: config.attempt_timeout_ms.max(1),
            rng,
            config,
            now,
            assembler: Assembler::default(),
            out: Vec::new(),
            actions: VecDeque::new(),
            events: VecDeque::new(),
            last_correlation: 0,
            leader_confirmed_at: None,
            in_flight: BTreeMap::new(),
            calls: BTreeMap::new(),
            unsent: BTreeSet::new(),
            sessions: BTreeMap::new(),
            by_id: BTreeMap::new(),
            holds: BTreeMap::new(),
            grants: 0,
            dirty: BTreeSet::new(),
            timers: Timers::new(),
            leases: Timers::new(),
            keep_alives: Timers::new(),
            next_key: 0,
        }
    }

    /// Handles an established connection.
    pub fn on_connected(&mut self, connection: ConnectionId, now: Time) {
        self.advance_time(now);
        if matches!(self.link.phase, Phase::Connecting(expected, _) if expected == connection) {
            self.send_hello(connection);
        }
        self.flush();
    }

    /// Handles a failed connection attempt. `reason` is used in error messages.
    pub fn on_connect_failed(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.on_disconnected(connection, reason, now);
    }

    /// Handles a lost connection. `reason` is used in error messages.
    pub fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.advance_time(now);
        if self.link.connection() == Some(connection) {
            self.drop_connection();
            self.link.fail_over(self.now, reason, "", &mut self.rng);
        }
        self.flush();
    }

    /// Handles received bytes.
    pub fn on_bytes(&mut self, connection: ConnectionId, bytes: &[u8], now: Time) {
        self.advance_time(now);
        let is_awaited = match self.link.phase {
            Phase::Handshaking(expected, _) | Phase::Ready(expected) => expected == connection,
            Phase::Idle | Phase::Backoff(_) | Phase::Connecting(..) => false,
        };
        if is_awaited {
            self.read_frames(connection, bytes);
        }
        self.flush();
    }

    /// Fires expired timers. Call no later than [`ClientCore::deadline`].
    pub fn on_tick(&mut self, now: Time) {
        self.advance_time(now);
        while let Some(timer) = self.timers.take_due(self.now) {
            match timer {
                Timer::Call(call) => self.on_call_due(call),
                Timer::Attempt(correlation) => self.on_attempt_timeout(correlation),
            }
        }
        if self.link.deadline() <= self.now {
            match self.link.phase {
                Phase::Connecting(..) => self.fail_over_unresponsive("connect timed out"),
                Phase::Handshaking(..) => self.fail_over_unresponsive("handshake timed out"),
                Phase::Idle | Phase::Backoff(_) | Phase::Ready(_) => {}
            }
        }
        self.flush();
    }

    /// Returns when [`ClientCore::on_tick`] must be called next.
    pub fn deadline(&self) -> Option<Time> {
        let keep_alive = self.link.ready().and_then(|_| self.keep_alives.first());
        let link = self.link.deadline();
        let link = (link < Time::NEVER).then_some(link);
        [self.timers.first(), self.leases.first(), keep_alive, link].into_iter().flatten().min()
    }

    /// Returns the next action for the driver. Drain this after every input.
    pub fn poll_action(&mut self) -> Option<Action> {
        if let Some(action) = self.actions.pop_front() {
            return Some(action);
        }
        if self.out.is_empty() {
            return None;
        }
        let connection = self.link.connection().expect("pending output implies a connection");
        Some(Action::Send { connection, bytes: std::mem::take(&mut self.out) })
    }

    /// Returns the next event for the user. Drain this after every input.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Adds member addresses that another core has discovered.
    pub fn learn_members<'m>(&mut self, members: impl Iterator<Item = &'m str>) {
        if !self.config.is_pinned {
            self.link.learn(members, &mut self.rng);
        }
    }

    /// Returns whether the hold is valid at `now`.
    pub fn is_held(&self, acquire: CallId, now: Time) -> bool {
        self.safe_until(acquire).is_some_and(|until| now < until)
    }

    /// Returns the hold's lease deadline, or `None` if it is not held.
    pub fn safe_until(&self, acquire: CallId) -> Option<Time> {
        let session = self.sessions.get(self.holds.get(&acquire)?)?;
        let hold = session.holds.get(&acquire)?;
        (session.is_live() && !hold.is_withheld).then_some(session.safe_until)
    }

    /// Returns the session's lease deadline, or `None` if it is not open.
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

    /// Returns a human-readable description of the latest failure.
    pub fn last_error(&self) -> &str {
        &self.link.last_error
    }

    /// Returns the number of pending calls, including cancelled ones that await a reply.
    pub fn outstanding_total(&self) -> usize {
        self.calls.len()
    }

    /// Returns whether any session is opening, open or closing.
    pub fn has_sessions(&self) -> bool {
        !self.sessions.is_empty()
    }

    /// Returns whether the connection is ready for requests.
    pub fn is_connected(&self) -> bool {
        self.link.ready().is_some()
    }

    /// Returns whether there are no sessions and no pending calls.
    pub fn is_idle(&self) -> bool {
        self.sessions.is_empty() && self.calls.is_empty()
    }

    /// Runs before every input, so that expired leases take effect before any reply is handled.
    fn advance_time(&mut self, now: Time) {
        self.now = self.now.max(now);
        while let Some(session) = self.leases.take_due(self.now) {
            self.on_lease_timer(session);
        }
    }

    /// Runs after every input: connects if needed and sends pending requests.
    fn flush(&mut self) {
        if let Phase::Backoff(at) = self.link.phase
            && at <= self.now
        {
            self.link.phase = Phase::Idle;
        }
        if self.link.phase == Phase::Idle && !self.is_idle() {
            let until = self.now.plus_ms(self.attempt_timeout_ms);
            let (connection, endpoint) = self.link.connect(self.now, until);
            self.actions.push_back(Action::Connect { connection, endpoint });
        }
        if self.link.ready().is_some() {
            self.send_due();
        }
    }

    fn read_frames(&mut self, connection: ConnectionId, mut bytes: &[u8]) {
        let mut assembler = std::mem::take(&mut self.assembler);
        loop {
            match assembler.next(&mut bytes, REPLY_FRAME_BYTES_MAX) {
                Ok(Some(frame)) => self.on_frame(&frame),
                Ok(None) => break,
                Err(error) => self.fail_over(&error.to_string(), ""),
            }
            if self.link.connection() != Some(connection) {
                return;
            }
        }
        self.assembler = assembler;
    }

    /// Fails over after a timeout, and avoids this member for two attempt timeouts.
    fn fail_over_unresponsive(&mut self, reason: &str) {
        self.link.mark_unresponsive(self.now.plus_ms(self.attempt_timeout_ms.saturating_mul(2)));
        self.fail_over(reason, "");
    }

    /// Closes the connection and moves on to another member.
    fn fail_over(&mut self, reason: &str, hint: &str) {
        if let Some(connection) = self.link.connection() {
            self.actions.push_back(Action::Disconnect { connection });
            self.drop_connection();
            self.link.fail_over(self.now, reason, hint, &mut self.rng);
        }
    }

    /// Marks in-flight calls as in doubt and queues them for the next connection.
    fn drop_connection(&mut self) {
        self.out.clear();
        self.leader_confirmed_at = None;
        self.assembler = Assembler::default();
        for (correlation, request) in std::mem::take(&mut self.in_flight) {
            self.timers.clear(Timer::Attempt(correlation));
            if let Purpose::Call(call) = request.purpose
                && let Some(state) = self.calls.get_mut(&call)
            {
                state.in_flight = None;
                state.is_in_doubt = true;
                if matches!(state.body, Body::Reconcile { .. } | Body::Verify { .. }) {
                    // The next attach reconciles again.
                    self.remove_call(call);
                } else {
                    self.requeue(call);
                }
            }
        }
        for (key, session) in &mut self.sessions {
            session.is_attached = false;
            session.is_keep_alive_pending = false;
            if session.id.is_some() {
                self.keep_alives.set(*key, Time(0));
            }
        }
    }
}
