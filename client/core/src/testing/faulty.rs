//! The in-memory replica behind a filter that makes it misbehave, for the client's own tests.
//!
//! The replica's clock is frozen, so its sessions and waits end only when a test ends them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc;

use lockstep_core::ConnectionId;
use lockstep_wire::frame::{self, Assembler, Frame, Header};
use lockstep_wire::hello::{Endpoint, HelloReply, Timing};
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, REPLY_FRAME_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::reply::{Event, LeaderView, Rejection, Reply};
use lockstep_wire::request::{Request, kind};
use lockstep_wire::{CellId, Incarnation, Lineage, NodeId, Rows, SessionId, Status, Term};

pub use super::replica::CLUSTER;
use super::replica::{Output, Replica};

pub const CELL: CellId = CellId(0);

/// A connection id chosen by the test.
pub type Port = u64;

struct Connection {
    id: ConnectionId,
    assembler: Assembler,
    outputs: mpsc::Receiver<Output>,
}

/// How a [`FaultyCell`] deviates from its replica.
#[derive(Default)]
pub struct Faults {
    pub is_leaderless: bool,
    /// The member addresses in Hello replies.
    pub members: Vec<String>,
    /// The lineage in the replies to Hello and `OpenStream`.
    pub lineage: Lineage,
    /// Each entry rejects one request of its kind.
    pub rejections: VecDeque<(u16, Status)>,
    pub ignores_keep_alives: bool,
    /// Reply to keep-alives with no rows.
    pub omits_confirmations: bool,
    pub omits_events: bool,
    /// Withhold the replies to writes until [`FaultyCell::flush_delayed`].
    pub is_slow: bool,
}

pub struct FaultyCell {
    pub faults: Faults,
    /// Outgoing frames, in order.
    pub sent: Vec<(Port, Vec<u8>)>,
    /// A description of each request that was not rejected by a fault.
    pub received: Vec<String>,
    replica: Replica,
    connections: BTreeMap<Port, Connection>,
    delayed: Vec<(Port, Vec<u8>)>,
}

impl FaultyCell {
    pub fn serving() -> FaultyCell {
        FaultyCell {
            faults: Faults::default(),
            sent: Vec::new(),
            received: Vec::new(),
            replica: Replica::serving(),
            connections: BTreeMap::new(),
            delayed: Vec::new(),
        }
    }

    /// Handles a client's bytes. To the replica, an unknown port is a new connection.
    pub fn receive(&mut self, port: Port, mut bytes: &[u8]) {
        let mut connection = self.connections.remove(&port).unwrap_or_else(|| {
            let (sender, outputs) = mpsc::channel();
            let send = move |output| drop(sender.send(output));
            let id = self.replica.accept(String::new(), send).expect("no client is partitioned");
            Connection { id, assembler: Assembler::default(), outputs }
        });
        let mut assembler = std::mem::take(&mut connection.assembler);
        let id = connection.id;
        self.connections.insert(port, connection);
        while let Some(frame) = assembler.next(&mut bytes, CLIENT_FRAME_BYTES_MAX).expect("a valid frame") {
            match self.intercept(&frame) {
                Some(reply) if reply.is_empty() => {}
                Some(reply) => self.sent.push((port, reply)),
                None => self.with_replica(|replica| replica.on_frame(id, &frame)),
            }
        }
        self.connections.get_mut(&port).expect("the port is connected").assembler = assembler;
    }

    pub fn disconnect(&mut self, port: Port) {
        if let Some(connection) = self.connections.remove(&port) {
            self.with_replica(|replica| replica.disconnect(connection.id));
        }
    }

    /// Ends slow mode, and sends the withheld replies.
    pub fn flush_delayed(&mut self) {
        self.faults.is_slow = false;
        self.sent.append(&mut self.delayed);
    }

    pub fn send_event(&mut self, port: Port, event: &Event<'_>) {
        let mut bytes = Vec::new();
        event.encode(CELL, &mut bytes);
        self.sent.push((port, bytes));
    }

    /// Makes another session hold the lock.
    pub fn occupy(&mut self, name: &str) -> SessionId {
        self.with_replica(|replica| replica.occupy(name))
    }

    /// Ends a session, like an operator.
    pub fn end_session(&mut self, session: SessionId) {
        self.with_replica(|replica| replica.vacate(session));
    }

    pub fn revoke(&mut self, name: &str) {
        self.with_replica(|replica| replica.revoke(name));
    }

    /// Returns the number of a lock's holders and waiters.
    pub fn claims(&self, name: &str) -> usize {
        let lock = self.replica.table().lock(name);
        lock.holders().count() + lock.waiters().count()
    }

    /// Returns the number of received requests whose description starts with `prefix`.
    pub fn count(&self, prefix: &str) -> usize {
        self.received.iter().filter(|request| request.starts_with(prefix)).count()
    }

