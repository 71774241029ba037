//! The interface between a shard and its environment.
//!
//! I/O methods start an operation and never block; completions arrive as [`Event`]s. A host makes no
//! policy decisions.

use core::net::SocketAddr;
use std::fmt::Debug;
use std::ops::DerefMut;

use lockstep_core::hello::Port;
use lockstep_core::{Cell, ConnectionId, Credentials, Directory, Effect, RecordHead, Report};
use lockstep_wal::disk::DiskOp;
use lockstep_wal::{Log, Lsn};
use lockstep_wire::request::Request;
use lockstep_wire::stream::{Origin, StreamId};
use lockstep_wire::transport::Transport;
use lockstep_wire::{CellId, LogIndex, NodeId, SnapshotId};

/// Why a shard exited other than by graceful shutdown. The shard must not be used afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardExit {
    /// A replica halted and must not restart without operator intervention.
    Halted(String),
    /// The disk has failed, or a replica has found a bug in itself.
    Failed(String),
}

/// A network event from the host. `S` is the host's socket type.
#[derive(Debug)]
pub enum Event<'a, S> {
    /// A connection was accepted.
    Accepted {
        /// The listening port.
        port: Port,
        /// The connection.
        socket: S,
        /// What the transport layer has verified.
        transport: Transport,
        /// The plaintext that the host read to find the connection's shard.
        bytes: &'a [u8],
    },
    /// An outgoing connection was established.
    Connected {
        /// The connection.
        id: ConnectionId,
    },
    /// An outgoing connection attempt failed.
    DialFailed {
        /// The connection.
        id: ConnectionId,
        /// The error message.
        error: String,
        /// Whether the error was "connection refused", which means that the peer's process is down.
        is_refused: bool,
    },
    /// Data was received.
    Received {
        /// The connection.
        id: ConnectionId,
        /// The data. Empty if the read was stopped or the host ran out of buffers.
        bytes: &'a [u8],
        /// Whether the host keeps reading without another call to [`Network::read`].
        is_still_reading: bool,
    },
    /// A send completed.
    Sent {
        /// The connection.
        id: ConnectionId,
        /// The buffer, returned for reuse.
        buffer: Vec<u8>,
        /// Whether all bytes were sent.
        is_complete: bool,
    },
    /// The remote side closed the connection or became unreachable.
    Disconnected {
        /// The connection.
        id: ConnectionId,
    },
    /// A [`Network::close`] completed.
    Closed {
        /// The connection.
        id: ConnectionId,
    },
}

/// How to read from a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// One read of at most this many bytes.
    Once(usize),
    /// Read continuously from a client.
    Client,
    /// Read continuously from a peer.
    Peer,
}

/// A peer to connect to.
#[derive(Clone, Copy, Debug)]
pub struct DialTarget<'a> {
    /// The peer's id.
    pub node: NodeId,
    /// The address to try, as `host:port`.
    pub address: &'a str,
    /// Consecutive failures. Used to rotate through the addresses that a name resolves to.
    pub failures: usize,
}

/// A shard's environment: the operating system or the simulator.
pub trait Host: Network + Disk + Observer<<Self as Network>::Socket> {
    /// Unix time in milliseconds, for timestamps and the token floor. No timeout depends on it.
    fn wall_clock_ms(&mut self) -> u64;

    /// The directory, which the node's shards share. Release it before calling the host again.
    fn directory(&mut self) -> impl DerefMut<Target = Directory>;

    /// Stores the directory in the background, for the next start. The write may be lost.
    fn save_directory(&mut self);

    /// Frees a retired replica, which may take too long for the event loop.
    fn discard(&mut self, _replica: Cell) {}

    /// The sum of [`crate::Shard::connections_len`] over the node's other shards. It may lag by an iteration.
    fn other_connections(&self) -> usize;

    /// Records that this shard is ready to exit, and returns whether all of the node's shards are. A host
    /// that returns `false` must keep running iterations.
    fn poll_node_ready_to_exit(&mut self) -> bool {
        true
    }

    /// Passes a step of a move to `cell`, which may be on any shard of this node. That shard gets it in a
    /// later iteration, as [`lockstep_core::Input::Relayed`]. It may be lost.
    fn relay(&mut self, cell: CellId, step: &[u8]);
}

