//! Renders metrics in the Prometheus text format.
//!
//! Metrics use base units and low-cardinality labels, never lock names or client ids.

use std::fmt::{Display, Write as _};
use std::time::{SystemTime, UNIX_EPOCH};

use lockstep_core::{Histogram, LeaderStats, MARGIN_BUCKETS, Span};
use lockstep_shard::{CellMetrics, CellStatus};
use lockstep_wire::Status;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::Kind;
use rustix::process::{Resource, getrlimit};

use crate::shard::handoff::StatusReport;

/// Reads a gauge from a cell's status.
type GaugeFn = fn(&CellStatus) -> u64;

/// Selects a cell's counters that are indexed by end reason.
type CountsByReasonFn = fn(&LeaderStats) -> &[u64];

/// A page of metrics under construction.
#[derive(Default)]
struct Page(String);

impl Page {
    /// Writes a metric's `HELP` and `TYPE` lines.
    fn metric(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }

    /// Writes a gauge or counter without labels.
    fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.metric(name, kind, help);
        self.sample(name, "", value);
    }

    fn histogram(&mut self, name: &str, labels: &str, histogram: &Histogram) {
        let mut total = 0;
        for (bound, count) in histogram.cumulative() {
            let bound = bound.map_or_else(|| "+Inf".to_owned(), |bound| seconds(bound).to_string());
            self.sample(&format!("{name}_bucket"), &format!("{labels},le=\"{bound}\""), count);
            total = count;
        }
        self.sample(&format!("{name}_sum"), labels, seconds(histogram.sum()));
        self.sample(&format!("{name}_count"), labels, total);
    }
}

#[allow(clippy::cast_precision_loss, reason = "Prometheus samples are f64")]
fn seconds(span: Span) -> f64 {
    span.0 as f64 / 1e9
}

/// Renders all of a node's metrics.
pub(super) fn write(started: SystemTime, statuses: &[Option<StatusReport>]) -> String {
    let mut page = Page::default();
    page.metric("lockstep_build_info", "gauge", "Build information. Always 1.");
    page.sample("lockstep_build_info", &format!("version=\"{}\"", env!("CARGO_PKG_VERSION")), 1);
    let shards: Vec<&StatusReport> = statuses.iter().flatten().collect();
    write_shards(&mut page, &shards);
    write_cells(&mut page, &shards);
    write_durations(&mut page, &shards);
    write_process(&mut page, started);
    page.0
}

fn write_shards(page: &mut Page, shards: &[&StatusReport]) {
    let label = |status: &StatusReport| format!("shard=\"{}\"", status.shard.shard);
    let name = "lockstep_shard_iteration_duration_seconds";
    page.metric(name, "histogram", "Duration of shard event loop iterations.");
    shards.iter().for_each(|it| page.histogram(name, &label(it), &it.shard.metrics.iterations));
    let name = "lockstep_shard_cpu_seconds_total";
    page.metric(name, "counter", "Total CPU time used by the shard thread.");
    shards.iter().for_each(|it| page.sample(name, &label(it), it.cpu.as_secs_f64()));
    let name = "lockstep_wal_write_duration_seconds";
    page.metric(name, "histogram", "Latency of durable WAL writes.");
    shards.iter().for_each(|it| page.histogram(name, &label(it), &it.shard.metrics.log_writes));
    let name = "lockstep_wal_records_total";
    page.metric(name, "counter", "Total number of records written to the WAL.");
    shards.iter().for_each(|it| page.sample(name, &label(it), it.shard.metrics.log_records));
    let name = "lockstep_wal_low_on_space";
    page.metric(name, "gauge", "Whether the disk lacks space for the next WAL segment (1) or not (0).");
    shards.iter().for_each(|it| page.sample(name, &label(it), u8::from(it.shard.is_low_on_space)));
    let name = "lockstep_disk_bytes";
    page.metric(name, "gauge", "Disk space used by the shard.");
    for it in shards {
        let (segments, snapshots) = it.shard.disk_bytes;
        page.sample(name, &format!("{},kind=\"wal\"", label(it)), segments);
        page.sample(name, &format!("{},kind=\"snapshots\"", label(it)), snapshots);
    }
    let (clients, members) = shards.iter().fold((0, 0), |sum, it| {
        let (clients, members) = it.shard.connections;
        (sum.0 + clients, sum.1 + members)
    });
    page.metric("lockstep_connections", "gauge", "Number of open connections, by kind.");
    page.sample("lockstep_connections", "kind=\"client\"", clients);
    page.sample("lockstep_connections", "kind=\"member\"", members);
}

