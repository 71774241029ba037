//! The inputs of a cell (`docs/design/shard.md`).
//!
//! Inputs must be delivered in order, with a timestamp no earlier than their arrival. Leases run from the
//! arrival of a keep-alive, so a stale timestamp would expire sessions early. The driver therefore reads its
//! clock first and delivers only inputs that had arrived by then.

use lockstep_wire::frame::Header;
use lockstep_wire::peer::{Heartbeat, PeerMessage};
use lockstep_wire::request::Request;
use lockstep_wire::transport::KeyPrefix;
use lockstep_wire::{Correlation, DecodeError, LogIndex, NodeId, SnapshotId, Term};

use crate::effect::{AppendId, BarrierId, ConnectionId};
use crate::time::Span;

/// An event delivered to a cell.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// Check timers. Delivered no later than `Cell::deadline`.
    Tick,
    /// The next slice of snapshot work is due (see `Cell::slice_deadline`). Earlier effects have been
    /// submitted, so the slice delays no reply, and only those commits that are queued behind another write.
    SliceDue,
    /// All inputs of this event-loop iteration were delivered. Flushes batched peer messages.
    EndOfIteration,
    /// Completes [`crate::Effect::Barrier`]: all data that reached a socket before that effect has been
    /// delivered, except that of the skipped connections.
    BarrierReached {
        /// The completed barrier.
        barrier: BarrierId,
        /// The overloaded connections that still have such data, in ascending order.
        skipped: &'a [ConnectionId],
    },
    /// Completes the latest [`crate::Effect::AwaitSkipped`] for a connection.
    CaughtUp {
        /// The connection.
        connection: ConnectionId,
    },
    /// All of this cell's appends up to and including this one are durable.
    Durable(AppendId),
    /// Completes [`crate::Effect::ReadLog`].
    LogRead(LogRead<'a>),
    /// The log needs a snapshot of this cell to recycle old segments. May be repeated.
    SnapshotDue,
    /// Reports how much has been used of the log space available until the current snapshot must be durable.
    /// Repeated from the first staged chunk until the snapshot is stored or dropped.
    LogBudgetUsed {
        /// The fraction used. Exceeds 1,000,000 if the snapshot is overdue.
        millionths: u64,
    },
    /// Completes [`crate::Effect::StageSnapshot`] for any chunk but the last.
    SnapshotStaged {
        /// The snapshot being written.
        snapshot: SnapshotId,
        /// The chunk number.
        chunk: u32,
    },
    /// Completes the last chunk: the snapshot is durable under its final name.
    SnapshotStored {
        /// The stored snapshot.
        snapshot: SnapshotId,
    },
    /// Staging failed because the disk is full or the file was deleted. The partial snapshot was discarded.
    SnapshotDropped {
        /// The discarded snapshot.
        snapshot: SnapshotId,
    },
    /// Completes [`crate::Effect::ReadSnapshot`].
    SnapshotRead(SnapshotRead<'a>),
    /// The link to a peer is up in both directions.
    LinkUp {
        /// The peer.
        peer: NodeId,
        /// The peer's minimum election timeout.
        election_timeout: Span,
    },
    /// The link to a peer went down.
    LinkDown {
        /// The peer.
        peer: NodeId,
        /// Whether reconnecting failed with "connection refused", which means that the process is down.
        is_refused: bool,
    },
    /// A message from a peer.
    Peer {
        /// The sender.
        from: NodeId,
        /// The message.
        message: PeerMessage<'a>,
    },
    /// The step of an [`crate::Effect::Relay`] from another cell, on this node or in another group.
    Relayed(&'a [u8]),
    /// A heartbeat from a peer.
    Heartbeat {
        /// The sender.
        from: NodeId,
        /// The heartbeat.
        heartbeat: Heartbeat,
    },
    /// A client completed the handshake. Without this input, a connection is anonymous.
    Connected {
        /// The client connection.
        connection: ConnectionId,
        /// The result of [`crate::Cell::authenticate`].
        caller: &'a crate::Credentials,
    },
    /// A client request.
    Request {
        /// The client connection.
        connection: ConnectionId,
        /// The id to echo in the reply.
        correlation: Correlation,
        /// The request.
        request: Request<'a>,
    },
    /// A client sent a complete frame that is not a valid request for this cell.
    Malformed {
        /// The client connection.
        connection: ConnectionId,
        /// The frame header.
        head: Header,
        /// The decoding error, or `None` if the frame was addressed to another cell.
        error: Option<DecodeError>,
    },
    /// A client disconnected.
    Disconnected {
        /// The closed connection.
        connection: ConnectionId,
    },
    /// Completes [`crate::Effect::AwaitWritable`]: the send buffer is empty or nearly so.
    Writable {
        /// The client connection.
        connection: ConnectionId,
    },
    /// The wall-clock time, for timestamps and the token floor. Delivered about once per second.
    WallClock {
        /// Unix time in milliseconds.
        ms: u64,
    },
    /// The disk ran out of space for the next log segment, or has space again. Earlier appends are
    /// unaffected.
    DiskSpace {
        /// Whether space is low.
        is_low: bool,
    },
    /// An attempt to establish a link has failed. Used for status reports.
    DialFailed {
        /// The other node.
        peer: NodeId,
        /// Whether the handshakes succeeded, and only the large frame after them had no answer.
        is_probe_lost: bool,
    },
    /// Two processes were found running as one member on copies of its data directory, or the condition
    /// cleared. Used for status reports.
    DuplicateNode {
        /// The duplicate node, or 0 if there is none.
        node: NodeId,
    },
    /// The node's certificate has expired or was renewed. While it is expired, the node avoids leading.
    CertificateExpired(bool),
    /// Whether the disk has less than one WAL segment free, for status replies. [`Input::DiskSpace`] follows
    /// only when the WAL needs a segment, which can take days.
    DiskFull(bool),
    /// The node's deny-list changed.
    DenyList(&'a [KeyPrefix]),
    /// The node's certificate problems changed. Empty if there are none. Used for status reports.
    TlsWarning(&'a str),
    /// The result of the node's scheduled backups changed. Used for status reports.
    BackupWarning {
        /// Why they fail, or empty.
        text: &'a str,
        /// Whether the reason is a rollback of the cluster.
        is_rolled_back: bool,
    },
    /// The node's data directory was emptied or moved. Used for status reports.
    DirectoryLost,
    /// Begin a graceful shutdown: transfer leadership and reject new work.
    Stop,
}

/// The result of a log read.
#[derive(Clone, Copy, Debug)]
pub struct LogRead<'a> {
    /// The index of the first entry.
    pub first: LogIndex,
    /// Term and payload of the durable entries from `first` on, or `None` if `first` was compacted.
    pub entries: Option<&'a [(Term, &'a [u8])]>,
}

/// The result of reading a snapshot chunk.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotRead<'a> {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The chunk number.
    pub chunk: u32,
    /// The bytes and whether this is the last chunk, or `None` if the snapshot is missing or corrupt.
    pub found: Option<(&'a [u8], bool)>,
}
