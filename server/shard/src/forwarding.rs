//! Connects the clients on this node's sockets to their cell's leader, so that they keep their connections
//! when the leader changes.
//!
//! A client sends `OpenStream` to get a *stream* to the current leader. If this node leads, the local replica
//! answers its requests. Otherwise they are copied to a trunk (see [`crate::trunks`]), and the replies are
//! copied back. Without a leader, `OpenStream` waits briefly for the election, and is then refused.
//!
//! [`Forwarding`] holds the state, and a [`Forwarder`] borrows it together with the connections. The shard
//! calls:
//!
//! - [`Forwarding::on_connected`] after a client's Hello, and [`Forwarding::on_closed`] at its end.
//! - [`Forwarder::on_frame`] with each frame of a client. The [`Dispatch`] says what remains to be done.
//! - [`Forwarder::on_replies`], [`Forwarder::reset`] or [`Forwarder::refuse`] with the leader's messages.
//! - [`Forwarding::update_path`] when a cell's leader or link may have changed, and then
//!   [`Forwarder::advance`] for the clients of [`Forwarding::poll_due`].
//!
//! Invariants:
//! - A member never acknowledges, retries or reorders a request.
//! - Requests are forwarded only on a stream that a remote leader has answered.
//! - A stream has one [`Path`]. When that changes, the client is reset, and its requests are discarded until
//!   it opens another stream.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use lockstep_core::limits::CLIENT_UNSENT_BYTES_MAX;
use lockstep_core::{Cell, ConnectionId, Lane, Span, Time};
use lockstep_wire::frame::{self, Frame};
use lockstep_wire::reply::{Event, Rejection, Reply};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::stream::{Origin, StreamMessage};
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, Correlation, Status, Term, mutant};

use crate::connections::Connections;
use crate::host::Host;
use crate::link::LinkId;
use crate::metrics::ShardMetrics;
use crate::peers::Peers;
use crate::trunks::{self, Trunks};

/// The way from this node to a cell's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    /// This node leads.
    Local(Term),
    Remote {
        trunk: ConnectionId,
        term: Term,
        is_loopback: bool,
    },
    /// An election should end soon, so new streams wait for it.
    Pending,
    /// This node is cut off, or the election is overdue. Another member may do better.
    Unavailable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The client has never opened a stream, so the local replica answers it.
    Streamless,
    /// Its `OpenStream` waits for a path.
    Waiting,
    /// Its `OpenStream` is on the way to a remote leader.
    Opening(Path),
    Open(Path),
    /// Its `OpenStream` was rejected. It is reset when there is another path, so that it need not poll.
    Refused(Path),
    Reset,
}

/// What a client presented with its first Hello. Each new leader authenticates it again.
pub(crate) struct Presented {
    pub(crate) transport: Transport,
    pub(crate) is_proxy: bool,
    pub(crate) credentials: Box<[u8]>,
}

impl fmt::Debug for Presented {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Presented").field("transport", &self.transport).finish_non_exhaustive()
    }
}

impl Presented {
    /// Whether the client may send tokens only because it is on this host.
    fn relies_on_loopback(&self) -> bool {
        let has_tokens = self.is_proxy || !self.credentials.is_empty();
        has_tokens && !self.transport.is_encrypted && !self.transport.is_remote()
    }
}

#[derive(Debug)]
struct Client {
    cell: CellId,
    presented: Box<Presented>,
    /// The correlation id of the latest `OpenStream`.
    number: Correlation,
    state: State,
    /// The client has yet to be notified that this node is stopping.
    needs_dismissal: bool,
}

#[derive(Debug)]
struct CellPath {
    path: Path,
    /// Since when the path has led to no leader.
    lost_at: Option<Time>,
    /// The clients that have ever opened a stream.
    clients: BTreeSet<ConnectionId>,
}

#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    cells: BTreeMap<CellId, CellPath>,
    clients: BTreeMap<ConnectionId, Client>,
    /// The clients that may need a reset, a stream or a dismissal.
    due: BTreeSet<ConnectionId>,
}

impl Forwarding {
    pub(crate) fn on_connected(&mut self, id: ConnectionId, cell: CellId, presented: Presented) {
        let client = Client {
            cell,
            presented: Box::new(presented),
            number: Correlation(0),
            state: State::Streamless,
            needs_dismissal: false,
        };
        let previous = self.clients.insert(id, client);
        assert!(previous.is_none(), "a connection is admitted once");
    }

    pub(crate) fn on_closed(&mut self, id: ConnectionId) {
        if let Some(cell) = self.clients.remove(&id).and_then(|client| self.cells.get_mut(&client.cell)) {
            cell.clients.remove(&id);
        }
        self.due.remove(&id);
    }