fn write_cells(page: &mut Page, shards: &[&StatusReport]) {
    let cells = || shards.iter().flat_map(|status| &status.shard.cells);
    let metrics = || shards.iter().flat_map(|status| &status.shard.metrics.cells);
    let gauges: [(&str, &str, GaugeFn); 6] = [
        ("lockstep_raft_has_leader", "Whether this replica knows a leader.", |cell| {
            u64::from(cell.has_leader)
        }),
        ("lockstep_raft_is_leader", "Whether this replica is the leader.", |cell| u64::from(cell.is_leader)),
        ("lockstep_cell_in_grace_period", "Whether the cell is in its post-restore grace period.", |cell| {
            u64::from(cell.in_grace_period)
        }),
        ("lockstep_locks", "Number of locks with holders or waiters.", |cell| cell.locks),
        ("lockstep_waiters", "Number of queued acquires.", |cell| cell.waits),
        ("lockstep_sessions", "Number of open sessions.", |cell| cell.sessions),
    ];
    for (name, help, value) in gauges {
        page.metric(name, "gauge", help);
        cells().for_each(|cell| page.sample(name, &format!("cell=\"{}\"", cell.cell), value(cell)));
    }
    let members = || {
        cells().flat_map(|cell| {
            cell.members
                .iter()
                .map(move |member| (format!("cell=\"{}\",member=\"{}\"", cell.cell, member.0), member))
        })
    };
    let name = "lockstep_raft_member_reachable";
    page.metric(name, "gauge", "Whether the leader can reach the member. Reported by the leader.");
    members().for_each(|(labels, member)| page.sample(name, &labels, u8::from(member.1)));
    let name = "lockstep_raft_member_lag_entries";
    page.metric(name, "gauge", "Replication lag of the member in entries. Reported by the leader.");
    members().for_each(|(labels, member)| page.sample(name, &labels, member.2));
    let name = "lockstep_raft_leader_changes_total";
    page.metric(name, "counter", "Total number of times this replica became leader.");
    metrics().for_each(|(cell, metrics)| page.sample(name, &format!("cell=\"{cell}\""), metrics.elections));
    let name = "lockstep_commit_duration_seconds";
    page.metric(name, "histogram", "Latency from append to commit, sampled one entry at a time.");
    metrics().for_each(|(cell, metrics)| page.histogram(name, &format!("cell=\"{cell}\""), &metrics.commits));
    let name = "lockstep_requests_total";
    page.metric(name, "counter", "Total number of client replies, by call and status.");
    for (cell, CellMetrics { replies, .. }) in metrics() {
        for ((kind, status), count) in replies {
            let call = call_name(*kind);
            let status = Status::from_code(*status).map_or("other", Status::name);
            page.sample(name, &format!("cell=\"{cell}\",call=\"{call}\",status=\"{status}\""), count);
        }
    }
}

fn call_name(kind: u16) -> String {
    Kind::from_code(kind).map_or_else(|_| "other".to_owned(), Kind::name)
}

