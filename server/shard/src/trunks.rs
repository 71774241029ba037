//! Shares the connection between two shards, a *trunk*, among the streams of forwarded clients.
//!
//! Both ends use this module. At the member, a stream ends in the client's own connection. At the leader, it
//! ends in a connection without a socket. Each end sends only as many bytes as the other has granted as
//! *credit*, so a slow client does not block the trunk.
//!
//! The shard calls:
//!
//! - [`Trunks::insert`] after a trunk's handshake, and [`Trunks::remove`] when it has closed.
//! - [`Trunks::bind`] and [`Trunks::unbind`] when a stream starts and ends. In between, [`Trunks::client`]
//!   finds the connection that an incoming message is for.
//! - [`Trunks::fill`] in every iteration, to move the streams' frames to their trunks. Flows take turns.
//! - [`return_credit`] after consuming frames, and [`send`] for control messages, which need no turn.
//!
//! Invariants:
//! - A client has at most one stream, and a stream has one client.
//! - A trunk buffers only a bounded amount of frames. The rest wait in their streams, where they count
//!   against the clients' budget.

use std::collections::BTreeMap;

use lockstep_core::ConnectionId;
use lockstep_flow::FairQueue;
use lockstep_wire::stream::{StreamId, StreamMessage};
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, NodeId};

use crate::connections::{Connections, PEER_BACKLOG_BYTES_MAX, Stage};
use crate::stream::{StreamEnd, TURN_BYTES};

/// Streams get no turn while a trunk has this much output behind its send in flight.
const BUFFERED_BYTES_MAX: usize = 256 * 1024;

/// The shard that dialed an incoming trunk.
#[derive(Debug)]
pub(crate) struct Dialer {
    pub(crate) node: NodeId,
    pub(crate) shard: u16,
    pub(crate) transport: Transport,
}

#[derive(Debug)]
struct Trunk {
    /// `None` if the local shard dialed.
    dialer: Option<Dialer>,
    /// The client connection of each stream.
    streams: BTreeMap<StreamId, ConnectionId>,
    /// The streams that have frames and credit. Ended ones are removed lazily.
    turns: FairQueue<StreamId>,
}

#[derive(Debug, Default)]
pub(crate) struct Trunks {
    trunks: BTreeMap<ConnectionId, Trunk>,
    streams_started: u64,
    /// Reusable buffer for encoding a turn.
    scratch: Vec<u8>,
}

impl Trunks {
    pub(crate) fn insert(&mut self, id: ConnectionId, dialer: Option<Dialer>) {
        self.trunks.insert(id, Trunk { dialer, streams: BTreeMap::new(), turns: FairQueue::new(TURN_BYTES) });
    }

    /// Forgets a closed trunk.
    pub(crate) fn remove(&mut self, id: ConnectionId) {
        self.trunks.remove(&id);
    }

    pub(crate) fn dialer(&self, trunk: ConnectionId) -> Option<&Dialer> {
        self.trunks.get(&trunk)?.dialer.as_ref()
    }

    /// The forwarded clients on the incoming trunks that match.
    pub(crate) fn forwarded(&self, is_match: impl Fn(ConnectionId, &Dialer) -> bool) -> Vec<ConnectionId> {
        let trunks =
            self.trunks.iter().filter(|(id, it)| it.dialer.as_ref().is_some_and(|it| is_match(**id, it)));
        trunks.flat_map(|(_, trunk)| trunk.streams.values().copied()).collect()
    }

    pub(crate) fn client(&self, trunk: ConnectionId, stream: StreamId) -> Option<ConnectionId> {
        self.trunks.get(&trunk)?.streams.get(&stream).copied()
    }

    /// The id for a new stream on an outgoing trunk.
    pub(crate) fn next_stream_id(&mut self) -> StreamId {
        self.streams_started += 1;
        StreamId(self.streams_started)
    }

    /// Makes `client` the local end of a stream.
    pub(crate) fn bind<S: Copy>(
        &mut self,
        trunk: ConnectionId,
        stream: StreamId,
        client: ConnectionId,
        connections: &mut Connections<S>,
    ) {
        if let (Some(state), Some(connection)) = (self.trunks.get_mut(&trunk), connections.get(client)) {
            assert!(connection.stream.is_none(), "a client has at most one stream");
            let previous = state.streams.insert(stream, client);
            assert!(previous.is_none(), "a stream has one client");
            connection.stream = Some(Box::new(StreamEnd::new(trunk, stream)));
        }
    }

