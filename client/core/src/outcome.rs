//! Outputs of the core: actions for the driver and events for the user.
//!
//! Every failure states whether the request may have executed.

use std::fmt;

use lockstep_wire::reply::{EndReason, Grant, Rejection};
use lockstep_wire::route::{NamespaceRow, Route};
use lockstep_wire::{ClusterId, FencingToken, NodeId, Status, Term};

use crate::time::Time;
use crate::view::{
    ChunkInfo, LockInfo, MembersInfo, NodeInfo, PageInfo, PolicyInfo, SessionInfo, StatusInfo,
};

/// Identifies a connection within a core. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Identifies a session within a core, even before the server assigns its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionKey(pub u64);

/// Identifies a call. The id of an acquire also identifies its hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// I/O for the driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Connect, then call `on_connected` or `on_connect_failed`.
    Connect {
        /// Id of the new connection.
        connection: ConnectionId,
        /// Address as `host:port`.
        endpoint: String,
    },
    /// Send bytes.
    Send {
        /// The connection to send on.
        connection: ConnectionId,
        /// Complete frames.
        bytes: Vec<u8>,
    },
    /// Close the connection or abort connecting, unless it has already ended. No callback is expected.
    Disconnect {
        /// The connection to close.
        connection: ConnectionId,
    },
}

/// A notification for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// An acquire joined the wait queue. Its outcome follows later.
    Queued {
        /// The acquire.
        call: CallId,
        /// Queue position, starting at 1.
        position: u32,
    },
    /// A call completed. Emitted once per call that was not cancelled.
    Finished {
        /// The call.
        call: CallId,
        /// Its result.
        outcome: Outcome,
    },
    /// A session's condition changed. `Ended` is emitted once and is final.
    SessionChanged {
        /// The session.
        session: SessionKey,
        /// The new condition.
        condition: Condition,
    },
    /// The cell acknowledged a keep-alive or attach.
    Confirmed {
        /// Number of sessions confirmed.
        sessions: u32,
        /// When the request was sent.
        sent_at: Time,
    },
    /// An operator asked the holder to release. Emitted at most once per hold, after its grant.
    ReleaseRequested {
        /// The session that holds the lock.
        session: SessionKey,
        /// The acquire that created the hold.
        acquire: CallId,
    },
    /// A hold ended without the user releasing or cancelling it. Emitted once per hold.
    HoldLost {
        /// The session that held the lock.
        session: SessionKey,
        /// The acquire that created the hold.
        acquire: CallId,
        /// Why the hold ended.
        reason: LossReason,
    },
}

/// The client's view of a session (see `docs/design/client.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The open request is pending.
    Opening,
    /// The lease is valid: the cell will not expire the session before the deadline.
    Safe,
    /// The local deadline passed without confirmation. Tokens are withheld.
    Jeopardy,
    /// The session ended, and all its holds are invalid.
    Ended(LossReason),
}

/// Why a hold or session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LossReason {
    /// The cell reported the end.
    Ended(EndReason),
    /// The grace period passed without confirmation from the cell.
    Unconfirmed,
    /// The cell has no record of it.
    Unknown,
    /// Another cluster has replaced the one that granted it.
    ClusterChanged,
}

