//! The sockets of a simulated shard. Input waits until the shard reads it, and output until its wire has
//! room.
//!
//! As in production, it is a panic to use a closed socket, or to start a second read or send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_core::{ConnectionId, Time};
use lockstep_shard::{Event, ReadMode};

use super::network::{End, Fabric, WireId};

/// The bytes of one write that the shard has not read.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) bytes: Vec<u8>,
    /// On the node's clock.
    pub(super) arrived_at: Time,
}

/// The result of a read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Input {
    Bytes { bytes: Vec<u8>, is_still_reading: bool },
    End,
}

#[derive(Debug)]
struct PendingSend {
    id: ConnectionId,
    buffer: Vec<u8>,
    written: usize,
}

#[derive(Debug)]
struct Socket {
    end: End,
    read: Option<ReadMode>,
    /// The continuous read ends with its next result.
    is_stopping: bool,
    unread: VecDeque<Segment>,
    /// The end of the stream follows `unread`.
    has_ended: bool,
    received_bytes: u64,
    send: Option<PendingSend>,
    /// The shard has not yet seen its send complete.
    is_sending: bool,
}

impl Socket {
    fn has_input(&self) -> bool {
        self.read.is_some() && (self.is_stopping || self.has_ended || !self.unread.is_empty())
    }

    /// Takes up to `bytes_max` bytes.
    fn take(&mut self, bytes_max: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while bytes.len() < bytes_max
            && let Some(segment) = self.unread.front_mut()
        {
            let count = segment.bytes.len().min(bytes_max - bytes.len());
            bytes.extend_from_slice(segment.bytes.drain(..count).as_slice());
            if segment.bytes.is_empty() {
                self.unread.pop_front();
            }
        }
        self.received_bytes += bytes.len() as u64;
        bytes
    }
}

#[derive(Debug, Default)]
pub(super) struct Sockets {
    open: BTreeMap<WireId, Socket>,
    /// The sockets whose reads can complete without another arrival.
    ready: BTreeSet<WireId>,
    /// The stream position that each socket must still reach for the receive barrier.
    barrier: BTreeMap<WireId, u64>,
}

impl Sockets {
    pub(super) fn open(&mut self, wire: WireId, end: End) {
        let socket = Socket {
            end,
            read: None,
            is_stopping: false,
            unread: VecDeque::new(),
            has_ended: false,
            received_bytes: 0,
            send: None,
            is_sending: false,
        };
        self.open.insert(wire, socket);
    }

    fn get(&mut self, wire: WireId) -> &mut Socket {
        self.open.get_mut(&wire).expect("a socket was used after it was closed")
    }

    pub(super) fn end(&mut self, wire: WireId) -> End {
        self.get(wire).end
    }

