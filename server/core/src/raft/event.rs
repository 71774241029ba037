//! Committed entries and events that Raft delivers to its cell.
//!
//! Entries are delivered in log order, once per process. Events are delivered in the order in which they
//! occurred.

use lockstep_wire::{LogIndex, NodeId, RoundId, SnapshotId, Term};

/// A committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed<'a> {
    /// The log index.
    pub index: LogIndex,
    /// The term in which it was proposed.
    pub term: Term,
    /// The encoded command.
    pub payload: &'a [u8],
}

/// A Raft state change that the cell must handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftEvent {
    /// This node was elected but cannot serve requests yet.
    Elected {
        /// The leader's term.
        term: Term,
        /// Whether the previous leader handed over.
        is_transfer: bool,
    },
    /// The leader's no-op entry, and thus every earlier committed entry, was delivered.
    Serving {
        /// The leader's term.
        term: Term,
    },
    /// This node is no longer the leader. Pending ReadIndex rounds will not be confirmed.
    SteppedDown {
        /// The term in which it led.
        term: Term,
        /// Why it stepped down.
        reason: &'static str,
        /// Whether the cause was a leadership transfer or a shutdown.
        is_planned: bool,
    },
    /// This node follows a new leader.
    LeaderChanged {
        /// The new leader.
        leader: NodeId,
    },
    /// This term's ReadIndex rounds up to and including this one are confirmed. Never precedes `Serving`.
    RoundConfirmed(RoundId),
    /// A follower needs a snapshot, and none is recent enough.
    SnapshotNeeded,
    /// The snapshot record of a local snapshot is durable.
    SnapshotTaken(SnapshotId),
    /// A snapshot from the leader is durable, as is the truncation of the entries that it replaces.
    SnapshotInstalled(SnapshotId),
    /// All initial members have stored the manifest, so elections may begin.
    Bootstrapped,
    /// This joining node has found its cell but is not a member yet. Emitted once.
    WaitingToBeAdded,
    /// The membership or the set of peers changed.
    MembersChanged,
    /// This node was permanently removed from the cell.
    Removed,
}
