//! A burst of writes crosses slow peer links once, and costs no lease (`docs/design/raft.md`).
//!
//! The cluster has three nodes in network namespaces, TLS, eight cells and default timeouts.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lockstep_client::{Client, Config};
use lockstep_local::skip;
use lockstep_wire::{CellId, cell_of};

use crate::cluster::Cluster;
use crate::directory;
use crate::network::{Network, without_route};
use crate::process::layout;
use crate::support::block_on;
use crate::support::tls::cli_as;

const CELLS: u16 = 8;
const FOLLOWERS: [usize; 2] = [1, 2];
const TTL: Duration = Duration::from_secs(10);
const LEASES: u16 = 32;
/// About 5 MiB of entries.
const BURST_WRITES: u16 = 4_500;
const WRITERS: usize = 16;

#[test]
fn burst_on_slow_links_costs_no_lease() {
    without_route(|| {
        let network = match Network::build(3) {
            Ok(network) => network,
            Err(reason) => return skip(format!("needs network namespaces: {reason}")),
        };
        network.run_at_switch(|| {
            let cluster = start_cluster(&network);
            let fast = measure(&network, &cluster, "fast");
            for node in FOLLOWERS {
                network.limit_downlink(node, "rate 20mbit burst 32k latency 50ms");
            }
            let slow = measure(&network, &cluster, "slow");
            println!("unlimited: {fast:?}\n20 Mbit/s: {slow:?}");
            assert_eq!(slow.lost_leases, 0);
            assert!(slow.received_bytes <= fast.received_bytes * 3 / 2);
            assert!(slow.burst_duration < TTL);
        });
    });
}

#[test]
fn catch_up_over_a_slow_link_is_not_a_stall() {
    without_route(|| {
        let network = match Network::build(3) {
            Ok(network) => network,
            Err(reason) => return skip(format!("needs network namespaces: {reason}")),
        };
        network.run_at_switch(|| {
            let mut cluster = start_cluster(&network);
            let cli = cli_as(&cluster, "admin");
            cluster.kill(2);
            measure(&network, &cluster, "backlog");
            network.limit_downlink(2, "rate 2mbit burst 32k latency 50ms");
            network.run_at(2, || cluster.start_node(2));
            let started = Instant::now();
            let mut wait = cli.spawn("members wait 3 --timeout 2m");
            assert!(wait.wait(Duration::from_secs(130)).is_some_and(|status| status.success()));
            assert!(started.elapsed() > Duration::from_secs(10), "the link was not slow");
            for log in [wait.stderr(), cluster.process(0).stderr(), cluster.process(2).stderr()] {
                assert!(!log.contains(" stalled"), "{log}");
            }
        });
    });
}

/// Starts a cluster whose first node leads every cell.
fn start_cluster(network: &Network) -> Cluster {
    let mut cluster = Cluster::format_at(directory(), &network.node_addresses(3), layout(CELLS, 1), 64, "");
    crate::nodes::configure(&cluster, 0, "leader_priority = 200");
    cluster.enable_tls("");
    (0..3).for_each(|node| network.run_at(node, || cluster.start_node(node)));
    cli_as(&cluster, "admin").eventually("health", 0, "healthy");
    crate::wait_until("the first node leads", 3 * crate::WAIT_TIMEOUT, || {
        (0..CELLS).all(|cell| cluster.leader(CellId(cell)) == 0).then_some(())
    });
    cluster
}

#[derive(Debug)]
struct Outcome {
    lost_leases: usize,
    burst_duration: Duration,
    /// By one follower.
    received_bytes: u64,
}

fn measure(network: &Network, cluster: &Cluster, round: &str) -> Outcome {
    let before = network.received_bytes(FOLLOWERS[0]);
    let mut config = Config::new([cluster.nodes[0].client.to_string()]);
    config.credentials.tls.clone_from(&cluster.tls);
    // The thread that clients share may be in another network namespace.
    let connect = async || Client::connect_on_new_thread(config.clone()).await.expect("a client connects");
    let burst_duration = Cell::new(Duration::ZERO);
    let kept = block_on(async {
        let holder = connect().await;
        let writers = join_all((0..WRITERS).map(|_| connect())).await;
        let leases = (0..LEASES).map(|number| keep_lease(&holder, lock_name(round, number)));
        let writes = (LEASES..LEASES + BURST_WRITES).zip(writers.iter().cycle());
        let burst = async {
            tokio::time::sleep(TTL / 4).await;
            let start = Instant::now();
            join_all(writes.map(async |(number, writer)| {
                let lock = writer.lock(lock_name(round, number)).value([7; 1_024]);
                let _lease = lock.lease(100 * TTL).acquire().await.expect("the lock is free");
            }))
            .await;
            burst_duration.set(start.elapsed());
        };
        tokio::join!(join_all(leases), burst).0
    });
    Outcome {
        lost_leases: kept.iter().filter(|is_kept| !**is_kept).count(),
        burst_duration: burst_duration.get(),
        received_bytes: network.received_bytes(FOLLOWERS[0]) - before,
    }
}

/// Consecutive numbers are in different cells.
fn lock_name(round: &str, number: u16) -> String {
    let mut namespaces = (0..1_000).map(|it| format!("app{it}"));
    let namespace = namespaces.find(|it| cell_of(it, CELLS).0 == number % CELLS).expect("one is in the cell");
    format!("/ls/{namespace}/{round}-{number}")
}

/// Renews a lease for two TTLs. Returns whether it was valid throughout.
async fn keep_lease(client: &Client, name: String) -> bool {
    let mut lease = client.lock(name).lease(TTL).acquire().await.expect("the lock is free");
    for _ in 0..6 {
        tokio::time::sleep(TTL / 3).await;
        if !matches!(tokio::time::timeout(lease.remaining(), lease.renew(TTL)).await, Ok(Ok(()))) {
            return false;
        }
    }
    true
}
