//! Measures the failover gap when the leader's machine goes silent, so that no connection is reset.
//!
//! Every test loads the cell through the client library and through a proxy at once, and prints each round's
//! gaps.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use lockstep_client::Client;
use lockstep_client::session::{Condition, Session};
use lockstep_local::latency::latency_limit;
use lockstep_local::skip;
use lockstep_node::Timing;
use lockstep_wire::CellId;
use rustix::process::{Resource, Signal, getrlimit};
use serde_json::{Value, json};

use crate::cluster::{Cluster, SEGMENT_MIB};
use crate::directory;
use crate::load::{Load, client_config, longest_gap};
use crate::network::{Network, without_route};
use crate::process::{Process, SINGLE_CELL};
use crate::support::http::http_post;
use crate::support::{block_on, reserve_files};

const CELL: CellId = CellId(0);
const NODES: u8 = 5;
/// The timing for dedicated machines.
const FAST_HEARTBEAT_MS: u64 = 20;
const FAST_ELECTION_MS_MIN: u64 = 100;

/// The parameters of a measurement.
pub(crate) struct Trial {
    pub(crate) timing: Timing,
    pub(crate) rounds: usize,
    /// How long the leader stays silent.
    pub(crate) silence: Duration,
    /// How far the median gap may exceed `election_ms_min`. An idle machine needs less than 50 ms.
    pub(crate) margin: Duration,
}

impl Default for Trial {
    fn default() -> Trial {
        Trial {
            timing: Timing::default(),
            rounds: 7,
            silence: Duration::from_millis(1_200),
            margin: Duration::from_millis(100),
        }
    }
}

#[test]
fn frozen_leader_is_replaced_quickly() {
    Trial::default().freeze(NODES);
}

#[test]
fn frozen_leader_is_replaced_quickly_with_fast_timing() {
    Trial::fast().freeze(NODES);
}

#[test]
fn unreachable_leader_is_replaced_quickly() {
    without_route(|| Trial::default().drop_packets());
}

#[test]
fn unreachable_leader_is_replaced_quickly_with_fast_timing() {
    without_route(|| Trial::fast().drop_packets());
}

#[test]
fn frozen_leader_with_ten_thousand_connections_loses_no_session() {
    const CONNECTIONS: usize = 10_000;
    // All clients share one I/O thread, which keeps up only in an optimized build.
    const TTL: Duration = Duration::from_secs(10);
    // A client that waits for a reply opens a second connection.
    if getrlimit(Resource::Nofile).maximum.is_some_and(|files| files < 2 * CONNECTIONS as u64) {
        return skip("the open file limit is below 20,000");
    }
    let Some(_files) = reserve_files() else { return };
    // A session expires unless its client moves while the old leader is still silent.
    let trial =
        Trial { rounds: 3, silence: TTL + TTL / 4, margin: Duration::from_millis(250), ..Trial::default() };
    let mut cluster = trial.start_on_loopback(NODES);
    let config = client_config(&cluster.endpoints());
    let open = async |_| {
        let client = Client::connect(config.clone()).await.expect("a client connects");
        client.open_session("/ls/idle/anything", TTL).await.expect("a session opens")
    };
    let sessions: Vec<Session> = block_on(stream::iter(0..CONNECTIONS).map(open).buffered(16).collect());
    trial.measure(&mut cluster, Silencer::Signal);
    assert_eq!(sessions.iter().filter(|session| session.condition() != Condition::Safe).count(), 0);
}

impl Trial {
    fn fast() -> Trial {
        let timing = Timing {
            heartbeat_ms: FAST_HEARTBEAT_MS,
            election_ms_min: FAST_ELECTION_MS_MIN,
            ..Timing::default()
        };
        Trial { timing, ..Trial::default() }
    }

    /// Silences leaders with SIGSTOP. Their kernel still acknowledges data and accepts connections.
    pub(crate) fn freeze(&self, nodes: u8) {
        self.measure(&mut self.start_on_loopback(nodes), Silencer::Signal);
    }

    /// Silences leaders with nftables, as a loss of power or network would.
    fn drop_packets(&self) {
        let network = match Network::build(NODES).and_then(|it| it.reconnect(0).map(|()| it)) {
            Ok(network) => network,
            Err(reason) => return skip(format!("needs network namespaces and nftables: {reason}")),
        };
        network.run_at_switch(|| {
            let config = format!("insecure = true\n{}", self.config());
            let addresses = network.node_addresses(NODES.into());
            let mut cluster = Cluster::format_at(directory(), &addresses, SINGLE_CELL, SEGMENT_MIB, &config);
            (0..NODES.into()).for_each(|node| network.run_at(node, || cluster.start_node(node)));
            self.measure(&mut cluster, Silencer::Firewall(&network));
        });
    }

