//! Owned copies of the views that administrators read: status, members, snapshot chunks and the policy.

use std::collections::BTreeMap;

use lockstep_wire::diagnosis::Fullness;
use lockstep_wire::policy::{Policy, PolicyId};
use lockstep_wire::reply;
use lockstep_wire::{
    BackupChunk, CellSet, ClusterId, FeatureLevel, Incarnation, Levels, Lineage, LogIndex, NodeId,
    ReplicaRole, ShardView, SnapshotId, Term,
};

/// A member in [`StatusInfo`], as seen by the responding node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The node.
    pub node: NodeId,
    /// `true` for a voter, `false` for a learner.
    pub is_voter: bool,
    /// Whether the member is the responding node or is connected to it. A leader also requires contact in its
    /// term, within an election timeout.
    pub is_reachable: bool,
    /// Whether the member has stopped acknowledging entries. Known only to the leader.
    pub is_stalled: bool,
    /// Whether the member acknowledges no entries because it is still receiving a snapshot or a backlog.
    pub is_catching_up: bool,
    /// Whether the link to the member is down only because a large frame does not cross it.
    pub is_probe_lost: bool,
    /// Raft match index. Known only to the leader.
    pub matched: LogIndex,
    /// Address for client connections.
    pub address: String,
}

/// A cell's status, as seen by the responding node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusInfo {
    /// The responding node.
    pub node: NodeId,
    /// Its role in the cell.
    pub role: ReplicaRole,
    /// The node's I/O backend: `uring` or `epoll`.
    pub io_backend: String,
    /// The node's software version.
    pub version: String,
    /// The shard that runs the cell on this node.
    pub shard: ShardView,
    /// Expiring certificates and unusable TLS files on this node. Empty if there are none.
    pub tls_warning: String,
    /// Why this node's last scheduled backup failed. Empty if it did not.
    pub backup_warning: String,
    /// Whether that failure shows that the cluster was rolled back.
    pub is_rolled_back: bool,
    /// Whether this node saves scheduled backups while it leads the lowest of its cells.
    pub has_backup_schedule: bool,
    /// Whether this node has a schedule, and has followed its leader for a whole interval of it.
    pub is_backup_due: bool,
    /// The cell's epoch and bootstrap id on this node.
    pub lineage: Lineage,
    /// Its term.
    pub term: Term,
    /// The known leader, or 0.
    pub leader: NodeId,
    /// The leader's client address; empty if unknown.
    pub leader_address: String,
    /// Commit index.
    pub committed: LogIndex,
    /// Last applied index.
    pub applied: LogIndex,
    /// Last index that is durable on this node.
    pub durable: LogIndex,
    /// Number of live sessions.
    pub sessions: u64,
    /// Number of lock records.
    pub locks: u64,
    /// How full the cell is.
    pub fullness: Fullness,
    /// The digest of its replicated state at `applied`.
    pub digest: u64,
    /// Whether the node cannot create a WAL segment, because its disk is full or its directory is gone.
    pub is_low_on_space: bool,
    /// Whether the node's disk has less than one WAL segment free. The WAL may still have spare segments.
    pub is_disk_full: bool,
    /// A namespace of the cell is in its post-restore grace period, and gets no grants.
    pub in_grace_period: bool,
    /// The rest of the default grace period, or 0 outside it. Accurate to about 1 s.
    pub grace_left_ms: u32,
    /// The milliseconds left for the cell's namespaces that have their own period, and that the caller may
    /// read.
    pub grace_exceptions: BTreeMap<String, u32>,
    /// A node id that two processes use, each with a copy of its data directory. 0 if none was detected.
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
    pub members: Vec<MemberInfo>,
}

/// A member in [`MembersInfo`], with its configuration and replication progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDetailInfo {
    /// The node.
    pub node: NodeId,
    /// Incarnation of its data directory.
    pub incarnation: Incarnation,
    /// `true` for a voter, `false` for a learner.
    pub is_voter: bool,
    /// The member that this voter was promoted to replace, or 0.
    pub replaces: NodeId,
    /// Address for peer connections.
    pub peer_address: String,
    /// Address for client connections.
    pub client_address: String,
    /// See [`MemberInfo::is_reachable`].
    pub is_reachable: bool,
    /// Raft match index. 0 unless the responding node is the leader.
    pub matched: LogIndex,
    /// The feature levels that it supports, or `None` if it is not connected to the responding node.
    pub levels: Option<Levels>,
}

/// What any node says about itself, whichever cells it hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// Number of cells in the cluster.
    pub cells: u16,
    /// The cells that the node hosts. Empty if it has retired them all.
    pub hosted: CellSet,
    /// Client addresses of the last known members of the cell that was asked for.
    pub members: Vec<String>,
}

impl From<MembersInfo> for NodeInfo {
    fn from(MembersInfo { cluster, node, cells, hosted, members, .. }: MembersInfo) -> NodeInfo {
        let members = members.into_iter().map(|member| member.client_address).filter(|it| !it.is_empty());
        NodeInfo { cluster, node, cells, hosted, members: members.collect() }
    }
}

