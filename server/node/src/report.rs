//! Turns shard events into log lines.
//!
//! Events that can arrive in bursts are rate-limited per kind, backing off from one line per second to one
//! per minute. Each line includes the number of suppressed events.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lockstep_core::raft::Stall;
use lockstep_core::{AuditEvent, AuditOutcome, Report};
use lockstep_io::storage::Shortage;
use lockstep_io::{Driver, Socket};
use lockstep_shard::{LogEvent, Remote};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::route::MoveAction;
use lockstep_wire::{CellId, NodeId};

/// Initial interval between lines of one kind.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Interval during a sustained burst.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Rate-limited event kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Unauthenticated,
    Refused(PrincipalId, AuditOutcome),
    /// Split by action, so that a scraper with a revoked token does not hide the dashboard's refusals.
    HttpRefused(&'static str),
    ProtocolError,
    HandshakeRejected,
    HandshakeTimeout,
    Eviction,
    ConnectionLimit,
    AcceptFailed,
    DiskPostponed,
    /// Split by a hash of the cause, so that one misconfigured client does not hide other failures.
    TlsFailed(u64),
    TlsClosed,
    SlowClient,
    DiskLatency {
        is_slow: bool,
    },
    LinkFailed(NodeId),
    TimingMismatch(NodeId),
    DuplicateNode(NodeId),
    MemberRejected(NodeId),
    MemberDistrusted(CellId, NodeId),
}

/// Rate limiter state for one kind.
#[derive(Debug)]
struct RateLimit {
    last: Instant,
    interval: Duration,
    suppressed: u64,
}

/// A rate-limited event logger.
#[derive(Debug)]
pub(crate) struct Reporter {
    node: NodeId,
    kinds: BTreeMap<Kind, RateLimit>,
}

impl Reporter {
    pub(crate) fn new(node: NodeId) -> Reporter {
        Reporter { node, kinds: BTreeMap::new() }
    }

    /// If a line may be logged now, returns the number suppressed since the previous one.
    fn admit(&mut self, kind: Kind, now: Instant) -> Option<u64> {
        let Some(limit) = self.kinds.get_mut(&kind) else {
            self.kinds.insert(kind, RateLimit { last: now, interval: INTERVAL_MIN, suppressed: 0 });
            return Some(0);
        };
        if now < limit.last + limit.interval {
            limit.suppressed += 1;
            return None;
        }
        let suppressed = std::mem::take(&mut limit.suppressed);
        let is_burst_over = suppressed == 0 || now >= limit.last + 2 * INTERVAL_MAX;
        let interval = if is_burst_over { INTERVAL_MIN } else { (limit.interval * 2).min(INTERVAL_MAX) };
        limit.last = now;
        limit.interval = interval;
        Some(suppressed)
    }

    /// Logs a failure to accept or create a socket.
    pub(crate) fn accept_failed(&mut self, error: &io::Error) {
        if let Some(suppressed) = self.admit(Kind::AcceptFailed, Instant::now()) {
            tracing::warn!(%error, suppressed, "failed to accept or create a socket; retrying");
        }
    }

    /// Logs that the WAL waits for a free descriptor or thread.
    pub(crate) fn disk_postponed(&mut self, shortage: Shortage) {
        let Some(suppressed) = self.admit(Kind::DiskPostponed, Instant::now()) else { return };
        match shortage {
            Shortage::Descriptors => tracing::warn!(
                suppressed,
                "cannot open a log or snapshot file: too many open files; retrying. \
                 Check the open file limit of this process, and fs.file-max"
            ),
            Shortage::Threads => tracing::warn!(
                suppressed,
                "the kernel lacks the resources for a disk operation; retrying. \
                 Check the limit on threads: pids.max of the cgroup, TasksMax in systemd, or `ulimit -u`"
            ),
        }
    }

    /// Logs a failed inbound TLS handshake.
    pub(crate) fn tls_failed(&mut self, port: &str, from: SocketAddr, reason: &str) {
        let mut cause = DefaultHasher::new();
        cause.write(port.as_bytes());
        cause.write(reason.as_bytes());
        if let Some(suppressed) = self.admit(Kind::TlsFailed(cause.finish() % 32), Instant::now()) {
            tracing::warn!(port, %from, reason, suppressed, "rejected connection");
        }
    }

    /// Logs a refused request of the HTTP port.
    pub(crate) fn http_refused(&mut self, action: &'static str, from: SocketAddr, detail: &str) {
        if let Some(suppressed) = self.admit(Kind::HttpRefused(action), Instant::now()) {
            let node = self.node;
            let outcome = "denied";
            tracing::info!(target: "audit", %node, %from, action, outcome, detail, suppressed, "audit");
        }
    }

