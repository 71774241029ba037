//! The state of locks, sessions and members, as replies report it.

use crate::diagnosis::Fullness;
use crate::field::{Detail, Max};
use crate::lease::DelayView;
use crate::limit::{
    ADDRESS_BYTES_MAX, CLIENT_ID_BYTES_MAX, GRACE_EXCEPTIONS_MAX, MEMBERS_MAX, PRINCIPAL_BYTES_MAX,
    VALUE_BYTES_MAX, VIEW_ROWS_MAX,
};
use crate::membership::MemberRow;
use crate::policy::PolicyId;
use crate::request::Mode;
use crate::rows::Rows;
use crate::{
    FeatureLevel, FencingToken, Incarnation, Levels, Lineage, LogIndex, NodeId, ReplicaRole, RequestId,
    Revision, SessionId, ShardView, Term,
};

/// Maximum length of an I/O backend name.
const BACKEND_BYTES_MAX: usize = 16;
const VERSION_BYTES_MAX: usize = 128;

structs! {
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
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// The principal that opened the session or acquired the lease. Unlike `client_id`, it is
        /// authenticated.
        pub principal: &'a str as Max<PRINCIPAL_BYTES_MAX>,
        /// The holder's value.
        pub value: &'a [u8] as Max<VALUE_BYTES_MAX>,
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
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// See [`HolderView::principal`].
        pub principal: &'a str as Max<PRINCIPAL_BYTES_MAX>,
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
        /// Approximate time until the namespace's post-restore grace period ends, or 0 outside it.
        pub grace_left_ms: u32,
        /// Number of holders. May exceed the length of `holders`.
        pub holders_total: u32,
        /// Number of waiters. May exceed the length of `waiters`.
        pub waiters_total: u32,
        /// The holders, in grant order.
        pub holders: Rows<'a, HolderView<'a>> as Max<VIEW_ROWS_MAX>,
        /// The waiters, in queue order.
        pub waiters: Rows<'a, WaiterView<'a>> as Max<VIEW_ROWS_MAX>,
        /// Number of delays. May exceed the length of `delays`.
        pub delays_total: u32,
        /// The delays, in grant order.
        pub delays: Rows<'a, DelayView> as Max<VIEW_ROWS_MAX>,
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
        pub client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
        /// Number of holds and waits. May exceed the length of `claims`.
        pub claims_total: u32,
        /// The holds and waits, by request id.
        pub claims: Rows<'a, ClaimView<'a>> as Max<VIEW_ROWS_MAX>,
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
        /// Whether the member acknowledges no entries because a snapshot or a backlog is still in transit.
        pub is_catching_up: bool,
        /// Whether the link to the member is down only because a large frame does not cross it.
        pub is_probe_lost: bool,
        /// The member's match index. Known only to the leader.
        pub matched: LogIndex,
        /// The member's client address.
        pub address: &'a str as Max<ADDRESS_BYTES_MAX>,
    }

    /// A cell's status as seen by the replying node.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct StatusView<'a> {
        /// The replying node.
        pub node: NodeId,
        /// Its role in the cell.
        pub role: ReplicaRole,
        /// The node's I/O backend: `uring` or `epoll`.
        pub io_backend: &'a str as Max<BACKEND_BYTES_MAX>,
        /// The node's software version, such as `0.1.0`, or `0.1.0+1a2b3c4d` if the build names its commit.
        pub version: &'a str as Max<VERSION_BYTES_MAX>,
        /// The shard that runs the cell on this node.
        pub shard: ShardView,
        /// Expiring certificates and unusable TLS files on this node. Empty if there are none.
        pub tls_warning: &'a str as Detail,
        /// Why this node's last scheduled backup failed. Empty if it did not.
        pub backup_warning: &'a str as Detail,
        /// Whether that failure shows that the cluster was rolled back.
        pub is_rolled_back: bool,
        /// Whether this node saves scheduled backups while it leads the lowest of its cells.
        pub has_backup_schedule: bool,
        /// Whether this node has a schedule, and has followed its leader for a whole interval of it.
        pub is_backup_due: bool,
        /// The cell's lineage on this node.
        pub lineage: Lineage,
        /// The current term.
        pub term: Term,
        /// The current leader, or 0 if unknown.
        pub leader: NodeId,
        /// The leader's client address, or empty if unknown.
        pub leader_address: &'a str as Max<ADDRESS_BYTES_MAX>,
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
        /// How full the cell is, by this node's `cell_memory_mib`.
        pub fullness: Fullness,
        /// The digest of its replicated state at `applied`.
        pub digest: u64,
        /// Whether the node cannot create a WAL segment, because its disk is full or its directory is gone.
        pub is_low_on_space: bool,
        /// Whether the node's disk has less than one WAL segment free. The WAL may still have spare segments.
        pub is_disk_full: bool,
        /// Whether grants are suspended after a restore, in any namespace of the cell.
        pub in_grace_period: bool,
        /// Approximate time remaining in the default grace period, or 0 outside it.
        pub grace_left_ms: u32,
        /// A node id in use by two processes with copies of one data directory, or 0 if none was detected.
        pub duplicate_node: NodeId,
        /// Whether the node's commit index has stopped advancing while it has pending entries or no leader.
        pub is_commit_stalled: bool,
        /// Whether a WAL write on the node is overdue.
        pub is_disk_stalled: bool,
        /// Whether the node's data directory was emptied or moved, so that a restart would lose its state.
        pub is_directory_lost: bool,
        /// How long the last completed WAL write took.
        pub wal_write_ms: u32,
        /// The typical duration of the shard's recent WAL writes.
        pub wal_latency_us: u32,
        /// Whether that has been at least 100 ms for several seconds.
        pub is_disk_slow: bool,
        /// Rebalancing prefers the voters with the highest value.
        pub leader_priority: u8,
        /// The node's maximum election timeout.
        pub election_ms_max: u32,
        /// The policy that the node has applied.
        pub policy: PolicyId,
        /// Checksum of the node's `admins` and deny-list, which should be the same on all nodes.
        pub access_checksum: u64,
        /// The cell's members.
        pub members: Rows<'a, MemberView<'a>> as Max<MEMBERS_MAX>,
        /// The cell's namespaces that have their own grace period, and that the caller may read.
        pub grace_exceptions: Rows<'a, GraceRow<'a>> as Max<GRACE_EXCEPTIONS_MAX>,
    }

    /// A namespace whose post-restore grace period differs from the default.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct GraceRow<'a> {
        /// The namespace.
        pub namespace: &'a str,
        /// Approximate time remaining, or 0 if the period has ended.
        pub left_ms: u32,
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
        /// The feature levels that the member supports, or `None` if it is not connected to the replying
        /// node.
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
        pub peer_address: &'a str as Max<ADDRESS_BYTES_MAX>,
        /// The node's configured client address.
        pub client_address: &'a str as Max<ADDRESS_BYTES_MAX>,
        /// Number of cells in the cluster. Cell ids start at 0.
        pub cells: u16,
        /// The current leader, or 0 if unknown.
        pub leader: NodeId,
        /// The leader's client address, or empty if unknown.
        pub leader_address: &'a str as Max<ADDRESS_BYTES_MAX>,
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
        pub members: Rows<'a, MemberProgress<'a>> as Max<MEMBERS_MAX>,
    }
}
