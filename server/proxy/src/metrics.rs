//! The proxy's Prometheus metrics. Labels never name a lock, session or caller.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lockstep_client::Status;
use lockstep_net::Admission;
use lockstep_wire::Retry;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::TlsState;
use crate::budget::Budget;
use crate::limits::Pool;
use crate::problem::{Problem, WRONG_CLUSTER};
use crate::upstream::Upstream;

pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    durations: Family<[(&'static str, String); 1], Histogram>,
    errors: Family<[(&'static str, &'static str); 1], Counter>,
    closed: Family<[(&'static str, &'static str); 1], Counter>,
}

/// Why the proxy closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closure {
    Handshake,
    Evicted,
    Idle,
    Stalled,
    Certificate,
    Memory,
}

const CLOSURES: [&str; 6] = ["handshake", "evicted", "idle", "stalled", "certificate", "memory"];

impl Metrics {
    pub(crate) fn new(registry: Registry, state: State) -> Metrics {
        let buckets: fn() -> Histogram = || Histogram::new(exponential_buckets(0.000_25, 4.0, 9));
        let durations = Family::new_with_constructor(buckets);
        let mut metrics =
            Metrics { registry, durations, errors: Family::default(), closed: Family::default() };
        let own = metrics.registry.sub_registry_with_prefix("lockstep_proxy");
        own.register("request_duration_seconds", "Time until the response starts", metrics.durations.clone());
        own.register("errors", "Failed requests and keep-alives", metrics.errors.clone());
        own.register("closed_connections", "Connections that the proxy closed", metrics.closed.clone());
        own.register_collector(Box::new(state));
        // `increase()` misses the first event of a series that did not exist.
        for status in Status::ALL.iter().filter(|it| it.retry() != Retry::Done || **it == Status::Lost) {
            drop(metrics.errors.get_or_create(&[("reason", status.name())]));
        }
        drop(metrics.errors.get_or_create(&[("reason", WRONG_CLUSTER)]));
        CLOSURES.iter().for_each(|reason| drop(metrics.closed.get_or_create(&[("reason", *reason)])));
        metrics
    }

    pub(crate) fn durations(&self, method: &str) -> Histogram {
        self.durations.get_or_create(&[("method", method.to_owned())]).clone()
    }

    /// Counts an error, and returns it.
    pub(crate) fn failed(&self, problem: impl Into<Problem>) -> Problem {
        let problem = problem.into();
        self.errors.get_or_create(&[("reason", problem.reason)]).inc();
        problem
    }

    pub(crate) fn closed(&self, closure: Closure) {
        self.closed.get_or_create(&[("reason", CLOSURES[closure as usize])]).inc();
    }

    pub(crate) fn render(&self) -> String {
        let mut page = String::new();
        text::encode(&mut page, &self.registry).expect("writing to a String cannot fail");
        page
    }
}

/// The sources of the metrics that are read at each scrape.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) admission: Admission,
    pub(crate) upstream: Upstream,
    pub(crate) budget: Arc<Budget>,
    pub(crate) tls: Option<TlsState>,
}

impl Collector for State {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> fmt::Result {
        let stats = self.upstream.stats();
        for (name, help, value) in [
            ("request_frames", "Requests sent to the cluster.", stats.request_frames),
            ("keep_alive_frames", "Keep-alive batches sent to the cluster.", stats.keep_alive_frames),
            ("keep_alives", "Keep-alives in those batches.", stats.keep_alive_rows),
            ("lost_connections", "Connections to the cluster that were lost.", stats.connections_lost),
        ] {
            let mut metric = out.encode_descriptor(name, help, None, MetricType::Counter)?;
            metric.encode_counter::<prometheus_client::encoding::NoLabelSet, _, u64>(&value, None)?;
        }
        let mut gauges = vec![
            ("connections", "Open connections from callers.", self.budget.connections.load(Relaxed) as u64),
            (
                "handshake_backlog",
                "Connections that wait for their TLS handshake to start.",
                self.admission.backlog() as u64,
            ),
            ("cells", "Cells in the cluster, or 0 if unknown.", stats.cells.into()),
            ("cells_connected", "Cells whose leader is connected.", stats.cells_connected.into()),
        ];
        if let Some(tls) = self.tls.as_ref().map(|tls| Arc::clone(&tls.borrow())) {
            let expiry = tls.expiries[0].1.min(tls.expiries[1].1);
            gauges.push(("tls_expiry_timestamp_seconds", "Earliest expiry in a loaded file.", expiry));
            gauges.push((
                "tls_reload_failed",
                "Whether a TLS file is unusable.",
                tls.has_reload_failed.into(),
            ));
        }
        for (name, help, value) in gauges {
            out.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)?;
        }
        for (name, help, values) in [
            (
                "pool_used_bytes",
                "Memory that is charged to callers.",
                Pool::ALL.map(|pool| self.budget.used_bytes(pool)),
            ),
            (
                "pool_limit_bytes",
                "The size of each pool.",
                Pool::ALL.map(|pool| self.budget.memory.pool_bytes(pool)),
            ),
        ] {
            let mut metric = out.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (pool, bytes) in Pool::ALL.iter().zip(values) {
                metric.encode_family(&[("pool", pool.name())])?.encode_gauge(&(bytes as u64))?;
            }
        }
        Ok(())
    }
}