    /// Returns the completion of a send that the close cancels.
    pub(super) fn close(&mut self, wire: WireId, fabric: &mut Fabric) -> Option<Event<'static, WireId>> {
        fabric.close(wire, self.end(wire));
        let cancelled = self.fail_send(wire);
        self.open.remove(&wire);
        self.ready.remove(&wire);
        self.barrier.remove(&wire);
        cancelled
    }

    pub(super) fn read(&mut self, wire: WireId, mode: ReadMode) {
        let socket = self.get(wire);
        assert!(socket.read.replace(mode).is_none(), "a read is already in flight on this socket");
        if socket.has_input() {
            self.ready.insert(wire);
        }
    }

    pub(super) fn stop_reading(&mut self, wire: WireId) {
        let socket = self.get(wire);
        if matches!(socket.read, Some(ReadMode::Client | ReadMode::Peer)) {
            socket.is_stopping = true;
            self.ready.insert(wire);
        }
    }

    pub(super) fn on_segment(&mut self, wire: WireId, segment: Segment) {
        if let Some(socket) = self.open.get_mut(&wire) {
            socket.unread.push_back(segment);
        }
    }

    pub(super) fn on_end_of_stream(&mut self, wire: WireId) {
        if let Some(socket) = self.open.get_mut(&wire) {
            socket.has_ended = true;
            if socket.end == End::Dialer {
                // A connect that is reset fails without a read.
                socket.read = Some(ReadMode::Peer);
            }
        }
    }

    /// A socket for which [`Sockets::poll_input`] has a result.
    pub(super) fn next_ready(&self) -> Option<WireId> {
        self.ready.first().copied()
    }

    /// Returns the next result of a socket's read, which has at most `buffer_bytes`.
    pub(super) fn poll_input(&mut self, wire: WireId, buffer_bytes: usize) -> Option<Input> {
        self.ready.remove(&wire);
        let socket = self.open.get_mut(&wire).filter(|socket| socket.has_input())?;
        let mode = socket.read.take()?;
        let is_stopping = std::mem::take(&mut socket.is_stopping);
        if socket.has_ended && socket.unread.is_empty() {
            return Some(Input::End);
        }
        let bytes = if let ReadMode::Once(bytes_max) = mode {
            socket.take(bytes_max.min(buffer_bytes))
        } else {
            socket.read = (!is_stopping).then_some(mode);
            socket.take(buffer_bytes)
        };
        if self.barrier.get(&wire).is_some_and(|position| socket.received_bytes >= *position) {
            self.barrier.remove(&wire);
        }
        Some(Input::Bytes { bytes, is_still_reading: socket.read.is_some() })
    }

    pub(super) fn unread(&self) -> impl Iterator<Item = (WireId, &Segment)> {
        self.open.iter().flat_map(|(wire, socket)| socket.unread.iter().map(|segment| (*wire, segment)))
    }

    pub(super) fn received_bytes(&mut self, wire: WireId) -> u64 {
        self.get(wire).received_bytes
    }

    /// Sets a barrier after all unread input, and after the `queued` byte counts that follow it.
    pub(super) fn set_barrier(&mut self, queued: impl Iterator<Item = (WireId, usize)>) {
        let mut barrier = BTreeMap::new();
        for (wire, bytes) in self.unread().map(|(wire, segment)| (wire, segment.bytes.len())).chain(queued) {
            if let Some(socket) = self.open.get(&wire) {
                *barrier.entry(wire).or_insert(socket.received_bytes) += bytes as u64;
            }
        }
        self.barrier = barrier;
    }

    pub(super) fn exempt_from_barrier(&mut self, wire: WireId) -> Option<u64> {
        self.get(wire);
        self.barrier.remove(&wire)
    }

    pub(super) fn is_barrier_reached(&self) -> bool {
        self.barrier.is_empty()
    }

    pub(super) fn start_send(&mut self, id: ConnectionId, wire: WireId, buffer: Vec<u8>) {
        let socket = self.get(wire);
        assert!(!socket.is_sending, "a send is already in flight on this socket");
        socket.is_sending = true;
        socket.send = Some(PendingSend { id, buffer, written: 0 });
    }

    /// Writes as much of a send as the wire has room for. Returns its completion once nothing is left.
    pub(super) fn poll_send(&mut self, wire: WireId, fabric: &mut Fabric) -> Option<Event<'static, WireId>> {
        let socket = self.open.get_mut(&wire)?;
        let send = socket.send.as_mut()?;
        send.written += fabric.write_some(wire, socket.end, &send.buffer[send.written..]);
        let PendingSend { id, buffer, .. } = socket.send.take_if(|send| send.written == send.buffer.len())?;
        Some(Event::Sent { id, buffer, is_complete: true })
    }

    /// Returns the completion of a send that still waits for room.
    pub(super) fn fail_send(&mut self, wire: WireId) -> Option<Event<'static, WireId>> {
        let PendingSend { id, buffer, .. } = self.open.get_mut(&wire)?.send.take()?;
        Some(Event::Sent { id, buffer, is_complete: false })
    }

    pub(super) fn on_send_reported(&mut self, wire: WireId) {
        self.get(wire).is_sending = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WIRE: WireId = WireId(1);

    fn reading() -> Sockets {
        let mut sockets = Sockets::default();
        sockets.open(WIRE, End::Acceptor);
        sockets.read(WIRE, ReadMode::Client);
        sockets
    }

    #[test]
    fn stopped_read_holds_back_the_barrier_and_the_end_of_the_stream() {
        let last = |bytes: &[u8]| Some(Input::Bytes { bytes: bytes.to_vec(), is_still_reading: false });
        let mut sockets = reading();
        sockets.stop_reading(WIRE);
        sockets.on_segment(WIRE, Segment { bytes: b"abc".to_vec(), arrived_at: Time(0) });
        sockets.on_end_of_stream(WIRE);
        sockets.set_barrier(std::iter::empty());
        assert_eq!(sockets.poll_input(WIRE, 2), last(b"ab"));
        assert_eq!(sockets.poll_input(WIRE, 2), None);
        assert!(!sockets.is_barrier_reached());
        sockets.read(WIRE, ReadMode::Once(8));
        assert_eq!(sockets.poll_input(WIRE, 2), last(b"c"));
        assert!(sockets.is_barrier_reached());
        sockets.read(WIRE, ReadMode::Client);
        assert_eq!(sockets.poll_input(WIRE, 2), Some(Input::End));
    }

    #[test]
    #[should_panic(expected = "a read is already in flight")]
    fn second_read_panics() {
        reading().read(WIRE, ReadMode::Client);
    }
}
