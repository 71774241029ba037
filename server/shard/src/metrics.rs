//! Shard metrics and status. Counters are local to the shard and unsynchronized; readers get a copy.

use std::collections::BTreeMap;

use lockstep_core::raft::Stall;
use lockstep_core::{CacheBytes, Cell, Histogram, LeaderStats, MemoryUse, Report, RequestTime, Span, Time};
use lockstep_wal::DiskUsage;
use lockstep_wire::diagnosis::Fullness;
use lockstep_wire::frame::HEADER_BYTES;
use lockstep_wire::request::{Kind, kind};
use lockstep_wire::{CellId, FeatureLevel, LogIndex, NodeId, Status, Term};

/// The outcomes of a wait that have their own histogram.
const WAIT_OUTCOMES: [Status; 4] = [Status::Ok, Status::TimedOut, Status::Cancelled, Status::SessionExpired];
/// Stands for all unknown request kinds, so that clients cannot create series.
const UNKNOWN_KIND: u16 = 0;

/// A shard's counters since startup.
#[derive(Clone, Debug, Default)]
pub struct ShardMetrics {
    /// Duration of event-loop iterations.
    pub iterations: Histogram,
    /// Streams of this node's clients that were reset.
    pub stream_resets: u64,
    /// Latency of durable log writes.
    pub log_writes: Histogram,
    /// Records that those writes made durable.
    pub log_records: u64,
    /// Size of those writes, including padding.
    pub log_bytes: u64,
    /// Client requests to all cells.
    pub requests: RequestMetrics,
    /// Hellos with missing or invalid credentials.
    pub authentication_failures: u64,
    /// Per-cell counters.
    pub cells: BTreeMap<CellId, CellMetrics>,
}

impl ShardMetrics {
    pub(crate) fn on_reply(&mut self, cell: CellId, frame: &[u8], request_time: RequestTime, now: Time) {
        // The kind is at a fixed offset in the header. The status is the first byte of the body.
        let (Some(head), Some(status)) = (frame.get(8..10), frame.get(HEADER_BYTES)) else { return };
        let Ok(status) = Status::from_code(*status) else { return };
        let kind = u16::from_le_bytes([head[0], head[1]]) & !kind::REPLY;
        let call =
            self.requests.calls.entry(Kind::from_code(kind).map_or(UNKNOWN_KIND, |_| kind)).or_default();
        match request_time {
            RequestTime::Unsolicited => return,
            RequestTime::At(since) => call.latency.observe(now.since(since)),
            RequestTime::QueuedSince(since) => {
                let outcome = WAIT_OUTCOMES.contains(&status).then_some(status);
                self.requests.waits.entry(outcome).and_modify(|waits| waits.observe(now.since(since)));
            }
        }
        call.replies[status as usize] += 1;
        self.cells.entry(cell).and_modify(|cell| cell.replies += 1);
    }
}

/// Request counters. The keys are fixed at startup.
#[derive(Clone, Debug)]
pub struct RequestMetrics {
    /// By request kind, with 0 for unknown kinds.
    pub calls: BTreeMap<u16, CallMetrics>,
    /// Time from `Queued` to the final reply, by final status, with `None` for uncommon ones.
    pub waits: BTreeMap<Option<Status>, Histogram>,
}

impl Default for RequestMetrics {
    fn default() -> RequestMetrics {
        let kinds = Kind::all().map(Kind::code).chain([UNKNOWN_KIND]);
        let outcomes = WAIT_OUTCOMES.into_iter().map(Some).chain([None]);
        RequestMetrics {
            calls: kinds.map(|kind| (kind, CallMetrics::default())).collect(),
            waits: outcomes.map(|outcome| (outcome, Histogram::for_waits())).collect(),
        }
    }
}

/// The counters of one request kind.
#[derive(Clone, Debug, Default)]
pub struct CallMetrics {
    /// Reply counts, indexed by status code.
    pub replies: [u64; Status::ALL.len()],
    /// Request latency. A blocked acquire is measured up to its `Queued` reply.
    pub latency: Histogram,
}

