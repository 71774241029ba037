//! Multiple cells and shards per node: shared WALs and request routing.

use std::time::{Duration, Instant};

use lockstep_client::Client;
use lockstep_local::latency::latency_limit;
use lockstep_wire::{CellId, NodeId};

use crate::cli::{Cli, await_stderr};
use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::dev::kill_and_verify;
use crate::load::client_config;
use crate::nodes::{configure, connect, kill_all, reformat, start_cluster, stop};
use crate::process::layout;
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, wait_until};

#[test]
fn all_cells_of_a_shared_wal_recover_after_kill() {
    kill_and_verify(6, &["--replicas", "3", "--cells", "3"], 3, 2);
}

#[tokio::test]
async fn client_routes_by_name_and_opens_sessions_lazily() {
    let cluster = start_cluster(1, layout(8, 2));
    let client = Client::connect(client_config(&cluster.endpoints())).await.expect("a client");
    let mut guards = Vec::new();
    for (name, cell) in [("/ls/demo/x", 0), ("/ls/pay/x", 4), ("/ls/shop/x", 2), ("/ls/pay/y", 4)] {
        assert_eq!(client.cell(name).await.expect("a name"), CellId(cell));
        guards.push(client.lock(name).acquire().await.expect("the lock"));
        assert_eq!(client.get(name).await.expect("read failed").holders[0].session.cell, CellId(cell));
    }
    let sessions = (0..8).map(|cell| cluster.node_status(0, CellId(cell)).expect("no reply").sessions);
    assert_eq!(sessions.collect::<Vec<_>>(), [1, 0, 1, 0, 1, 0, 0, 0]);
}

/// With two shards, half of the connections go to each shard.
#[test]
fn connections_reach_the_shard_of_their_cell_and_its_log_recovers() {
    let mut cluster = start_cluster(3, layout(4, 2));
    let cells = [0, 1, 2, 3].map(CellId);
    let mut workers = cells.map(|cell| Worker::start(&cluster, cell, 20));
    // Followers route connections too, and requests may arrive right after the Hello.
    for node in &cluster.nodes {
        for cell in cells.repeat(20) {
            let mut connection = Connection::open(node.client, cell).expect("handshake failed");
            assert!(connection.node == NodeId(node.id) && connection.status().is_ok());
        }
        assert!(Connection::open(node.client, CellId(4)).is_err(), "there is no such cell");
    }
    // Kill one node so that its cells fail over, then kill the rest.
    cluster.kill(cluster.leader(CellId(1)));
    for worker in &mut workers {
        worker.verify(&mut connect(&cluster, worker.cell));
    }
    kill_all(&mut cluster);
    cluster.start_all();
    for worker in &mut workers {
        let mut connection = connect(&cluster, worker.cell);
        worker.verify(&mut connection);
        worker.work(&mut connection, 1);
        cluster.assert_converged(worker.cell);
    }
}

#[test]
fn layout_mismatch_is_rejected_and_logged_on_both_ends() {
    let mut cluster = Cluster::format(3, layout(2, 2), "");
    reformat(&cluster, 1, layout(2, 1));
    reformat(&cluster, 2, layout(8, 2));
    cluster.start_all();
    for (id, option, [one, other]) in [(2, "shards", [2, 1]), (3, "cells", [2, 8])] {
        // The accepting end detects the mismatch and reports it to the other.
        let expected = [
            format!("node 1 was formatted with --{option} {one}, node {id} with --{option} {other}"),
            format!("node {id} was formatted with --{option} {other}, node 1 with --{option} {one}"),
        ];
        for end in [0, id - 1] {
            wait_until(&expected[0], WAIT_TIMEOUT, || {
                let log = cluster.process(end).stderr();
                expected.iter().find(|expected| log.contains(*expected))
            });
        }
    }
}

/// A rolling change of the timing settings must not exclude a node or trigger an election.
#[test]
fn timing_mismatch_is_tolerated_and_logged_on_both_ends() {
    let mut cluster = Cluster::start(3);
    stop(&mut cluster, 0);
    configure(&cluster, 0, "timing = { heartbeat_ms = 900, election_ms_min = 4000, election_ms_max = 8000 }");
    cluster.start_node(0);
    cluster.await_caught_up(0, CellId(0));
    Cli::of(&cluster).ok("transfer-leader --to 1");
    let term = cluster.node_status(0, CellId(0)).expect("no reply").term;
    // The leader must send heartbeats as often as its followers need.
    std::thread::sleep(Duration::from_secs(3));
    let status = cluster.node_status(0, CellId(0)).expect("no reply");
    assert_eq!((status.role.as_str(), status.term), ("leader", term));
    for at in 0..3 {
        assert!(await_stderr(cluster.process(at), "have different timing").contains("heartbeat_ms 900"));
    }
}

/// A stale endpoint may now belong to another cluster.
#[test]
fn commands_reject_endpoints_of_different_clusters() {
    let (one, other) = (Cluster::start(1), Cluster::start(1));
    let cli = Cli::of(&one).at(&[one.nodes[0].client, other.nodes[0].client]);
    for line in ["transfer-leader", "members remove 1", "snapshot save backup"] {
        assert_eq!(cli.fails(line, 2, "the endpoints belong to more than one cluster").stdout, "");
    }
    assert!(!cli.path("backup").exists());
}

/// With two of three nodes down, a command waits for one timeout, not one per cell.
#[test]
fn outage_is_reported_quickly_regardless_of_cell_count() {
    let mut cluster = start_cluster(3, layout(4, 1));
    let cli = Cli::of(&cluster);
    // Right after a leader crash, `status` reports the new leader.
    cluster.kill(cluster.leader(CellId(0)));
    assert!(!cli.ok("status").contains("no leader"));
    cluster.kill(cluster.leader(CellId(0)));
    for (command, seconds) in [("members", 4), ("status", 4), ("transfer-leader", 6)] {
        let start = Instant::now();
        cli.expect(&format!("{command} --timeout 1s"), 69, "");
        let elapsed = start.elapsed();
        assert!(elapsed < latency_limit(Duration::from_secs(seconds)), "{command} took {elapsed:?}");
    }
}
