//! Replies and unsolicited events sent to clients (`docs/reference/protocol.md`).
//!
//! Every reply starts with a status. Rejections use the layout of [`Rejection`] for all request kinds.

mod codec;

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::frame::{self, Frame, Header};
use crate::hello::Endpoint;
use crate::lease::{DelayView, HoldId};
use crate::limit::{
    ADDRESS_BYTES_MAX, CLIENT_ID_BYTES_MAX, MEMBERS_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX,
    SESSIONS_PER_BATCH_MAX, VALUE_BYTES_MAX, VIEW_ROWS_MAX,
};
use crate::list::Page;
use crate::membership::MemberRow;
use crate::policy::{PolicyId, PolicyReply};
use crate::proxy::RenewedRow;
use crate::request::{Kind, Mode, kind};
use crate::route::{Generation, NamespaceRows, Route};
use crate::rows::{Row, Rows};
use crate::watch::Changes;
use crate::{
    BackupChunk, CellId, Correlation, FeatureLevel, FencingToken, Incarnation, Levels, Lineage, LogIndex,
    NodeId, RequestId, Retry, Revision, SessionId, Status, Term,
};

/// Maximum length of a rejection's detail text. Longer text is truncated when encoded.
pub const DETAIL_BYTES_MAX: usize = 512;

/// Appends a detail text, truncated to [`DETAIL_BYTES_MAX`]. The text may quote client input, and an
/// oversized one would make the whole reply undecodable.
pub(crate) fn put_detail(detail: &str, out: &mut Vec<u8>) {
    let mut end = detail.len().min(DETAIL_BYTES_MAX);
    while !detail.is_char_boundary(end) {
        end -= 1;
    }
    out.put_bytes(&detail.as_bytes()[..end]);
}

/// Why a hold or session ended (`docs/design/lock-table.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum EndReason {
    /// Its client released it.
    Released = 0,
    /// Its acquire was cancelled.
    Cancelled = 1,
    /// Its session or lease expired.
    Expired = 2,
    /// Its session was closed.
    Closed = 3,
    /// An operator revoked it.
    Revoked = 4,
    /// It reached the acquire's `max_hold_ms`.
    MaxHold = 5,
}

impl EndReason {
    /// All reasons, in code order.
    pub const ALL: [EndReason; 6] = [
        EndReason::Released,
        EndReason::Cancelled,
        EndReason::Expired,
        EndReason::Closed,
        EndReason::Revoked,
        EndReason::MaxHold,
    ];

    /// Decodes a reason.
    ///
    /// # Errors
    /// Fails if the code is missing or unknown.
    pub fn read(reader: &mut Reader<'_>) -> DecodeResult<EndReason> {
        Ok(match reader.u8("reason")? {
            0 => EndReason::Released,
            1 => EndReason::Cancelled,
            2 => EndReason::Expired,
            3 => EndReason::Closed,
            4 => EndReason::Revoked,
            5 => EndReason::MaxHold,
            _ => return Err(DecodeError::Invalid("reason")),
        })
    }

    /// Returns the name used by tools and documentation.
    pub fn name(self) -> &'static str {
        match self {
            EndReason::Released => "released",
            EndReason::Cancelled => "cancelled",
            EndReason::Expired => "expired",
            EndReason::Closed => "closed",
            EndReason::Revoked => "revoked",
            EndReason::MaxHold => "max-hold",
        }
    }
}

/// The reply to a request that was not executed or whose outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection<'a> {
    /// The reason for the rejection.
    pub status: Status,
    /// Minimum delay before a retry. Set for `OVERLOADED`, `NO_SPACE`, `QUOTA_EXCEEDED` and `MOVING`.
    pub retry_after_ms: u32,
    /// Leader hint, or 0 if unknown.
    pub leader: NodeId,
    /// The leader's client address, or empty if unknown.
    pub leader_address: &'a str,
    /// The owning cell for `WRONG_CELL`, otherwise 0.
    pub cell: CellId,
    /// The generation of that cell's route for `WRONG_CELL`, otherwise 0.
    pub generation: Generation,
    /// Human-readable detail, such as the offending field or limit.
    pub detail: &'a str,
}