/// The counters of one cell.
#[derive(Clone, Debug, Default)]
pub struct CellMetrics {
    /// Number of replies to clients.
    pub replies: u64,
    /// Append-to-commit latency on the leader, sampled one entry at a time.
    pub commits: Histogram,
    /// Number of snapshots that this replica has completed.
    pub snapshots: u64,
    /// Bytes of local and received snapshots, counted as each chunk is queued for the disk.
    pub snapshot_bytes: u64,
    /// When this replica last completed or installed a snapshot, in Unix milliseconds, or 0.
    pub last_snapshot_ms: u64,
    /// Number of terms in which this replica has seen a leader.
    pub leader_changes: u64,
    /// The latest such term.
    leader_term: Term,
    /// The entry being timed, and when it was appended.
    commit_sample: Option<(LogIndex, Time)>,
}

impl CellMetrics {
    pub(crate) fn on_report(&mut self, report: &Report, wall_clock_ms: impl FnOnce() -> u64) {
        if matches!(report, Report::SnapshotTaken { .. } | Report::SnapshotInstalled { .. }) {
            self.last_snapshot_ms = wall_clock_ms();
        }
        self.snapshots += u64::from(matches!(report, Report::SnapshotTaken { .. }));
        if let Report::Leading { term } | Report::Following { term, .. } = report
            && *term > self.leader_term
        {
            self.leader_term = *term;
            self.leader_changes += 1;
        }
    }

    /// Starts timing a leader's entry, unless one is already being timed.
    pub(crate) fn on_appended(&mut self, index: LogIndex, now: Time) {
        self.commit_sample.get_or_insert((index, now));
    }

    /// `committed` is `None` if this node is not the leader. Returns the latency if a sample completed.
    pub(crate) fn on_committed(&mut self, committed: Option<LogIndex>, now: Time) -> Option<Span> {
        match (self.commit_sample, committed) {
            (Some((index, since)), Some(committed)) if index <= committed => {
                self.commits.observe(now.since(since));
                self.commit_sample = None;
                return Some(now.since(since));
            }
            (Some(_), None) => self.commit_sample = None,
            (_, _) => {}
        }
        None
    }
}

/// The status of a follower, as seen by its leader.
#[derive(Clone, Copy, Debug)]
pub struct MemberStatus {
    /// The follower.
    pub node: NodeId,
    /// Whether it counts towards the quorum.
    pub is_voter: bool,
    /// Whether it responded within an election timeout.
    pub is_reachable: bool,
    /// See [`Stall::Member`].
    pub is_stalled: bool,
    /// Number of entries that it has not acknowledged.
    pub lag: u64,
}

/// The status of a cell, as seen by the local replica.
#[derive(Clone, Debug)]
pub struct CellStatus {
    /// The cell.
    pub cell: CellId,
    /// Whether this replica is the leader or had contact with one within an election timeout.
    pub has_leader: bool,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Whether it counts towards the quorum.
    pub is_voter: bool,
    /// The longest time between two messages from one leader, in the last five to ten minutes.
    pub heartbeat_gap: Span,
    /// The version of the applied policy, or 0.
    pub policy_version: u64,
    /// The feature level of the applied state.
    pub level: FeatureLevel,
    /// See [`Stall::Commit`].
    pub is_commit_stalled: bool,
    /// Whether this follower's commit index waits for a snapshot or a backlog that is in transit.
    pub is_catching_up: bool,
    /// See [`Stall::Disk`].
    pub is_disk_stalled: bool,
    /// Whether this replica lost entries or found a log conflict.
    pub is_quarantined: bool,
    /// On the leader, the other members.
    pub members: Vec<MemberStatus>,
    /// On a voter, the other voters, and whether this replica has a link to each.
    pub links: BTreeMap<NodeId, bool>,
    /// Whether a namespace of the cell is in its post-restore grace period.
    pub in_grace_period: bool,
    /// Number of route rows.
    pub routes: u64,
    /// Number of moves out of the cell that are in progress.
    pub moves: u64,
    /// Memory of the replicated state.
    pub state_memory: MemoryUse,
    /// How close that state is to the nearest of its limits.
    pub fullness: Fullness,
    /// Memory of the registered watches.
    pub watch_memory: MemoryUse,
    /// Memory of the caches.
    pub caches: CacheBytes,
    /// Number of lock records.
    pub locks: u64,
    /// Number of queued waits.
    pub waits: u64,
    /// Number of granted and queued leases.
    pub leases: u64,
    /// Number of delays.
    pub delays: u64,
    /// Number of remembered ended lease keys.
    pub ended_keys: u64,
    /// Cell time in milliseconds.
    pub time_ms: u64,
    /// Number of sessions.
    pub sessions: u64,
    /// Number of client connections that have the proxy role.
    pub proxy_connections: u64,
    /// Statistics collected as leader.
    pub leader_stats: LeaderStats,
}

