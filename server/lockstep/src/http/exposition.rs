//! Renders metrics in the OpenMetrics text format.
//!
//! Metrics use base units and low-cardinality labels, never lock names or client ids. Every counter and
//! histogram series exists from startup, so that `increase()` sees its first event. Those of a namespace
//! appear when it is first used.

#![allow(clippy::cast_precision_loss, reason = "Prometheus samples are f64")]

mod namespaces;

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use lockstep_core::hello::Port;
use lockstep_core::{Histogram, LeaderStats, MARGIN_BUCKETS, Quota, Span};
use lockstep_node::StatusReport;
use lockstep_node::acceptor::Ingress;
use lockstep_node::status::{CellReport, StatusHandle};
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::Kind;
use lockstep_wire::{CellId, Status};
use procfs::process::{LimitValue, Process};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Labels = Vec<(&'static str, String)>;

/// Renders all of a node's metrics. `namespaces` is `None` if the scrape's credentials are unusable.
pub(super) fn write(
    handle: &StatusHandle,
    statuses: &[Option<StatusReport>],
    namespaces: Option<Vec<CellReport>>,
) -> String {
    let mut registry = process_registry(handle.started);
    registry.sub_registry_with_prefix("lockstep").register_collector(Box::new(NodeCollector {
        handle: handle.clone(),
        responses: statuses.iter().map(Option::is_some).collect(),
        shards: statuses.iter().flatten().cloned().collect(),
        namespaces,
    }));
    let mut page = String::new();
    text::encode(&mut page, &registry).expect("writing to a String cannot fail");
    page
}

/// Returns a registry with the standard `process_*` metrics.
pub(crate) fn process_registry(started: SystemTime) -> Registry {
    let mut registry = Registry::default();
    registry.sub_registry_with_prefix("process").register_collector(Box::new(ProcessCollector { started }));
    registry
}

/// The metrics of the shards that responded.
#[derive(Debug)]
struct NodeCollector {
    handle: StatusHandle,
    /// Whether each of the node's shards responded.
    responses: Vec<bool>,
    shards: Vec<StatusReport>,
    namespaces: Option<Vec<CellReport>>,
}

impl Collector for NodeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut encoder;
        let build = vec![
            ("version", env!("CARGO_PKG_VERSION").to_owned()),
            ("revision", env!("BUILD_REVISION").to_owned()),
            ("level", lockstep_wire::Levels::RELEASED.max.to_string()),
            ("io", self.handle.backend.to_string()),
        ];
        Series(vec![(build, ())])
            .encode(out, "build_info", "Build information. Always 1.", |()| gauge(true))?;
        let responses = Series::of(()).split("shard", |()| self.responses.iter().copied().enumerate());
        responses.encode(out, "shard_responsive", "Whether the shard responded to this scrape.", gauge)?;
        let is_hosted =
            |cell| self.shards.iter().flat_map(|it| &it.shard.cells).any(|it| it.cell == CellId(cell));
        let cells = Series::of(()).split("cell", |()| (0..self.handle.cells).map(|it| (it, is_hosted(it))));
        cells.encode(out, "cell_hosted", "Whether a responsive shard of this node runs the cell.", gauge)?;
        let node = Series::of(&self.shards);
        let kinds = node.split("kind", |shards| {
            let clients: u64 = shards.iter().map(|it| it.shard.client_connections).sum();
            let members = shards.iter().map(|it| it.shard.peer_connections).sum();
            let proxies = shards.iter().flat_map(|it| &it.shard.cells).map(|it| it.proxy_connections).sum();
            [("client", clients.saturating_sub(proxies)), ("proxy", proxies), ("member", members)]
        });
        kinds.encode(out, "connections", "Open connections.", gauge)?;
        let is_lost = Series::of(self.handle.ingress.is_directory_lost());
        is_lost.encode(
            out,
            "data_directory_lost",
            "Whether the data directory was emptied or moved.",
            gauge,
        )?;
        encode_ingress(out, &self.handle.ingress)?;
        encode_backups(out, &self.handle.ingress)?;
        let shards = node.split("shard", |shards| shards.iter().map(|it| (it.shard.shard, it)));
        encode_shards(out, &shards)?;
        encode_requests(out, &shards)?;
        encode_cells(out, &self.shards)?;
        namespaces::encode(out, self.namespaces.as_deref())
    }
}