impl<'a> Rejection<'a> {
    /// Creates a rejection without hints.
    pub fn new(status: Status, detail: &'a str) -> Rejection<'a> {
        Rejection {
            status,
            retry_after_ms: 0,
            leader: NodeId(0),
            leader_address: "",
            cell: CellId(0),
            generation: Generation(0),
            detail,
        }
    }

    /// Creates a `WRONG_CELL` rejection.
    pub fn redirect(route: Route, detail: &'a str) -> Rejection<'a> {
        Rejection {
            cell: route.cell,
            generation: route.generation,
            ..Rejection::new(Status::WrongCell, detail)
        }
    }

    /// Returns the route of a `WRONG_CELL` rejection.
    pub fn route(&self) -> Option<Route> {
        (self.status == Status::WrongCell).then_some(Route { generation: self.generation, cell: self.cell })
    }

    fn is_rejection_status(status: Status) -> bool {
        status.retry() != Retry::Done
    }

    fn put(&self, out: &mut Vec<u8>) {
        assert!(
            Rejection::is_rejection_status(self.status),
            "{} is not a rejection status",
            self.status.name()
        );
        out.put_u32(self.retry_after_ms);
        out.put_u16(self.leader.0);
        out.put_bytes(self.leader_address.as_bytes());
        out.put_u16(self.cell.0);
        put_detail(self.detail, out);
        if self.status == Status::WrongCell {
            out.put_u64(self.generation.0);
        }
    }

    fn read(status: Status, reader: &mut Reader<'a>) -> DecodeResult<Rejection<'a>> {
        Ok(Rejection {
            status,
            retry_after_ms: reader.u32("retry_after_ms")?,
            leader: NodeId(reader.u16("leader")?),
            leader_address: reader.text(ADDRESS_BYTES_MAX, "leader_address")?,
            cell: CellId(reader.u16("cell")?),
            detail: reader.text(DETAIL_BYTES_MAX, "detail")?,
            generation: Generation(if status == Status::WrongCell { reader.u64("generation")? } else { 0 }),
        })
    }
}

/// A lock that was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token, which increases monotonically over the lock's grants.
    pub token: FencingToken,
    /// The value to present to the protected resource (`docs/design/lock-table.md`).
    pub fence: FencingToken,
    /// Semaphore slot, or 0 in other modes. The resource tracks one fence per slot.
    pub slot: u16,
    /// Validity of a lease or of a hold with `max_hold_ms`, counted from when this attempt was sent. It is 0
    /// for other holds, and for a lease granted from the queue until it is renewed.
    pub hold_left_ms: u32,
    /// Current number of holders, including this one.
    pub holders: u32,
    /// Whether an operator has asked the holder to release.
    pub is_release_requested: bool,
}

/// The result of attaching one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attached {
    /// The session.
    pub session: SessionId,
    /// `OK`, `DENIED` (wrong nonce), `SESSION_EXPIRED`, `SESSION_UNKNOWN`, or `OUTCOME_UNKNOWN` if the
    /// session's end has been proposed.
    pub status: Status,
    /// Lease duration, measured from when the request was sent. Valid with `OK`.
    pub ttl_ms: u32,
    /// The next unused request id. Valid with `OK`.
    pub next_request_id: RequestId,
}

impl Attached {
    /// Creates the result of a failed attach.
    pub fn rejected(session: SessionId, status: Status) -> Attached {
        Attached { session, status, ttl_ms: 0, next_request_id: RequestId(0) }
    }
}

/// The result of a keep-alive for one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptAlive {
    /// The session.
    pub session: SessionId,
    /// `OK`, `SESSION_EXPIRED`, `SESSION_UNKNOWN` or `NOT_ATTACHED`.
    pub status: Status,
    /// Lease duration, measured from when the request was sent. Valid with `OK`.
    pub ttl_ms: u32,
}