    /// Logs the end of an established TLS connection.
    pub(crate) fn tls_closed(&mut self, driver: &dyn Driver, socket: Socket, reason: &str) {
        if let Some(suppressed) = self.admit(Kind::TlsClosed, Instant::now()) {
            tracing::warn!(from = address(driver, socket), reason, suppressed, "closed connection");
        }
    }

    /// Logs a connection that did not send its first frame in time.
    pub(crate) fn handshake_timed_out(&mut self, from: SocketAddr) {
        if let Some(suppressed) = self.admit(Kind::HandshakeTimeout, Instant::now()) {
            tracing::warn!(%from, suppressed, "closed connection: timed out waiting for Hello");
        }
    }

    /// Logs a pending connection that the acceptor closed to make room for another.
    pub(crate) fn evicted(&mut self, from: SocketAddr) {
        if let Some(suppressed) = self.admit(Kind::Eviction, Instant::now()) {
            tracing::warn!(
                %from,
                suppressed,
                "evicted a connection: the port is full; \
                 check that host and the open file limit"
            );
        }
    }

    /// Logs a connection for which the acceptor had no descriptor.
    pub(crate) fn connection_limit(&mut self, connections_max: usize) {
        if let Some(suppressed) = self.admit(Kind::ConnectionLimit, Instant::now()) {
            tracing::warn!(connections_max, suppressed, "rejected connection: too many connections");
        }
    }