fn encode_ingress(out: &mut DescriptorEncoder<'_>, ingress: &Ingress) -> fmt::Result {
    let ports = Series::of(()).split("port", |()| [("client", Port::Client), ("peer", Port::Peer)]);
    ports.encode(
        out,
        "handshake_backlog",
        "Connections that wait for their TLS handshake to start.",
        |port| gauge(ingress.admission(port).backlog() as u64),
    )?;
    let outcomes = ports.split("outcome", |port| ingress.counts.of(port));
    outcomes.encode(out, "handshakes", "Inbound connections, up to their first frame.", ConstCounter::new)?;
    let Some(state) = ingress.tls_state() else { return Ok(()) };
    let tls = Series::of(&*state);
    let files = tls.split("file", |it| it.expiries);
    files.encode(out, "tls_expiry_timestamp_seconds", "Earliest expiry in a loaded file.", gauge)?;
    tls.encode(out, "tls_reload_failed", "Whether a TLS file is unusable.", |it| {
        gauge(it.has_reload_failed)
    })?;
    tls.encode(out, "tls_denied_keys", "Entries in the deny-list.", |it| gauge(it.denied.len() as u64))
}

fn encode_backups(out: &mut DescriptorEncoder<'_>, ingress: &Ingress) -> fmt::Result {
    let Some(stats) = *ingress.backups.borrow() else { return Ok(()) };
    let stats = Series::of(stats);
    let outcomes = stats.split("outcome", |it| [("saved", it.saved), ("failed", it.failed)]);
    outcomes.encode(out, "backups", "Scheduled backups that this node ran.", ConstCounter::new)?;
    stats.encode(
        out,
        "backup_rolled_back",
        "Whether a backup shows that the cluster was rolled back.",
        |it| gauge(it.is_rolled_back),
    )?;
    stats.encode(out, "backup_timestamp_seconds", "Start of the newest known backup, or 0.", |it| {
        gauge(it.newest_ms / 1_000)
    })?;
    stats
        .encode(out, "backup_size_bytes", "Size of the newest known backup.", |it| gauge(it.newest_bytes))?;
    stats.encode(out, "backup_duration_seconds", "Duration of this node's last saved backup.", |it| {
        ConstGauge::new(it.duration.as_secs_f64())
    })
}

fn encode_shards(out: &mut DescriptorEncoder<'_>, shards: &Series<&StatusReport>) -> fmt::Result {
    shards.encode(out, "shard_iteration_duration_seconds", "Duration of event-loop iterations.", |it| {
        durations(&it.shard.metrics.iterations)
    })?;
    shards.encode(
        out,
        "stream_resets",
        "Times that a connected client lost its path to the leader.",
        |it| ConstCounter::new(it.shard.metrics.stream_resets),
    )?;
    shards.encode(
        out,
        "forwarded_clients",
        "Clients that reach this leader through other members.",
        |it| gauge(it.shard.forwarded_clients),
    )?;
    shards.encode(out, "shard_cpu_seconds", "CPU time used by the shard thread.", |it| {
        ConstCounter::new(it.cpu.as_secs_f64())
    })?;
    shards.encode(out, "throttled_connections", "Clients that send faster than they are served.", |it| {
        gauge(it.shard.throttled_connections)
    })?;
    shards.encode(out, "wal_write_duration_seconds", "Latency of durable WAL writes.", |it| {
        durations(&it.shard.metrics.log_writes)
    })?;
    shards.encode(out, "wal_records", "Records written to the WAL.", |it| {
        ConstCounter::new(it.shard.metrics.log_records)
    })?;
    shards.encode(out, "wal_written_bytes", "Bytes written to the WAL.", |it| {
        ConstCounter::new(it.shard.metrics.log_bytes)
    })?;
    shards.encode(out, "peer_sent_bytes", "Bytes sent to other nodes, before encryption.", |it| {
        ConstCounter::new(it.shard.peer_bytes)
    })?;
    shards.encode(out, "authentication_failures", "Connections with rejected credentials.", |it| {
        ConstCounter::new(it.shard.metrics.authentication_failures)
    })?;
    shards.encode(out, "wal_stalled", "Whether a WAL write is overdue.", |it| {
        gauge(it.shard.cells.iter().any(|cell| cell.is_disk_stalled))
    })?;
    shards.encode(out, "wal_low_on_space", "Whether the disk lacks space for the next segment.", |it| {
        gauge(it.shard.is_low_on_space)
    })?;
    shards.encode(out, "wal_space_available_bytes", "Free space on the WAL's file system.", |it| {
        gauge(it.shard.free_bytes)
    })?;
    let kinds = shards.split("kind", |it| {
        let usage = it.shard.disk_usage;
        [("wal", usage.segment_bytes), ("snapshots", usage.snapshot_bytes)]
    });
    kinds.encode(out, "disk_bytes", "Disk space used by the shard.", gauge)
}