/// Writes the request, wait, hold and session metrics recorded while this node was leader.
fn write_durations(page: &mut Page, shards: &[&StatusReport]) {
    let metrics = || shards.iter().flat_map(|status| &status.shard.metrics.cells);
    let name = "lockstep_request_duration_seconds";
    page.metric(name, "histogram", "Request latency, excluding time spent in a wait queue.");
    for (cell, CellMetrics { requests, .. }) in metrics() {
        for (kind, durations) in requests {
            page.histogram(name, &format!("cell=\"{cell}\",call=\"{}\"", call_name(*kind)), durations);
        }
    }
    let name = "lockstep_wait_duration_seconds";
    page.metric(name, "histogram", "Time spent in a wait queue, by outcome.");
    for (cell, CellMetrics { waits, .. }) in metrics() {
        for (status, durations) in waits {
            let outcome = Status::from_code(*status).map_or("other", Status::name);
            page.histogram(name, &format!("cell=\"{cell}\",outcome=\"{outcome}\""), durations);
        }
    }
    let counts =
        || shards.iter().flat_map(|status| &status.shard.cells).map(|cell| (cell.cell, &cell.leader_stats));
    let name = "lockstep_hold_duration_seconds";
    page.metric(name, "histogram", "Time that locks were held, with about 1 s resolution.");
    counts()
        .for_each(|(cell, counts)| page.histogram(name, &format!("cell=\"{cell}\""), &counts.hold_durations));
    let ended: [(&str, &str, CountsByReasonFn); 2] = [
        ("lockstep_holds_ended_total", "Total number of ended holds, by reason.", |counts| {
            &counts.holds_ended
        }),
        ("lockstep_sessions_ended_total", "Total number of ended sessions, by reason.", |counts| {
            &counts.sessions_ended
        }),
    ];
    for (name, help, by_reason) in ended {
        page.metric(name, "counter", help);
        for (cell, counts) in counts() {
            for (reason, count) in
                EndReason::ALL.iter().zip(by_reason(counts)).filter(|(_, count)| **count > 0)
            {
                page.sample(name, &format!("cell=\"{cell}\",reason=\"{}\"", reason.name()), count);
            }
        }
    }
    let name = "lockstep_keep_alive_margin_ratio";
    page.metric(
        name,
        "histogram",
        "Fraction of the TTL remaining when a keep-alive arrived. Low values precede lost locks.",
    );
    for (cell, counts) in counts() {
        let mut total = 0;
        for (tenth, count) in (1..).zip(&counts.margins) {
            total += count;
            let bound = if tenth == MARGIN_BUCKETS { "+Inf".to_owned() } else { format!("0.{tenth}") };
            page.sample(&format!("{name}_bucket"), &format!("cell=\"{cell}\",le=\"{bound}\""), total);
        }
        let sum = seconds(Span(counts.margins_sum * 1_000_000));
        page.sample(&format!("{name}_sum"), &format!("cell=\"{cell}\""), sum);
        page.sample(&format!("{name}_count"), &format!("cell=\"{cell}\""), total);
    }
    let name = "lockstep_session_expiry_delay_seconds";
    page.metric(name, "histogram", "Delay between a session's deadline and the detection of its expiry.");
    counts()
        .for_each(|(cell, counts)| page.histogram(name, &format!("cell=\"{cell}\""), &counts.expiry_delays));
}

/// Writes the standard Prometheus process metrics.
fn write_process(page: &mut Page, started: SystemTime) {
    let since = started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    page.single("process_start_time_seconds", "gauge", "Process start time in Unix seconds.", since);
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let used = std::time::Duration::new(used.tv_sec.unsigned_abs(), u32::try_from(used.tv_nsec).unwrap_or(0));
    page.single(
        "process_cpu_seconds_total",
        "counter",
        "Total user and system CPU time.",
        used.as_secs_f64(),
    );
    if let Some(pages) = std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok())
    {
        let bytes = pages * rustix::param::page_size() as u64;
        page.single("process_resident_memory_bytes", "gauge", "Resident memory size in bytes.", bytes);
    }
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        page.single("process_open_fds", "gauge", "Number of open file descriptors.", files.count());
    }
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        page.single("process_max_fds", "gauge", "Maximum number of open file descriptors.", limit);
    }
}
