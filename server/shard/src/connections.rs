//! A shard's connection table and send buffers.
//!
//! Connection ids are never reused within a process. Each connection has at most one send in flight; later
//! writes are batched into the next.

mod streams;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::mem;

use lockstep_core::hello::Port;
use lockstep_core::{ConnectionId, Lane, Span, Time};
use lockstep_flow::Flow;
use lockstep_wire::frame::Assembler;
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, Incarnation, NodeId};

pub(crate) use self::streams::Forwarded;
use crate::host::{Host, ReadMode, Remote};
use crate::link::LinkId;
use crate::stream::StreamEnd;

/// The low bits of an id are the slot index. The rest are the slot's generation.
const INDEX_BITS: u32 = 20;
/// Upper bound of the connection limit. The remaining slots are for streams, peers and rejected connections.
pub(crate) const CONNECTIONS_MAX: usize = 1 << (INDEX_BITS - 1);
/// The limit on a shard's forwarded clients.
pub(crate) const FORWARDED_MAX: usize = CONNECTIONS_MAX / 2;
/// Maximum capacity of a send buffer that is kept for reuse.
const SPARE_BYTES_MAX: usize = 256 * 1024;

/// A connection with no send in flight is writable while fewer bytes than this are buffered.
const WRITABLE_THRESHOLD_BYTES: usize = 64 * 1024;
/// Sends after which all earlier output is flushed: the one in flight, and the one buffered behind it.
const SENDS_TO_FLUSH: u8 = 2;

/// Send backlog limit during the handshake.
pub(crate) const HANDSHAKE_BACKLOG_BYTES_MAX: usize = 64 * 1024;
/// Send backlog limit per peer connection. Raft flow control stays well below it.
pub(crate) const PEER_BACKLOG_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The role and lifecycle state of a connection.
#[derive(Debug)]
pub(crate) enum Stage {
    /// Accepted and waiting for a valid Hello. `bytes` is the input so far.
    Handshake { port: Port, transport: Box<Transport>, bytes: Vec<u8> },
    /// A client of a cell.
    Client { cell: CellId, flow: Flow },
    /// An incoming peer connection.
    Peer { node: NodeId, incarnation: Incarnation },
    /// An outgoing peer connection. `incarnation` is set once the peer accepts our Hello.
    Link { link: LinkId, lane: Lane, incarnation: Option<Incarnation> },
    /// A short-lived connection to or from any node. See [`crate::exchange`].
    Exchange,
    /// Being closed. Further input is dropped.
    Closing,
}

/// Activity on an incoming control connection, for detecting duplicate nodes. A process opens one such
/// connection from each of its shards.
#[derive(Debug)]
pub(crate) struct PeerActivity {
    /// The peer's shard.
    pub(crate) shard: u16,
    /// The advertised peer address.
    pub(crate) address: String,
    pub(crate) connected_at: Time,
    pub(crate) last_contact: Time,
}

/// How long two connections from one node must coexist to indicate two processes. They overlap briefly during
/// a reconnect.
const DUPLICATE_AGE_MIN: Span = Span::from_ms(4_000);

#[derive(Debug)]
pub(crate) struct Connection<S> {
    /// `None` for a forwarded client, which can outlive its trunk.
    pub(crate) socket: Option<S>,
    pub(crate) stage: Stage,
    pub(crate) forwarded: Option<Box<Forwarded>>,
    pub(crate) stream: Option<Box<StreamEnd>>,
    /// Set for incoming control connections.
    pub(crate) activity: Option<PeerActivity>,
    pub(crate) assembler: Assembler,
    /// Bytes buffered for the next send.
    out: Vec<u8>,
    spare: Vec<u8>,
    /// Capacity of the buffer being sent, or 0.
    in_flight_bytes: usize,
    send_started_at: Time,
    /// The charge for input that is not yet decoded.
    deferred_charge: usize,
    /// Since when it has had such input without a break.
    deferred_since: Option<Time>,
    /// This connection's part of [`Connections::charged_bytes`].
    charged_bytes: usize,
    is_dirty: bool,
    closes_after_send: bool,
    closes_after_forwarding: bool,
    /// When the first byte of the current partial frame arrived.
    frame_started_at: Option<Time>,
    /// Whether the connection is queued for a frame timeout check.
    has_frame_timer: bool,
    /// The cell to notify when the connection becomes writable.
    awaiting_writable: Option<CellId>,
    /// Sends completed since that cell started waiting.
    awaited_sends: u8,
}