fn encode_requests(out: &mut DescriptorEncoder<'_>, shards: &Series<&StatusReport>) -> fmt::Result {
    let name = |kind: u16| Kind::from_code(kind).map_or_else(|_| "other".to_owned(), Kind::name);
    let calls = shards
        .split("call", |it| it.shard.metrics.requests.calls.iter().map(|(kind, call)| (name(*kind), call)));
    calls.encode(out, "request_duration_seconds", "Request latency, excluding queue time.", |call| {
        durations(&call.latency)
    })?;
    let replies = calls.split("status", |call| Status::ALL.iter().map(|it| it.name()).zip(call.replies));
    replies.encode(out, "requests", "Replies to clients.", ConstCounter::new)?;
    let waits = shards.split("outcome", |it| {
        let waits = it.shard.metrics.requests.waits.iter();
        waits.map(|(status, waits)| (status.map_or("other", Status::name), waits))
    });
    waits.encode(out, "wait_duration_seconds", "Time spent in a wait queue.", durations)
}

fn encode_cells(out: &mut DescriptorEncoder<'_>, shards: &[StatusReport]) -> fmt::Result {
    let node = Series::of(shards);
    let counters = node.split("cell", |shards| shards.iter().flat_map(|it| &it.shard.metrics.cells));
    counters.encode(out, "cell_requests", "Replies to clients.", |it| ConstCounter::new(it.replies))?;
    counters.encode(out, "raft_leader_changes", "Leader changes seen by this replica.", |it| {
        ConstCounter::new(it.leader_changes)
    })?;
    counters.encode(out, "snapshots", "Snapshots completed.", |it| ConstCounter::new(it.snapshots))?;
    counters.encode(out, "snapshot_written_bytes", "Bytes written to snapshots.", |it| {
        ConstCounter::new(it.snapshot_bytes)
    })?;
    let help = "Time of the last snapshot since startup, or 0.";
    counters.encode(out, "snapshot_last_success_timestamp_seconds", help, |it| {
        gauge(it.last_snapshot_ms / 1_000)
    })?;
    counters.encode(out, "commit_duration_seconds", "Sampled latency from append to commit.", |it| {
        durations(&it.commits)
    })?;

    let cells =
        node.split("cell", |shards| shards.iter().flat_map(|it| &it.shard.cells).map(|it| (it.cell, it)));
    cells.encode(out, "raft_has_leader", "Whether this replica has a leader.", |it| gauge(it.has_leader))?;
    cells.encode(out, "raft_is_leader", "Whether this replica is the leader.", |it| gauge(it.is_leader))?;
    cells.encode(out, "raft_elections_won", "Elections won, excluding leadership transfers.", |it| {
        ConstCounter::new(it.leader_stats.elections)
    })?;
    let help = "Longest time between two messages from one leader, in the last 5 to 10 minutes.";
    cells.encode(out, "raft_heartbeat_gap_seconds", help, |it| ConstGauge::new(seconds(it.heartbeat_gap)))?;
    cells.encode(out, "cell_in_grace_period", "Whether grants are suspended after a restore.", |it| {
        gauge(it.in_grace_period)
    })?;
    cells
        .encode(out, "cell_feature_level", "The active feature level.", |it| gauge(u64::from(it.level.0)))?;
    cells.encode(out, "cell_routes", "Namespaces with a route row.", |it| gauge(it.routes))?;
    cells.encode(out, "cell_moves_active", "Namespace moves out of the cell in progress.", |it| {
        gauge(it.moves)
    })?;
    let moves = cells.split("outcome", |it| {
        [("completed", it.leader_stats.moves_completed), ("aborted", it.leader_stats.moves_aborted)]
    });
    moves.encode(out, "cell_moves", "Namespace moves that ended under this leader.", ConstCounter::new)?;
    cells.encode(out, "raft_commit_stalled", "Whether commits have stopped on this replica.", |it| {
        gauge(it.is_commit_stalled)
    })?;
    cells.encode(
        out,
        "raft_quarantined",
        "Whether this replica lost entries or found a log conflict.",
        |it| gauge(it.is_quarantined),
    )?;
    cells.encode(out, "digest_mismatches", "Diverged state found by this replica as leader.", |it| {
        ConstCounter::new(it.leader_stats.digest_mismatches)
    })?;
    cells.encode(out, "locks", "Locks with holders, delays or waiters.", |it| gauge(it.locks))?;
    cells.encode(out, "waiters", "Queued acquires.", |it| gauge(it.waits))?;
    cells.encode(out, "leases", "Granted and queued leases.", |it| gauge(it.leases))?;
    cells.encode(out, "lock_delays", "Ended holds that still block grants.", |it| gauge(it.delays))?;
    cells.encode(out, "ended_lease_keys", "Lease keys remembered as ended.", |it| gauge(it.ended_keys))?;
    cells.encode(out, "cell_time_seconds", "Replicated time that leases run on.", |it| {
        gauge(it.time_ms / 1_000)
    })?;
    cells.encode(out, "sessions", "Open sessions.", |it| gauge(it.sessions))?;

    let members = cells.split("member", |cell| cell.members.iter().map(|it| (it.node, it)));
    members.encode(out, "raft_member_voter", "Whether the member votes.", |it| gauge(it.is_voter))?;
    members.encode(out, "raft_member_reachable", "Whether the leader can reach the member.", |it| {
        gauge(it.is_reachable)
    })?;
    members.encode(out, "raft_member_stalled", "Whether the member acknowledges no entries.", |it| {
        gauge(it.is_stalled)
    })?;
    members.encode(out, "raft_member_lag_entries", "Entries behind the leader.", |it| gauge(it.lag))?;
    let links = cells.split("member", |cell| cell.links.clone());
    links.encode(out, "raft_peer_connected", "Whether this voter can reach the other voter.", gauge)?;

    cells.encode(
        out,
        "cell_fullness_ratio",
        "Highest use of any limit: memory, locks or sessions.",
        |it| ConstGauge::new(it.fullness.ratio()),
    )?;
    let memory = cells.split("kind", |it| [("state", it.state_memory), ("watches", it.watch_memory)]);
    memory.encode(out, "cell_memory_bytes", "Estimated memory use.", |it| gauge(it.bytes as u64))?;
    memory.encode(out, "cell_memory_limit_bytes", "Memory use at which requests are rejected.", |it| {
        gauge(it.bytes_max as u64)
    })?;
    let caches = cells.split("kind", |it| [("log", it.caches.log), ("watch_history", it.caches.history)]);
    caches.encode(out, "cell_cache_bytes", "Size of the cache.", |bytes| gauge(bytes as u64))?;

    cells.encode(out, "policy_version", "Version of the applied policy, or 0.", |it| {
        gauge(it.policy_version)
    })?;
    let quotas = cells
        .split("quota", |it| Quota::ALL.map(Quota::name).into_iter().zip(it.leader_stats.quota_rejections));
    quotas.encode(out, "quota_rejections", "Requests that exceeded a quota.", ConstCounter::new)?;
    let reasons = || EndReason::ALL.iter().map(|reason| reason.name());
    let holds = cells.split("reason", |it| reasons().zip(it.leader_stats.holds_ended));
    holds.encode(out, "holds_ended", "Holds ended while this replica led.", ConstCounter::new)?;
    let sessions = cells.split("reason", |it| reasons().zip(it.leader_stats.sessions_ended));
    sessions.encode(out, "sessions_ended", "Sessions ended while this replica led.", ConstCounter::new)?;
    cells.encode(out, "hold_duration_seconds", "Time that locks were held, to about 1 s.", |it| {
        durations(&it.leader_stats.hold_durations)
    })?;
    cells.encode(out, "keep_alive_margin_ratio", "Fraction of the TTL left at a keep-alive.", |it| {
        margins(&it.leader_stats)
    })?;
    cells.encode(out, "session_expiry_delay_seconds", "Delay in detecting an expired session.", |it| {
        durations(&it.leader_stats.expiry_delays)
    })
}