    /// Logs a shard event. `disk` returns the data directory's path and free bytes.
    pub(crate) fn log(
        &mut self,
        driver: &dyn Driver,
        event: &LogEvent<'_, Socket>,
        disk: impl FnOnce() -> (String, u64),
    ) {
        let kind = match event {
            LogEvent::Unauthenticated { .. } => Some(Kind::Unauthenticated),
            LogEvent::Report { report: Report::Audit(event), .. }
                if event.outcome != AuditOutcome::Accepted =>
            {
                Some(Kind::Refused(event.principal_id, event.outcome))
            }
            LogEvent::ProtocolError { .. } => Some(Kind::ProtocolError),
            LogEvent::HelloRejected { .. } => Some(Kind::HandshakeRejected),
            LogEvent::HandshakeTimeout { .. } => Some(Kind::HandshakeTimeout),
            LogEvent::ConnectionLimit { .. } => Some(Kind::ConnectionLimit),
            LogEvent::SlowClient { .. } => Some(Kind::SlowClient),
            LogEvent::DiskLatency(latency) => Some(Kind::DiskLatency { is_slow: latency.is_slow }),
            LogEvent::PeerHandshakeFailed { node, .. } | LogEvent::LinkOverflow { node } => {
                Some(Kind::LinkFailed(*node))
            }
            LogEvent::TimingMismatch { node, .. } => Some(Kind::TimingMismatch(*node)),
            LogEvent::DuplicateNode { node, .. } => Some(Kind::DuplicateNode(*node)),
            LogEvent::Report { report: Report::Rejected { peer, .. }, .. } => {
                Some(Kind::MemberRejected(*peer))
            }
            LogEvent::Report { cell, report: Report::IntegrityFailure { peer, .. }, .. } => {
                Some(Kind::MemberDistrusted(*cell, *peer))
            }
            LogEvent::PeerUnreachable { .. }
            | LogEvent::PeerReachable { .. }
            | LogEvent::NoSpace { .. }
            | LogEvent::NoDirectory
            | LogEvent::SpaceAvailable
            | LogEvent::SnapshotNotStored { .. }
            | LogEvent::SnapshotCorrupt { .. }
            | LogEvent::Removed { .. }
            | LogEvent::Report { .. } => None,
        };
        let Some(suppressed) = kind.map_or(Some(0), |kind| self.admit(kind, Instant::now())) else { return };
        let own = self.node;
        let from = |socket: &Socket| address(driver, *socket);
        let client = |remote: &Remote<Socket>| match remote {
            Remote::Socket(socket) => from(socket),
            Remote::Forwarded(address) => address.to_string(),
        };
        match event {
            LogEvent::Unauthenticated { from: remote, detail } => {
                let from = client(remote);
                let action = "hello";
                let outcome = "denied";
                tracing::info!(
                    target: "audit",
                    node = %own,
                    from,
                    action,
                    outcome,
                    detail,
                    suppressed,
                    "audit"
                );
            }
            LogEvent::DiskLatency(latency) if latency.is_slow => {
                let path = disk().0;
                let write_ms = latency.typical.ms();
                tracing::warn!(
                    node = %own,
                    path,
                    write_ms,
                    suppressed,
                    "WAL writes are slow; check the disk"
                );
            }
            LogEvent::DiskLatency(latency) => {
                tracing::info!(node = %own, write_ms = latency.typical.ms(), "WAL writes are no longer slow");
            }
            LogEvent::ProtocolError { from: remote, reason } => {
                let from = client(remote);
                tracing::warn!(from, reason, suppressed, "closed connection: protocol error");
            }
            LogEvent::HelloRejected { from: socket, detail } => {
                tracing::warn!(from = from(socket), detail, suppressed, "rejected connection");
            }
            LogEvent::HandshakeTimeout { from: socket } => {
                tracing::warn!(
                    from = from(socket),
                    suppressed,
                    "closed connection: timed out waiting for Hello"
                );
            }
            LogEvent::ConnectionLimit { connections_max } => {
                tracing::warn!(connections_max, suppressed, "rejected connection: too many connections");
            }
            LogEvent::SlowClient { from: remote } => {
                let from = client(remote);
                tracing::warn!(
                    from,
                    suppressed,
                    "closed connection: client is not reading replies or is sending too fast"
                );
            }
            LogEvent::PeerHandshakeFailed { node, detail } => {
                tracing::warn!(%node, detail, suppressed, "failed to establish peer link");
            }
            LogEvent::LinkOverflow { node } => {
                tracing::warn!(%node, suppressed, "closed peer link: peer is not reading");
            }
            LogEvent::PeerUnreachable { node, last_error } => {
                tracing::warn!("node {node} is unreachable: {last_error}; retrying");
            }
            LogEvent::PeerReachable { node } => tracing::info!("node {node} is reachable again"),
            LogEvent::TimingMismatch { difference, .. } => tracing::warn!(suppressed, "{difference}"),
            LogEvent::DuplicateNode { node, connections } => {
                let [one, other] =
                    connections.map(|(socket, address)| format!("{} (advertising {address})", from(&socket)));
                tracing::error!(
                    suppressed,
                    "two processes are running as node {node}, at {one} and {other}: one uses a copied \
                     data directory, so locks may be granted twice. Stop the copy immediately and \
                     never restart it"
                );
            }
            LogEvent::NoSpace { segment_bytes, snapshot_bytes } => {
                let (path, free) = disk();
                tracing::warn!(
                    "no disk space for the next WAL segment: {path} has {} MiB free; this shard uses \
                     {} MiB for the WAL and {} MiB for snapshots. Free up space. New sessions and \
                     acquires are rejected (NO_SPACE) unless a majority of members has space",
                    free >> 20,
                    segment_bytes >> 20,
                    snapshot_bytes >> 20,
                );
            }
            LogEvent::NoDirectory => {
                tracing::error!(
                    "cannot create the next WAL segment, because {} is gone. Keep this node running, and \
                     follow \"A data directory was emptied\" in docs/ops/runbook.md",
                    disk().0
                );
            }
            LogEvent::SpaceAvailable => tracing::info!("WAL segments can be created again"),
            LogEvent::SnapshotNotStored { cell } => {
                tracing::debug!(node = %own, %cell, "cannot store a snapshot; retrying");
            }
            LogEvent::SnapshotCorrupt { cell, snapshot, error } => {
                tracing::warn!(%cell, %snapshot, "{error}; taking a new snapshot");
            }
            LogEvent::Removed { cell } => {
                tracing::warn!(node = %own, %cell, "this node was permanently removed from the cell, \
                    and is deleting its replica");
            }
            LogEvent::Report { cell, report, requested_by } => {
                log_cell_report(own, *cell, report, requested_by.as_ref().map(client), suppressed);
            }
        }
    }
}

