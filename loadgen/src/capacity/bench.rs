//! A cluster on this machine whose nodes are asked what they use while somebody loads them.
//!
//! Invariant: what is compared was taken while all sessions of a load were open, so that opening and closing them counts for nothing. One
//! node leads every cell. Deliberately absent: the load, and what the figures mean.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lockstep_local::cluster::{Cluster, free_port};
use lockstep_local::process::layout;
use lockstep_tuning::{BackgroundLoad, kernel_time};
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

use crate::local_cluster;

/// Between two looks.
const PAUSE: Duration = Duration::from_millis(250);
/// How long a node may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// See the module.
pub(super) struct Bench {
    cluster: Cluster,
    ports: Vec<SocketAddr>,
    leader: usize,
}

/// What a node has used since its start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Used {
    /// Processor time of its shard's thread, in us.
    pub(super) thread_us: f64,
    /// Processor time of the whole process, in us.
    process_us: f64,
    /// Turns of its loop.
    pub(super) turns: f64,
    /// Records in its log.
    pub(super) records: f64,
    /// Durable writes of its log.
    pub(super) disk_writes: f64,
    /// Bytes that it has written to its disk.
    pub(super) disk_bytes: f64,
}

/// What a load took.
#[derive(Clone, Debug)]
pub(super) struct Toll {
    /// How long was looked at, in seconds.
    pub(super) seconds: f64,
    /// Each node's part.
    pub(super) nodes: Vec<Used>,
    /// Which of them led.
    pub(super) leader: usize,
    /// Processor time of the load generator, in us.
    pub(super) client_us: f64,
    /// Processor time of the kernel's own threads, which see to the disks, in us.
    pub(super) kernel_us: f64,
    /// The part of all processors that others used.
    pub(super) busy_elsewhere: Option<f64>,
}

/// A look at all of it.
struct Look {
    at: Instant,
    sessions: f64,
    nodes: Vec<Used>,
    client_us: f64,
    kernel_us: f64,
}

impl Bench {
    /// Starts so many nodes with their data in this directory.
    pub(super) fn start(nodes: u16, directory: TempDir) -> anyhow::Result<Bench> {
        // Who leads stays so: no node is preferred.
        let more = "timing.rebalance_delay_ms = 0";
        let mut cluster = local_cluster::format(directory, nodes, layout(local_cluster::CELLS, 1), more)?;
        let ports: Vec<SocketAddr> = (0..nodes).map(|_| free_port()).collect();
        for (place, port) in cluster.nodes.iter().zip(&ports) {
            let config = std::fs::read_to_string(&place.config).context("a configuration cannot be read")?;
            std::fs::write(&place.config, format!("listen.http = \"{port}\"\n{config}"))
                .context("a configuration cannot be written")?;
        }
        cluster.start_all();
        let leader = 0;
        local_cluster::prepare(&mut cluster, |_| leader)?;
        Ok(Bench { cluster, ports, leader })
    }

    /// Where clients connect.
    pub(super) fn endpoints(&self) -> Vec<String> {
        local_cluster::endpoints(&self.cluster)
    }

    /// Runs a load, and says what it took while as many sessions were open as it has clients.
    pub(super) fn watch<T>(
        &self,
        clients: u32,
        load: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Toll)> {
        let (is_over, bystanders) = (AtomicBool::new(false), BackgroundLoad::start());
        let first = self.look()?;
        let (outcome, looks) = thread::scope(|scope| {
            let looking = scope.spawn(|| -> anyhow::Result<Vec<Look>> {
                let mut looks = Vec::new();
                while !is_over.load(Ordering::Relaxed) {
                    looks.push(self.look()?);
                    thread::sleep(PAUSE);
                }
                Ok(looks)
            });
            let outcome = load();
            is_over.store(true, Ordering::Relaxed);
            (outcome, looking.join().expect("who looks does not panic"))
        });
        let (outcome, looks, last) = (outcome?, looks?, self.look()?);
        let all_us =
            |look: &Look| look.client_us + look.nodes.iter().map(|node| node.process_us).sum::<f64>();
        let own = Duration::from_secs_f64((all_us(&last) - all_us(&first)).max(0.0) / 1e6);
        let mut whole = looks.iter().filter(|look| look.sessions >= f64::from(clients));
        // The load has begun for certain with the look after the first one, and not ended yet with the one before the last.
        let (Some(begin), Some(end)) = (whole.nth(1), whole.nth_back(1)) else {
            bail!(
                "the load was too short to see what it takes: this machine is too busy with something else"
            );
        };
        let nodes = end.nodes.iter().zip(&begin.nodes).map(|(end, begin)| end.since(begin)).collect();
        let toll = Toll {
            seconds: (end.at - begin.at).as_secs_f64(),
            nodes,
            leader: self.leader,
            client_us: end.client_us - begin.client_us,
            kernel_us: (end.kernel_us - begin.kernel_us).max(0.0),
            busy_elsewhere: bystanders.share(own),
        };
        Ok((outcome, toll))
    }