/// A holder of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HolderView<'a> {
    /// The session.
    pub session: SessionId,
    /// The request id of the acquire that made the hold, or [`RequestId::LEASE`].
    pub acquire_id: RequestId,
    /// The hold's token.
    pub token: FencingToken,
    /// The hold's fence.
    pub fence: FencingToken,
    /// Semaphore slot, or 0 in other modes.
    pub slot: u16,
    /// Grant time in Unix milliseconds, from the granting leader's clock, or 0 if unknown. Informational
    /// only.
    pub since_ms: u64,
    /// Human-readable client name.
    pub client_id: &'a str,
    /// The principal that opened the session or acquired the lease. Unlike `client_id`, it is authenticated.
    pub principal: &'a str,
    /// The holder's value.
    pub value: &'a [u8],
    /// Approximate time until the lease expires or max-hold is reached, or 0 if neither applies.
    pub left_ms: u32,
    /// Whether an operator has asked the holder to release.
    pub is_release_requested: bool,
}

/// A waiter for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaiterView<'a> {
    /// The session.
    pub session: SessionId,
    /// The request id of its acquire, or [`RequestId::LEASE`].
    pub acquire_id: RequestId,
    /// The requested mode.
    pub mode: Mode,
    /// 1-based queue position.
    pub position: u32,
    /// Enqueue time, in the format of [`HolderView::since_ms`].
    pub since_ms: u64,
    /// Human-readable client name.
    pub client_id: &'a str,
    /// See [`HolderView::principal`].
    pub principal: &'a str,
}

/// The state of a lock.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LockView<'a> {
    /// The revision at which it was read.
    pub revision: Revision,
    /// Whether the lock has a record: a holder, a waiter or a delay.
    pub exists: bool,
    /// The most restrictive mode among the holders. Unspecified without a holder.
    pub mode: Mode,
    /// If the lock is vacant, at least every past token and below every future one.
    pub fence_floor: FencingToken,
    /// Whether grants are suspended after a restore.
    pub in_grace_period: bool,
    /// Number of holders. May exceed the length of `holders`.
    pub holders_total: u32,
    /// Number of waiters. May exceed the length of `waiters`.
    pub waiters_total: u32,
    /// The holders, in grant order.
    pub holders: Rows<'a, HolderView<'a>>,
    /// The waiters, in queue order.
    pub waiters: Rows<'a, WaiterView<'a>>,
    /// Number of delays. May exceed the length of `delays`.
    pub delays_total: u32,
    /// The delays, in grant order.
    pub delays: Rows<'a, DelayView>,
}

/// A hold or wait of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimView<'a> {
    /// The request id of the acquire.
    pub acquire_id: RequestId,
    /// The lock mode.
    pub mode: Mode,
    /// The token of the hold; 0 while it waits.
    pub token: FencingToken,
    /// The fence of the hold; 0 while it waits.
    pub fence: FencingToken,
    /// Grant or enqueue time, in the format of [`HolderView::since_ms`].
    pub since_ms: u64,
    /// The lock.
    pub name: &'a str,
    /// Whether an operator has asked the holder to release.
    pub is_release_requested: bool,
}

/// The state of a session.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SessionView<'a> {
    /// The revision at which it was read.
    pub revision: Revision,
    /// The session's TTL.
    pub ttl_ms: u32,
    /// Human-readable client name.
    pub client_id: &'a str,
    /// Number of holds and waits. May exceed the length of `claims`.
    pub claims_total: u32,
    /// The holds and waits, by request id.
    pub claims: Rows<'a, ClaimView<'a>>,
}

/// A member as seen by the replying node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberView<'a> {
    /// The node.
    pub node: NodeId,
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// Whether the member is the replying node or has a link to it. A leader also requires contact in its
    /// term and within an election timeout.
    pub is_reachable: bool,
    /// Whether the member has stopped acknowledging entries. Known only to the leader.
    pub is_stalled: bool,
    /// The member's match index. Known only to the leader.
    pub matched: LogIndex,
    /// The member's client address.
    pub address: &'a str,
}

