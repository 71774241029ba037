//! The link layer: one connection to a cell, without sessions.
//!
//! A [`Link`] batches outgoing frames, matches replies to requests and measures its member's silence. Its
//! dialer finds the member. A link never resends a request, because only its owner knows whether that is
//! safe.
//!
//! A reply is accepted only for a request in flight on the same connection. A protocol violation closes the
//! connection and never causes a panic.

mod address_book;
mod attempts;
mod budget;
mod candidates;
mod dialer;
mod handshake;
mod history;
mod known_cell;
mod pacing;
mod silence;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use lockstep_wire::frame::{Assembler, Frame, FrameError, Header};
use lockstep_wire::hello::HelloReply;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::{Event as ServerEvent, Reply};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, CellSet, ClusterId, Correlation, DecodeError, NodeId, Status, mutant};

pub use self::address_book::{AddressBook, ForeignNode};
pub use self::dialer::Target;
use self::dialer::{Dialer, DialerEvent};
use self::handshake::HELLO_CORRELATION;
pub use self::handshake::describe_rejection;
pub use self::history::{Obstacle, truncate_utf8};
pub use self::known_cell::KnownCell;
use self::silence::Silence;
use crate::collections::IdMap;
use crate::config::ClientConfig;
use crate::outcome::{Action, ConnectionId, Failure};
use crate::time::Time;

/// Reserved before encoding a request, so that the buffer does not grow field by field.
const REQUEST_BYTES_TYPICAL: usize = 256;

/// A proxy connects to all cells, so its connection ids contain the cell, in eight bits at this offset.
const CELL_SHIFT: u32 = 40;
/// The offset of the link's number in a connection id.
const LINK_SHIFT: u32 = 48;

impl ConnectionId {
    /// The cell of a proxy's connection.
    pub fn cell(self) -> CellId {
        CellId((self.0 >> CELL_SHIFT).to_le_bytes()[0].into())
    }

    /// The number of the link that made the connection.
    pub fn link(self) -> u16 {
        u16::try_from(self.0 >> LINK_SHIFT).expect("16 bits remain")
    }
}

/// A change of a link's state.
#[derive(Debug)]
pub enum LinkEvent<T> {
    /// The handshake succeeded, so requests can be sent.
    Ready,
    /// The connection or its stream ended. The requests with these tags were in flight and may have executed.
    Lost(Vec<T>),
    /// The link has no connection, and retries for this many times since a member last served a request.
    Retrying(u32),
    /// Reconnecting will not help: the cluster was replaced, or a pinned member rejected the handshake.
    Failed(Failure),
}

/// Returns whether the [`LinkEvent::Retrying`] with this count deserves a warning. A failover takes a few
/// retries, and the warnings get rarer during an outage.
pub(crate) fn should_log_retry(count: u32) -> bool {
    count > 2 && (count - 1).is_power_of_two()
}

