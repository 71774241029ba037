//! Shard metrics and status. Counters are local to the shard and unsynchronized; readers get a copy.

use std::collections::BTreeMap;

use lockstep_core::{Cell, Histogram, LeaderStats, RequestTime, Span, Time};
use lockstep_wire::frame::HEADER_BYTES;
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, LogIndex, NodeId};

/// First bucket bound for queue waits, which puts the last at about 17 minutes.
const WAIT_FIRST_BOUND: Span = Span::from_ms(4);

/// A shard's counters since startup.
#[derive(Clone, Debug, Default)]
pub struct ShardMetrics {
    /// Duration of event-loop iterations.
    pub iterations: Histogram,
    /// Latency of durable log writes.
    pub log_writes: Histogram,
    /// Records that those writes made durable.
    pub log_records: u64,
    /// Per-cell counters.
    pub cells: BTreeMap<CellId, CellMetrics>,
}

/// The counters of one cell.
#[derive(Clone, Debug, Default)]
pub struct CellMetrics {
    /// Reply counts by request kind and status.
    pub replies: BTreeMap<(u16, u8), u64>,
    /// Latency by request kind. A blocked acquire is measured up to its `Queued` reply.
    pub requests: BTreeMap<u16, Histogram>,
    /// Time from `Queued` to the final reply, by final status.
    pub waits: BTreeMap<u8, Histogram>,
    /// Append-to-commit latency on the leader, sampled one entry at a time.
    pub commits: Histogram,
    /// Number of elections won.
    pub elections: u64,
    /// The entry being timed, and when it was appended.
    commit_sample: Option<(LogIndex, Time)>,
}

impl CellMetrics {
    pub(crate) fn on_reply(&mut self, frame: &[u8], request_time: RequestTime, now: Time) {
        // The kind is at a fixed offset in the header. The status is the first byte of the body.
        let (Some(head), Some(status)) = (frame.get(8..10), frame.get(HEADER_BYTES)) else { return };
        let kind = u16::from_le_bytes([head[0], head[1]]);
        match request_time {
            RequestTime::Unsolicited => return,
            RequestTime::At(since) => {
                self.requests.entry(kind & !kind::REPLY).or_default().observe(now.since(since))
            }
            RequestTime::QueuedSince(since) => self
                .waits
                .entry(*status)
                .or_insert_with(|| Histogram::with_first_bound(WAIT_FIRST_BOUND))
                .observe(now.since(since)),
        }
        *self.replies.entry((kind & !kind::REPLY, *status)).or_default() += 1;
    }

    /// Starts timing a leader's entry, unless one is already being timed.
    pub(crate) fn on_appended(&mut self, index: LogIndex, now: Time) {
        self.commit_sample.get_or_insert((index, now));
    }

    /// `committed` is `None` if this node is not the leader.
    pub(crate) fn on_committed(&mut self, committed: Option<LogIndex>, now: Time) {
        match (self.commit_sample, committed) {
            (Some((index, since)), Some(committed)) if index <= committed => {
                self.commits.observe(now.since(since));
                self.commit_sample = None;
            }
            (Some(_), None) => self.commit_sample = None,
            (_, _) => {}
        }
    }
}

/// The status of a cell, as seen by the local replica.
#[derive(Clone, Debug)]
pub struct CellStatus {
    /// The cell.
    pub cell: CellId,
    /// Whether this replica knows a leader.
    pub has_leader: bool,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// On the leader, each other member's id, reachability and lag in entries.
    pub members: Vec<(NodeId, bool, u64)>,
    /// Whether the cell is in its post-restore grace period.
    pub in_grace_period: bool,
    /// Number of lock records.
    pub locks: u64,
    /// Number of queued waits.
    pub waits: u64,
    /// Number of sessions.
    pub sessions: u64,
    /// Statistics collected as leader.
    pub leader_stats: LeaderStats,
}

impl CellStatus {
    pub(crate) fn new(id: CellId, cell: &Cell, now: Time) -> CellStatus {
        let (raft, table) = (cell.raft(), cell.table());
        let own = cell.leader().0;
        let last = raft.last_index();
        let others = raft.membership().members().iter().filter(|member| member.node != own);
        let member_status = |node: NodeId| {
            let lag = last.0.saturating_sub(raft.progress(node).unwrap_or_default().0);
            (node, raft.is_reachable(node, now), lag)
        };
        CellStatus {
            cell: id,
            has_leader: raft.leader().is_some(),
            is_leader: raft.is_leader(),
            members: match raft.is_leader() {
                true => others.map(|member| member_status(member.node)).collect(),
                false => Vec::new(),
            },
            in_grace_period: table.in_grace_period(),
            locks: table.locks_len() as u64,
            waits: table.waits_len() as u64,
            sessions: table.sessions_len() as u64,
            leader_stats: cell.counts().clone(),
        }
    }
}

/// A copy of a shard's status and metrics.
#[derive(Clone, Debug)]
pub struct ShardStatus {
    /// The shard number.
    pub shard: u16,
    /// Counters since startup.
    pub metrics: ShardMetrics,
    /// The status of each cell.
    pub cells: Vec<CellStatus>,
    /// Number of client connections, and of peer connections in either direction.
    pub connections: (u64, u64),
    /// Whether the disk lacks space for the next log segment.
    pub is_low_on_space: bool,
    /// Disk usage of the log and of snapshots.
    pub disk_bytes: (u64, u64),
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::Reply;
    use lockstep_wire::{Correlation, Status};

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
        let mut metrics = CellMetrics::default();
        let at = |ms: u64| Time(ms * 1_000_000);
        let mut record = |reply: Reply<'_>, request_time, now| {
            let mut frame = Vec::new();
            reply.encode(kind::ACQUIRE, CellId(0), Correlation(1), &mut frame);
            metrics.on_reply(&frame, request_time, now);
        };
        record(Reply::Queued { position: 1 }, RequestTime::At(at(1)), at(3));
        record(Reply::TimedOut, RequestTime::QueuedSince(at(3)), at(5_003));
        assert_eq!(metrics.requests[&kind::ACQUIRE].sum(), Span::from_ms(2));
        assert_eq!(metrics.waits[&(Status::TimedOut as u8)].sum(), Span::from_ms(5_000));
        assert_eq!(metrics.replies.values().sum::<u64>(), 2);
    }
}