    fn config(&self) -> String {
        let Timing { heartbeat_ms, election_ms_min, .. } = self.timing;
        format!("timing.heartbeat_ms = {heartbeat_ms}\ntiming.election_ms_min = {election_ms_min}")
    }

    fn start_on_loopback(&self, nodes: u8) -> Cluster {
        let mut cluster = Cluster::format(nodes.into(), SINGLE_CELL, &self.config());
        cluster.start_all();
        cluster.leader(CELL);
        cluster
    }

    fn measure(&self, cluster: &mut Cluster, silencer: Silencer<'_>) {
        cluster.leader(CELL);
        let load = Load::start_on_new_thread(&cluster.endpoints(), "native");
        let caller = ProxyCaller::start(cluster);
        let mut starts = Vec::new();
        for _ in 0..self.rounds {
            load.await_successes(100);
            let leader = cluster.leader(CELL);
            starts.push(Instant::now());
            silencer.silence(cluster, leader);
            thread::sleep(self.silence);
            load.await_successes(100);
            load.verify_kept();
            caller.keep_alive();
            silencer.restore(cluster, leader);
            cluster.await_caught_up(leader, CELL);
        }
        let proxied = caller.finish();
        let windows = || starts.iter().map(|start| (*start, *start + self.silence));
        let native: Vec<Duration> = windows().map(|(from, to)| load.longest_gap(from, to)).collect();
        let proxied: Vec<Duration> = windows().map(|(from, to)| longest_gap(&proxied, from, to)).collect();
        let election_min = Duration::from_millis(self.timing.election_ms_min);
        println!(
            "gaps with election_ms_min = {election_min:?}\n  native: {native:.0?}\n  proxy: {proxied:.0?}"
        );
        assert!(load.verify_kept() > 0, "the load keeps some locks");
        load.finish();
        cluster.assert_converged(CELL);
        for mut gaps in [native, proxied] {
            gaps.sort_unstable();
            assert!(gaps[gaps.len() / 2] < latency_limit(election_min + self.margin), "gaps {gaps:.0?}");
        }
    }
}

#[derive(Clone, Copy)]
enum Silencer<'n> {
    Signal,
    Firewall(&'n Network),
}

impl Silencer<'_> {
    fn silence(self, cluster: &mut Cluster, node: usize) {
        match self {
            Silencer::Signal => cluster.process(node).freeze(),
            Silencer::Firewall(network) => network.isolate(node).expect("failed to add the firewall rules"),
        }
    }

    fn restore(self, cluster: &mut Cluster, node: usize) {
        match self {
            Silencer::Signal => cluster.process(node).signal(Signal::CONT),
            Silencer::Firewall(network) => network.reconnect(node).expect("failed to flush the firewall"),
        }
    }
}

/// A proxy, and a thread that acquires and releases a lock through it. No call may fail.
struct ProxyCaller {
    _proxy: Process,
    address: SocketAddr,
    session: Value,
    stop: Arc<AtomicBool>,
    /// Returns the time of every reply.
    thread: JoinHandle<Vec<Instant>>,
}

impl ProxyCaller {
    fn start(cluster: &Cluster) -> ProxyCaller {
        const LOCK: &str = "/ls/proxied/job";
        let (proxy, address) = cluster.start_proxy(&[]).expect("the proxy starts");
        let open = json!({ "namespace": "proxied", "client_id": "caller", "ttl_ms": 30_000 });
        let session = call(address, "open-session", &open)["session"].clone();
        let stop = Arc::new(AtomicBool::new(false));
        let handle = session.clone();
        let is_stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let mut replies = Vec::new();
            for request_id in (1_u64..).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                let mut request = json!({ "session": handle, "name": LOCK, "request_id": request_id });
                request["token"] = call(address, "acquire", &request)["grant"]["token"].clone();
                replies.push(Instant::now());
                call(address, "release", &request);
                replies.push(Instant::now());
                // Each call uses a new connection, so a faster caller would run out of ports.
                thread::sleep(Duration::from_millis(3));
            }
            replies
        });
        ProxyCaller { _proxy: proxy, address, session, stop, thread }
    }

    fn keep_alive(&self) {
        call(self.address, "keep-alive", &json!({ "session": self.session }));
    }

    fn finish(self) -> Vec<Instant> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("every call through the proxy succeeds")
    }
}

#[track_caller]
fn call(proxy: SocketAddr, method: &str, request: &Value) -> Value {
    let (code, response) = http_post(proxy, &format!("/v1/{method}"), &request.to_string());
    assert_eq!(code, 200, "{method}: {response}");
    serde_json::from_str(response.split_once("\r\n\r\n").expect("a body").1).expect("the body is JSON")
}