impl CellStatus {
    pub(crate) fn new(own: NodeId, id: CellId, cell: &Cell, now: Time) -> CellStatus {
        let raft = cell.raft();
        let table = cell.table();
        let last = raft.last_index();
        let others = raft.membership().members().iter().filter(|member| member.node != own);
        let member_status = |node: NodeId| {
            let lag = last.0.saturating_sub(raft.progress(node).unwrap_or_default().0);
            MemberStatus {
                node,
                is_voter: raft.membership().is_voter(node),
                is_reachable: raft.is_reachable(node, now),
                is_stalled: raft.is_stalled(Stall::Member(node)),
                lag,
            }
        };
        let is_voter = raft.membership().is_voter(own);
        let peers = raft.membership().voters().filter(|node| is_voter && *node != own);
        CellStatus {
            cell: id,
            has_leader: raft.has_quorum_contact(now),
            is_leader: raft.is_leader(),
            is_voter,
            links: peers.map(|node| (node, raft.is_reachable(node, now))).collect(),
            heartbeat_gap: raft.longest_heartbeat_gap(now),
            policy_version: table.policy_id().version,
            is_commit_stalled: raft.is_stalled(Stall::Commit),
            is_catching_up: raft.is_catching_up(own),
            is_disk_stalled: raft.is_stalled(Stall::Disk),
            is_quarantined: raft.quarantine().is_some(),
            members: if raft.is_leader() {
                others.map(|member| member_status(member.node)).collect()
            } else {
                Vec::new()
            },
            level: table.level(),
            in_grace_period: cell.in_grace_period(),
            routes: table.routes().len() as u64,
            moves: table.moves().len() as u64,
            state_memory: cell.state_memory(),
            fullness: cell.fullness(),
            watch_memory: cell.watch_memory(),
            caches: cell.cache_bytes(),
            locks: table.locks_len() as u64,
            waits: table.waits_len() as u64,
            leases: table.leases_len() as u64,
            delays: table.delays_len() as u64,
            ended_keys: table.ended_keys_len() as u64,
            time_ms: table.now_ms(),
            sessions: table.sessions_len() as u64,
            proxy_connections: cell.proxy_connections() as u64,
            leader_stats: cell.counts().clone(),
        }
    }
}

/// A copy of a shard's status and metrics.
#[derive(Clone, Debug)]
pub struct ShardStatus {
    /// Whether a graceful shutdown has started.
    pub is_stopping: bool,
    /// The clients that other members forward to this shard.
    pub forwarded_clients: u64,
    /// The shard number.
    pub shard: u16,
    /// Counters since startup.
    pub metrics: ShardMetrics,
    /// The status of each cell.
    pub cells: Vec<CellStatus>,
    /// Number of client connections, including those of proxies.
    pub client_connections: u64,
    /// Number of peer connections, in either direction.
    pub peer_connections: u64,
    /// Number of client connections that are limited to a fair share of the input budget.
    pub throttled_connections: u64,
    /// Bytes sent to other nodes since startup, before encryption.
    pub peer_bytes: u64,
    /// Whether the disk lacks space for the next log segment.
    pub is_low_on_space: bool,
    /// Free bytes on the file system, measured every second.
    pub free_bytes: u64,
    /// Disk usage of the log and of snapshots.
    pub disk_usage: DiskUsage,
}

