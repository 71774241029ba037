//! An adversarial client that sends requests which the client library never would.
//!
//! It sends duplicates on old and new connections, reuses and reorders request ids, sends invalid requests,
//! and tries to use other clients' sessions. Replies are checked by the tap and against a per-request
//! expectation. All frames are well-formed; the fuzzer covers malformed ones.

use std::collections::BTreeMap;

use lockstep_wire::frame::{self, Assembler, Frame, Header};
use lockstep_wire::hello::{Hello, HelloReply, PROTOCOL, Role};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Request, SessionProof, kind};
use lockstep_wire::{CellId, ClusterId, Correlation, Nonce, RequestId, Retry, Rows, SessionId, Status};

use super::adversary_requests::{OwnedMutation, RequestGenerator};
use super::client::{ClientArrival, ClientEnv};
use super::network::{End, Listener, Site, WireId};
use super::plan::Plan;
use super::schedule::{MS, SimTime};
use crate::oracle::violated;
use crate::random::{Purpose, SimRng};

const REPLY_TIMEOUT: SimTime = 2_000 * MS;
/// Written to the log, so changing it changes the runs of existing seeds.
const CLIENT_ID: &str = "attack";

#[derive(Debug)]
struct Connection {
    wire: WireId,
    node: usize,
    assembler: Assembler,
    is_ready: bool,
    /// The server confirmed that the session is attached here.
    is_attached: bool,
}

/// The expected reply. Rejections unrelated to the request, like `NOT_LEADER`, are always allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    /// Any reply that passes the oracles.
    Anything,
    /// A rejection with either status.
    Rejection(Status, Status),
}

#[derive(Clone, Debug)]
enum Pending {
    /// Carries the nonce that was sent.
    Open(Nonce),
    Attach,
    KeepAlive,
    Close,
    Mutation {
        session: SessionId,
        request_id: RequestId,
        expected: Expected,
    },
    Query {
        expected: Expected,
    },
    /// An attach or keep-alive for another client's session.
    ForeignSession,
    /// An open with its own nonce but a different client id.
    WrongClientId,
}

#[derive(Debug)]
pub(super) struct Adversary {
    index: usize,
    pub(super) cell: CellId,
    cluster: ClusterId,
    nodes: usize,
    rng: SimRng,
    generator: RequestGenerator,
    nonce: Nonce,
    pub(super) session: Option<SessionId>,
    /// Minimum and maximum TTL.
    ttls_ms: (u32, u32),
    ttl_ms: u32,
    connection: Option<Connection>,
    old_connection: Option<Connection>,
    next_node: usize,
    in_flight: BTreeMap<u64, (Pending, WireId)>,
    correlations: u64,
    /// The time of the first send since the last received frame.
    silent_since: Option<SimTime>,
    keep_alive_at: SimTime,
    act_at: SimTime,
    is_winding_down: bool,
    is_done: bool,
    pub(super) next_wake: Option<SimTime>,
}

impl Adversary {
    /// `index` is the client index on the network. Behavior depends only on `number`.
    pub(super) fn new(plan: &Plan, number: usize, index: usize) -> Adversary {
        let mut rng = SimRng::new(plan.seed, Purpose::Adversary, number as u64);
        let cell = plan.cell_of(number);
        Adversary {
            index,
            cell,
            cluster: plan.cluster(),
            nodes: plan.nodes_total(),
            generator: RequestGenerator::new(plan, cell),
            nonce: Nonce(rng.bytes_16()),
            rng,
            session: None,
            ttls_ms: plan.workload.ttl_ms,
            ttl_ms: plan.workload.ttl_ms.1,
            connection: None,
            old_connection: None,
            next_node: number % plan.nodes,
            in_flight: BTreeMap::new(),
            correlations: 0,
            silent_since: None,
            keep_alive_at: 0,
            act_at: 0,
            is_winding_down: false,
            is_done: false,
            next_wake: None,
        }
    }

    /// Stops generating requests and closes the session.
    pub(super) fn wind_down(&mut self) {
        self.is_winding_down = true;
    }

    pub(super) fn is_settled(&self) -> bool {
        self.is_done
    }

    pub(super) fn next_deadline(&self, now: SimTime) -> Option<SimTime> {
        let timeout_at = self.silent_since.map_or(SimTime::MAX, |since| since + REPLY_TIMEOUT);
        (!self.is_done).then(|| self.act_at.min(self.keep_alive_at).min(timeout_at).max(now + MS))
    }