/// A cell's status as seen by the replying node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StatusView<'a> {
    /// The replying node.
    pub node: NodeId,
    /// One of `leader`, `follower`, `learner`, `pre-candidate`, `candidate`, `bootstrapping`, `joining` or
    /// `removed`.
    pub role: &'a str,
    /// The node's I/O backend: `uring` or `epoll`.
    pub io_backend: &'a str,
    /// Expiring certificates and unusable TLS files on this node. Empty if there are none.
    pub tls_warning: &'a str,
    /// Why this node's last scheduled backup failed. Empty if it did not.
    pub backup_warning: &'a str,
    /// The cell's lineage on this node.
    pub lineage: Lineage,
    /// The current term.
    pub term: Term,
    /// The current leader, or 0 if unknown.
    pub leader: NodeId,
    /// The leader's client address, or empty if unknown.
    pub leader_address: &'a str,
    /// The commit index.
    pub committed: LogIndex,
    /// The applied index.
    pub applied: LogIndex,
    /// The last index that is durable on this node.
    pub durable: LogIndex,
    /// Number of live sessions.
    pub sessions: u64,
    /// Number of locks.
    pub locks: u64,
    /// The digest of its replicated state at `applied`.
    pub digest: u64,
    /// Whether the node has no disk space for another log segment.
    pub is_low_on_space: bool,
    /// Whether grants are suspended after a restore.
    pub in_grace_period: bool,
    /// Approximate time remaining in the grace period.
    pub grace_left_ms: u32,
    /// A node id in use by two processes with copies of one data directory, or 0 if none was detected.
    pub duplicate_node: NodeId,
    /// Whether the node's commit index has stopped advancing while it has pending entries or no leader.
    pub is_commit_stalled: bool,
    /// Whether a WAL write on the node is overdue.
    pub is_disk_stalled: bool,
    /// How long the last completed WAL write took.
    pub wal_write_ms: u32,
    /// The node's maximum election timeout.
    pub election_ms_max: u32,
    /// The policy that the node has applied.
    pub policy: PolicyId,
    /// Checksum of the node's `admins` and deny-list, which should be the same on all nodes.
    pub access_checksum: u64,
    /// The cell's members.
    pub members: Rows<'a, MemberView<'a>>,
}

/// A member and its replication progress, as seen by the replying node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress<'a> {
    /// The member, with the addresses that the replying node would use.
    pub member: MemberRow<'a>,
    /// See [`MemberView::is_reachable`].
    pub is_reachable: bool,
    /// The member's match index. Always 0 on non-leaders.
    pub matched: LogIndex,
    /// The feature levels that the member supports, or `None` if it is not connected to the replying node.
    pub levels: Option<Levels>,
}

/// A cell's membership as seen by the replying node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MembersView<'a> {
    /// The replying node.
    pub node: NodeId,
    /// The node's incarnation, which is needed to add it as a member.
    pub incarnation: Incarnation,
    /// The node's configured peer address.
    pub peer_address: &'a str,
    /// The node's configured client address.
    pub client_address: &'a str,
    /// Number of cells in the cluster. Cell ids start at 0.
    pub cells: u16,
    /// Number of shards that the node was formatted with.
    pub shards: u16,
    /// The current leader, or 0 if unknown.
    pub leader: NodeId,
    /// The leader's client address, or empty if unknown.
    pub leader_address: &'a str,
    /// The node's last log index.
    pub last: LogIndex,
    /// Whether the latest membership change may still be uncommitted.
    pub is_changing: bool,
    /// The highest node id ever used.
    pub node_max: NodeId,
    /// The cell's feature level at the node's applied index.
    pub level: FeatureLevel,
    /// The feature levels that the node supports.
    pub levels: Levels,
    /// The members, by id. Empty if the node has not joined yet.
    pub members: Rows<'a, MemberProgress<'a>>,
}