    fn look(&self) -> anyhow::Result<Look> {
        let at = Instant::now();
        let mut sessions = 0.0;
        let mut nodes = Vec::new();
        for (place, process) in self.cluster.nodes.iter().zip(&self.cluster.processes) {
            let metrics = ask(self.ports[usize::from(place.id) - 1])
                .with_context(|| format!("node {} does not say what it uses", place.id))?;
            let sum = |name| metrics.get(name).copied().unwrap_or(0.0);
            if usize::from(place.id) == self.leader + 1 {
                sessions = sum("lockstep_sessions");
            }
            let id = process.as_ref().context("a node has ended")?.id();
            nodes.push(Used {
                thread_us: sum("lockstep_shard_cpu_seconds_total") * 1e6,
                process_us: sum("process_cpu_seconds_total") * 1e6,
                turns: sum("lockstep_shard_iteration_duration_seconds_count"),
                records: sum("lockstep_wal_records_total"),
                disk_writes: sum("lockstep_wal_write_duration_seconds_count"),
                disk_bytes: local_cluster::written_bytes(id).unwrap_or(0.0),
            });
        }
        let kernel_us = kernel_time().as_secs_f64() * 1e6;
        Ok(Look { at, sessions, nodes, client_us: own_us(), kernel_us })
    }
}

impl Used {
    fn since(&self, before: &Used) -> Used {
        Used {
            thread_us: self.thread_us - before.thread_us,
            process_us: self.process_us - before.process_us,
            turns: self.turns - before.turns,
            records: self.records - before.records,
            disk_writes: self.disk_writes - before.disk_writes,
            disk_bytes: self.disk_bytes - before.disk_bytes,
        }
    }
}

impl Toll {
    /// The leader's part.
    pub(super) fn leader(&self) -> &Used {
        &self.nodes[self.leader]
    }

    /// The parts of the others.
    pub(super) fn followers(&self) -> impl Iterator<Item = &Used> {
        self.nodes.iter().enumerate().filter(|(node, _)| *node != self.leader).map(|(_, used)| used)
    }
}

/// The processor time of this process so far, in us.
pub(super) fn own_us() -> f64 {
    let own = clock_gettime(ClockId::ProcessCPUTime);
    own.tv_sec as f64 * 1e6 + own.tv_nsec as f64 / 1e3
}

/// The metrics of a node; those of one name are summed up, whatever their labels.
fn ask(port: SocketAddr) -> anyhow::Result<BTreeMap<String, f64>> {
    let mut stream = TcpStream::connect_timeout(&port, ANSWER_MAX)?;
    stream.set_read_timeout(Some(ANSWER_MAX))?;
    write!(stream, "GET /metrics HTTP/1.0\r\nHost: {port}\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(read_metrics(&text))
}

fn read_metrics(text: &str) -> BTreeMap<String, f64> {
    let mut metrics = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let Some((sample, value)) = line.rsplit_once(' ') else { continue };
        let name = sample.split('{').next().unwrap_or(sample);
        if let Ok(value) = value.parse::<f64>() {
            *metrics.entry(name.to_owned()).or_default() += value;
        }
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_of_one_name_are_summed_up() {
        let text =
            "HTTP/1.0 200 OK\r\n\r\n# HELP a b\na{cell=\"0\",call=\"x y\"} 1\na{cell=\"1\"} 2.5\nb 7\n";
        let metrics = read_metrics(text);
        assert_eq!((metrics.get("a"), metrics.get("b")), (Some(&3.5), Some(&7.0)));
    }
}
