//! The link layer: one connection to a cell, without sessions.
//!
//! A [`Link`] finds a suitable member, performs the handshake, batches outgoing frames, matches replies to
//! requests and fails over, also when its member goes silent. It never resends a request, because only its owner knows whether that is safe.
//!
//! A reply is accepted only for a request in flight on the same connection. A protocol violation closes the
//! connection and never causes a panic.

mod address_book;
mod endpoints;
mod known_cell;
mod probe;

use std::collections::VecDeque;

use lockstep_wire::frame::{self, Assembler, Frame, Header};
use lockstep_wire::hello::{self, Endpoint, Hello, HelloReply, Role};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::policy::BearerToken;
use lockstep_wire::reply::{Event as ServerEvent, Reply};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, CellSet, ClusterId, Correlation, Lineage, NodeId, Rows, Status, Term};

pub use self::address_book::AddressBook;
use self::endpoints::Endpoints;
pub(crate) use self::endpoints::truncate_utf8;
pub use self::known_cell::KnownCell;
use self::probe::Probes;
use crate::core::collections::IdMap;
use crate::core::config::ClientConfig;
use crate::core::outcome::{Action, ConnectionId, Failure};
use crate::core::time::{LazyTimers, Time};
use crate::core::token_source::TokenSource;
use crate::core::view::NodeInfo;

/// Reserved before encoding a request, so that the buffer does not grow field by field.
const REQUEST_BYTES_TYPICAL: usize = 256;
const NOT_A_CLIENT_PORT: &str = "expected a Hello reply; this may not be a Lockstep node's client port";

/// A proxy connects to all cells, so its connection ids contain the cell, in eight bits at this offset.
const CELL_SHIFT: u32 = 40;

impl ConnectionId {
    /// The cell of a proxy's connection.
    pub fn cell(self) -> CellId {
        CellId((self.0 >> CELL_SHIFT).to_le_bytes()[0].into())
    }
}

/// The member that a link connects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The cell's leader.
    Leader,
    /// Any member that knows a leader.
    AnyMember,
    /// A configured endpoint, whatever its role.
    Pinned,
}

/// A change of a link's state.
#[derive(Debug)]
pub enum LinkEvent<T> {
    /// The handshake succeeded, so requests can be sent.
    Ready,
    /// The connection ended. The requests with these tags were in flight and may have executed.
    Lost(Vec<T>),
    /// Reconnecting will not help: the cluster was replaced, or a pinned member rejected the handshake.
    Failed(Failure),
}