/// A shard's sockets.
///
/// Leases rely on two rules:
///
/// 1. Read the sockets before the clock, so that no event is newer than its iteration's time.
/// 2. Report a receive barrier as reached only after delivering all earlier input. The shard waits for one
///    before it expires a session.
pub trait Network {
    /// The host's handle for a connection.
    type Socket: Copy + Debug;

    /// Starts connecting to a peer. Returns the socket and the dialed `ip:port`. Completes with
    /// [`Event::Connected`] or [`Event::DialFailed`].
    ///
    /// # Errors
    ///
    /// Returns a message if the attempt cannot be started.
    fn dial(&mut self, id: ConnectionId, target: DialTarget<'_>) -> Result<(Self::Socket, String), String>;

    /// Starts reading. Produces [`Event::Received`] or [`Event::Disconnected`].
    fn read(&mut self, id: ConnectionId, socket: Self::Socket, mode: ReadMode);

    /// Asks to end a continuous read. Data may arrive until a [`Event::Received`] reports that reading
    /// has stopped. May be called repeatedly.
    fn stop_reading(&mut self, socket: Self::Socket);

    /// Starts a send. [`Event::Sent`] returns the buffer. At most one send per connection may be in
    /// flight.
    fn send(&mut self, id: ConnectionId, socket: Self::Socket, bytes: Vec<u8>);

    /// Shuts down the write half. The remote side reads all sent data, then EOF.
    fn shutdown_write(&mut self, socket: Self::Socket);

    /// Closes a connection and cancels its operations. [`Event::Closed`] is its last event.
    fn close(&mut self, id: ConnectionId, socket: Self::Socket);

    /// Starts accepting on `port` if this shard owns the listener. Produces [`Event::Accepted`].
    fn accept(&mut self, port: Port);

    /// Stops listening on `port`, so that new connections are refused.
    fn stop_accepting(&mut self, port: Port);

    /// Sets a barrier after all data that has reached the sockets. Returns `false` if the caller must retry
    /// later.
    fn set_receive_barrier(&mut self) -> bool;

    /// Whether all data before the barrier has been delivered.
    fn is_receive_barrier_reached(&mut self) -> bool;

    /// Lets the current barrier be reached without this socket's data. If any was outstanding, returns the
    /// value of [`Network::received_bytes`] at which it will have been delivered.
    fn exempt_from_barrier(&mut self, socket: Self::Socket) -> Option<u64>;

    /// The position in a socket's byte stream, before decryption, up to which data has been delivered.
    fn received_bytes(&mut self, socket: Self::Socket) -> u64;
}

/// A shard's WAL and snapshot files.
pub trait Disk {
    /// Starts a disk operation, taking its data from [`Log::fill`]. Completes through
    /// [`crate::Shard::on_disk_done`].
    fn start_disk_op(&mut self, op: DiskOp, log: &mut Log);

