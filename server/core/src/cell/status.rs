//! What a replica reports about itself: its status to clients, and its memory use to its shard.

use std::collections::BTreeSet;

use lockstep_wire::diagnosis::Fullness;
use lockstep_wire::policy::Permission;
use lockstep_wire::reply::{GraceRow, MemberView, Reply, StatusView};
use lockstep_wire::{NodeId, Rows};

use super::Cell;
use super::calls::Call;
use crate::activity::NamespaceKey;
use crate::effect::Effects;
use crate::raft::Stall;
use crate::time::{Span, Time};

/// The state of the node, for status replies only.
#[derive(Debug, Default)]
pub(crate) struct NodeHealth {
    /// See [`crate::Input::TlsWarning`].
    pub(crate) tls_warning: String,
    /// See [`crate::Input::BackupWarning`].
    pub(crate) backup_warning: String,
    /// See [`crate::Input::BackupWarning`].
    pub(crate) is_rolled_back: bool,
    /// One backup interval after this replica began to follow its leader.
    pub(crate) backup_due: Option<Time>,
    /// See [`crate::Input::DiskFull`].
    pub(crate) is_disk_full: bool,
    /// See [`crate::Input::DirectoryLost`].
    pub(crate) is_directory_lost: bool,
    /// See [`crate::Input::DuplicateNode`].
    pub(crate) duplicate_node: NodeId,
    /// See [`crate::Input::DialFailed`].
    pub(crate) lost_probes: BTreeSet<NodeId>,
    /// See [`Cell::on_wal_progress`].
    pub(crate) wal: WalLatency,
}

/// How long the writes of a shard's WAL take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalLatency {
    /// The duration of the last write.
    pub last: Span,
    /// The median over the last several seconds.
    pub typical: Span,
    /// Whether the disk needs an operator's attention.
    pub is_slow: bool,
}

/// The sizes or limits of a replica's caches, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheBytes {
    /// Log entries kept for followers.
    pub log: usize,
    /// Changes kept for watchers.
    pub history: usize,
}

/// Estimated memory use, and the limit at which requests for more are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// Bytes in use.
    pub bytes: usize,
    /// The limit.
    pub bytes_max: usize,
}

impl Cell {
    /// Returns whether a namespace of this cell is in its post-restore grace period.
    pub fn in_grace_period(&self) -> bool {
        self.table.grace.periods.default_ms() > 0 || self.grace_exceptions().next().is_some()
    }

    /// The rest of the grace period of the namespace that `call` writes to, or 0 if the caller may not lock
    /// there.
    pub(crate) fn grace_left_ms(&self, call: Call) -> u32 {
        let Some(key @ NamespaceKey::Hash(_)) = call.namespace else { return 0 };
        let periods = &self.table.grace.periods;
        let own = periods.exceptions().find(|(namespace, _)| NamespaceKey::of(namespace) == key);
        self.table.period_left_ms(own.map_or(periods.default_ms(), |(_, period_ms)| period_ms))
    }

