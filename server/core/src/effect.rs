//! The outputs of a cell, collected in a buffer that the driver owns and reuses.
//!
//! Every effect is safe to execute immediately: the core holds back effects that depend on durability. Frames
//! and records are already encoded, so the driver treats them as opaque bytes.

use std::ops::Range;

pub use lockstep_flow::ConnectionId;
use lockstep_wire::peer::{Heartbeat, PeerMessage};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::reply::{Event, Reply};
use lockstep_wire::request::Kind;
use lockstep_wire::route::MoveAction;
use lockstep_wire::{CellId, Correlation, LogIndex, NodeId, RecordKind, SnapshotId, Term, frame};

use crate::raft::Stall;
use crate::time::{Span, Time};

/// Sequence number of a cell's append to the shard's log. Restarts at 1 with the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppendId(pub u64);

/// Identifies an [`Effect::Barrier`] request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BarrierId(pub u64);

/// Selects one of the two links to a peer, so that votes never queue behind entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Small, latency-sensitive frames.
    Control,
    /// Log entries and snapshot chunks.
    Bulk,
    /// The frames of forwarded clients. Only the shard sends on it.
    Streams,
}

/// The header of a log record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHead {
    /// The record type.
    pub kind: RecordKind,
    /// The term that the record was created in, or that it sets.
    pub term: Term,
    /// The entry that the record refers to, or 0.
    pub index: LogIndex,
}

/// A fatal replica error (see `docs/guarantees.md`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Halt {
    /// Error message for the operator.
    pub reason: String,
}

/// The start time for measuring a reply's latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestTime {
    /// There is no request to measure from.
    Unsolicited,
    /// The request arrived at this time.
    At(Time),
    /// The client was notified at this time that it is queued.
    QueuedSince(Time),
}

/// An action for the driver to execute.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Append a record to the shard's log. Completes with [`crate::Input::Durable`].
    Append {
        /// The sequence number.
        append: AppendId,
        /// The record header.
        head: RecordHead,
        /// The payload, as a range of [`Effects::bytes`].
        payload: Range<usize>,
    },
    /// Send a frame to a peer.
    Send {
        /// The recipient.
        to: NodeId,
        /// The link to use.
        lane: Lane,
        /// The frame, as a range of [`Effects::bytes`].
        frame: Range<usize>,
    },
    /// Send a heartbeat to a peer, batched in one frame with those of other cells.
    Heartbeat {
        /// The recipient.
        to: NodeId,
        /// The heartbeat.
        heartbeat: Heartbeat,
    },
    /// Deliver a step of a move to another cell on this node, as [`crate::Input::Relayed`]. It may be lost.
    Relay {
        /// The recipient.
        cell: CellId,
        /// The step, as a range of [`Effects::bytes`].
        step: Range<usize>,
    },
    /// Send a frame to a client.
    Reply {
        /// The client connection.
        connection: ConnectionId,
        /// The frame, as a range of [`Effects::bytes`].
        frame: Range<usize>,
        /// Used for latency metrics.
        request_time: RequestTime,
    },
    /// Deliver [`crate::Input::Writable`] once the connection has flushed its output. Never completes if the
    /// connection closes.
    AwaitWritable {
        /// The client connection.
        connection: ConnectionId,
    },
    /// Read entries that a lagging follower needs and that are no longer cached. Completes with
    /// [`crate::Input::LogRead`]. At most one read per cell is in flight.
    ReadLog {
        /// The first index.
        first: LogIndex,
        /// The last index, inclusive.
        last: LogIndex,
        /// Limit on payload bytes. At least one entry is read.
        bytes_max: usize,
    },
    /// Write the next snapshot chunk to the staging file. Chunk 0 discards any previously staged data. At
    /// most one chunk per cell is in flight.
    ///
    /// Completes with [`crate::Input::SnapshotStaged`] or, for the last chunk, with
    /// [`crate::Input::SnapshotStored`] once the file is durable under its final name. Fails with
    /// [`crate::Input::SnapshotDropped`].
    StageSnapshot {
        /// The snapshot being written.
        snapshot: SnapshotId,
        /// The chunk number.
        chunk: u32,
        /// Whether this is the last chunk.
        is_last: bool,
        /// The chunk, as a range of [`Effects::bytes`].
        bytes: Range<usize>,
    },
    /// Discard the staged chunks and their pending completions.
    DropSnapshot,
    /// Read a chunk of a snapshot that has a snapshot record. Completes with [`crate::Input::SnapshotRead`];
    /// stale completions are ignored.
    ReadSnapshot {
        /// The snapshot to read.
        snapshot: SnapshotId,
        /// The chunk number.
        chunk: u32,
    },
    /// Deliver all data that has reached the sockets so far, then [`crate::Input::BarrierReached`].
    Barrier(BarrierId),
    /// In response to [`crate::Input::BarrierReached`], deliver the data that it skipped on one connection.
    /// Completes with [`crate::Input::CaughtUp`] or [`crate::Input::Disconnected`].
    AwaitSkipped {
        /// The connection.
        connection: ConnectionId,
    },
    /// The peers or their addresses changed. See [`crate::Cell::peers`].
    PeersChanged,
    /// This node was permanently removed from the cell.
    Removed,
    /// Log an event for the operator. The driver applies rate limiting.
    Report(Report),
    /// Graceful shutdown is complete: this replica is not the leader and has no pending work.
    Stopped,
    /// Exit with a non-zero status without acknowledging anything further.
    Halt(Halt),
}