/// A generational slab of connections.
#[derive(Debug)]
pub(crate) struct Connections<S> {
    slots: Vec<Slot<S>>,
    free: Vec<usize>,
    dirty: VecDeque<ConnectionId>,
    /// The clients whose streams need a turn.
    sendable: VecDeque<ConnectionId>,
    /// The clients whose streams are full, each with the read that is postponed.
    blocked: BTreeMap<ConnectionId, Option<ReadMode>>,
    len: usize,
    forwarded_len: usize,
    charged_bytes: usize,
    /// Reusable buffer for encoding a frame.
    scratch: Vec<u8>,
    /// Connections to close at the end of the iteration.
    to_close: Vec<ConnectionId>,
    /// Connections to check for writability on behalf of a cell.
    awaiting_writable: Vec<(CellId, ConnectionId)>,
    /// Bytes written to other nodes since startup, before encryption.
    pub(crate) peer_bytes: u64,
    /// The time of the current iteration.
    pub(crate) now: Time,
}

#[derive(Debug)]
struct Slot<S> {
    generation: u64,
    connection: Option<Connection<S>>,
}

impl<S: Copy> Connections<S> {
    pub(crate) fn new() -> Connections<S> {
        Connections {
            slots: Vec::new(),
            free: Vec::new(),
            dirty: VecDeque::new(),
            sendable: VecDeque::new(),
            blocked: BTreeMap::new(),
            len: 0,
            forwarded_len: 0,
            charged_bytes: 0,
            scratch: Vec::new(),
            to_close: Vec::new(),
            awaiting_writable: Vec::new(),
            peer_bytes: 0,
            now: Time(0),
        }
    }

    /// The number of sockets.
    pub(crate) fn len(&self) -> usize {
        self.len - self.forwarded_len
    }

    /// Whether work is left for the next iteration.
    pub(crate) fn has_work(&self) -> bool {
        !self.awaiting_writable.is_empty() || !self.sendable.is_empty()
    }

    fn iter(&self) -> impl Iterator<Item = (ConnectionId, &Connection<S>)> {
        let slots = self.slots.iter().enumerate();
        slots.filter_map(|(index, slot)| Some((id(slot.generation, index), slot.connection.as_ref()?)))
    }

    /// Number of clients that are connected to this shard directly.
    pub(crate) fn clients_len(&self) -> usize {
        self.iter()
            .filter(|(_, it)| matches!(it.stage, Stage::Client { .. }) && it.forwarded.is_none())
            .count()
    }

    /// Number of connections with other nodes, in either direction.
    pub(crate) fn peers_len(&self) -> usize {
        self.iter().filter(|(_, it)| matches!(it.stage, Stage::Peer { .. } | Stage::Link { .. })).count()
    }

    pub(crate) fn clients_of(&self, cell: CellId) -> Vec<ConnectionId> {
        let is_client = |stage: &Stage| matches!(stage, Stage::Client { cell: own, .. } if *own == cell);
        self.iter().filter(|(_, connection)| is_client(&connection.stage)).map(|(id, _)| id).collect()
    }