/// The standard process metrics. Those that `/proc` does not provide are omitted.
#[derive(Debug)]
struct ProcessCollector {
    started: SystemTime,
}

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut encoder;
        let started = self.started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        Series::of(started).encode(out, "start_time_seconds", "Unix time of startup.", ConstGauge::new)?;
        let Ok(process) = Process::myself() else { return Ok(()) };
        if let Ok(stat) = process.stat() {
            let cpu = (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64;
            Series::of(cpu).encode(out, "cpu_seconds", "User and system CPU time.", ConstCounter::new)?;
            let resident = stat.rss * procfs::page_size();
            Series::of(resident).encode(out, "resident_memory_bytes", "Resident memory size.", gauge)?;
        }
        if let Ok(count) = process.fd_count() {
            Series::of(count as u64).encode(out, "open_fds", "Open file descriptors.", gauge)?;
        }
        if let Ok(LimitValue::Value(limit)) = process.limits().map(|it| it.max_open_files.soft_limit) {
            Series::of(limit).encode(out, "max_fds", "Limit on open file descriptors.", gauge)?;
        }
        Ok(())
    }
}

/// Label sets, each with the data that its samples are read from.
struct Series<T>(Vec<(Labels, T)>);

impl<T: Copy> Series<T> {
    /// A single series without labels.
    fn of(source: T) -> Series<T> {
        Series(vec![(Labels::new(), source)])
    }

