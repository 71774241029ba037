//! The link layer: one connection to a cell, without sessions.
//!
//! A [`Link`] batches outgoing frames, matches replies to requests and measures its member's silence. Its dialer finds
//! the member. A link never resends a request, because only its owner knows whether that is safe.
//!
//! A reply is accepted only for a request in flight on the same connection. A protocol violation closes the
//! connection and never causes a panic.

mod address_book;
mod attempts;
mod candidates;
mod dialer;
mod handshake;
mod history;
mod known_cell;
mod pacing;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use lockstep_wire::frame::{Assembler, Frame, Header};
use lockstep_wire::hello::HelloReply;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::{Event as ServerEvent, Reply};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, CellSet, ClusterId, Correlation};

pub use self::address_book::AddressBook;
pub use self::dialer::Target;
use self::dialer::{Dialer, DialerEvent};
use self::handshake::HELLO_CORRELATION;
pub use self::handshake::describe_rejection;
pub(crate) use self::history::truncate_utf8;
pub use self::known_cell::KnownCell;
use crate::core::collections::IdMap;
use crate::core::config::ClientConfig;
use crate::core::outcome::{Action, ConnectionId, Failure};
use crate::core::time::Time;

/// Reserved before encoding a request, so that the buffer does not grow field by field.
const REQUEST_BYTES_TYPICAL: usize = 256;

/// A proxy connects to all cells, so its connection ids contain the cell, in eight bits at this offset.
const CELL_SHIFT: u32 = 40;

impl ConnectionId {
    /// The cell of a proxy's connection.
    pub fn cell(self) -> CellId {
        CellId((self.0 >> CELL_SHIFT).to_le_bytes()[0].into())
    }
}

/// A change of a link's state.
#[derive(Debug)]
pub enum LinkEvent<T> {
    /// The handshake succeeded, so requests can be sent.
    Ready,
    /// The connection ended. The requests with these tags were in flight and may have executed.
    Lost(Vec<T>),
    /// The link has no connection, and retries for this many times since a member last served a request.
    Retrying(u32),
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

/// The next step in testing whether a silent connection still works.
#[derive(Clone, Copy, Debug)]
enum PathTest {
    /// Repeat the Hello. A node answers it at once, even while requests wait for its disks or its peers.
    Ping(Time),
    /// Open another connection, because the ping has had no reply either.
    Redial(Time),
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
    /// Since when input is due. The reply to a ping does not count, because a deposed leader sends one too.
    silent_since: Option<Time>,
    path_test: Option<PathTest>,
    /// Whether a ping is overdue.
    is_unresponsive: bool,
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
        Link {
            dialer: Dialer::new(config, known, target, id_base),
            is_needed: false,
            out: Vec::new(),
            last_correlation: HELLO_CORRELATION,
            in_flight: IdMap::default(),
            unanswered: 0,
            silent_since: None,
            path_test: None,
            is_unresponsive: false,
            events: VecDeque::new(),
        }
    }

    /// Starts connecting if a connection is needed and the backoff has passed. Call after every input.
    pub fn connect_if(&mut self, is_needed: bool, now: Time) {
        self.is_needed = is_needed;
        self.dialer.follow_other_links(now);
        if !self.is_ready() {
            self.dialer.on_tick(is_needed, now);
        }
        self.handle_dialer_events();
    }

    /// Handles an established connection. Like all inputs, it is ignored for other links' connections.
    pub fn on_connected(&mut self, connection: ConnectionId, now: Time) {
        self.dialer.on_connected(connection, now);
    }