    /// Ends the client's stream, if it has one, and drops its unsent frames. `last` tells the other end,
    /// unless that has ended the stream.
    pub(crate) fn unbind<S: Copy>(
        &mut self,
        client: ConnectionId,
        last: Option<StreamMessage<'_>>,
        connections: &mut Connections<S>,
    ) {
        if let Some(message) = last {
            send_for(client, &message, connections);
        }
        let Some(end) = connections.get(client).and_then(|it| it.stream.take()) else { return };
        connections.update_charge(client);
        if let Some(Trunk { streams, turns, .. }) = self.trunks.get_mut(&end.trunk) {
            streams.remove(&end.id);
            if turns.len() > 2 * streams.len() {
                turns.retain(|stream| streams.contains_key(stream));
            }
        }
    }

    /// Queues the streams that have become able to send.
    fn schedule<S: Copy>(&mut self, connections: &mut Connections<S>) {
        while let Some(client) = connections.poll_sendable() {
            if let Some(connection) = connections.get(client)
                && let (Stage::Client { flow, .. }, Some(end)) = (&connection.stage, &connection.stream)
                && let Some(trunk) = self.trunks.get_mut(&end.trunk)
            {
                trunk.turns.push(*flow, end.id);
            }
        }
    }

    /// Moves frames from the streams to the trunks that have room. Appends the clients that had a turn to
    /// `served`.
    pub(crate) fn fill<S: Copy>(&mut self, connections: &mut Connections<S>, served: &mut Vec<ConnectionId>) {
        self.schedule(connections);
        let now = connections.now;
        for (id, trunk) in self.trunks.iter_mut().filter(|(_, trunk)| !trunk.turns.is_empty()) {
            while connections.get(*id).is_some_and(|it| it.buffered_bytes() < BUFFERED_BYTES_MAX)
                && let Some((flow, stream)) = trunk.turns.pop()
            {
                let Some(&client) = trunk.streams.get(&stream) else { continue };
                let Some((cell, end)) = connections.stream(client) else { continue };
                let frames = end.take_turn(now);
                if frames.is_empty() {
                    continue;
                }
                self.scratch.clear();
                StreamMessage::Frames(frames).encode(cell, stream, &mut self.scratch);
                trunk.turns.charge(flow, self.scratch.len());
                if end.poll_schedule() {
                    trunk.turns.push(flow, stream);
                }
                connections.write(*id, &self.scratch, usize::MAX);
                served.push(client);
            }
        }
    }
}

/// Sends a message that needs no credit, ahead of the frames that wait for a turn.
pub(crate) fn send<S: Copy>(
    trunk: ConnectionId,
    cell: CellId,
    stream: StreamId,
    message: &StreamMessage<'_>,
    connections: &mut Connections<S>,
) {
    if !connections.write_with(trunk, PEER_BACKLOG_BYTES_MAX, |out| message.encode(cell, stream, out)) {
        connections.mark_overflowed(trunk);
    }
}

/// Sends a probe, or sends one back.
pub(crate) fn send_probe<S: Copy>(trunk: ConnectionId, padding: &[u8], connections: &mut Connections<S>) {
    send(trunk, CellId(0), StreamId(0), &StreamMessage::Probe(padding), connections);
}

/// Like [`send`], on the stream of `client`, if it has one.
fn send_for<S: Copy>(client: ConnectionId, message: &StreamMessage<'_>, connections: &mut Connections<S>) {
    if let Some((cell, &mut StreamEnd { trunk, id, .. })) = connections.stream(client) {
        send(trunk, cell, id, message, connections);
    }
}

/// Lets the other end of a client's stream send more. `unconsumed` bytes of its frames are still buffered.
pub(crate) fn return_credit<S: Copy>(
    client: ConnectionId,
    unconsumed: usize,
    connections: &mut Connections<S>,
) {
    if let Some(bytes) = connections.stream(client).and_then(|(_, end)| end.poll_credit(unconsumed)) {
        send_for(client, &StreamMessage::Credit(bytes), connections);
    }
}