    /// This cell's namespaces that have their own grace period. The table also lists those of other cells.
    fn grace_exceptions(&self) -> impl Iterator<Item = GraceRow<'_>> {
        let exceptions = self.table.grace.periods.exceptions();
        exceptions
            .filter(|(namespace, _)| {
                self.table.newest_route(namespace, self.config.cells).cell == self.config.cell
            })
            .map(|(namespace, period_ms)| GraceRow {
                namespace,
                left_ms: self.table.period_left_ms(period_ms),
            })
    }

    /// Replies with the local view of the cell's status, without a ReadIndex round.
    pub(crate) fn reply_status(&self, call: Call, now: Time, fx: &mut Effects) {
        let members: Vec<MemberView<'_>> = self
            .raft
            .membership()
            .members()
            .iter()
            .map(|member| {
                let is_self = member.node == self.config.node;
                let progress = self.raft.progress(member.node).unwrap_or_default();
                MemberView {
                    node: member.node,
                    is_voter: member.is_voter,
                    is_reachable: self.raft.is_reachable(member.node, now),
                    is_stalled: self.raft.is_stalled(Stall::Member(member.node)),
                    is_catching_up: self.raft.is_catching_up(member.node),
                    is_probe_lost: self.health.lost_probes.contains(&member.node),
                    matched: if is_self { self.raft.durable() } else { progress },
                    address: self.members().client_address(member.node),
                }
            })
            .collect();
        let (leader, leader_address) = self.leader();
        let version = version();
        let reader = self.authorizer().restricted_reader(call.subject);
        let is_visible =
            |row: &GraceRow<'_>| reader.is_none_or(|it| it.is_granted(Permission::Read, row.namespace));
        let grace_exceptions: Vec<GraceRow<'_>> = self.grace_exceptions().filter(is_visible).collect();
        let reply = Reply::Status(StatusView {
            node: self.config.node,
            role: self.raft.replica_role(),
            io_backend: self.config.io_backend,
            version: &version,
            shard: self.config.shard,
            tls_warning: &self.health.tls_warning,
            backup_warning: &self.health.backup_warning,
            is_rolled_back: self.health.is_rolled_back,
            has_backup_schedule: self.config.backup_interval.is_some(),
            is_backup_due: !self.raft.is_leader() && self.health.backup_due.is_some_and(|due| due <= now),
            lineage: self.lineage(),
            term: self.raft.term(),
            leader,
            leader_address,
            committed: self.raft.committed(),
            applied: self.applied(),
            durable: self.raft.durable(),
            sessions: self.table.sessions_len() as u64,
            locks: self.table.locks_len() as u64,
            fullness: self.fullness(),
            digest: self.table.digest(),
            is_low_on_space: self.raft.is_low_on_space(),
            is_disk_full: self.health.is_disk_full,
            in_grace_period: self.in_grace_period(),
            grace_left_ms: self.table.period_left_ms(self.table.grace.periods.default_ms()),
            grace_exceptions: Rows::Slice(&grace_exceptions),
            duplicate_node: self.health.duplicate_node,
            is_commit_stalled: self.raft.is_stalled(Stall::Commit),
            is_disk_stalled: self.raft.is_stalled(Stall::Disk),
            is_directory_lost: self.health.is_directory_lost,
            wal_write_ms: u32::try_from(self.health.wal.last.ms()).unwrap_or(u32::MAX),
            wal_latency_us: u32::try_from(self.health.wal.typical.0 / 1_000).unwrap_or(u32::MAX),
            is_disk_slow: self.health.wal.is_slow,
            leader_priority: self.config.leader_priority,
            election_ms_max: u32::try_from(self.config.election_max.ms()).unwrap_or(u32::MAX),
            policy: self.table.policy_id(),
            access_checksum: self.access.checksum(),
            members: Rows::Slice(&members),
        });
        self.reply(call, &reply, fx);
    }

    /// Records one sample of the latency from append to commit.
    pub fn on_commit_sampled(&mut self, latency: Span) {
        self.counts.commits.observe(latency);
    }

    /// How close the replicated state is to the nearest of its limits.
    pub fn fullness(&self) -> Fullness {
        self.capacity().fullness_of(self.table.footprint())
    }

    /// The memory of the replicated state.
    pub fn state_memory(&self) -> MemoryUse {
        MemoryUse { bytes: self.table.memory_bytes(), bytes_max: self.config.state_bytes_max }
    }

    /// The memory of the registered watches.
    pub fn watch_memory(&self) -> MemoryUse {
        let bytes_max = self.config.watch_limits.node_bytes_max / usize::from(self.config.cells);
        MemoryUse { bytes: self.watches.registered_bytes(), bytes_max }
    }

    /// The current sizes of the caches.
    pub fn cache_bytes(&self) -> CacheBytes {
        CacheBytes { log: self.raft.cached_bytes(), history: self.watches.history_bytes() }
    }

    /// Limits the caches to at most their configured sizes. The log cache shrinks at the end of the
    /// iteration.
    pub fn limit_caches(&mut self, limits: CacheBytes) {
        self.raft.limit_cache(limits.log.min(self.config.cache_bytes_max));
        self.watches.limit_history(limits.history.min(self.config.watch_limits.history_bytes_max));
    }
}

/// The software version, with the commit if the build set `LOCKSTEP_REVISION`.
fn version() -> String {
    let release = env!("CARGO_PKG_VERSION");
    match option_env!("LOCKSTEP_REVISION") {
        None | Some("") => release.to_owned(),
        Some(revision) => format!("{release}+{revision:.12}"),
    }
}