    pub(super) fn on_arrival(&mut self, arrival: ClientArrival, env: &mut ClientEnv<'_>) {
        match arrival {
            ClientArrival::Connected(wire) => self.send_hello(wire, env),
            ClientArrival::Refused(wire) | ClientArrival::Closed(wire) => {
                env.checkers.on_disconnected(wire);
                self.forget(wire, env.fabric.now());
            }
            ClientArrival::Bytes(wire, bytes) => {
                env.checkers.on_received(wire, &bytes);
                self.on_bytes(wire, &bytes, env);
            }
        }
        self.poll(env);
    }

    pub(super) fn poll(&mut self, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        if self.is_done {
            return;
        }
        if self.connection.is_none() {
            if now >= self.act_at {
                self.dial(env);
            }
            return;
        }
        if self.silent_since.is_some_and(|since| now >= since + REPLY_TIMEOUT) {
            return self.reconnect(None, env);
        }
        if !self.connection.as_ref().is_some_and(|connection| connection.is_ready) {
            return;
        }
        if now >= self.keep_alive_at {
            self.keep_alive_at = now + u64::from(self.ttl_ms) * MS / 3;
            self.keep_alive(env);
        }
        if now >= self.act_at {
            self.act_at = now + self.rng.exponential(150 * MS) + MS;
            if self.is_winding_down { self.close(env) } else { self.act(env) }
        }
    }

    fn dial(&mut self, env: &mut ClientEnv<'_>) {
        let node = self.next_node;
        self.next_node = (node + 1) % self.nodes;
        let wire = env.fabric.dial(Site::Client(self.index), node, Listener::Client);
        let assembler = Assembler::default();
        self.connection = Some(Connection { wire, node, assembler, is_ready: false, is_attached: false });
        self.silent_since = Some(env.fabric.now());
        self.act_at = env.fabric.now();
    }

    fn send_hello(&mut self, wire: WireId, env: &mut ClientEnv<'_>) {
        if self.connection.as_ref().is_none_or(|connection| connection.wire != wire) {
            return;
        }
        env.fabric.write(wire, End::Dialer, encode_hello(self.cluster, self.cell));
    }

    /// Drops the state of a closed connection.
    fn forget(&mut self, wire: WireId, now: SimTime) {
        self.in_flight.retain(|_, (_, on)| *on != wire);
        if self.old_connection.as_ref().is_some_and(|connection| connection.wire == wire) {
            self.old_connection = None;
        }
        if self.connection.as_ref().is_some_and(|connection| connection.wire == wire) {
            self.connection = None;
            self.act_at = now + self.rng.exponential(100 * MS);
        }
    }

    /// Switches to a new connection. An attached one stays open, to deliver late requests and replies.
    fn reconnect(&mut self, to: Option<usize>, env: &mut ClientEnv<'_>) {
        if let Some(node) = to {
            self.next_node = node;
        }
        if let Some(connection) = self.connection.take() {
            let former = if connection.is_attached {
                self.old_connection.replace(connection)
            } else {
                Some(connection)
            };
            if let Some(former) = former {
                self.in_flight.retain(|_, (_, on)| *on != former.wire);
                env.checkers.on_disconnected(former.wire);
                env.fabric.close(former.wire, End::Dialer);
            }
        }
        self.act_at = env.fabric.now() + self.rng.exponential(50 * MS);
    }

    fn on_bytes(&mut self, wire: WireId, bytes: &[u8], env: &mut ClientEnv<'_>) {
        let mut rest = bytes;
        loop {
            let connection = [&mut self.connection, &mut self.old_connection]
                .into_iter()
                .flatten()
                .find(|connection| connection.wire == wire);
            let Some(connection) = connection else { return };
            let mut assembler = std::mem::take(&mut connection.assembler);
            let is_more = match assembler.next(&mut rest, REPLY_FRAME_BYTES_MAX) {
                Ok(Some(frame)) => {
                    self.on_frame(wire, &frame, env);
                    true
                }
                Ok(None) => false,
                Err(error) => panic!("server sent a malformed frame: {error}"),
            };
            let connection = [&mut self.connection, &mut self.old_connection]
                .into_iter()
                .flatten()
                .find(|connection| connection.wire == wire);
            if let Some(connection) = connection {
                connection.assembler = assembler;
            }
            if !is_more {
                return;
            }
        }
    }