#[cfg(test)]
mod tests {
    use lockstep_wire::Correlation;
    use lockstep_wire::reply::{Rejection, Reply};

    use super::*;

    #[test]
    fn commit_latency_is_sampled_within_one_leadership() {
        let mut metrics = CellMetrics::default();
        let at = |ms: u64| Time(ms * 1_000_000);
        metrics.on_appended(LogIndex(5), at(1));
        metrics.on_appended(LogIndex(6), at(2));
        metrics.on_committed(Some(LogIndex(4)), at(3));
        metrics.on_committed(Some(LogIndex(6)), at(4));
        assert_eq!(metrics.commits.sum(), Span::from_ms(3));
        metrics.on_appended(LogIndex(7), at(5));
        metrics.on_committed(None, at(6));
        metrics.on_committed(Some(LogIndex(9)), at(7));
        assert_eq!(metrics.commits.sum(), Span::from_ms(3));
    }

    #[test]
    fn request_latency_excludes_queue_time() {
        let mut metrics = ShardMetrics::default();
        let at = |ms: u64| Time(ms * 1_000_000);
        let mut record = |reply: Reply<'_>, request_time, now| {
            let mut frame = Vec::new();
            reply.encode(kind::ACQUIRE, CellId(0), Correlation(1), &mut frame);
            metrics.on_reply(CellId(0), &frame, request_time, now);
        };
        record(Reply::Queued { position: 1 }, RequestTime::At(at(1)), at(3));
        record(Reply::TimedOut { grace_left_ms: 0 }, RequestTime::QueuedSince(at(3)), at(5_003));
        assert_eq!(metrics.requests.calls[&kind::ACQUIRE].latency.sum(), Span::from_ms(2));
        assert_eq!(metrics.requests.waits[&Some(Status::TimedOut)].sum(), Span::from_ms(5_000));
        assert_eq!(metrics.requests.calls[&kind::ACQUIRE].replies.iter().sum::<u64>(), 2);
    }

    #[test]
    fn unknown_request_kinds_share_one_series() {
        let mut metrics = ShardMetrics::default();
        for kind in 0x7000..0x7010 {
            let mut frame = Vec::new();
            let reply = Reply::Rejected(Rejection::new(Status::Unsupported, ""));
            reply.encode(kind, CellId(0), Correlation(1), &mut frame);
            metrics.on_reply(CellId(0), &frame, RequestTime::At(Time(0)), Time(1));
        }
        assert_eq!(metrics.requests.calls.len(), Kind::all().count() + 1);
        assert_eq!(metrics.requests.calls[&UNKNOWN_KIND].replies[Status::Unsupported as usize], 16);
    }

    #[test]
    fn leader_changes_are_counted_once_per_term_in_any_role() {
        let mut metrics = CellMetrics::default();
        let following = |term| Report::Following { term: Term(term), leader: NodeId(2) };
        for report in [following(1), following(1), Report::Leading { term: Term(2) }, following(5)] {
            metrics.on_report(&report, || 0);
        }
        assert_eq!(metrics.leader_changes, 3);
    }

    #[test]
    fn taken_and_installed_snapshots_set_the_timestamp() {
        let mut metrics = CellMetrics::default();
        let snapshot = lockstep_wire::SnapshotId { index: LogIndex(9), term: Term(1) };
        for (report, now_ms, expected) in [
            (Report::SnapshotTaken { snapshot }, 1, 1),
            (Report::Bootstrapped, 2, 1),
            (Report::SnapshotInstalled { snapshot }, 3, 3),
        ] {
            metrics.on_report(&report, || now_ms);
            assert_eq!(metrics.last_snapshot_ms, expected);
        }
    }
}