    /// The peer connections that completed the handshake.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (ConnectionId, NodeId, Incarnation)> {
        self.iter().filter_map(|(id, connection)| match connection.stage {
            Stage::Peer { node, incarnation }
            | Stage::Link { link: LinkId { node, .. }, incarnation: Some(incarnation), .. } => {
                Some((id, node, incarnation))
            }
            Stage::Link { .. }
            | Stage::Client { .. }
            | Stage::Handshake { .. }
            | Stage::Exchange
            | Stage::Closing => None,
        })
    }

    /// Finds pairs of active control connections from the same node id and shard.
    pub(crate) fn duplicates(&self, now: Time) -> Vec<(NodeId, [(S, &str); 2])> {
        let is_active = |activity: &&PeerActivity| {
            now >= activity.connected_at + DUPLICATE_AGE_MIN
                && now < activity.last_contact + Span(DUPLICATE_AGE_MIN.0 / 2)
        };
        let mut active: BTreeMap<(NodeId, u16), (S, &str)> = BTreeMap::new();
        let mut duplicates = Vec::new();
        for (_, connection) in self.iter() {
            let Stage::Peer { node, .. } = connection.stage else { continue };
            let Some(socket) = connection.socket else { continue };
            if let Some(activity) = connection.activity.as_ref().filter(is_active) {
                let current = (socket, activity.address.as_str());
                if let Some(other) = active.insert((node, activity.shard), current) {
                    duplicates.push((node, [other, current]));
                }
            }
        }
        duplicates
    }

    /// The id that the next connection will get.
    pub(crate) fn next_id(&self) -> ConnectionId {
        let index = self.free.last().copied().unwrap_or(self.slots.len());
        assert!(index < 1 << INDEX_BITS, "connection count exceeds the index space");
        id(self.slots.get(index).map_or(0, |slot| slot.generation) + 1, index)
    }

    /// Adds a connection whose socket is created from its id, which may fail.
    pub(crate) fn try_insert<E>(
        &mut self,
        stage: Stage,
        socket: impl FnOnce(ConnectionId) -> Result<S, E>,
    ) -> Result<ConnectionId, E> {
        let socket = socket(self.next_id())?;
        Ok(self.insert(socket, stage))
    }

    pub(crate) fn insert(&mut self, socket: S, stage: Stage) -> ConnectionId {
        self.fill_slot(Some(socket), stage)
    }

    fn fill_slot(&mut self, socket: Option<S>, stage: Stage) -> ConnectionId {
        let id = self.next_id();
        let connection = Connection {
            socket,
            stage,
            activity: None,
            assembler: Assembler::default(),
            out: Vec::new(),
            spare: Vec::new(),
            in_flight_bytes: 0,
            send_started_at: self.now,
            deferred_charge: 0,
            deferred_since: None,
            charged_bytes: 0,
            is_dirty: false,
            closes_after_send: false,
            closes_after_forwarding: false,
            forwarded: None,
            stream: None,
            frame_started_at: None,
            has_frame_timer: false,
            awaiting_writable: None,
            awaited_sends: 0,
        };
        let slot = Slot { generation: id.0 >> INDEX_BITS, connection: Some(connection) };
        match self.free.pop() {
            Some(index) => self.slots[index] = slot,
            None => self.slots.push(slot),
        }
        self.len += 1;
        id
    }

    pub(crate) fn get(&mut self, id: ConnectionId) -> Option<&mut Connection<S>> {
        let slot = self.slots.get_mut(index(id))?;
        if slot.generation == id.0 >> INDEX_BITS { slot.connection.as_mut() } else { None }
    }

    pub(crate) fn socket(&mut self, id: ConnectionId) -> Option<S> {
        self.get(id)?.socket
    }

    pub(crate) fn remote(&mut self, id: ConnectionId) -> Option<Remote<S>> {
        self.get(id).map(|connection| connection.remote())
    }

    pub(crate) fn is_in_handshake(&mut self, id: ConnectionId) -> bool {
        matches!(self.get(id).map(|connection| &connection.stage), Some(Stage::Handshake { .. }))
    }

    pub(crate) fn is_open(&mut self, id: ConnectionId) -> bool {
        self.get(id).is_some_and(|it| !it.is_closing())
    }

    pub(crate) fn open_socket(&mut self, id: ConnectionId) -> Option<S> {
        self.get(id).filter(|it| !it.is_closing())?.socket
    }

    /// Returns `None` unless `id` is an open client connection.
    pub(crate) fn client_flow(&mut self, id: ConnectionId) -> Option<Flow> {
        let connection = self.get(id).filter(|it| !it.is_closing())?;
        if let Stage::Client { flow, .. } = connection.stage { Some(flow) } else { None }
    }

    pub(crate) fn resume_reading(&mut self, id: ConnectionId, host: &mut impl Host<Socket = S>) {
        let Some(connection) = self.get(id) else { return };
        let mode = match connection.stage {
            Stage::Client { .. } => ReadMode::Client,
            Stage::Peer { .. } | Stage::Link { .. } | Stage::Exchange => ReadMode::Peer,
            Stage::Handshake { .. } | Stage::Closing => return,
        };
        self.read(id, mode, host);
    }

    /// Removes a connection whose socket was closed.
    pub(crate) fn remove(&mut self, id: ConnectionId) -> Option<Connection<S>> {
        self.get(id)?;
        let index = index(id);
        self.free.push(index);
        self.len -= 1;
        let connection = self.slots[index].connection.take()?;
        self.forwarded_len -= usize::from(connection.forwarded.is_some());
        self.charged_bytes -= connection.charged_bytes;
        Some(connection)
    }

    /// The buffer memory of all clients, including unused capacity.
    pub(crate) fn charged_bytes(&self) -> usize {
        self.charged_bytes
    }

    /// Updates the total after a connection's buffers have changed.
    pub(crate) fn update_charge(&mut self, id: ConnectionId) {
        let Some(connection) = self.get(id) else { return };
        let charge = connection.charge();
        let previous = mem::replace(&mut connection.charged_bytes, charge);
        self.charged_bytes = self.charged_bytes - previous + charge;
    }

    pub(crate) fn set_deferred_charge(&mut self, id: ConnectionId, bytes: usize) {
        let now = self.now;
        let Some(connection) = self.get(id) else { return };
        connection.deferred_charge = bytes;
        connection.deferred_since = (bytes > 0).then(|| connection.deferred_since.unwrap_or(now));
        self.update_charge(id);
    }

    /// Frees the buffers that are only kept for reuse.
    pub(crate) fn free_idle_buffers(&mut self) {
        self.charged_bytes = 0;
        for connection in self.slots.iter_mut().filter_map(|slot| slot.connection.as_mut()) {
            connection.spare = Vec::new();
            if let Some(end) = &mut connection.stream {
                end.free_idle_buffer(0);
            }
            if connection.out.is_empty() {
                connection.out = Vec::new();
            }
            if !connection.assembler.has_partial_frame() {
                connection.assembler = Assembler::default();
            }
            connection.charged_bytes = connection.charge();
            self.charged_bytes += connection.charged_bytes;
        }
    }

    /// The clients that hold memory, by descending `bytes * time stalled`. Size alone would evict a busy,
    /// healthy client before many small, stalled ones.
    pub(crate) fn eviction_order(&self) -> Vec<(ConnectionId, Remote<S>)> {
        let mut clients: Vec<_> = self.iter().filter(|(_, client)| client.charged_bytes > 0).collect();
        clients.sort_by_cached_key(|(_, client)| {
            let send = (client.in_flight_bytes > 0).then_some(client.send_started_at);
            let stream = client.stream.as_ref().and_then(|end| end.stalled_since());
            let stalls = [send, stream, client.frame_started_at, client.deferred_since];
            let since = stalls.into_iter().flatten().min().unwrap_or(self.now);
            Reverse((client.charged_bytes as u64).saturating_mul(self.now.since(since).ms() + 1))
        });
        clients.into_iter().map(|(id, client)| (id, client.remote())).collect()
    }

    /// Buffers bytes for the end of the iteration. Returns `false` if the buffer would exceed `bytes_max`.
    pub(crate) fn write(&mut self, id: ConnectionId, bytes: &[u8], bytes_max: usize) -> bool {
        let Some(connection) = self.get(id) else { return true };
        if matches!(connection.stage, Stage::Closing) {
            return true;
        }
        if connection.buffered_bytes() + bytes.len() > bytes_max {
            return false;
        }
        if connection.forwarded.is_some() {
            self.forward(id, |out| out.extend_from_slice(bytes));
            return true;
        }
        let grows = connection.out.len() + bytes.len() > connection.out.capacity();
        connection.out.extend_from_slice(bytes);
        let was_dirty = mem::replace(&mut connection.is_dirty, true);
        if matches!(connection.stage, Stage::Peer { .. } | Stage::Link { .. } | Stage::Exchange) {
            self.peer_bytes += bytes.len() as u64;
        }
        if grows {
            self.update_charge(id);
        }
        if !was_dirty {
            self.dirty.push_back(id);
        }
        true
    }

    /// Like [`Connections::write`], for the bytes that `encode` produces.
    pub(crate) fn write_with(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> bool {
        let mut bytes = mem::take(&mut self.scratch);
        bytes.clear();
        encode(&mut bytes);
        let fits = self.write(id, &bytes, bytes_max);
        self.scratch = bytes;
        fits
    }

    /// Records a failed write. The shard closes the connection at the end of the iteration.
    pub(crate) fn mark_overflowed(&mut self, id: ConnectionId) {
        self.to_close.push(id);
    }

    pub(crate) fn poll_to_close(&mut self) -> Option<ConnectionId> {
        self.to_close.pop()
    }

    pub(crate) fn queue_writable_check(&mut self, cell: CellId, id: ConnectionId) {
        self.awaiting_writable.push((cell, id));
    }

    pub(crate) fn take_writable_checks(&mut self) -> Vec<(CellId, ConnectionId)> {
        mem::take(&mut self.awaiting_writable)
    }

    /// Starts a send on every connection with buffered bytes and no send in flight.
    pub(crate) fn flush(&mut self, host: &mut impl Host<Socket = S>) {
        let now = self.now;
        while let Some(id) = self.dirty.pop_front() {
            if let Some(connection) = self.get(id) {
                connection.is_dirty = false;
                connection.send(host, id, now);
            }
        }
    }

    /// Reclaims the buffer of a completed send and starts the next. Returns whether the connection should now
    /// be closed.
    pub(crate) fn on_sent(
        &mut self,
        host: &mut impl Host<Socket = S>,
        id: ConnectionId,
        buffer: Vec<u8>,
    ) -> bool {
        let now = self.now;
        let Some(connection) = self.get(id) else { return false };
        connection.in_flight_bytes = 0;
        connection.awaited_sends +=
            u8::from(connection.awaiting_writable.is_some() && connection.awaited_sends < SENDS_TO_FLUSH);
        if buffer.capacity() <= SPARE_BYTES_MAX {
            connection.spare = buffer;
            connection.spare.clear();
        }
        connection.send(host, id, now);
        let should_close = connection.closes_after_send && connection.in_flight_bytes == 0;
        self.update_charge(id);
        should_close
    }

    /// Shuts down the write half of every flushed connection, so that the remote side reads the last replies
    /// and then EOF.
    pub(crate) fn shutdown_idle(&mut self, host: &mut impl Host<Socket = S>) {
        for connection in self.slots.iter_mut().filter_map(|slot| slot.connection.as_mut()) {
            let Remote::Socket(socket) = connection.remote() else { continue };
            let is_idle = connection.in_flight_bytes == 0 && connection.out.is_empty();
            if is_idle && !matches!(connection.stage, Stage::Closing) {
                connection.stage = Stage::Closing;
                host.shutdown_write(socket);
            }
        }
    }

    /// Closes a connection immediately or, with `after_send`, once it is flushed.
    pub(crate) fn close(&mut self, host: &mut impl Host<Socket = S>, id: ConnectionId, after_send: bool) {
        let now = self.now;
        self.blocked.remove(&id);
        let Some(connection) = self.get(id) else { return };
        let Remote::Socket(socket) = connection.remote() else {
            self.remove(id);
            return;
        };
        connection.send(host, id, now);
        if after_send && connection.in_flight_bytes > 0 {
            connection.closes_after_send = true;
        } else if !matches!(connection.stage, Stage::Closing) {
            connection.stage = Stage::Closing;
            connection.out = Vec::new();
            host.close(id, socket);
            self.update_charge(id);
        }
    }
}