    /// Returns the bytes that answer a frame, or `None` to pass it to the replica.
    fn intercept(&mut self, frame: &Frame<'_>) -> Option<Vec<u8>> {
        let Header { kind, correlation, .. } = frame.header;
        let index = self.faults.rejections.iter().position(|(rejected, _)| *rejected == kind);
        let rejection =
            index.and_then(|index| self.faults.rejections.remove(index)).map(|(_, status)| status);
        if kind == kind::HELLO {
            self.received.push("Hello".to_owned());
            return Some(self.faults.hello_reply(frame.header, rejection.unwrap_or(Status::Ok)));
        }
        let mut bytes = Vec::new();
        if let Some(status) = rejection {
            Reply::Rejected(Rejection::new(status, "injected")).encode(kind, CELL, correlation, &mut bytes);
            return Some(bytes);
        }
        if kind == kind::OPEN_STREAM {
            return Some(self.faults.stream_reply(frame.header));
        }
        self.received.push(describe(&Request::decode(frame).expect("a valid request")));
        match kind {
            kind::KEEP_ALIVE if self.faults.ignores_keep_alives => {}
            kind::KEEP_ALIVE if self.faults.omits_confirmations => {
                Reply::KeptAlive(Rows::Slice(&[])).encode(kind, CELL, correlation, &mut bytes);
            }
            _ => return None,
        }
        Some(bytes)
    }

    /// Runs `action`, and filters the frames that the replica sends as a result.
    fn with_replica<T>(&mut self, action: impl FnOnce(&mut Replica) -> T) -> T {
        let result = action(&mut self.replica);
        for (port, connection) in &mut self.connections {
            while let Ok(output) = connection.outputs.try_recv() {
                let Output::Frame(bytes) = output else {
                    self.replica.on_writable(connection.id);
                    continue;
                };
                let mut assembler = Assembler::default();
                let frame = assembler.next(&mut &bytes[..], REPLY_FRAME_BYTES_MAX).unwrap().unwrap();
                let writes = [kind::OPEN_SESSION, kind::ACQUIRE, kind::RELEASE, kind::CANCEL];
                if self.faults.is_slow && writes.contains(&(frame.header.kind & !kind::REPLY)) {
                    self.delayed.push((*port, bytes));
                } else if !(self.faults.omits_events && frame.header.kind == kind::EVENT) {
                    self.sent.push((*port, bytes));
                }
            }
        }
        result
    }
}

impl Faults {
    /// Encodes the reply to the `OpenStream` with this header.
    pub fn stream_reply(&self, request: Header) -> Vec<u8> {
        let reply = if self.is_leaderless {
            Reply::Rejected(Rejection::new(Status::NoQuorum, "no known leader"))
        } else {
            Reply::StreamOpened(LeaderView {
                node: NodeId(1),
                term: Term(1),
                lineage: self.lineage,
                address: "",
            })
        };
        let mut bytes = Vec::new();
        reply.encode(request.kind, request.cell, request.correlation, &mut bytes);
        bytes
    }

    /// Encodes the reply to the Hello with this header.
    pub fn hello_reply(&self, hello: Header, status: Status) -> Vec<u8> {
        let members: Vec<_> = self.members.iter().map(|member| Endpoint(member)).collect();
        let reply = HelloReply {
            status,
            detail: if status == Status::Ok { "" } else { "injected" },
            protocol: 1,
            node: NodeId(1),
            cluster: CLUSTER,
            incarnation: Incarnation::default(),
            ttl_ms_min: TTL_MS_MIN,
            ttl_ms_max: TTL_MS_MAX,
            leader: NodeId((!self.is_leaderless).into()),
            leader_address: "",
            cells: 1,
            placement: lockstep_wire::Placement::new(1, 1),
            hosted: lockstep_wire::CellSet::all(1),
            lineage: self.lineage,
            term: Term(1),
            timing: Timing::default(),
            members: Rows::Slice(&members),
        };
        let mut bytes = Vec::new();
        frame::encode(&mut bytes, Header { kind: kind::HELLO | kind::REPLY, ..hello }, |out| reply.put(out));
        bytes
    }
}

fn describe(request: &Request<'_>) -> String {
    match request {
        Request::OpenSession { ttl_ms, .. } => format!("Open {ttl_ms}"),
        Request::AttachSessions(proofs) => format!("Attach {}", proofs.len()),
        Request::KeepAlive(sessions) => format!("KeepAlive {}", sessions.len()),
        Request::Acquire(acquire) => format!("Acquire {}", acquire.mutation.request_id),
        Request::Release { mutation, acquire_id, .. } => {
            format!("Release {} of {acquire_id}", mutation.request_id)
        }
        Request::SetValue { mutation, value, .. } => {
            format!("SetValue {}: {}", mutation.request_id, String::from_utf8_lossy(value))
        }
        other => format!("{other:?}"),
    }
}