    pub(crate) fn path(&self, cell: CellId) -> Path {
        self.cells.get(&cell).map_or(Path::Unavailable, |it| it.path)
    }

    /// Finds the current path to a cell's leader. Returns the previous one if it differs.
    pub(crate) fn update_path(
        &mut self,
        id: CellId,
        replica: &Cell,
        peers: &mut Peers,
        election_min: Span,
        now: Time,
    ) -> Option<Path> {
        let raft = replica.raft();
        let term = replica.raft().term();
        let mut remote = || {
            let link = peers.link(LinkId { node: raft.leader()?, cell: id }).filter(|link| link.is_up)?;
            Some(Path::Remote { trunk: link.connection(Lane::Streams)?, term, is_loopback: link.is_loopback })
        };
        let found = if raft.is_leader() { Some(Path::Local(term)) } else { remote() };
        let initial = || CellPath { path: Path::Unavailable, lost_at: None, clients: BTreeSet::new() };
        let cell = self.cells.entry(id).or_insert_with(initial);
        cell.lost_at = found.is_none().then(|| cell.lost_at.unwrap_or(now));
        let is_pending = cell.lost_at.is_some_and(|at| now < at + election_min && raft.awaits_leader(now));
        let path = found.unwrap_or(if is_pending { Path::Pending } else { Path::Unavailable });
        if path == cell.path {
            return None;
        }
        self.due.extend(&cell.clients);
        Some(std::mem::replace(&mut cell.path, path))
    }

    /// Asks all clients to move to another member.
    pub(crate) fn dismiss_all(&mut self) {
        self.clients.values_mut().for_each(|client| client.needs_dismissal = true);
        self.due.extend(self.clients.keys());
    }

    /// Until when a stopping node is useful to the clients of `cell`, given how long it may wait for a
    /// leader.
    pub(crate) fn needed_until(&self, cell: CellId, election_max: Span) -> Option<Time> {
        let cell = self.cells.get(&cell).filter(|cell| !cell.clients.is_empty())?;
        Some(cell.lost_at.map_or(Time::NEVER, |at| at + election_max))
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Takes a client for [`Forwarder::advance`].
    pub(crate) fn poll_due(&mut self) -> Option<ConnectionId> {
        self.due.pop_first()
    }
}

/// What remains to be done with a client's frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dispatch {
    /// Pass it to the local replica.
    Local,
    /// It asks for a new stream. Call [`Forwarder::advance`].
    NewStream,
    /// It was forwarded or discarded.
    Done,
}

/// Borrows the state that forwarding needs.
pub(crate) struct Forwarder<'a, S> {
    pub(crate) forwarding: &'a mut Forwarding,
    pub(crate) trunks: &'a mut Trunks,
    pub(crate) connections: &'a mut Connections<S>,
    pub(crate) metrics: &'a mut ShardMetrics,
    pub(crate) cells: &'a BTreeMap<CellId, Cell>,
}