/// An administrative action, or a request that the policy rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditEvent {
    /// The client that sent the request, or `None` if another member relayed it.
    pub connection: Option<ConnectionId>,
    /// The name of its principal.
    pub principal: String,
    /// The id of its principal.
    pub principal_id: PrincipalId,
    /// The kind of request.
    pub action: Kind,
    /// The decision.
    pub outcome: AuditOutcome,
    /// The target of the action, or the reason for the rejection.
    pub detail: String,
}

/// The decision in an [`AuditEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuditOutcome {
    /// The request was authorized. It can still fail.
    Accepted,
    /// The request was passed to the leader, which decides.
    Relayed,
    /// A permission is missing.
    Denied,
    /// A quota is used up.
    OverQuota,
}

/// An event to log for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// An event for the audit log.
    Audit(Box<AuditEvent>),
    /// The cell was bootstrapped.
    Bootstrapped,
    /// This joining node has found its cell and is waiting to be added as a member.
    WaitingToBeAdded {
        /// This node's client address.
        client_address: String,
        /// This node's peer address.
        peer_address: String,
    },
    /// This node became the leader.
    Leading {
        /// The leader's term.
        term: Term,
    },
    /// This leader is in the post-restore grace period and grants no locks yet.
    GracePeriod {
        /// Time remaining, unless the leader changes.
        left: Span,
    },
    /// The post-restore grace period ended.
    GracePeriodEnded,
    /// A step of a move took effect in this leader's cell.
    Move {
        /// The namespace.
        namespace: String,
        /// The cell that it leaves.
        source: CellId,
        /// Its destination.
        target: CellId,
        /// The step.
        action: MoveAction,
    },
    /// Progress has stopped.
    Stalled(Stall),
    /// Progress has resumed.
    Recovered(Stall),
    /// This node is no longer the leader.
    SteppedDown {
        /// The term in which it led.
        term: Term,
        /// Why it stepped down.
        reason: &'static str,
        /// Whether the cause was a leadership transfer or a shutdown.
        is_planned: bool,
    },
    /// This leader is transferring leadership to the cell's preferred leader.
    Rebalancing {
        /// The preferred leader.
        to: NodeId,
    },
    /// This leader appended a membership change.
    MembershipChange {
        /// The client that requested it.
        connection: ConnectionId,
        /// Human-readable description.
        change: String,
    },
    /// This node follows a new leader.
    Following {
        /// The leader's term.
        term: Term,
        /// The new leader.
        leader: NodeId,
    },
    /// A local snapshot became durable.
    SnapshotTaken {
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// A snapshot from the leader replaced this node's state.
    SnapshotInstalled {
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// This node or a peer cannot participate in the cell.
    Rejected {
        /// The peer involved.
        peer: NodeId,
        /// Message for the operator.
        reason: String,
    },
    /// A member's log or state is inconsistent. Separate from `Rejected` so that rejections cannot drown it
    /// out.
    IntegrityFailure {
        /// The affected member.
        peer: NodeId,
        /// Message for the operator.
        reason: String,
    },
}

/// An ordered list of effects and the bytes that they refer to.
#[derive(Debug, Default)]
pub struct Effects {
    list: Vec<Effect>,
    bytes: Vec<u8>,
}

impl Effects {
    /// Creates an empty buffer.
    pub fn new() -> Effects {
        Effects::default()
    }

    /// Removes all effects, keeping the allocated capacity.
    pub fn clear(&mut self) {
        self.list.clear();
        self.bytes.clear();
    }

    /// The effects, in emission order.
    pub fn list(&self) -> &[Effect] {
        &self.list
    }

    /// The buffer that the effects' ranges index into.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Adds an effect that carries no bytes.
    pub fn push(&mut self, effect: Effect) {
        self.list.push(effect);
    }

    /// Stages a snapshot chunk.
    pub fn stage(&mut self, snapshot: SnapshotId, chunk: u32, is_last: bool, bytes: &[u8]) {
        let bytes = self.encode(|out| out.extend_from_slice(bytes));
        self.list.push(Effect::StageSnapshot { snapshot, chunk, is_last, bytes });
    }

    /// Appends a record. The `payload` closure encodes its payload.
    pub fn append(&mut self, append: AppendId, head: RecordHead, payload: impl FnOnce(&mut Vec<u8>)) {
        let range = self.encode(payload);
        self.list.push(Effect::Append { append, head, payload: range });
    }

    /// Sends a message to a peer.
    pub fn send(&mut self, to: NodeId, lane: Lane, cell: CellId, message: &PeerMessage<'_>) {
        let frame = self.encode(|out| message.encode(cell, out));
        self.list.push(Effect::Send { to, lane, frame });
    }

    /// Replies to a client request of the given kind.
    pub fn reply(
        &mut self,
        connection: ConnectionId,
        request_time: RequestTime,
        cell: CellId,
        kind: u16,
        correlation: Correlation,
        reply: &Reply<'_>,
    ) {
        let frame = self.encode(|out| reply.encode(kind, cell, correlation, out));
        self.list.push(Effect::Reply { connection, frame, request_time });
    }

    /// Replies to another request with a copy of the reply at `index` in the list.
    ///
    /// # Panics
    ///
    /// Panics if that effect is not a reply.
    pub fn repeat_reply(&mut self, index: usize, connection: ConnectionId, correlation: Correlation) {
        let Effect::Reply { frame, .. } = &self.list[index] else {
            panic!("the repeated effect must be a reply")
        };
        let original = frame.clone();
        let frame = self.encode(|out| frame::duplicate(out, original, correlation));
        self.list.push(Effect::Reply { connection, frame, request_time: RequestTime::Unsolicited });
    }

    /// Sends an unsolicited event to a client.
    pub fn notify(&mut self, connection: ConnectionId, cell: CellId, event: &Event<'_>) {
        let frame = self.encode(|out| event.encode(cell, out));
        self.list.push(Effect::Reply { connection, frame, request_time: RequestTime::Unsolicited });
    }

    pub(crate) fn encode(&mut self, body: impl FnOnce(&mut Vec<u8>)) -> Range<usize> {
        let start = self.bytes.len();
        body(&mut self.bytes);
        start..self.bytes.len()
    }
}
