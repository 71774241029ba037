//! Reads the nodes' and the proxies' Prometheus metrics.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_tls::rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde::Serialize;

use super::credentials;
use crate::measure::{format_us, grouped, rounded};

const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
/// Metrics that identify the kind of server.
const NODE_METRIC: &str = "lockstep_shard_cpu_seconds";
const PROXY_METRIC: &str = "lockstep_proxy_connections";

/// One node's samples, by name and label text.
#[derive(Clone, Debug)]
pub(crate) struct Metrics(BTreeMap<(String, String), f64>);

impl Metrics {
    /// Scrapes the HTTP endpoints concurrently, so that all samples are from about the same time.
    pub(crate) fn scrape(endpoints: &[String]) -> anyhow::Result<Vec<Metrics>> {
        let scrape = |endpoint: &String| {
            // The HTTP port of a TLS cluster can be plaintext. The request carries no secrets.
            let secure = credentials::credentials()
                .tls
                .map(|tls| fetch(endpoint, Some(tls.connect(endpoint)?), NODE_METRIC));
            let plain = || fetch(endpoint, None, NODE_METRIC);
            secure
                .map_or_else(plain, |secure| secure.or_else(|error| plain().or(Err(error))))
                .with_context(|| format!("failed to read metrics from {endpoint}"))
        };
        std::thread::scope(|scope| {
            let scrapes =
                Vec::from_iter(endpoints.iter().map(|endpoint| scope.spawn(move || scrape(endpoint))));
            scrapes.into_iter().map(|scrape| scrape.join().expect("a scrape does not panic")).collect()
        })
    }

    /// Scrapes a proxy, whose certificate the nodes' TLS settings would reject.
    pub(crate) fn scrape_proxy(endpoint: &str, config: Option<&ClientConfig>) -> anyhow::Result<Metrics> {
        let scrape = || {
            let Some((config, tls)) = config.zip(credentials::credentials().tls) else {
                return fetch(endpoint, None, PROXY_METRIC);
            };
            let name = tls.server_name(endpoint)?;
            fetch(endpoint, Some(ClientConnection::new(Arc::new(config.clone()), name)?), PROXY_METRIC)
        };
        scrape().with_context(|| format!("failed to read metrics from the proxy {endpoint}"))
    }

    fn parse(text: &str) -> Metrics {
        let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            Some(((name.to_owned(), labels.to_owned()), value.parse().ok()?))
        });
        Metrics(samples.collect())
    }

    /// Returns the increase of every sample.
    pub(crate) fn since(&self, earlier: &Metrics) -> Metrics {
        Metrics(
            self.0
                .iter()
                .map(|(key, value)| (key.clone(), value - earlier.0.get(key).unwrap_or(&0.0)))
                .collect(),
        )
    }

    /// Returns the label text and value of each series of a metric.
    pub(crate) fn series(&self, name: &str) -> impl Iterator<Item = (&str, f64)> {
        self.0.iter().filter(move |(key, _)| key.0 == name).map(|(key, value)| (key.1.as_str(), *value))
    }

    /// Sums the series that have all of the given labels.
    pub(crate) fn sum(&self, name: &str, filter: &[(&str, &str)]) -> f64 {
        self.values(name, filter).fold(0.0, |sum, value| sum + value)
    }

    /// Returns the largest of the series that have all of the given labels, or 0.
    pub(crate) fn max(&self, name: &str, filter: &[(&str, &str)]) -> f64 {
        self.values(name, filter).fold(0.0, f64::max)
    }

    fn values(&self, name: &str, filter: &[(&str, &str)]) -> impl Iterator<Item = f64> {
        let is_match = move |labels| filter.iter().all(|(key, value)| label(labels, key) == Some(value));
        self.series(name).filter(move |(labels, _)| is_match(labels)).map(|(_, value)| value)
    }

    /// Returns the upper bound of the histogram bucket that contains the 99th percentile.
    pub(crate) fn p99(&self, name: &str) -> f64 {
        let buckets = format!("{name}_bucket");
        let count = self.sum(&format!("{name}_count"), &[]);
        let bounds = self.series(&buckets).filter_map(|(labels, _)| label(labels, "le"));
        let above = bounds.filter(|bound| self.sum(&buckets, &[("le", bound)]) >= 0.99 * count);
        above.flat_map(str::parse).fold(f64::INFINITY, f64::min)
    }
}