/// A received frame.
#[derive(Debug)]
pub enum Incoming<'f> {
    /// A reply. The request stays in flight until [`Link::finish`], because more replies may follow.
    Reply(Correlation, Reply<'f>),
    /// An event about a session or a hold.
    Event(ServerEvent<'f>),
    /// The link consumed the frame.
    Handled,
}

/// Buffers a partial frame. It is separate from the link, so that a reply does not borrow the link.
#[derive(Debug, Default)]
pub struct ReadBuffer {
    connection: Option<ConnectionId>,
    assembler: Assembler,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// No connection is needed.
    Idle,
    /// Waiting until the given time to try the next member.
    Backoff(Time),
    /// The driver is connecting, with a deadline.
    Connecting(Time),
    /// Waiting for the Hello reply, with a deadline.
    Handshaking(Time),
    Ready,
}

/// A request in flight.
#[derive(Debug)]
struct Pending<T> {
    kind: u16,
    tag: T,
    is_answered: bool,
}

/// A reconnecting connection to a cell. Each request in flight carries a tag of type `T`.
#[derive(Debug)]
pub struct Link<T> {
    cell: CellId,
    cluster: ClusterId,
    known: KnownCell,
    /// The lineage of the connected member.
    lineage: Lineage,
    /// The connected member, or 0 until the link is ready.
    member: NodeId,
    /// The term of the leader that the link last learned of, or 0.
    term: Term,
    token: Option<TokenSource>,
    /// The token in the last Hello.
    sent_token: Option<BearerToken>,
    /// See [`super::ClientCore::poll_denial`].
    pub(super) was_denied: bool,
    /// See [`super::ClientCore::poll_retry`].
    pub(super) has_retry_to_log: bool,
    role: Role,
    /// The cell count from the last Hello reply, or 0.
    cells: u16,
    /// The cells that the connected member hosts.
    pub(super) hosted: CellSet,
    target: Target,
    /// Timeout for connecting, and for the handshake.
    pub(super) attempt_timeout_ms: u64,
    pub(super) rng: Rng,
    endpoints: Endpoints,
    phase: Phase,
    /// The current or most recent connection.
    connection: ConnectionId,
    /// The highest id used so far, by a connection or a probe.
    last_connection: ConnectionId,
    probes: Probes,
    out: Vec<u8>,
    last_correlation: u64,
    in_flight: IdMap<Correlation, Pending<T>>,
    /// The number of requests in flight that await their first reply.
    unanswered: usize,
    timeouts: LazyTimers<Correlation>,
    actions: VecDeque<Action>,
    events: VecDeque<LinkEvent<T>>,
}

impl<T> Link<T> {
    /// Creates an idle link. Links with different numbers never use the same [`ConnectionId`].
    ///
    /// # Panics
    /// Panics if `config.endpoints` is empty.
    pub fn new(config: &ClientConfig, known: &KnownCell, target: Target, number: u16) -> Link<T> {
        let cell = if config.is_proxy { config.cell.0 } else { 0 };
        let id_base = u64::from(number) << 48 | u64::from(cell) << CELL_SHIFT;
        let mut rng = Rng::new(config.seed ^ id_base);
        let book = if target == Target::Pinned { AddressBook::default() } else { config.book.clone() };
        Link {
            cell: config.cell,
            cluster: config.cluster,
            known: known.clone(),
            lineage: Lineage::default(),
            member: NodeId(0),
            term: Term(0),
            token: config.token.clone(),
            sent_token: None,
            was_denied: false,
            has_retry_to_log: false,
            role: if config.is_proxy { Role::Proxy } else { Role::Client },
            cells: 0,
            hosted: CellSet::default(),
            target,
            attempt_timeout_ms: config.attempt_timeout_ms.max(1),
            endpoints: Endpoints::new(config, book, &mut rng),
            rng,
            phase: Phase::Idle,
            connection: ConnectionId(id_base),
            last_connection: ConnectionId(id_base),
            probes: Probes::new(),
            out: Vec::new(),
            last_correlation: 0,
            in_flight: IdMap::default(),
            unanswered: 0,
            timeouts: LazyTimers::default(),
            actions: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// Starts connecting if a connection is needed and the backoff has passed. Call after every input.
    pub fn connect_if(&mut self, is_needed: bool, now: Time) {
        if matches!(self.phase, Phase::Backoff(at) if at <= now) {
            self.phase = Phase::Idle;
        }
        if self.phase == Phase::Idle && is_needed {
            self.connection = self.next_connection();
            self.phase = Phase::Connecting(now.plus_ms(self.attempt_timeout_ms));
            let endpoint = self.endpoints.select(now);
            self.actions.push_back(Action::Connect { connection: self.connection, endpoint });
            self.expect_input(now);
        }
        if self.is_ready() && self.known.advance_lineage(self.lineage).is_err() {
            self.fail_over("another connection has reached the cell in a higher epoch", "", now);
        }
        if self.is_ready()
            && self.target != Target::Pinned
            && let Some(leader_address) = self.known.successor_of(self.member, self.term)
        {
            self.leave_for(&leader_address, now);
        }
    }

    /// Handles an established connection. Like all inputs, it is ignored for any other connection.
    pub fn on_connected(&mut self, connection: ConnectionId, now: Time) {
        if self.probes.owns(connection) {
            return self.on_probe_connected(connection);
        }
        if connection != self.connection || !matches!(self.phase, Phase::Connecting(_)) {
            return;
        }
        self.phase = Phase::Handshaking(now.plus_ms(self.attempt_timeout_ms));
        let token = self.token.as_ref().map(TokenSource::current);
        let awaits_leader =
            self.target == Target::Leader && self.attempt_timeout_ms >= 2 * hello::LEADER_WAIT_MS_MAX;
        self.out = self.encode_hello(token.as_ref(), awaits_leader);
        self.sent_token = token;
    }

    /// Handles a lost connection or a failed connection attempt.
    pub fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        if self.probes.owns(connection) {
            self.on_probe_ended(now);
        } else if connection == self.connection && self.is_open() {
            self.drop_connection();
            self.back_off(reason, "", now);
        }
    }

    /// Handles a TLS error. During the handshake, it counts as a rejected Hello.
    pub fn on_tls_failed(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        let is_rejection = connection == self.connection && self.is_open() && !self.is_ready();
        self.on_disconnected(connection, reason, now);
        if is_rejection && self.target == Target::Pinned {
            let failure = Failure::Rejected { status: Status::Denied, detail: reason.to_owned() };
            self.events.push_back(LinkEvent::Failed(failure));
        }
    }

    /// Consumes the next frame of `bytes`. Call until it returns `None`.
    pub fn read<'f, 'i: 'f>(
        &mut self,
        connection: ConnectionId,
        buffer: &'f mut ReadBuffer,
        bytes: &mut &'i [u8],
        now: Time,
    ) -> Option<Incoming<'f>> {
        if self.probes.owns(connection) {
            self.on_probe_bytes(std::mem::take(bytes), now);
        }
        if connection != self.connection || !matches!(self.phase, Phase::Handshaking(_) | Phase::Ready) {
            return None;
        }
        if buffer.connection.replace(connection) != Some(connection) {
            buffer.assembler = Assembler::default();
        }
        let result = match buffer.assembler.next(bytes, REPLY_FRAME_BYTES_MAX) {
            Ok(frame) => self.on_frame(&frame?, now),
            Err(_) if !self.is_ready() => Err(NOT_A_CLIENT_PORT.to_owned()),
            Err(error) => Err(error.to_string()),
        };
        Some(result.unwrap_or_else(|violation| {
            self.fail_over(&violation, "", now);
            Incoming::Handled
        }))
    }

    /// Times out a connection attempt, and probes after a silence. Call no later than [`Link::deadline`].
    pub fn on_tick(&mut self, now: Time) {
        match self.phase {
            Phase::Connecting(at) if at <= now => self.fail_over_unresponsive("connect timed out", now),
            Phase::Handshaking(at) if at <= now => self.fail_over_unresponsive("handshake timed out", now),
            _ => {}
        }
        self.tick_probe(now);
    }

    /// Returns a time no later than the next timeout, the next probe or the end of the backoff.
    pub fn deadline(&self) -> Option<Time> {
        let own = match self.phase {
            Phase::Backoff(at) | Phase::Connecting(at) | Phase::Handshaking(at) => Some(at),
            Phase::Idle | Phase::Ready => self.timeouts.first(),
        };
        own.into_iter().chain(self.probes.deadline()).min()
    }

    /// Queues a request. All requests queued before the next [`Link::poll_action`] are written together.
    ///
    /// # Panics
    /// Panics unless the link [is ready](Link::is_ready).
    pub fn send(&mut self, request: &Request<'_>, tag: T, timeout_at: Time) -> Correlation {
        assert!(self.is_ready(), "requests need a ready link");
        let correlation = self.next_correlation();
        self.out.reserve(REQUEST_BYTES_TYPICAL);
        request.encode(self.cell, correlation, &mut self.out);
        self.in_flight.insert(correlation, Pending { kind: request.reply_kind(), tag, is_answered: false });
        self.unanswered += 1;
        self.timeouts.set(correlation, timeout_at);
        correlation
    }

    /// Returns the tag of a request in flight.
    pub fn tag_mut(&mut self, correlation: Correlation) -> Option<&mut T> {
        self.in_flight.get_mut(&correlation).map(|pending| &mut pending.tag)
    }

    /// Forgets a request and returns its tag. Further replies to it are ignored.
    pub fn finish(&mut self, correlation: Correlation) -> Option<T> {
        self.timeouts.clear(correlation);
        let pending = self.in_flight.remove(&correlation)?;
        self.unanswered -= usize::from(!pending.is_answered);
        Some(pending.tag)
    }

    /// Replaces the timeout of a request in flight. Any reply cancels the timeout.
    pub fn set_timeout(&mut self, correlation: Correlation, at: Time) {
        self.timeouts.set(correlation, at);
    }

    /// Returns the next request whose timeout has expired. It stays in flight.
    pub fn poll_timed_out(&mut self, now: Time) -> Option<Correlation> {
        self.timeouts.take_due(now)
    }

    /// Returns the next action for the driver.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front().or_else(|| {
            let connection = self.connection;
            (!self.out.is_empty()).then(|| Action::Send { connection, bytes: std::mem::take(&mut self.out) })
        })
    }

    /// Returns the next event for the owner.
    pub fn poll_event(&mut self) -> Option<LinkEvent<T>> {
        self.events.pop_front()
    }

    /// Closes the connection and moves on to another member. `hint` is the leader's address, or empty.
    pub fn fail_over(&mut self, reason: &str, hint: &str, now: Time) {
        if self.is_open() {
            self.close();
            self.back_off(reason, hint, now);
        }
    }

    /// Fails over after a timeout, and avoids this member for a while.
    pub fn fail_over_unresponsive(&mut self, reason: &str, now: Time) {
        self.avoid_member(now);
        self.fail_over(reason, "", now);
    }

    /// Closes the connection without recording a failure.
    pub fn close(&mut self) {
        if self.is_open() {
            self.actions.push_back(Action::Disconnect { connection: self.connection });
            self.drop_connection();
        }
    }

    /// Like [`Link::close`], and also ends a backoff.
    pub fn stop(&mut self) {
        self.close();
        self.phase = Phase::Idle;
    }

    /// Resets the backoff and the recorded errors, because the member served a request.
    pub fn on_progress(&mut self) {
        self.endpoints.reset();
    }

    /// Records an error of the current member without failing over.
    pub fn record_error(&mut self, reason: &str) {
        self.endpoints.record_error(reason);
    }

    /// Describes each endpoint's latest failure since the last progress, starting with the leader's.
    pub fn last_error(&self) -> String {
        self.endpoints.describe_errors(match self.phase {
            Phase::Idle | Phase::Backoff(_) => "not connected",
            Phase::Connecting(_) => "still connecting",
            Phase::Handshaking(_) | Phase::Ready => "no reply",
        })
    }

    /// Returns the cluster id, which is zero until it is configured or learned.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the address of the current or most recent connection.
    pub fn endpoint(&self) -> &str {
        &self.endpoints.address
    }

    /// Returns the number of cells, which is 0 until a node has accepted or redirected a Hello.
    pub fn cells(&self) -> u16 {
        self.cells
    }

    /// Returns whether requests can be sent.
    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    /// Whether a new connection would send another token.
    pub(super) fn has_new_token(&self) -> bool {
        self.token.as_ref().map(TokenSource::current) != self.sent_token
    }

    fn is_open(&self) -> bool {
        !matches!(self.phase, Phase::Idle | Phase::Backoff(_))
    }

    fn avoid_member(&mut self, now: Time) {
        self.endpoints.mark_unresponsive(now.plus_ms(self.attempt_timeout_ms.saturating_mul(2)));
    }

    fn encode_hello(&mut self, token: Option<&BearerToken>, awaits_leader: bool) -> Vec<u8> {
        let head = Header { kind: kind::HELLO, cell: self.cell, correlation: self.next_correlation() };
        let hello = Hello {
            protocol_min: hello::PROTOCOL.0,
            protocol_max: hello::PROTOCOL.1,
            cluster: self.cluster,
            role: self.role,
            awaits_leader: awaits_leader.then_some(self.term),
            peer_address: "",
            credentials: token.map_or("", BearerToken::expose).as_bytes(),
        };
        let mut bytes = Vec::new();
        frame::encode(&mut bytes, head, |out| hello.put(out));
        bytes
    }

    fn next_connection(&mut self) -> ConnectionId {
        self.last_connection.0 += 1;
        self.last_connection
    }

    fn next_correlation(&mut self) -> Correlation {
        self.last_correlation += 1;
        Correlation(self.last_correlation)
    }

    fn drop_connection(&mut self) {
        self.phase = Phase::Idle;
        self.member = NodeId(0);
        self.end_silence();
        self.out.clear();
        self.unanswered = 0;
        self.timeouts = LazyTimers::default();
        let tags = self.in_flight.take_sorted().into_iter().map(|(_, pending)| pending.tag);
        self.events.push_back(LinkEvent::Lost(tags.collect()));
    }

    fn back_off(&mut self, reason: &str, hint: &str, now: Time) {
        let hint = if self.target == Target::Leader { hint } else { "" };
        let before = self.endpoints.failures;
        self.phase = Phase::Backoff(self.endpoints.fail_over(now, reason, hint, &mut self.rng));
        // One failure is routine, and so is a pinned member that is down.
        let failures = self.endpoints.failures;
        self.has_retry_to_log |=
            self.target == Target::Leader && failures > before.max(1) && failures.is_power_of_two();
        if let Some(found) = self.endpoints.take_replacement() {
            let failure = Failure::ClusterChanged { expected: self.cluster, found };
            self.events.push_back(LinkEvent::Failed(failure));
        }
    }

    /// Returns a protocol violation as an error.
    fn on_frame<'f>(&mut self, frame: &Frame<'f>, now: Time) -> Result<Incoming<'f>, String> {
        let Header { kind, cell, correlation } = frame.header;
        self.end_silence();
        if !self.is_ready() {
            if kind != kind::HELLO | kind::REPLY {
                return Err(NOT_A_CLIENT_PORT.to_owned());
            }
            self.on_hello(&HelloReply::decode(frame.body).map_err(|error| error.to_string())?, now);
        } else if cell != self.cell {
            return Err("received a frame for another cell".to_owned());
        } else if kind == kind::EVENT {
            match ServerEvent::decode(frame).map_err(|error| error.to_string())? {
                ServerEvent::ShuttingDown { leader_address, .. } => {
                    self.fail_over("shutting down", leader_address, now);
                }
                ServerEvent::MembersChanged { members } => self.on_members(&members),
                event => return Ok(Incoming::Event(event)),
            }
        } else if let Some(pending) = self.in_flight.get_mut(&correlation) {
            if kind != pending.kind | kind::REPLY && kind != kind::PROXIED | kind::REPLY {
                return Err("reply kind does not match the request".to_owned());
            }
            self.unanswered -= usize::from(!pending.is_answered);
            pending.is_answered = true;
            self.timeouts.clear(correlation);
            return Ok(Incoming::Reply(
                correlation,
                Reply::decode(frame).map_err(|error| error.to_string())?,
            ));
        }
        Ok(Incoming::Handled)
    }

    fn on_hello(&mut self, hello: &HelloReply<'_>, now: Time) {
        let HelloReply { status, detail, cluster, .. } = *hello;
        if !matches!(status, Status::Ok | Status::NoQuorum | Status::NotHosted)
            && self.target == Target::Pinned
        {
            self.fail_over(&describe_rejection(status, detail), "", now);
            let failure = Failure::Rejected { status, detail: detail.to_owned() };
            return self.events.push_back(LinkEvent::Failed(failure));
        }
        if status != Status::Ok && cluster == ClusterId::default() {
            // The node withheld its identity, so it is not known to be foreign.
            return self.fail_over(&describe_rejection(status, detail), "", now);
        }
        if self.cluster != ClusterId::default() && self.cluster != cluster {
            self.endpoints.on_foreign_node(cluster, hello.node);
            let reason = format!("belongs to cluster {cluster}, expected {}", self.cluster);
            return self.fail_over(&reason, "", now);
        }
        if status == Status::NotHosted {
            return self.on_not_hosted(hello, now);
        }
        if let Err(known) = self.known.advance_lineage(hello.lineage) {
            self.endpoints.on_foreign_node(cluster, hello.node);
            let reason = format!(
                "the cell was reformatted, or restored with an old epoch, so its fences went back; restore it \
                 with an epoch above {}",
                known.epoch
            );
            return self.fail_over(&reason, "", now);
        }
        self.lineage = hello.lineage;
        self.endpoints.on_own_node();
        if status != Status::Ok {
            return self.fail_over(&describe_rejection(status, detail), hello.leader_address, now);
        }
        self.hosted = hello.hosted;
        self.on_located(hello);
        self.probes.set_election_timeout(hello.timing.election_ms_min, &mut self.rng);
        if hello.leader != NodeId(0) && hello.term != self.term {
            if self.term != Term(0) && hello.term > self.term {
                self.endpoints.on_elected(hello.leader_address);
            }
            self.term = hello.term;
            self.probes.reset_pause();
        }
        if self.target != Target::Pinned && hello.leader == NodeId(0) {
            return self.fail_over("no known leader", hello.leader_address, now);
        }
        if self.target == Target::Leader && hello.leader != hello.node {
            return self.fail_over("not the leader", hello.leader_address, now);
        }
        if hello.leader == hello.node {
            self.endpoints.on_leader(hello.leader_address);
        }
        self.member = hello.node;
        self.probes.forget_unanswered();
        self.phase = Phase::Ready;
        self.events.push_back(LinkEvent::Ready);
    }

    /// Follows a node's directory to the cell's members.
    fn on_not_hosted(&mut self, hello: &HelloReply<'_>, now: Time) {
        let HelloReply { cluster, node, cells, hosted, detail, .. } = *hello;
        self.endpoints.on_own_node();
        if self.target == Target::Pinned {
            self.fail_over(detail, "", now);
            let members = hello.members.iter().map(|member| member.0.to_owned()).collect();
            let node = Box::new(NodeInfo { cluster, node, cells, hosted, members });
            return self.events.push_back(LinkEvent::Failed(Failure::NotHosted(node)));
        }
        self.endpoints.end_pass_at_other_node();
        self.on_located(hello);
        self.fail_over(detail, "", now);
    }

    /// Learns from a node of the expected cluster, whether or not it hosts the cell.
    fn on_located(&mut self, hello: &HelloReply<'_>) {
        self.cluster = hello.cluster;
        self.cells = hello.cells;
        self.on_members(&hello.members);
    }

    fn on_members(&mut self, members: &Rows<'_, Endpoint<'_>>) {
        if self.target != Target::Pinned {
            self.endpoints.learn(members.iter().map(|member| member.0));
        }
    }
}

/// Formats a rejection for an error message.
pub fn describe_rejection(status: Status, detail: &str) -> String {
    if detail.is_empty() { status.name().to_owned() } else { format!("{}: {detail}", status.name()) }
}