    /// Adds a label, splitting each series into the `(label value, data)` pairs that `parts` returns.
    fn split<V: ToString, U, I: IntoIterator<Item = (V, U)>>(
        &self,
        label: &'static str,
        parts: impl Fn(T) -> I,
    ) -> Series<U> {
        let mut series = Vec::new();
        for (labels, source) in &self.0 {
            for (value, part) in parts(*source) {
                series.push((labels.iter().cloned().chain([(label, value.to_string())]).collect(), part));
            }
        }
        Series(series)
    }

    /// Encodes one metric family. The encoder appends `_total` to the names of counters.
    fn encode<M: EncodeMetric>(
        &self,
        out: &mut DescriptorEncoder<'_>,
        name: &str,
        help: &str,
        metric: impl Fn(T) -> M,
    ) -> fmt::Result {
        let Some((_, first)) = self.0.first() else { return Ok(()) };
        let mut family = out.encode_descriptor(name, help, None, metric(*first).metric_type())?;
        self.0.iter().try_for_each(|(labels, source)| metric(*source).encode(family.encode_family(labels)?))
    }
}

/// A histogram that a shard has already aggregated.
struct ConstHistogram {
    sum: f64,
    /// Upper bounds and non-cumulative counts.
    buckets: Vec<(f64, u64)>,
}

impl EncodeMetric for ConstHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let count = self.buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum, count, &self.buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

fn gauge(value: impl Into<u64>) -> ConstGauge<i64> {
    ConstGauge::new(i64::try_from(value.into()).unwrap_or(i64::MAX))
}

fn seconds(span: Span) -> f64 {
    span.0 as f64 / 1e9
}

fn durations(histogram: &Histogram) -> ConstHistogram {
    let buckets = histogram.buckets().map(|(bound, count)| (bound.map_or(f64::INFINITY, seconds), count));
    ConstHistogram { sum: seconds(histogram.sum()), buckets: buckets.collect() }
}

fn margins(stats: &LeaderStats) -> ConstHistogram {
    let bounds = (1..MARGIN_BUCKETS).map(|step| step as f64 / MARGIN_BUCKETS as f64).chain([f64::INFINITY]);
    ConstHistogram { sum: stats.margins_sum as f64 / 1e3, buckets: bounds.zip(stats.margins).collect() }
}