fn label<'l>(labels: &'l str, key: &str) -> Option<&'l str> {
    labels.split(',').find_map(|pair| pair.strip_prefix(key)?.strip_prefix("=\"")?.split('"').next())
}

fn fetch(endpoint: &str, tls: Option<ClientConnection>, required: &str) -> anyhow::Result<Metrics> {
    let address = endpoint.to_socket_addrs()?.next().context("host name resolved to no address")?;
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let text = match tls {
        Some(tls) => get(StreamOwned::new(tls, stream), address)?,
        None => get(stream, address)?,
    };
    ensure!(text.contains(required), "the response lacks the metric {required}");
    Ok(Metrics::parse(&text))
}

fn get(mut stream: impl Read + Write, address: SocketAddr) -> anyhow::Result<String> {
    stream.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut text)?;
    Ok(text)
}

/// What the nodes have counted since they started, as a cross-check of the generator's results.
#[derive(Debug, Serialize)]
pub(crate) struct Totals {
    grants: u32,
    acquire_mean_us: u32,
    refusals: u32,
    sessions_expired: u32,
    /// The longest time between two messages from one leader, in the last five to ten minutes.
    heartbeat_gap_ms_max: u32,
}

impl Totals {
    /// Sums the metrics of all nodes.
    pub(crate) fn scrape(endpoints: &[String]) -> anyhow::Result<Totals> {
        let nodes = Metrics::scrape(endpoints)?;
        let sum =
            |name, filter: &[(&str, &str)]| nodes.iter().map(|node| node.sum(name, filter)).sum::<f64>();
        let acquire = ("call", "acquire");
        let granted = |call| sum("lockstep_requests_total", &[call, ("status", "OK")]);
        let refused = |call| {
            let replies = |status| sum("lockstep_requests_total", &[("call", call), ("status", status)]);
            replies("OVERLOADED") + replies("QUOTA_EXCEEDED")
        };
        let seconds = sum("lockstep_request_duration_seconds_sum", &[acquire]);
        let gaps = nodes.iter().flat_map(|node| node.series("lockstep_raft_heartbeat_gap_seconds"));
        Ok(Totals {
            grants: rounded(granted(acquire) + granted(("call", "acquire_lease"))),
            acquire_mean_us: rounded(
                seconds * 1e6 / sum("lockstep_request_duration_seconds_count", &[acquire]),
            ),
            refusals: rounded(
                ["acquire", "release", "acquire_lease", "release_lease"].map(refused).iter().sum(),
            ),
            sessions_expired: rounded(sum("lockstep_sessions_ended_total", &[("reason", "expired")])),
            heartbeat_gap_ms_max: rounded(gaps.map(|(_, seconds)| seconds * 1e3).fold(0.0, f64::max)),
        })
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [grants, refusals, expired] = [self.grants, self.refusals, self.sessions_expired].map(grouped);
        let mean = format_us(self.acquire_mean_us.into());
        write!(f, "node metrics, including setup and teardown: {grants} grants (mean {mean}), ")?;
        write!(f, "{refusals} refused writes, {expired} expired sessions, ")?;
        write!(f, "worst recent heartbeat gap {} ms", self.heartbeat_gap_ms_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_covers_only_the_samples_between_two_scrapes() {
        let scrape = |fast: u32, all: u32| {
            Metrics::parse(&format!(
                "w_count{{s=\"0\"}} {all}\nw_bucket{{le=\"0.1\",s=\"0\"}} {fast}\n\
                 w_bucket{{le=\"2.0\",s=\"0\"}} {all}"
            ))
        };
        assert_eq!(scrape(1_000, 1_005).p99("w"), 0.1);
        assert_eq!(scrape(1_000, 1_005).since(&scrape(990, 990)).p99("w"), 2.0);
    }
}