fn id(generation: u64, index: usize) -> ConnectionId {
    ConnectionId(generation << INDEX_BITS | index as u64)
}

fn index(id: ConnectionId) -> usize {
    usize::try_from(id.0 & ((1 << INDEX_BITS) - 1)).expect("the index fits in usize")
}

impl<S: Copy> Connection<S> {
    pub(crate) fn remote(&self) -> Remote<S> {
        match &self.forwarded {
            Some(forwarded) => Remote::Forwarded(forwarded.address),
            None => Remote::Socket(self.socket.expect("only a forwarded client has no socket")),
        }
    }

    /// The output that has not been passed to the host or to a trunk.
    pub(crate) fn buffered_bytes(&self) -> usize {
        match (&self.forwarded, &self.stream) {
            (Some(_), Some(end)) => end.unsent_bytes(),
            (_, _) => self.out.len(),
        }
    }

    fn charge(&self) -> usize {
        if !matches!(self.stage, Stage::Client { .. }) {
            return 0;
        }
        let output = self.out.capacity() + self.spare.capacity() + self.in_flight_bytes;
        let stream = self.stream.as_ref().map_or(0, |end| end.capacity());
        output + stream + self.assembler.capacity() + self.deferred_charge
    }

    fn send(&mut self, host: &mut impl Host<Socket = S>, id: ConnectionId, now: Time) {
        let Some(socket) = self.socket else { return };
        if self.in_flight_bytes > 0 || self.out.is_empty() || matches!(self.stage, Stage::Closing) {
            return;
        }
        self.in_flight_bytes = self.out.capacity();
        self.send_started_at = now;
        let buffer = mem::replace(&mut self.out, mem::take(&mut self.spare));
        host.send(id, socket, buffer);
    }