    /// A recent measurement of the free disk space, if there is one. It must not wait for the disk.
    fn free_bytes(&mut self) -> Option<u64>;
}

/// Logging, and hooks for the simulator's checkers. `S` is the host's socket type.
pub trait Observer<S> {
    /// Logs an event. Remote hosts can trigger floods of these, so rate-limit them.
    fn log(&mut self, event: LogEvent<'_, S>);

    /// Checker hook: a client completed the handshake.
    fn on_client(&mut self, _id: CellId, _socket: S) {}

    /// Checker hook: a forwarded client was admitted, on a trunk's socket.
    fn on_forwarded(
        &mut self,
        _connection: ConnectionId,
        _trunk: S,
        _stream: StreamId,
        _origin: &Origin<'_>,
        _caller: &Credentials,
    ) {
    }

    /// Checker hook: a cell is about to handle a request.
    fn on_request(&mut self, _cell: &Cell, _id: CellId, _connection: ConnectionId, _request: &Request<'_>) {}

    /// Checker hook: an effect is about to be executed.
    fn on_effect(&mut self, _cell: &Cell, _id: CellId, _effect: &Effect, _bytes: &[u8]) {}

    /// Checker hook: a record was appended to the log.
    fn on_appended(&mut self, _cell: &Cell, _id: CellId, _lsn: Lsn, _head: RecordHead, _payload: &[u8]) {}

    /// Checker hook: the log is durable up to this LSN. Called before the cells are notified.
    fn on_durable(&mut self, _lsn: Lsn) {}

    /// Checker hook: a cell took a step. `before` is its previous applied index.
    fn on_stepped(&mut self, _cell: &Cell, _id: CellId, _before: LogIndex) {}
}

/// Where a client is connected. `S` is the host's socket type.
#[derive(Clone, Copy, Debug)]
pub enum Remote<S> {
    /// To this node.
    Socket(S),
    /// To another member, from this address.
    Forwarded(SocketAddr),
}

/// An event for the operator's log. `S` is the host's socket type.
#[derive(Clone, Copy, Debug)]
pub enum LogEvent<'a, S> {
    /// A client's credentials were rejected.
    Unauthenticated {
        /// The connection, which is being closed.
        from: Remote<S>,
        /// The reason.
        detail: &'a str,
    },
    /// A connection sent a malformed, unexpected or incomplete frame.
    ProtocolError {
        /// The connection, which is being closed.
        from: Remote<S>,
        /// The violation.
        reason: &'a str,
    },
    /// An incoming Hello was rejected.
    HelloRejected {
        /// The connection, which is being closed.
        from: S,
        /// The reason.
        detail: &'a str,
    },
    /// A connection sent no Hello in time.
    HandshakeTimeout {
        /// The connection, which is being closed.
        from: S,
    },
    /// The connection limit was reached.
    ConnectionLimit {
        /// The limit.
        connections_max: usize,
    },
    /// A client has too many unread replies or unprocessed requests.
    SlowClient {
        /// The connection, which is being closed.
        from: Remote<S>,
    },
    /// The disk has become slow, or has recovered.
    DiskLatency(lockstep_core::WalLatency),
    /// A peer rejected this node's Hello or has the wrong identity.
    PeerHandshakeFailed {
        /// The peer.
        node: NodeId,
        /// The reason.
        detail: &'a str,
    },
    /// A peer's send backlog overflowed, so its link is being closed.
    LinkOverflow {
        /// The peer.
        node: NodeId,
    },
    /// A peer has been unreachable for a while. Logged once per outage.
    PeerUnreachable {
        /// The peer.
        node: NodeId,
        /// The error of the last connection attempt.
        last_error: &'a str,
    },
    /// A peer that was reported unreachable has reconnected.
    PeerReachable {
        /// The peer.
        node: NodeId,
    },
    /// A peer has different heartbeat or election settings.
    TimingMismatch {
        /// The peer.
        node: NodeId,
        /// A message with both sets of values.
        difference: &'a str,
    },
    /// Two processes are running as the same member.
    DuplicateNode {
        /// The duplicated node id.
        node: NodeId,
        /// The connection and advertised peer address of each process.
        connections: [(S, &'a str); 2],
    },
    /// There is no disk space for the next log segment.
    NoSpace {
        /// Total size of the shard's segments.
        segment_bytes: u64,
        /// Total size of the shard's snapshots.
        snapshot_bytes: u64,
    },
    /// The next log segment cannot be created, because the data directory is gone.
    NoDirectory,
    /// Log segments can be created again.
    SpaceAvailable,
    /// A snapshot failed for lack of disk space or of its directory, and will be retried.
    SnapshotNotStored {
        /// The cell.
        cell: CellId,
    },
    /// A chunk of a recorded snapshot is unreadable.
    SnapshotCorrupt {
        /// The cell.
        cell: CellId,
        /// The snapshot.
        snapshot: SnapshotId,
        /// The read error.
        error: &'a str,
    },
    /// This node was removed from a cell, and has retired its replica.
    Removed {
        /// The cell.
        cell: CellId,
    },
    /// A report from a cell.
    Report {
        /// The cell.
        cell: CellId,
        /// The report.
        report: &'a Report,
        /// The client that triggered it, if any and still connected.
        requested_by: Option<Remote<S>>,
    },
}