impl fmt::Display for LossReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LossReason::Ended(reason) => f.write_str(reason.name()),
            LossReason::Unconfirmed => f.write_str("not confirmed by the cluster in time"),
            LossReason::Unknown => f.write_str("unknown to the cluster"),
            LossReason::ClusterChanged => f.write_str("the cluster was replaced"),
        }
    }
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The session is open.
    Opened {
        /// The TTL granted by the cell.
        ttl_ms: u32,
    },
    /// The lock is held.
    Granted(Grant),
    /// The lease was granted or renewed.
    Leased(LeaseGrant),
    /// The lock was not granted within the wait time, which may be zero.
    TimedOut {
        /// Approximate time until the namespace's post-restore grace period ends, or 0 outside it.
        grace_left_ms: u32,
    },
    /// The lock was granted, but the hold ended before the client learned of it. For a lease, the key has
    /// ended.
    Lost {
        /// Token of the ended hold, or 0 for a lease that was never granted.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    },
    /// The hold was released.
    Released,
    /// The value was updated.
    ValueSet,
    /// The hold had already ended, or the lease key is unknown. Nothing changed.
    StaleToken,
    /// The session was closed.
    Closed {
        /// Number of holds released.
        released_total: u32,
        /// Names of the released locks; may be truncated.
        released: Vec<String>,
    },
    /// The result of a token check.
    Checked {
        /// Whether the token belongs to a current hold.
        is_current: bool,
        /// The lock's latest token, or 0 if it is free.
        latest_token: FencingToken,
        /// All past tokens are at most this value, and all future tokens are greater. 0 while the lock is
        /// held.
        fence_floor: FencingToken,
    },
    /// The state of a lock.
    Lock(LockInfo),
    /// The state of a session.
    Session(SessionInfo),
    /// A page of a list.
    Page(PageInfo),
    /// The request completed.
    Done,
    /// The revoke, release request or removal of a delay completed.
    Revoked {
        /// `false` if the hold or delay had already ended.
        was_held: bool,
    },
    /// The cell's status.
    Status(Box<StatusInfo>),
    /// The cell's membership.
    Members(MembersInfo),
    /// The membership change is in effect.
    MembersChanged,
    /// A policy, or an excerpt of it.
    Policy(Box<PolicyInfo>),
    /// A page of namespaces.
    Namespaces(Vec<NamespaceRow<String>>),
    /// A part of a policy was committed.
    PolicyAccepted,
    /// Leadership was transferred.
    Transferred {
        /// The new leader.
        leader: NodeId,
        /// Its term.
        term: Term,
    },
    /// A snapshot chunk.
    Chunk(ChunkInfo),
    /// The member no longer has the snapshot or does not know this download. Restart the download.
    SnapshotGone,
    /// The call failed.
    Failed(Failure),
}

/// A granted or renewed lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The hold's token.
    pub token: FencingToken,
    /// The hold's fence.
    pub fence: FencingToken,
    /// Semaphore slot, or 0 for other locks.
    pub slot: u16,
    /// The local deadline. The lease does not expire before it.
    pub safe_until: Time,
    /// Whether an operator has asked the holder to release.
    pub is_release_requested: bool,
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The arguments are invalid. Nothing was sent.
    Invalid {
        /// The validation error.
        detail: String,
    },
    /// The cell rejected the call permanently. It was not executed.
    Rejected {
        /// The status code.
        status: Status,
        /// The cell's explanation.
        detail: String,
    },
    /// The cell does not own the lock's namespace, and the call holds nothing there. See [`super::Routes`].
    Moved(Route),
    /// The one node that the call was meant for does not host the cell.
    NotHosted(Box<NodeInfo>),
    /// The session ended. An acquire that fails this way holds nothing.
    SessionEnded(LossReason),
    /// The call timed out and was not executed.
    NotExecuted {
        /// The latest underlying failure.
        last_error: String,
    },
    /// The call timed out and may have executed. An acquire is cancelled automatically.
    OutcomeUnknown {
        /// The latest underlying failure.
        last_error: String,
    },
    /// The cell's disks stayed full throughout the retry period. The call was not executed.
    NoSpace,
    /// This client has too many pending calls. The call was not executed.
    Backlog,
    /// The endpoints now belong to another cluster, or to one with the same id and lower tokens. It did not
    /// execute the call.
    ClusterChanged {
        /// The cluster that the client connected to.
        expected: ClusterId,
        /// The cluster that responds now.
        found: ClusterId,
    },
}

impl Failure {
    /// Converts a permanent rejection.
    pub fn from_rejection(rejection: &Rejection<'_>) -> Failure {
        let rejected = || Failure::Rejected { status: rejection.status, detail: rejection.detail.to_owned() };
        rejection.route().map_or_else(rejected, Failure::Moved)
    }
}
