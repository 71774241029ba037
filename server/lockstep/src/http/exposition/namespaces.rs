//! The metrics of each namespace that a scrape may read.

use std::fmt;

use lockstep_core::{AcquireOutcome, Histogram, NamespaceReport, REFUSALS};
use lockstep_inspect::workers::{self, Condition};
use lockstep_node::status::CellReport;
use lockstep_wire::Status;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{ConstHistogram, Series, durations, gauge};

/// On Kubernetes, Prometheus would replace a label called `namespace` with the pod's.
const LABEL: &str = "lock_namespace";
/// Stands for the namespaces that are not tracked by name. No namespace contains a slash.
const OTHERS: &str = "/other";

pub(super) fn encode(out: &mut DescriptorEncoder<'_>, cells: Option<&[CellReport]>) -> fmt::Result {
    let is_hidden = cells.is_none_or(|cells| cells.iter().any(|cell| cell.namespaces.is_err()));
    let help = "Whether this scrape lacks valid credentials, and so the metrics of namespaces.";
    Series::of(is_hidden).encode(out, "namespaces_hidden", help, gauge)?;

    let cells =
        Series::of(cells.unwrap_or_default()).split("cell", |cells| cells.iter().map(|it| (it.cell, it)));
    let all = cells.split(LABEL, |cell| cell.namespaces.iter().flatten().map(labelled));
    all.encode(out, "namespace_writes", "Log entries that name one of its locks.", |it| {
        ConstCounter::new(it.stats.writes)
    })?;
    let acquires = all.split("outcome", |it| AcquireOutcome::NAMES.into_iter().zip(it.stats.acquires));
    acquires.encode(out, "namespace_acquires", "Finished acquires.", ConstCounter::new)?;
    let refusals = all.split("status", |it| REFUSALS.map(Status::name).into_iter().zip(it.stats.refusals));
    refusals.encode(out, "namespace_refusals", "Refused writes.", ConstCounter::new)?;
    all.encode(out, "namespace_wait_duration_seconds", "Time spent in a wait queue.", |it| {
        coarse_durations(&it.stats.waits)
    })?;
    let expired = all.split("holder", |it| {
        [("session", it.stats.expired_session_holds), ("lease", it.stats.expired_leases)]
    });
    expired.encode(out, "namespace_holds_expired", "Holds that ended by expiry.", ConstCounter::new)?;
    all.encode(out, "namespace_sessions_expired", "Sessions that expired with a hold.", |it| {
        ConstCounter::new(it.stats.expired_sessions)
    })?;

    let led =
        cells.split(LABEL, |cell| cell.namespaces.iter().flatten().filter(|it| it.is_leader).map(labelled));
    led.encode(out, "namespace_holds", "Holds and lock-delays.", |it| gauge(it.holds))?;
    led.encode(out, "namespace_waiters", "Queued acquires.", |it| gauge(it.waits))?;
    led.encode(out, "namespace_fullness_ratio", "The part of its cell that it uses.", |it| {
        ConstGauge::new(it.fullness.ratio())
    })?;
    led.encode(out, "namespace_largest", "Whether it is the largest user of its cell.", |it| {
        gauge(it.is_largest)
    })?;
    led.split("state", count_workers).encode(out, "namespace_workers", "Partition workers.", gauge)
}

fn labelled(namespace: &NamespaceReport) -> (&str, &NamespaceReport) {
    (namespace.name.as_deref().unwrap_or(OTHERS), namespace)
}

fn count_workers(namespace: &NamespaceReport) -> [(&'static str, u64); Condition::ALL.len()] {
    let mut counts = Condition::ALL.map(|condition| (condition.name(), 0));
    for registration in &namespace.registrations {
        if let Some((_, value)) = workers::parse(&registration.lock, &registration.value) {
            let (_, count) = &mut counts[Condition::of(&value, registration.is_late) as usize];
            *count += 1;
        }
    }
    counts
}

/// Merges each two buckets, because they would otherwise be most of a namespace's series.
fn coarse_durations(histogram: &Histogram) -> ConstHistogram {
    let ConstHistogram { sum, buckets } = durations(histogram);
    let (pairs, _) = buckets.as_chunks();
    let merged = pairs.iter().map(|[(_, lower), (bound, upper)]| (*bound, lower + upper));
    ConstHistogram { sum, buckets: merged.collect() }
}