/// Logs a cell event. `requested_by` is the address of the client that caused it.
fn log_cell_report(
    node: NodeId,
    cell: CellId,
    report: &Report,
    requested_by: Option<String>,
    suppressed: u64,
) {
    match report {
        Report::Audit(event) => {
            let AuditEvent { principal, detail, .. } = &**event;
            let from = requested_by.unwrap_or_default();
            let action = event.action.name();
            let outcome = match event.outcome {
                AuditOutcome::Accepted => "accepted",
                AuditOutcome::Relayed => "relayed",
                AuditOutcome::Denied => "denied",
                AuditOutcome::OverQuota => "over_quota",
            };
            tracing::info!(
                target: "audit",
                %node,
                %cell,
                principal,
                from,
                action,
                outcome,
                detail,
                suppressed,
                "audit"
            );
        }
        Report::Bootstrapped => tracing::info!(%node, %cell, "cell bootstrapped"),
        Report::WaitingToBeAdded { client_address, peer_address } => tracing::info!(
            %node, %cell, peer_address,
            "waiting to join: run `lockstep members add {client_address}` with existing members as \
             --endpoints. For a new group, list it in `lockstep cells move` instead"
        ),
        Report::Leading { term } => tracing::info!(%node, %cell, %term, "became leader"),
        Report::GracePeriod { left } => {
            let left_ms = left.ms();
            tracing::info!(%node, %cell, left_ms, "post-restore grace period started; requests are queued");
        }
        Report::Move { namespace, source, target, action } => {
            let step = match action {
                MoveAction::Drain { .. } => "draining".to_owned(),
                MoveAction::Prepare { .. } => "prepared".to_owned(),
                MoveAction::HandOff => "handed off".to_owned(),
                MoveAction::Adopt { .. } => "adopted".to_owned(),
                MoveAction::Confirm => "complete".to_owned(),
                MoveAction::Abort(reason) => format!("aborted: {reason}"),
            };
            tracing::info!(%node, %cell, namespace, %source, %target, step, "namespace move");
        }
        Report::GracePeriodEnded => tracing::info!(%node, %cell, "post-restore grace period ended"),
        Report::Stalled(Stall::Commit) => {
            tracing::error!(%node, %cell, "commits are stalled; run `lockstep health` to find the cause");
        }
        Report::Stalled(Stall::Disk) => {
            tracing::error!(%node, %cell, "WAL writes are stalled; check the disk, unless an earlier warning \
                names the cause")
        }
        Report::Stalled(Stall::Member(peer)) => {
            tracing::warn!(%node, %cell, %peer, "replication is stalled; check the peer's disk and network");
        }
        Report::Recovered(Stall::Commit) => tracing::info!(%node, %cell, "commits resumed"),
        Report::Recovered(Stall::Disk) => tracing::info!(%node, %cell, "WAL writes resumed"),
        Report::Recovered(Stall::Member(peer)) => tracing::info!(%node, %cell, %peer, "replication resumed"),
        Report::SteppedDown { term, reason, is_planned: true } => {
            tracing::info!(%node, %cell, %term, reason, "stepped down as planned");
        }
        Report::SteppedDown { term, reason, is_planned: false } => {
            tracing::warn!(%node, %cell, %term, reason, "lost leadership")
        }
        Report::MembershipChange { change, .. } => {
            tracing::info!(
                %node,
                %cell,
                requested_by = requested_by.unwrap_or_default(),
                "membership change: {change}"
            );
        }
        Report::Rebalancing { to } => {
            tracing::info!(%node, %cell, %to, "transferring leadership to the preferred leader");
        }
        Report::Following { term, leader } => tracing::info!(%node, %cell, %term, %leader, "became follower"),
        Report::SnapshotTaken { snapshot } => tracing::debug!(%node, %cell, %snapshot, "saved snapshot"),
        Report::SnapshotInstalled { snapshot } => {
            tracing::info!(%node, %cell, %snapshot, "installed snapshot from the leader");
        }
        Report::Rejected { peer, reason } => tracing::warn!(%node, %cell, %peer, suppressed, "{reason}"),
        Report::IntegrityFailure { peer, reason } => {
            tracing::error!(%node, %cell, %peer, suppressed, "{reason}")
        }
    }
}

/// Returns a socket's remote address.
fn address(driver: &dyn Driver, socket: Socket) -> String {
    let address = driver.peer_address(socket);
    address.map_or_else(|| "unknown".to_owned(), |address| address.to_string())
}

/// A node's backup metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupStats {
    /// Number of backups that this node has saved.
    pub saved: u64,
    /// Number of failed attempts.
    pub failed: u64,
    /// Unix time at which the newest backup that this node has seen started, or 0.
    pub newest_ms: u64,
    /// Size of that backup.
    pub newest_bytes: u64,
    /// Duration of the last backup that this node saved.
    pub duration: Duration,
    /// Whether this node is responsible for backups, and has found that the cluster was rolled back.
    pub is_rolled_back: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_events_back_off_and_are_counted() {
        let mut reporter = Reporter::new(NodeId(1));
        let start = Instant::now();
        let mut written = Vec::new();
        for tenth in 0..2_000_u32 {
            let now = start + Duration::from_millis(100) * tenth;
            written.extend(reporter.admit(Kind::HandshakeTimeout, now).map(|suppressed| (tenth, suppressed)));
        }
        let backoff = [(0, 0), (10, 9), (30, 19), (70, 39), (150, 79), (310, 159), (630, 319)];
        assert_eq!(written[..7], backoff);
        assert_eq!(written[7..], [(1_230, 599), (1_830, 599)], "then one line per minute");
        assert_eq!(reporter.admit(Kind::ConnectionLimit, start), Some(0), "kinds are limited independently");
        let later = start + Duration::from_secs(400);
        assert_eq!(reporter.admit(Kind::HandshakeTimeout, later), Some(169));
        assert_eq!(
            reporter.admit(Kind::HandshakeTimeout, later + INTERVAL_MIN),
            Some(0),
            "backoff resets after a burst"
        );
    }
}