/// A cell's membership, as seen by the responding node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembersInfo {
    /// The responding node's cluster.
    pub cluster: ClusterId,
    /// The responding node.
    pub node: NodeId,
    /// Incarnation of its data directory, which is needed to add it as a member.
    pub incarnation: Incarnation,
    /// Its configured peer address.
    pub peer_address: String,
    /// Its configured client address.
    pub client_address: String,
    /// Number of cells in the cluster.
    pub cells: u16,
    /// The cells that the responding node hosts.
    pub hosted: CellSet,
    /// The known leader, or 0.
    pub leader: NodeId,
    /// The leader's client address; empty if unknown.
    pub leader_address: String,
    /// The node's last log index.
    pub last: LogIndex,
    /// The latest membership change is not known to be committed.
    pub is_changing: bool,
    /// The highest node id ever used.
    pub node_max: NodeId,
    /// The cell's feature level at the node's applied index.
    pub level: FeatureLevel,
    /// The feature levels that the responding node supports.
    pub levels: Levels,
    /// Members ordered by id. Empty if the node has not joined yet.
    pub members: Vec<MemberDetailInfo>,
}

/// A chunk of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkInfo {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// Chunk index, starting at 0.
    pub chunk: u32,
    /// Whether this is the final chunk.
    pub is_last: bool,
    /// The chunk's contents.
    pub bytes: Vec<u8>,
}

/// A cell's policy, or an excerpt of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyInfo {
    /// The policy in effect. Version 0 means that there is none.
    pub id: PolicyId,
    /// Whether the caller is one of the leader's configured `admins`.
    pub is_node_admin: bool,
    /// The contents.
    pub policy: Policy,
}

impl From<reply::StatusView<'_>> for StatusInfo {
    fn from(view: reply::StatusView<'_>) -> StatusInfo {
        let members = view.members.iter().map(|row| MemberInfo {
            node: row.node,
            is_voter: row.is_voter,
            is_reachable: row.is_reachable,
            is_stalled: row.is_stalled,
            is_catching_up: row.is_catching_up,
            is_probe_lost: row.is_probe_lost,
            matched: row.matched,
            address: row.address.to_owned(),
        });
        StatusInfo {
            node: view.node,
            role: view.role,
            io_backend: view.io_backend.to_owned(),
            version: view.version.to_owned(),
            shard: view.shard,
            tls_warning: view.tls_warning.to_owned(),
            backup_warning: view.backup_warning.to_owned(),
            is_rolled_back: view.is_rolled_back,
            has_backup_schedule: view.has_backup_schedule,
            is_backup_due: view.is_backup_due,
            lineage: view.lineage,
            term: view.term,
            leader: view.leader,
            leader_address: view.leader_address.to_owned(),
            committed: view.committed,
            applied: view.applied,
            durable: view.durable,
            sessions: view.sessions,
            locks: view.locks,
            fullness: view.fullness,
            digest: view.digest,
            is_low_on_space: view.is_low_on_space,
            is_disk_full: view.is_disk_full,
            in_grace_period: view.in_grace_period,
            grace_left_ms: view.grace_left_ms,
            grace_exceptions: view
                .grace_exceptions
                .iter()
                .map(|row| (row.namespace.to_owned(), row.left_ms))
                .collect(),
            duplicate_node: view.duplicate_node,
            is_commit_stalled: view.is_commit_stalled,
            is_disk_stalled: view.is_disk_stalled,
            is_directory_lost: view.is_directory_lost,
            wal_write_ms: view.wal_write_ms,
            wal_latency_us: view.wal_latency_us,
            is_disk_slow: view.is_disk_slow,
            leader_priority: view.leader_priority,
            election_ms_max: view.election_ms_max,
            policy: view.policy,
            access_checksum: view.access_checksum,
            members: members.collect(),
        }
    }
}

impl From<reply::MemberProgress<'_>> for MemberDetailInfo {
    fn from(row: reply::MemberProgress<'_>) -> MemberDetailInfo {
        MemberDetailInfo {
            node: row.member.node,
            incarnation: row.member.incarnation,
            is_voter: row.member.is_voter,
            replaces: row.member.replaces,
            peer_address: row.member.peer_address.to_owned(),
            client_address: row.member.client_address.to_owned(),
            is_reachable: row.is_reachable,
            matched: row.matched,
            levels: row.levels,
        }
    }
}

impl MembersInfo {
    pub(crate) fn from_wire(
        cluster: ClusterId,
        hosted: CellSet,
        view: reply::MembersView<'_>,
    ) -> MembersInfo {
        MembersInfo {
            hosted,
            cluster,
            node: view.node,
            incarnation: view.incarnation,
            peer_address: view.peer_address.to_owned(),
            client_address: view.client_address.to_owned(),
            cells: view.cells,
            leader: view.leader,
            leader_address: view.leader_address.to_owned(),
            last: view.last,
            is_changing: view.is_changing,
            node_max: view.node_max,
            level: view.level,
            levels: view.levels,
            members: view.members.iter().map(MemberDetailInfo::from).collect(),
        }
    }
}

impl From<BackupChunk<'_>> for ChunkInfo {
    fn from(chunk: BackupChunk<'_>) -> ChunkInfo {
        let BackupChunk { snapshot, chunk, is_last, bytes } = chunk;
        ChunkInfo { snapshot, chunk, is_last, bytes: bytes.to_vec() }
    }
}