    /// Handles a lost connection or a failed connection attempt.
    pub fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.dialer.on_disconnected(connection, reason, now);
        self.handle_dialer_events();
    }

    /// Handles a TLS error. During the handshake, it counts as a rejected Hello.
    pub fn on_tls_failed(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.dialer.on_tls_failed(connection, reason, now);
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
            return has_frame.then_some(Incoming::Handled);
        }
        if buffer.connection.replace(connection) != Some(connection) {
            buffer.assembler = Assembler::default();
        }
        let result = match buffer.assembler.next(bytes, REPLY_FRAME_BYTES_MAX) {
            Ok(Some(frame)) => self.on_frame(&frame, now),
            Ok(None) => {
                // A large frame on a slow network can hold up the reply to a ping.
                self.on_path_confirmed(now);
                return None;
            }
            Err(error) => Err(error.to_string()),
        };
        Some(result.unwrap_or_else(|violation| {
            self.fail_over(&violation, "", now);
            Incoming::Handled
        }))
    }

    /// Reacts to a silent member. Call no later than [`Link::deadline`], after passing on the input that has arrived.
    pub fn on_tick(&mut self, now: Time) {
        if !self.is_ready() {
            return;
        }
        if self.probe_time().is_some_and(|at| at <= now) {
            self.dialer.start_probing(now);
        }
        match self.path_test {
            Some(PathTest::Ping(at)) if at <= now => self.ping(now),
            Some(PathTest::Redial(at)) if at <= now => {
                self.is_unresponsive = true;
                self.dialer.redial(now);
                self.path_test = Some(PathTest::Redial(now.plus_ms(self.dialer.pacing.stagger_ms_max())));
            }
            Some(_) | None => {}
        }
        self.dialer.on_tick(true, now);
        self.handle_dialer_events();
    }

    /// Returns when [`Link::on_tick`] and [`Link::connect_if`] must be called next.
    pub fn deadline(&self) -> Option<Time> {
        let path_test = self.path_test.map(|(PathTest::Ping(at) | PathTest::Redial(at))| at);
        let dialer = self.dialer.deadline(self.is_needed || self.is_ready());
        [path_test, self.probe_time(), dialer].into_iter().flatten().min()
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

    /// Starts measuring silence if a request has no reply yet. Call after every input, once requests are sent.
    pub fn expect_replies(&mut self, now: Time) {
        if self.unanswered > 0 {
            self.expect_input(now, now);
        }
    }

    /// Counts the time from `since` as silence, until the next frame arrives.
    pub(crate) fn expect_input(&mut self, since: Time, now: Time) {
        if self.is_ready() && self.silent_since.is_none_or(|earlier| since < earlier) {
            self.silent_since = Some(since);
            if !matches!(self.path_test, Some(PathTest::Redial(_))) {
                self.path_test = Some(PathTest::Ping(self.after_half_timeout(since.max(now))));
            }
        }
    }

    /// Tests the connection, even if no reply is due. It is replaced if it has failed, or its member no longer leads.
    pub fn ping(&mut self, now: Time) {
        if self.is_ready() && !matches!(self.path_test, Some(PathTest::Redial(_))) {
            self.out.extend(self.dialer.handshake.encode(None, false));
            self.silent_since.get_or_insert(now);
            self.path_test = Some(PathTest::Redial(self.after_half_timeout(now)));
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

    /// Closes the connection and moves on to another member. `hint` is the leader's address, or empty.
    pub fn fail_over(&mut self, reason: &str, hint: &str, now: Time) {
        self.dialer.fail_over(reason, hint, now);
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

    /// Describes each endpoint's latest failure since the last progress, starting with the leader's.
    pub fn last_error(&self) -> String {
        self.dialer.last_error()
    }

    /// Returns the cluster id, which is zero until it is configured or learned.
    pub fn cluster(&self) -> ClusterId {
        self.dialer.handshake.cluster
    }

    /// Returns the address of the connected member.
    pub fn endpoint(&self) -> Option<&str> {
        self.dialer.member.as_ref().map(|member| member.address.as_str())
    }

    /// Returns the number of cells, which is 0 until a node has accepted or redirected a Hello.
    pub fn cells(&self) -> u16 {
        self.dialer.handshake.cells
    }

    /// Returns whether requests can be sent.
    pub fn is_ready(&self) -> bool {
        self.dialer.member.is_some()
    }

    /// Returns whether the link is ready, and its member has not missed a ping. A link keeps a silent connection until
    /// it has a better one.
    pub fn is_responsive(&self) -> bool {
        self.is_ready() && !self.is_unresponsive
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
    }

    /// The source of jitter.
    pub(super) fn rng(&mut self) -> &mut Rng {
        &mut self.dialer.pacing.rng
    }

    fn probe_time(&self) -> Option<Time> {
        self.dialer.probe_time(self.silent_since?)
    }

    fn after_half_timeout(&self, time: Time) -> Time {
        time.plus_ms(self.dialer.pacing.silence_ms.div_ceil(2))
    }

    fn handle_dialer_events(&mut self) {
        while let Some(event) = self.dialer.events.pop_front() {
            let event = match event {
                DialerEvent::Connected => LinkEvent::Ready,
                DialerEvent::Disconnected => {
                    self.out.clear();
                    self.unanswered = 0;
                    self.silent_since = None;
                    self.path_test = None;
                    self.is_unresponsive = false;
                    LinkEvent::Lost(self.in_flight.take_sorted().into_iter().map(|(_, it)| it.tag).collect())
                }
                DialerEvent::Retrying(count) => LinkEvent::Retrying(count),
                DialerEvent::Failed(failure) => LinkEvent::Failed(failure),
            };
            self.events.push_back(event);
        }
    }

    fn end_silence(&mut self) {
        if self.silent_since.take().is_some() {
            self.path_test = None;
            self.is_unresponsive = false;
            self.dialer.stop_probing();
        }
    }

    fn on_path_confirmed(&mut self, now: Time) {
        if matches!(self.path_test, Some(PathTest::Redial(_))) {
            self.path_test = Some(PathTest::Ping(self.after_half_timeout(now)));
            self.is_unresponsive = false;
            self.dialer.cancel_redial();
        }
    }

    fn on_ping_reply(&mut self, reply: &HelloReply<'_>, now: Time) {
        if !self.dialer.target.accepts(reply) {
            self.fail_over("not the leader", reply.leader_address, now);
        } else if self.unanswered == 0 {
            self.end_silence();
        } else {
            self.on_path_confirmed(now);
        }
    }

    /// Returns a protocol violation as an error.
    fn on_frame<'f>(&mut self, frame: &Frame<'f>, now: Time) -> Result<Incoming<'f>, String> {
        let Header { kind, cell, correlation } = frame.header;
        if kind == kind::HELLO | kind::REPLY {
            self.on_ping_reply(&HelloReply::decode(frame.body).map_err(|error| error.to_string())?, now);
            return Ok(Incoming::Handled);
        }
        self.end_silence();
        if cell != self.dialer.handshake.cell {
            return Err("received a frame for another cell".to_owned());
        } else if kind == kind::EVENT {
            match ServerEvent::decode(frame).map_err(|error| error.to_string())? {
                ServerEvent::ShuttingDown { leader_address, .. } => {
                    self.fail_over("shutting down", leader_address, now);
                }
                ServerEvent::MembersChanged { members } => self.dialer.on_members(&members),
                event => return Ok(Incoming::Event(event)),
            }
        } else if let Some(pending) = self.in_flight.get_mut(&correlation) {
            if kind != pending.kind | kind::REPLY && kind != kind::PROXIED | kind::REPLY {
                return Err("reply kind does not match the request".to_owned());
            }
            self.unanswered -= usize::from(!pending.is_answered);
            pending.is_answered = true;
            return Ok(Incoming::Reply(
                correlation,
                Reply::decode(frame).map_err(|error| error.to_string())?,
            ));
        }
        Ok(Incoming::Handled)
    }
}