    fn on_frame(&mut self, wire: WireId, frame: &Frame<'_>, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        if self.connection.as_ref().is_some_and(|connection| connection.wire == wire) {
            self.silent_since = None;
        }
        if frame.header.kind == kind::HELLO | kind::REPLY {
            return self.on_hello_reply(frame, env);
        }
        if frame.header.kind == kind::EVENT {
            return;
        }
        let reply = Reply::decode(frame).expect("valid reply");
        let words = [33, self.index as u64, frame.header.correlation.0];
        env.fabric.trace.record(now, &words, || format!("adversary {}: {reply:?}", self.index));
        let correlation = frame.header.correlation.0;
        let is_last = !matches!(reply, Reply::Queued { .. });
        let pending = if is_last {
            self.in_flight.remove(&correlation)
        } else {
            self.in_flight.get(&correlation).cloned()
        };
        let Some((pending, _)) = pending else { return };
        self.on_reply(wire, &pending, &reply, env);
    }

    fn on_hello_reply(&mut self, frame: &Frame<'_>, env: &mut ClientEnv<'_>) {
        let hello = HelloReply::decode(frame.body).expect("valid Hello reply");
        let Some(connection) = &mut self.connection else { return };
        if hello.status != Status::Ok || hello.leader != Plan::node_id(connection.node) {
            let leader = usize::from(hello.leader.0).checked_sub(1);
            return self.reconnect(leader, env);
        }
        connection.is_ready = true;
        let session = self.session;
        let nonce = self.nonce;
        match session {
            None => {
                let ttl_ms = self.ttl_ms;
                let request = Request::OpenSession { client_id: CLIENT_ID, ttl_ms, nonce };
                self.send_request(Pending::Open(nonce), &request, env);
            }
            Some(session) => {
                let proofs = [SessionProof { session, nonce }];
                self.send_request(Pending::Attach, &Request::AttachSessions(Rows::Slice(&proofs)), env);
            }
        }
    }

    fn on_reply(&mut self, wire: WireId, pending: &Pending, reply: &Reply<'_>, env: &mut ClientEnv<'_>) {
        let is_current = self.connection.as_ref().is_some_and(|connection| connection.wire == wire);
        let rejected = match reply {
            Reply::Rejected(rejection) => Some(rejection.status),
            _ => None,
        };
        match (pending, reply) {
            // A late retry with an old nonce opened a session that is not needed.
            (Pending::Open(nonce), Reply::Opened { .. }) if *nonce != self.nonce => {}
            (Pending::Open(_), Reply::Opened { session, .. }) => self.on_opened(wire, *session, env),
            (Pending::Attach, Reply::Attached(rows)) => match rows.iter().next().map(|row| row.status) {
                Some(Status::Ok) => self.mark_attached(wire),
                Some(Status::SessionExpired | Status::SessionUnknown) => self.reset_session(),
                _ if is_current => self.reconnect(None, env),
                _ => {}
            },
            (Pending::KeepAlive, Reply::KeptAlive(rows)) => {
                if rows.iter().any(|row| row.status == Status::SessionExpired) {
                    self.reset_session();
                }
            }
            (Pending::Close, Reply::Closed { .. }) => self.reset_session(),
            (Pending::Mutation { session, request_id, expected }, _) => {
                self.check(*expected, reply, env);
                // Request ids restart with each session, so ignore replies for earlier ones.
                if self.session == Some(*session) {
                    self.generator.on_reply(*request_id, reply);
                }
            }
            (Pending::Query { expected }, _) => self.check(*expected, reply, env),
            (Pending::ForeignSession, Reply::Attached(rows)) => {
                self.check_denied(rows.iter().any(|row| row.status == Status::Ok), env);
            }
            (Pending::WrongClientId, Reply::Opened { session, .. }) => {
                self.check_denied(Some(*session) == self.session, env);
            }
            (Pending::ForeignSession, Reply::KeptAlive(rows)) => {
                self.check_denied(rows.iter().any(|row| row.status == Status::Ok), env);
            }
            (_, _) => {}
        }
        match rejected {
            Some(Status::SessionExpired | Status::SessionUnknown) => self.reset_session(),
            Some(status) if is_current && is_node_error(status) => self.reconnect(None, env),
            _ => {}
        }
    }

    /// A nonce must return the same session while that session is live.
    fn on_opened(&mut self, wire: WireId, session: SessionId, env: &mut ClientEnv<'_>) {
        if let Some(known) = self.session.filter(|known| *known != session) {
            if env.checkers.cell(self.cell).orphans.live_sessions().any(|live| live == known) {
                env.checkers.record(violated(
                    "a nonce opens one session (guarantee 5)",
                    format!("adversary {} has session {known}, but its nonce opened {session}", self.index),
                ));
            }
            self.generator.reset();
        }
        self.session = Some(session);
        self.mark_attached(wire);
    }

    fn mark_attached(&mut self, wire: WireId) {
        if let Some(connection) = self.connection.as_mut().filter(|connection| connection.wire == wire) {
            connection.is_attached = true;
        }
    }

    /// Forgets the ended session. The next connection opens a new one.
    fn reset_session(&mut self) {
        if self.session.take().is_some() {
            self.nonce = Nonce(self.rng.bytes_16());
            let (low, high) = self.ttls_ms;
            self.ttl_ms = if self.rng.percent(50) { low } else { high };
            self.generator.reset();
            for connection in [&mut self.connection, &mut self.old_connection].into_iter().flatten() {
                connection.is_attached = false;
            }
        }
    }

    fn check(&self, expected: Expected, reply: &Reply<'_>, env: &mut ClientEnv<'_>) {
        let is_expected = match (expected, reply) {
            (Expected::Anything, _) => true,
            (Expected::Rejection(one, other), Reply::Rejected(rejection)) => {
                let status = rejection.status;
                status == one
                    || status == other
                    || status.retry() == Retry::Anywhere
                    || is_session_error(status)
            }
            (Expected::Rejection(..), _) => false,
        };
        if !is_expected {
            env.checkers.record(violated(
                "invalid requests are rejected (guarantee 6)",
                format!("adversary {} received {reply:?}, expected {expected:?}", self.index),
            ));
        }
    }

    fn check_denied(&self, is_served: bool, env: &mut ClientEnv<'_>) {
        if is_served {
            env.checkers.record(violated(
                "only its owner acts for a session (guarantee 5)",
                format!("adversary {} used another client's session", self.index),
            ));
        }
    }

    fn send_request(&mut self, pending: Pending, request: &Request<'_>, env: &mut ClientEnv<'_>) {
        if let Some(wire) = self.connection.as_ref().map(|connection| connection.wire) {
            self.send(wire, pending, request, env);
        }
    }

    fn send(&mut self, wire: WireId, pending: Pending, request: &Request<'_>, env: &mut ClientEnv<'_>) {
        self.correlations += 1;
        let mut bytes = Vec::new();
        request.encode(self.cell, Correlation(self.correlations), &mut bytes);
        self.silent_since.get_or_insert(env.fabric.now());
        self.in_flight.insert(self.correlations, (pending, wire));
        env.checkers.on_sent(wire, &bytes);
        env.fabric.write(wire, End::Dialer, bytes);
    }

    fn keep_alive(&mut self, env: &mut ClientEnv<'_>) {
        if let Some(session) = self.session {
            self.send_request(Pending::KeepAlive, &Request::KeepAlive(Rows::Slice(&[session])), env);
        } else if !self.is_winding_down {
            self.reconnect(None, env);
        }
    }

    fn close(&mut self, env: &mut ClientEnv<'_>) {
        match self.session {
            Some(session) => self.send_request(Pending::Close, &Request::CloseSession { session }, env),
            None => {
                self.is_done = true;
                self.disconnect(env);
            }
        }
    }

    fn disconnect(&mut self, env: &mut ClientEnv<'_>) {
        for connection in [self.connection.take(), self.old_connection.take()].into_iter().flatten() {
            env.checkers.on_disconnected(connection.wire);
            env.fabric.close(connection.wire, End::Dialer);
        }
    }

    /// Performs one random action.
    fn act(&mut self, env: &mut ClientEnv<'_>) {
        let Some(session) = self.session else { return };
        match self.rng.below(60) {
            0..=2 => return self.reconnect(None, env),
            3..=5 => {
                // Resend an earlier request on the session's previous connection.
                let Some(wire) = self.old_connection.as_ref().map(|connection| connection.wire) else {
                    return;
                };
                let Some(mutation) = self.generator.earlier(&mut self.rng) else { return };
                return self.send_mutation(wire, session, &mutation, Expected::Anything, env);
            }
            6..=8 => return self.use_foreign_session(env),
            9 => return self.close(env),
            10 | 11 => return self.open_again(env),
            12..=14 => {
                let name = self.generator.name(&mut self.rng);
                let token = self.generator.token(&mut self.rng);
                let request = match self.rng.below(3) {
                    0 => Request::GetLock { name: &name },
                    1 => Request::CheckToken { name: &name, token, session: SessionId(0) },
                    _ => Request::GetSession { session },
                };
                return self.send_request(Pending::Query { expected: Expected::Anything }, &request, env);
            }
            _ => {}
        }
        let (mutation, expected) = self.generator.draw(&mut self.rng);
        if let Some(wire) = self.connection.as_ref().map(|connection| connection.wire) {
            self.send_mutation(wire, session, &mutation, expected, env);
        }
    }

    fn send_mutation(
        &mut self,
        wire: WireId,
        session: SessionId,
        mutation: &OwnedMutation,
        expected: Expected,
        env: &mut ClientEnv<'_>,
    ) {
        let pending = Pending::Mutation { session, request_id: mutation.request_id(), expected };
        mutation.with_request(session, |request| self.send(wire, pending, request, env));
    }

    /// Sends a duplicate open, an open with a different client id, or one with an empty client id.
    fn open_again(&mut self, env: &mut ClientEnv<'_>) {
        let nonce = self.nonce;
        let ttl_ms = self.ttl_ms;
        let expected = Expected::Rejection(Status::Invalid, Status::Invalid);
        match self.rng.below(3) {
            0 => {
                let request = Request::OpenSession { client_id: CLIENT_ID, ttl_ms, nonce };
                self.send_request(Pending::Open(nonce), &request, env);
            }
            1 => {
                // This may succeed if the original session has ended.
                let request = Request::OpenSession { client_id: "thief", ttl_ms, nonce };
                self.send_request(Pending::WrongClientId, &request, env);
            }
            _ => {
                let nonce = Nonce(self.rng.bytes_16());
                let request = Request::OpenSession { client_id: "", ttl_ms, nonce };
                self.send_request(Pending::Query { expected }, &request, env);
            }
        }
    }

    /// Tries owner-only operations on another session. Session ids are public, but nonces are not.
    fn use_foreign_session(&mut self, env: &mut ClientEnv<'_>) {
        // Exclude its own session even if the reply to the open has not arrived.
        let own = [self.session, env.checkers.session_by_nonce(self.cell, &self.nonce)];
        let checkers = env.checkers.cell(self.cell);
        let others: Vec<SessionId> =
            checkers.orphans.live_sessions().filter(|other| !own.contains(&Some(*other))).collect();
        if others.is_empty() {
            return;
        }
        let other = others[self.rng.index(others.len())];
        let expected = Expected::Rejection(Status::NotAttached, Status::NotAttached);
        match self.rng.below(4) {
            0 => {
                self.send_request(Pending::Query { expected }, &Request::CloseSession { session: other }, env)
            }
            1 => {
                // Wrong nonce: the attach must be denied.
                let proofs = [SessionProof { session: other, nonce: self.nonce }];
                let request = Request::AttachSessions(Rows::Slice(&proofs));
                self.send_request(Pending::ForeignSession, &request, env);
            }
            2 => {
                let sessions = [other];
                let request = Request::KeepAlive(Rows::Slice(&sessions));
                self.send_request(Pending::ForeignSession, &request, env);
            }
            _ => {
                let (mutation, expected) = self.generator.draw(&mut self.rng);
                let shape = match expected {
                    Expected::Rejection(status, _) => status,
                    Expected::Anything => Status::Invalid,
                };
                let pending = Pending::Query { expected: Expected::Rejection(Status::NotAttached, shape) };
                let Some(wire) = self.connection.as_ref().map(|connection| connection.wire) else { return };
                mutation.with_request(other, |request| self.send(wire, pending, request, env));
            }
        }
    }
}

/// Whether to retry on another connection.
fn is_node_error(status: Status) -> bool {
    matches!(status, Status::NotLeader | Status::ShuttingDown | Status::NoQuorum | Status::NotAttached)
}

/// Session errors take precedence over the expected rejection.
fn is_session_error(status: Status) -> bool {
    matches!(status, Status::SessionExpired | Status::SessionUnknown | Status::OutcomeUnknown)
}

pub(super) fn encode_hello(cluster: ClusterId, cell: CellId) -> Vec<u8> {
    let hello = Hello {
        protocol_min: PROTOCOL.0,
        protocol_max: PROTOCOL.1,
        cluster,
        role: Role::Client,
        namespace: None,
        peer_address: "",
        credentials: b"",
    };
    let mut bytes = Vec::new();
    let head = Header { kind: kind::HELLO, cell, correlation: Correlation(0) };
    frame::encode(&mut bytes, head, |out| hello.put(out));
    bytes
}