/// A received frame.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most frames are replies, and a box would allocate for each")]
pub enum Incoming<'f> {
    /// A reply. The request stays in flight until [`Link::finish`], because more replies may follow.
    Reply(Correlation, Reply<'f>),
    /// An event about a session or a hold.
    Event(ServerEvent<'f>),
    /// The link consumed the frame.
    Handled,
}

/// Why a frame ends its connection.
#[derive(Debug)]
enum BadFrame {
    Undecodable(String),
    Other(String),
}

impl From<DecodeError> for BadFrame {
    fn from(error: DecodeError) -> BadFrame {
        BadFrame::Undecodable(error.to_string())
    }
}

/// Buffers a partial frame. It is separate from the link, so that a reply does not borrow the link.
#[derive(Debug, Default)]
pub struct ReadBuffer {
    connection: Option<ConnectionId>,
    assembler: Assembler,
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
    dialer: Dialer,
    is_needed: bool,
    out: Vec<u8>,
    last_correlation: Correlation,
    in_flight: IdMap<Correlation, Pending<T>>,
    /// The number of requests in flight that await their first reply.
    unanswered: usize,
    /// Set while input is due.
    silence: Option<Silence>,
    /// The alarms of the [`KnownCell`] that the link has seen.
    alarms: u64,
    events: VecDeque<LinkEvent<T>>,
}

impl<T> Link<T> {
    /// Creates an idle link. Links with different numbers never use the same [`ConnectionId`].
    ///
    /// # Panics
    /// Panics if `config.endpoints` is empty.
    pub fn new(config: &ClientConfig, known: &KnownCell, target: Target, number: u16) -> Link<T> {
        let cell = if config.is_proxy { config.cell.0 } else { 0 };
        let id_base = u64::from(number) << LINK_SHIFT | u64::from(cell) << CELL_SHIFT;
        Link {
            dialer: Dialer::new(config, known, target, id_base),
            is_needed: false,
            out: Vec::new(),
            last_correlation: HELLO_CORRELATION,
            in_flight: IdMap::default(),
            unanswered: 0,
            silence: None,
            alarms: 0,
            events: VecDeque::new(),
        }
    }

    /// Starts connecting if a connection is needed and the backoff has passed. Call after every input.
    pub fn connect_if(&mut self, is_needed: bool, now: Time) {
        self.is_needed = is_needed;
        self.dialer.follow_other_links(now);
        if !self.is_ready() || self.dialer.is_searching() {
            self.dialer.on_tick(is_needed, now);
        }
        self.handle_dialer_events();
        let alarms = self.dialer.handshake.known.alarms();
        if std::mem::replace(&mut self.alarms, alarms) != alarms {
            self.ping(now);
        }
    }

    /// Handles an established connection. Like all inputs, it is ignored for other links' connections.
    pub fn on_connected(&mut self, connection: ConnectionId) {
        self.dialer.on_connected(connection);
    }

    /// Handles a lost connection or a failed connection attempt.
    pub fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.dialer.on_disconnected(connection, reason, now);
        self.handle_dialer_events();
    }

    /// Handles a TLS error. During the handshake, it counts as a Hello that was rejected with `status`.
    pub fn on_tls_failed(&mut self, connection: ConnectionId, status: Status, reason: &str, now: Time) {
        self.dialer.on_tls_failed(connection, status, reason, now);
        self.handle_dialer_events();
    }

    /// Consumes the next frame of `bytes`. Call until it returns `None`.
    pub fn read<'f, 'i: 'f>(
        &mut self,
        connection: ConnectionId,
        buffer: &'f mut ReadBuffer,
        bytes: &mut &'i [u8],
        now: Time,
    ) -> Option<Incoming<'f>> {
        if !self.dialer.is_current(connection) {
            let has_frame = self.dialer.read(connection, bytes, now);
            self.handle_dialer_events();
            if let Some(reason) = self.dialer.quota_refusal.take() {
                self.leave_member_if_silent(&reason, now);
            }
            return has_frame.then_some(Incoming::Handled);
        }
        if buffer.connection.replace(connection) != Some(connection) {
            buffer.assembler = Assembler::default();
        }
        let has_input = !bytes.is_empty();
        let result = match buffer.assembler.next(bytes, REPLY_FRAME_BYTES_MAX) {
            Ok(Some(frame)) => self.on_frame(&frame, now),
            Ok(None) => {
                // A large frame on a slow network can hold up the reply to a ping.
                if has_input {
                    self.on_ping_reply(|silence| silence.on_leader_reply(false), now);
                }
                return None;
            }
            Err(error @ (FrameError::Version(_) | FrameError::Flags(_))) => {
                Err(BadFrame::Undecodable(error.to_string()))
            }
            Err(error) => Err(BadFrame::Other(error.to_string())),
        };
        Some(result.unwrap_or_else(|error| {
            match error {
                BadFrame::Undecodable(error) => self.dialer.on_undecodable(connection, &error, now),
                BadFrame::Other(reason) => self.dialer.fail_over(&reason, now),
            }
            self.handle_dialer_events();
            Incoming::Handled
        }))
    }

    /// Reacts to a silent member. Call no later than [`Link::deadline`], after passing on the input that has
    /// arrived.
    pub fn on_tick(&mut self, now: Time) {
        if !self.is_ready() {
            return;
        }
        if self.silence.as_ref().is_some_and(|silence| silence.next_ping <= now) {
            if self.unanswered > 0 {
                self.raise_alarm();
            }
            self.ping(now);
        }
        let is_doubted = !self.dialer.is_searching() && self.is_doubted(now);
        if let Some(silence) = &mut self.silence {
            silence.is_overdue = silence.overdue_time(&self.dialer.pacing).is_some_and(|at| at <= now);
            if is_doubted {
                self.dialer.doubt(silence.doubt(), silence.since, now);
            }
        }
        self.dialer.on_tick(self.is_needed, now);
        self.handle_dialer_events();
    }

    /// Returns when [`Link::on_tick`] and [`Link::connect_if`] must be called next.
    pub fn deadline(&self) -> Option<Time> {
        let dialer = self.dialer.deadline(self.is_needed);
        let Some(silence) = &self.silence else { return dialer };
        let overdue = silence.overdue_time(&self.dialer.pacing).filter(|_| !silence.is_overdue);
        let doubt = self.doubt_time().filter(|_| !self.dialer.is_searching());
        [Some(silence.next_ping), overdue, doubt, dialer].into_iter().flatten().min()
    }

    /// Queues a request. All requests queued before the next [`Link::poll_action`] are written together.
    ///
    /// # Panics
    /// Panics unless the link [is ready](Link::is_ready).
    pub fn send(&mut self, request: &Request<'_>, tag: T) -> Correlation {
        assert!(self.is_ready(), "requests need a ready link");
        self.last_correlation.0 += 1;
        let correlation = self.last_correlation;
        self.out.reserve(REQUEST_BYTES_TYPICAL);
        request.encode(self.dialer.handshake.cell, correlation, &mut self.out);
        self.in_flight.insert(correlation, Pending { kind: request.reply_kind(), tag, is_answered: false });
        self.unanswered += 1;
        correlation
    }

    /// Starts measuring silence if a request has no reply yet. Call after every input, once requests are
    /// sent.
    pub fn expect_replies(&mut self, now: Time) {
        if self.unanswered > 0 {
            self.expect_input(now, now);
        }
    }

    /// Counts the time from `since` as silence, until the next frame arrives.
    pub(crate) fn expect_input(&mut self, since: Time, now: Time) {
        if self.is_ready()
            && self.silence.as_ref().is_none_or(|it| since < it.since && it.is_path_confirmed())
        {
            let mut silence = Silence::new(since, &self.dialer.pacing, now);
            silence.next_ping = silence.next_ping.max(self.dialer.first_ping_time(now));
            self.silence = Some(silence);
        }
    }

    /// Tests the path to the leader, even if no reply is due. The connection is replaced if that has failed.
    pub fn ping(&mut self, now: Time) {
        let Dialer { member: Some(member), pacing, handshake, .. } = &self.dialer else { return };
        let silence = self.silence.get_or_insert_with(|| Silence::new(now, pacing, now));
        let ping = silence.ping(member.stream.is_some(), pacing, now);
        if ping.to_member {
            self.out.extend(handshake.encode(None));
        }
        if let Some(stream) = member.stream.as_ref().filter(|_| ping.to_leader) {
            Request::OpenStream.encode(handshake.cell, stream.number, &mut self.out);
        }
    }

    /// Returns the tag of a request in flight.
    pub fn tag_mut(&mut self, correlation: Correlation) -> Option<&mut T> {
        self.in_flight.get_mut(&correlation).map(|pending| &mut pending.tag)
    }

    /// Forgets a request and returns its tag. Further replies to it are ignored.
    pub fn finish(&mut self, correlation: Correlation) -> Option<T> {
        let pending = self.in_flight.remove(&correlation)?;
        self.unanswered -= usize::from(!pending.is_answered);
        Some(pending.tag)
    }

    /// Returns the next action for the driver.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.dialer.poll_action().or_else(|| {
            let connection = self.dialer.member.as_ref()?.connection;
            (!self.out.is_empty()).then(|| Action::Send { connection, bytes: std::mem::take(&mut self.out) })
        })
    }

    /// Returns the next event for the owner.
    pub fn poll_event(&mut self) -> Option<LinkEvent<T>> {
        self.events.pop_front()
    }

    /// Closes the connection and moves on to another member.
    pub fn fail_over(&mut self, reason: &str, now: Time) {
        self.dialer.fail_over(reason, now);
        self.handle_dialer_events();
    }

    /// Closes all connections without recording a failure.
    pub fn close(&mut self) {
        self.dialer.close();
        self.handle_dialer_events();
    }

    /// Resets the backoff and the recorded errors, because the member served a request.
    pub fn on_progress(&mut self) {
        self.dialer.on_progress();
    }

    /// Records an error of the current member without failing over.
    pub fn record_error(&mut self, reason: &str) {
        self.dialer.record_error(reason);
    }

    /// Describes each endpoint's latest failure since the last progress, starting with the one that served
    /// last.
    pub fn last_error(&self) -> String {
        self.dialer.last_error()
    }

    /// Returns whether one of the failures in [`Link::last_error`] is due to `obstacle`.
    pub fn has_found(&self, obstacle: Obstacle) -> bool {
        self.dialer.has_found(obstacle)
    }

    /// Returns the cluster id, which is zero until it is configured or learned.
    pub fn cluster(&self) -> ClusterId {
        self.dialer.handshake.cluster
    }

    /// Returns the address of the connected member.
    pub fn endpoint(&self) -> Option<&str> {
        self.dialer.member.as_ref().map(|member| member.address.as_str())
    }

    /// Returns the address of the node that answers the requests.
    pub fn leader_endpoint(&self) -> Option<&str> {
        self.dialer.member.as_ref().map(|member| member.remote_leader().unwrap_or(&member.address))
    }

    /// Returns the number of cells, which is 0 until a node has accepted or redirected a Hello.
    pub fn cells(&self) -> u16 {
        self.dialer.handshake.cells
    }

    /// Returns whether requests can be sent.
    pub fn is_ready(&self) -> bool {
        self.dialer.member.is_some()
    }

    /// Returns whether the link is ready, and its member has not missed a ping. A link keeps a silent
    /// connection until it has a better one.
    pub fn is_responsive(&self) -> bool {
        self.is_ready() && !self.silence.as_ref().is_some_and(|silence| silence.is_overdue)
    }

    /// The cells that the connected member hosts.
    pub(super) fn hosted(&self) -> CellSet {
        self.dialer.member.as_ref().map(|member| member.hosted).unwrap_or_default()
    }

    /// The connected member's connection, unless a new one would send another token.
    pub(super) fn connection_with_current_token(&self) -> Option<ConnectionId> {
        let member = self.dialer.member.as_ref()?;
        (member.token == self.dialer.handshake.token()).then_some(member.connection)
    }

    /// Lowers the silence timeout to a quarter of a TTL that depends on this link.
    pub(super) fn on_ttl(&mut self, ttl_ms: u32) {
        let silence_ms = &mut self.dialer.pacing.silence_ms;
        *silence_ms = u64::from(ttl_ms / 4).clamp(1, *silence_ms);
        self.dialer.budget.ttl_ms = self.dialer.budget.ttl_ms.min(ttl_ms);
    }

    /// Sets the earliest local deadline that depends on this link. Call after every input.
    pub(super) fn set_local_deadline(&mut self, deadline: Option<Time>, now: Time) {
        self.dialer.set_local_deadline(deadline, now);
    }

    /// The source of jitter.
    pub(super) fn rng(&mut self) -> &mut Rng {
        &mut self.dialer.pacing.rng
    }

    fn doubt_time(&self) -> Option<Time> {
        mutant!(LinkNeverDoubts, { return None });
        self.silence.as_ref()?.doubt_time(self.dialer.has_other_members, &self.dialer.pacing)
    }

    fn is_doubted(&self, now: Time) -> bool {
        self.doubt_time().is_some_and(|at| at <= now)
    }

    /// Closes the connection if the member has failed a ping. Otherwise pings it, for the next call.
    fn leave_member_if_silent(&mut self, reason: &str, now: Time) {
        if self.silence.as_ref().is_some_and(|it| it.has_member_failed(&self.dialer.pacing, now)) {
            // The refusals have raised the backoff, and the deadline is near.
            self.dialer.pacing.retries = 0;
            self.fail_over(reason, now);
        } else {
            self.ping(now);
        }
    }

    fn handle_dialer_events(&mut self) {
        while let Some(event) = self.dialer.events.pop_front() {
            let event = match event {
                DialerEvent::Connected => LinkEvent::Ready,
                DialerEvent::Disconnected => {
                    self.out.clear();
                    self.unanswered = 0;
                    self.silence = None;
                    LinkEvent::Lost(self.in_flight.take_sorted().into_iter().map(|(_, it)| it.tag).collect())
                }
                DialerEvent::Retrying(count) => LinkEvent::Retrying(count),
                DialerEvent::Failed(failure) => LinkEvent::Failed(failure),
            };
            self.events.push_back(event);
        }
    }

    fn raise_alarm(&mut self) {
        self.alarms = self.dialer.handshake.known.raise_alarm();
    }

    fn end_silence(&mut self, now: Time) {
        if let Some(silence) = self.silence.take() {
            self.dialer.record_latency(now.ms_since(silence.since));
        }
        self.dialer.trust(now);
    }

    fn on_ping_reply(&mut self, record: impl FnOnce(&mut Silence), now: Time) {
        mutant!(PingReplyIgnored, { return });
        let Some(silence) = &mut self.silence else { return };
        record(silence);
        if silence.is_path_confirmed() && self.unanswered == 0 {
            self.end_silence(now);
        } else if !silence.has_failed() {
            self.dialer.trust(now);
        }
    }

    fn is_current_stream(&self, number: Correlation) -> bool {
        self.dialer.member.as_ref().and_then(|it| it.stream.as_ref()).is_some_and(|it| it.number == number)
    }

    /// Returns an error if the connection must be replaced, as after a protocol violation.
    fn on_frame<'f>(&mut self, frame: &Frame<'f>, now: Time) -> Result<Incoming<'f>, BadFrame> {
        let Header { kind, cell, correlation } = frame.header;
        if kind == kind::HELLO | kind::REPLY {
            let reply = HelloReply::decode(frame.body)?;
            // An election would have ended by then.
            let is_late = |it: &Silence| now.ms_since(it.since) >= self.dialer.pacing.silence_ms / 2;
            if self.dialer.target == Target::AnyMember
                && reply.leader == NodeId(0)
                && self.silence.as_ref().is_some_and(is_late)
            {
                self.fail_over("no known leader", now);
            }
            self.on_ping_reply(Silence::on_member_reply, now);
            return Ok(Incoming::Handled);
        } else if cell != self.dialer.handshake.cell {
            return Err(BadFrame::Other("received a frame for another cell".to_owned()));
        } else if kind == kind::EVENT {
            return Ok(self.on_event(ServerEvent::decode(frame)?, now));
        }
        let reply = Reply::decode(frame)?;
        if kind == kind::OPEN_STREAM | kind::REPLY {
            // A leader that has stepped down resets the stream next.
            let is_cut_off = reply.status() == Status::NoQuorum;
            self.on_ping_reply(|silence| silence.on_leader_reply(is_cut_off), now);
            return Ok(Incoming::Handled);
        }
        // A leader that is cut off rejects promptly, so only a ping can tell it from one with slow disks.
        if reply.status() != Status::NoQuorum {
            self.end_silence(now);
        }
        let Some(pending) = self.in_flight.get_mut(&correlation) else { return Ok(Incoming::Handled) };
        if kind != pending.kind | kind::REPLY && kind != kind::PROXIED | kind::REPLY {
            return Err(BadFrame::Other("reply kind does not match the request".to_owned()));
        }
        self.unanswered -= usize::from(!pending.is_answered);
        pending.is_answered = true;
        // The owner resends its requests on the next connection, which presents the new token.
        if reply.status() == Status::Denied && self.connection_with_current_token().is_none() {
            return Err(BadFrame::Other("the previous token was denied".to_owned()));
        }
        Ok(Incoming::Reply(correlation, reply))
    }

    fn on_event<'f>(&mut self, event: ServerEvent<'f>, now: Time) -> Incoming<'f> {
        match event {
            ServerEvent::Reset { stream } if self.is_current_stream(stream) => {
                self.raise_alarm();
                self.dialer.on_reset(self.silence.as_ref().map_or(now, |it| it.since.min(now)), now);
            }
            ServerEvent::Reset { .. } => {}
            ServerEvent::ShuttingDown => self.dialer.on_shutting_down(now),
            ServerEvent::MembersChanged { members } => self.dialer.on_members(&members),
            event => {
                self.end_silence(now);
                return Incoming::Event(event);
            }
        }
        self.handle_dialer_events();
        Incoming::Handled
    }
}
