//! Multiple cells and shards per node: shared WALs, request routing, different shard counts and pinning.

use std::time::{Duration, Instant};

use lockstep_client::Client;
use lockstep_local::latency::{checks_latency, latency_limit};
use lockstep_wire::{CellId, NodeId, ReplicaRole, namespace_in_cell};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity};
use serde_json::json;

use crate::cli::{Cli, await_stderr};
use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::dev::kill_and_verify;
use crate::load::{Load, client_config};
use crate::nodes::{
    configure, connect, kill_all, reformat, start_cluster, start_steady_cluster, stop, stop_removed,
};
use crate::process::layout;
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, wait_until};

#[test]
fn all_cells_of_a_shared_wal_recover_after_kill() {
    kill_and_verify(lockstep_cases::count(6).max(2).into(), &["--replicas", "3", "--cells", "3"], 3, 2);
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
        // The workers send no keep-alives.
        for worker in &mut workers {
            worker.work(&mut connect(&cluster, worker.cell), 0);
        }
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
fn cell_count_mismatch_is_rejected_and_logged_on_both_ends() {
    let mut cluster = Cluster::format(2, layout(2, 2), "");
    reformat(&cluster, 1, layout(8, 1));
    cluster.start_all();
    // The accepting end detects the mismatch and reports it to the other.
    let expected = [
        "node 1 was formatted with 2 cells, node 2 with 8",
        "node 2 was formatted with 8 cells, node 1 with 2",
    ];
    for end in 0..2 {
        wait_until(expected[0], WAIT_TIMEOUT, || {
            let log = cluster.process(end).stderr();
            expected.iter().find(|expected| log.contains(*expected))
        });
    }
}

/// Each new node leads all cells for a while, so its links carry traffic in both roles.
#[test]
fn one_shard_node_is_replaced_by_a_four_shard_node_and_back_under_load() {
    let mut cluster = start_cluster(3, layout(4, 1));
    let cli = Cli::of(&cluster).at(&cluster.endpoints()[..2]);
    let loads = [0, 1, 2, 3]
        .map(|cell| Load::start_light(&cluster.endpoints(), &namespace_in_cell("load", CellId(cell), 4)));
    wait_until("every load keeps a hold", WAIT_TIMEOUT, || {
        loads.iter().all(|load| load.verify_kept() > 0).then_some(())
    });
    for (old, shards, expected) in [
        (3, 4, "Shards of node 4:\n  shard 0  cell 0  any CPU\n  shard 1  cell 1  any CPU\n"),
        (4, 1, "Shards of nodes 1, 2, 5:\n  shard 0  cells 0-3  any CPU\n"),
    ] {
        cluster.layout = layout(4, shards);
        let index = cluster.add_node("");
        let id = cluster.nodes[index].id;
        let client = cluster.nodes[index].client;
        cli.eventually(&format!("members replace {old} {client}"), 0, "");
        stop_removed(&mut cluster, old - 1, 4);
        cli.eventually(&format!("transfer-leader --to {id}"), 0, "");
        cli.eventually("status", 0, expected);
        for load in &loads {
            load.await_successes(20);
            load.verify_kept();
        }
    }
    loads.into_iter().for_each(Load::finish);
    (0..4).for_each(|cell| cluster.assert_converged(CellId(cell)));
}

#[test]
fn shard_cpus_pins_the_shards_and_keeps_the_disk_workers_off_them() {
    let inherited = sched_getaffinity(None).expect("the kernel reports the affinity");
    let cpu = (0..CpuSet::MAX_CPU).rfind(|cpu| inherited.is_set(*cpu)).expect("a CPU");
    let mut cluster = Cluster::format(1, layout(2, 2), "");
    let cli = Cli::of(&cluster);
    for (cpus, expected) in [
        (format!("{cpu}"), "`shard_cpus`: the node has 2 shards, but the list has a CPU for only 1"),
        (format!("{cpu},1023"), "`shard_cpus`: cannot run on CPU 1023"),
        ("7-4".to_owned(), "`shard_cpus`: \"7-4\" is not a CPU number"),
    ] {
        configure(&cluster, 0, &format!("shard_cpus = '{cpus}'"));
        cli.fails("serve --config node-1.toml", 78, expected);
    }

    reformat(&cluster, 0, layout(2, 1));
    configure(&cluster, 0, &format!("shard_cpus = '{cpu}'"));
    cluster.start_all();
    let status = cli.eventually("status --json", 0, "").json();
    assert_eq!(
        status["cells"][1]["members"][0]["shard"],
        json!({ "number": 0, "cells": [0, 1], "cpu": cpu })
    );
    cli.eventually("lock /ls/shards/pinned -- true", 0, "");
    let mut others = inherited;
    if others.count() > 1 {
        others.unset(cpu);
    }
    let mut pinned = CpuSet::new();
    pinned.set(cpu);
    let mut workers = 0;
    let node = procfs::process::Process::new(cluster.process(0).id().cast_signed()).expect("a process");
    for task in node.tasks().expect("a process").flatten() {
        // A thread can exit at any time.
        let (Ok(stat), Ok(cpus)) = (task.stat(), sched_getaffinity(Pid::from_raw(task.tid))) else {
            continue;
        };
        let name = stat.comm;
        if name.starts_with("iou-wrk") || (name.starts_with("disk-") && name != "disk-space") {
            workers += 1;
            assert_eq!(cpus, others, "{name}");
        } else {
            assert_eq!(cpus, if name.starts_with("shard-") { pinned } else { inherited }, "{name}");
        }
    }
    assert!(workers > 0, "the node has written to its disk");
}

/// A rolling change of the timing settings must not exclude a node or trigger an election.
#[test]
fn timing_mismatch_is_tolerated_and_logged_on_both_ends() {
    let mut cluster = start_steady_cluster();
    stop(&mut cluster, 0);
    let timing = "heartbeat_ms = 5000, election_ms_min = 10000, election_ms_max = 11000";
    configure(&cluster, 0, &format!("timing = {{ {timing}, rebalance_delay_ms = 0 }}"));
    cluster.start_node(0);
    cluster.await_caught_up(0, CellId(0));
    Cli::of(&cluster).eventually("transfer-leader --to 1", 0, "");
    let term = cluster.node_status(0, CellId(0)).expect("no reply").term;
    // The leader must send heartbeats as often as its followers need.
    std::thread::sleep(Duration::from_secs(5));
    let status = cluster.node_status(0, CellId(0)).expect("no reply");
    assert_eq!((status.role, status.term), (ReplicaRole::Leader, term));
    for at in 0..3 {
        assert!(await_stderr(cluster.process(at), "have different timing").contains("heartbeat_ms 5000"));
    }
}

/// A stale endpoint may now belong to another cluster.
#[test]
fn commands_reject_endpoints_of_different_clusters() {
    let one = Cluster::start(1);
    let other = Cluster::start(1);
    let cli = Cli::of(&one).at(&[one.nodes[0].client, other.nodes[0].client]);
    for line in ["transfer-leader", "members remove 1", "snapshot save backup"] {
        assert_eq!(cli.fails(line, 2, "the endpoints belong to more than one cluster").stdout, "");
    }
    assert!(!cli.path("backup").exists());
}

/// Two of three nodes are down. If latency is checked, a command may wait for one timeout, not one per cell.
#[test]
fn commands_report_an_outage_of_several_cells() {
    let mut cluster = start_cluster(3, layout(4, 1));
    let cli = Cli::of(&cluster);
    // Right after a leader crash, `status` reports the new leader, unless the election is slow.
    cluster.kill(cluster.leader(CellId(0)));
    let status = if checks_latency() { cli.ok("status") } else { cli.eventually("status", 0, "").stdout };
    assert!(!status.contains("no leader"));
    cluster.kill(cluster.leader(CellId(0)));
    for (command, seconds) in [("members", 4), ("status", 4), ("transfer-leader", 6)] {
        let start = Instant::now();
        cli.expect(&format!("{command} --timeout 1s"), 69, "");
        let elapsed = start.elapsed();
        assert!(elapsed < latency_limit(Duration::from_secs(seconds)), "{command} took {elapsed:?}");
    }
}