impl<S: Copy> Forwarder<'_, S> {
    /// Handles a client's frame other than a Hello. The error is a protocol violation.
    pub(crate) fn on_frame(
        &mut self,
        id: ConnectionId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<Dispatch, &'static str> {
        let Some(client) = self.forwarding.clients.get_mut(&id) else { return Ok(Dispatch::Done) };
        let head = frame.header;
        let is_open_stream =
            head.kind == kind::OPEN_STREAM && head.cell == client.cell && frame.body.is_empty();
        if is_open_stream && (head.correlation > client.number || client.state == State::Streamless) {
            // Each stream has fresh credit, so a client could otherwise send without limit.
            if matches!(client.state, State::Opening(_)) {
                return Err("OpenStream was sent before the reply to the previous one");
            }
            client.number = head.correlation;
            self.end_stream(id, State::Waiting, host);
            return Ok(Dispatch::NewStream);
        }
        match client.state {
            State::Streamless | State::Open(Path::Local(_)) => return Ok(Dispatch::Local),
            State::Open(path) => {
                assert!(matches!(path, Path::Remote { .. }), "an open stream leads to a leader");
                self.connections.forward(id, |out| frame::encode(out, head, |out| out.extend(frame.body)));
            }
            State::Waiting | State::Opening(_) | State::Refused(_) | State::Reset => {}
        }
        Ok(Dispatch::Done)
    }

    /// Passes the leader's frames to the client.
    pub(crate) fn on_replies(&mut self, id: ConnectionId, frames: &[u8]) {
        if let Some(client) = self.forwarding.clients.get_mut(&id)
            && let State::Opening(path) = client.state
        {
            client.state = State::Open(path);
        }
        if !self.connections.write(id, frames, CLIENT_UNSENT_BYTES_MAX) {
            self.connections.mark_overflowed(id);
        }
    }

    /// Brings a client up to date with its cell's path. Returns an `OpenStream` that the local replica must
    /// answer.
    pub(crate) fn advance(
        &mut self,
        id: ConnectionId,
        host: &mut impl Host<Socket = S>,
    ) -> Option<(CellId, Correlation)> {
        let client = self.forwarding.clients.get_mut(&id)?;
        let Client { cell, number, state, .. } = *client;
        let needs_dismissal = std::mem::take(&mut client.needs_dismissal);
        let CellPath { path, clients, .. } = self.forwarding.cells.get_mut(&cell)?;
        if state == State::Waiting {
            clients.insert(id);
        }
        let path = *path;
        if needs_dismissal {
            self.write(id, |out| Event::ShuttingDown.encode(cell, out));
        }
        match (state, path) {
            (State::Waiting, Path::Local(_)) => {
                self.set_state(id, State::Open(path));
                return Some((cell, number));
            }
            (State::Waiting, Path::Remote { trunk, term, is_loopback }) => {
                self.set_state(id, State::Opening(path));
                if let Err(detail) = self.start(id, trunk, term, is_loopback) {
                    let (leader, leader_address) = self.cells[&cell].leader();
                    let rejection =
                        Rejection { leader, leader_address, ..Rejection::new(Status::Denied, detail) };
                    self.refuse(id, rejection, host);
                }
            }
            (State::Waiting, Path::Unavailable) => {
                self.refuse(id, Rejection::new(Status::NoQuorum, "no known leader"), host);
            }
            (State::Opening(used) | State::Open(used) | State::Refused(used), _) if used != path => {
                self.reset(id, host);
            }
            (_, _) => {}
        }
        None
    }

    /// Ends the client's stream, and keeps its connection.
    pub(crate) fn reset(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        let Some(&Client { cell, number, .. }) = self.forwarding.clients.get(&id) else { return };
        self.end_stream(id, State::Reset, host);
        mutant!(RequestCrossesReset, { self.set_state(id, State::Open(Path::Local(Term(0)))) });
        self.metrics.stream_resets += 1;
        self.write(id, |out| Event::Reset { stream: number }.encode(cell, out));
    }

    /// Rejects the client's `OpenStream`.
    pub(crate) fn refuse(
        &mut self,
        id: ConnectionId,
        rejection: Rejection<'_>,
        host: &mut impl Host<Socket = S>,
    ) {
        let Some(&Client { cell, number, state, .. }) = self.forwarding.clients.get(&id) else { return };
        let path = if let State::Opening(path) = state { path } else { Path::Unavailable };
        self.end_stream(id, State::Refused(path), host);
        self.write(id, |out| Reply::Rejected(rejection).encode(kind::OPEN_STREAM, cell, number, out));
    }

    /// Starts a stream to a remote leader. The error explains why the client must connect there itself.
    fn start(
        &mut self,
        id: ConnectionId,
        trunk: ConnectionId,
        term: Term,
        is_loopback: bool,
    ) -> Result<(), &'static str> {
        let Client { cell, number, ref presented, .. } = self.forwarding.clients[&id];
        if presented.relies_on_loopback() && !is_loopback {
            return Err("the leader is on another host, and tokens are not forwarded without TLS");
        }
        let origin = Origin::new(&presented.transport, presented.is_proxy, &presented.credentials)
            .ok_or("the certificate's name is too long to be forwarded")?;
        let stream = self.trunks.next_stream_id();
        self.trunks.bind(trunk, stream, id, self.connections);
        trunks::send(trunk, cell, stream, &StreamMessage::Start { term, origin }, self.connections);
        self.connections.forward(id, |out| Request::OpenStream.encode(cell, number, out));
        Ok(())
    }

    fn end_stream(&mut self, id: ConnectionId, state: State, host: &mut impl Host<Socket = S>) {
        self.trunks.unbind(id, Some(StreamMessage::Reset), self.connections);
        self.connections.on_stream_output_taken(id, host);
        self.set_state(id, state);
    }

    fn set_state(&mut self, id: ConnectionId, state: State) {
        self.forwarding.clients.entry(id).and_modify(|client| client.state = state);
    }

    fn write(&mut self, id: ConnectionId, encode: impl FnOnce(&mut Vec<u8>)) {
        if !self.connections.write_with(id, CLIENT_UNSENT_BYTES_MAX, encode) {
            self.connections.mark_overflowed(id);
        }
    }
}