    fn is_writable(&self) -> bool {
        if self.forwarded.is_some() {
            return self.stream.as_ref().is_some_and(|end| !end.is_full());
        }
        // A busy connection may always have a send in flight.
        self.awaited_sends == SENDS_TO_FLUSH
            || (self.in_flight_bytes == 0 && self.out.len() < WRITABLE_THRESHOLD_BYTES)
    }

    /// Registers `cell` for a writability notification. Returns it if the connection is already writable.
    pub(crate) fn await_writable(&mut self, cell: CellId) -> Option<CellId> {
        self.awaiting_writable = Some(cell);
        let cell = self.take_writable()?;
        self.awaited_sends = 0;
        Some(cell)
    }

    /// Takes the registered cell if the connection is writable.
    pub(crate) fn take_writable(&mut self) -> Option<CellId> {
        if self.is_writable() { self.awaiting_writable.take() } else { None }
    }

    /// Stores the assembler and the start time of its partial frame, which is `now` if `is_new`. Returns
    /// whether the caller must schedule a frame timeout.
    pub(crate) fn restore_assembler(&mut self, assembler: Assembler, is_new: bool, now: Time) -> bool {
        let started_at = if is_new { now } else { self.frame_started_at.unwrap_or(now) };
        self.frame_started_at = assembler.has_partial_frame().then_some(started_at);
        self.assembler = assembler;
        self.frame_started_at.is_some() && !mem::replace(&mut self.has_frame_timer, true)
    }

    /// The start time of the partial frame. If there is none, disarms the frame timer.
    pub(crate) fn partial_frame_since(&mut self) -> Option<Time> {
        self.has_frame_timer = self.frame_started_at.is_some();
        self.frame_started_at
    }

    /// Whether the connection is closing, so that its input is ignored.
    pub(crate) fn is_closing(&self) -> bool {
        self.closes_after_send || matches!(self.stage, Stage::Closing)
    }
}