/// A reply to a client request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Reply<'a> {
    /// The request was not executed, or its outcome is unknown.
    Rejected(Rejection<'a>),
    /// The session is open.
    Opened {
        /// The session id.
        session: SessionId,
        /// Lease duration, measured from when the request was sent.
        ttl_ms: u32,
        /// The next unused request id.
        next_request_id: RequestId,
    },
    /// The attach result for each session.
    Attached(Rows<'a, Attached>),
    /// The keep-alive result for each session. Omits sessions whose end has been proposed.
    KeptAlive(Rows<'a, KeptAlive>),
    /// The results of a proxy's keep-alives. Omits those that the leader cannot confirm yet.
    Renewed(Rows<'a, RenewedRow>),
    /// The session has ended.
    Closed {
        /// Number of holds released.
        released_total: u32,
        /// Names of the released locks. May be truncated.
        released: Rows<'a, &'a str>,
    },
    /// The lock was granted.
    Granted(Grant),
    /// The acquire is queued. The final reply follows with the same correlation id.
    Queued {
        /// 1-based queue position.
        position: u32,
    },
    /// The lock was not granted within `wait_ms`.
    TimedOut,
    /// The acquire was cancelled.
    Cancelled,
    /// The acquire was granted, but the hold has since ended. For a lease, the key has ended.
    Lost {
        /// Token of the ended hold, or 0 for a lease that was never granted.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    },
    /// The request succeeded and has no result.
    Done,
    /// The token or acquire id does not match a live hold. The request had no effect.
    StaleToken,
    /// Changes to watched locks. Further replies follow with the same correlation id.
    Changes(Changes<'a>),
    /// The requested changes are no longer retained. The watch has ended and must restart from the initial
    /// state.
    Compacted,
    /// The result of a token check.
    Checked {
        /// Whether the token belongs to a live hold.
        is_current: bool,
        /// Highest token among the live holds, or 0 if there are none.
        latest_token: FencingToken,
        /// See [`LockView::fence_floor`].
        fence_floor: FencingToken,
    },
    /// A lock.
    Lock(LockView<'a>),
    /// A session.
    Session(SessionView<'a>),
    /// A page of a list.
    Page(Page<'a>),
    /// The cell's status.
    Status(StatusView<'a>),
    /// The members.
    Members(MembersView<'a>),
    /// The policy, or the caller's excerpt of it.
    Policy(PolicyReply<'a>),
    /// A page of namespaces.
    Namespaces(NamespaceRows<'a>),
    /// Leadership was transferred.
    Transferred {
        /// The new leader. Differs from the target if another member won the election.
        leader: NodeId,
        /// The new leader's term.
        term: Term,
    },
    /// A snapshot chunk for a backup.
    BackupChunk(BackupChunk<'a>),
    /// The snapshot is no longer retained, so the backup must restart.
    SnapshotCompacted,
}

/// An unsolicited message to a client.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Event<'a> {
    /// A hold ended without a request from its client.
    HoldEnded {
        /// The session.
        session: SessionId,
        /// The request id of the acquire.
        acquire_id: RequestId,
        /// Token of the ended hold.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
        /// The lock.
        name: &'a str,
    },
    /// The session has ended.
    SessionEnded {
        /// The session.
        session: SessionId,
        /// Why the session ended.
        reason: EndReason,
    },
    /// An operator asks the holder to release.
    ReleaseRequested(HoldId<'a>),
    /// The node is stopping. The client should reconnect to the leader or any other member.
    ShuttingDown {
        /// The current leader, or 0 if unknown.
        leader: NodeId,
        /// The leader's client address, or empty if unknown.
        leader_address: &'a str,
    },
    /// The cell's members or their addresses changed.
    MembersChanged {
        /// The new client addresses.
        members: Rows<'a, Endpoint<'a>>,
    },
}
