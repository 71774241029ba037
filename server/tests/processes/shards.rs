//! Multiple cells and shards per node: shared WALs and request routing.

use std::time::Duration;

use lockstep_client::Client;
use lockstep_local::latency::latency_limit;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, NodeId, Status, namespace_in_cell};

use crate::cluster::{Cluster, SEGMENT_MIB};
use crate::connection::{Connection, leader};
use crate::dev::{kill_and_verify, start_dev};
use crate::load::client_config;
use crate::process::{layout, run};
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, directory};

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime")
}

/// Returns a lock name that routes to `cell`.
fn name_in_cell(cell: u16, cells: u16, lock: &str) -> String {
    format!("/ls/{}/{lock}", namespace_in_cell("cell", CellId(cell), cells))
}

/// Creates one worker per cell.
fn workers(cells: u16) -> Vec<Worker> {
    (0..cells).map(|cell| Worker::new(CellId(cell), &name_in_cell(cell, cells, "worker"))).collect()
}

#[test]
fn all_cells_of_a_shared_wal_recover_after_kill() {
    kill_and_verify(6, &["--replicas", "3", "--cells", "3"], 3, 2);
}

#[test]
fn client_routes_by_name_and_opens_sessions_lazily() {
    let directory = directory();
    let (_process, endpoints) =
        start_dev(&directory.path().join("cluster"), &["--replicas", "3", "--cells", "8"]);
    for cell in 0..8 {
        leader(&endpoints, CellId(cell), WAIT_TIMEOUT);
    }
    let sessions = || -> Vec<u64> {
        let in_cell = |cell| {
            let response =
                leader(&endpoints, CellId(cell), WAIT_TIMEOUT).call(&Request::Status).expect("no reply");
            let Reply::Status(status) = response.reply() else { panic!("{:?}", response.reply()) };
            status.sessions
        };
        (0..8).map(in_cell).collect()
    };
    runtime().block_on(async {
        let client = Client::connect(client_config(&endpoints)).await.expect("a client");
        let mut guards = Vec::new();
        for (name, cell) in [("/ls/demo/x", 0), ("/ls/pay/x", 4), ("/ls/shop/x", 2), ("/ls/pay/y", 4)] {
            assert_eq!(client.cell(name).await.expect("a name"), CellId(cell));
            let guard = client.lock(name).acquire().await.expect("the lock");
            assert_eq!(client.get(name).await.expect("read failed").holders[0].session.cell, CellId(cell));
            guards.push(guard);
        }
        assert_eq!(sessions(), [1, 0, 1, 0, 1, 0, 0, 0]);
    });
}

/// Routing must also be stable across a restart.
#[test]
fn only_the_owning_cell_serves_a_name() {
    let mut cluster = Cluster::format(1, layout(8, 2), "");
    for _ in 0..2 {
        cluster.start_all();
        for cell in (0..8).map(CellId) {
            let mut connection = leader(&cluster.endpoints(), cell, WAIT_TIMEOUT);
            let response = connection.call(&Request::GetLock { name: "/ls/pay/job" }).expect("no reply");
            match response.reply() {
                Reply::Lock(_) => assert_eq!(cell, CellId(4)),
                Reply::Rejected(rejection) => {
                    assert_eq!((rejection.status, rejection.cell), (Status::WrongCell, CellId(4)));
                    assert_ne!(cell, CellId(4));
                }
                other => panic!("{other:?}"),
            }
        }
        cluster.kill(0);
    }
}

/// With two shards, half of the connections go to each shard.
#[test]
fn connections_reach_the_shard_of_their_cell_and_its_log_recovers() {
    const CELLS: u16 = 4;
    let mut cluster = Cluster::format(3, layout(CELLS, 2), "");
    cluster.start_all();
    let endpoints = cluster.endpoints();
    let mut workers = workers(CELLS);
    for (worker, cell) in workers.iter_mut().zip(0..) {
        let mut connection = leader(&endpoints, CellId(cell), WAIT_TIMEOUT);
        worker.open_or_attach(&mut connection).expect("a session");
        for _ in 0..20 {
            worker.step(&mut connection).expect("the cell grants");
        }
    }
    // Followers route connections too, and requests may arrive right after the Hello.
    for (endpoint, id) in endpoints.iter().zip(1..) {
        for cell in (0..CELLS).map(CellId) {
            for _ in 0..20 {
                let mut connection = Connection::open(*endpoint, cell).expect("handshake failed");
                let response = connection.call(&Request::Status).expect("no reply");
                assert!(matches!(response.reply(), Reply::Status(status) if status.node == NodeId(id)));
            }
        }
        assert!(Connection::open(*endpoint, CellId(CELLS)).is_err(), "there is no such cell");
    }
    runtime().block_on(async {
        let client = Client::connect(client_config(&endpoints)).await.expect("a client");
        for cell in 0..CELLS {
            let name = name_in_cell(cell, CELLS, "client");
            let guard = client.lock(&name).acquire().await.expect("the lock");
            assert_eq!(client.get(&name).await.expect("read failed").holders[0].session.cell, CellId(cell));
            guard.release().await.expect("release lock");
        }
    });
    // Kill one node so that its cells fail over, then kill the rest.
    let leader_index = cluster.leader(CellId(1));
    cluster.kill(leader_index);
    for (worker, cell) in workers.iter_mut().zip(0..) {
        worker.verify(&mut leader(&endpoints, CellId(cell), WAIT_TIMEOUT));
    }
    for at in (0..3).filter(|at| *at != leader_index) {
        cluster.kill(at);
    }
    cluster.start_all();
    for (worker, cell) in workers.iter_mut().zip(0..) {
        let mut connection = leader(&endpoints, CellId(cell), WAIT_TIMEOUT);
        worker.verify(&mut connection);
        worker.step(&mut connection).expect("the cell grants");
    }
    for cell in 0..CELLS {
        cluster.assert_converged(CellId(cell));
    }
}

#[test]
fn layout_mismatch_is_rejected_and_logged_on_both_ends() {
    let mut cluster = Cluster::format(3, layout(2, 2), "");
    for (at, other) in [(1, layout(2, 1)), (2, layout(8, 2))] {
        let spec = cluster.nodes[at].clone();
        std::fs::remove_dir_all(&spec.data).expect("remove directory");
        crate::process::format(&spec.data, spec.id, Some(&cluster.id), other, SEGMENT_MIB);
    }
    cluster.start_all();
    for (at, option, [one, other]) in [(1, "shards", [2, 1]), (2, "cells", [2, 8])] {
        let id = at + 1;
        for end in [0, at] {
            // The accepting end detects the mismatch and reports it to the other.
            let expected = [
                format!("node 1 was formatted with --{option} {one}, node {id} with --{option} {other}"),
                format!("node {id} was formatted with --{option} {other}, node 1 with --{option} {one}"),
            ];
            crate::wait_until("the expected output", latency_limit(Duration::from_secs(10)), || {
                let stderr = cluster.process(end).stderr();
                expected.iter().any(|expected| stderr.contains(expected)).then_some(())
            });
        }
    }
}

/// A rolling change of the timing settings must not exclude a node or trigger an election.
#[test]
fn timing_mismatch_is_tolerated_and_logged_on_both_ends() {
    let mut cluster = Cluster::start(3);
    cluster.leader(CellId(0));
    let spec = cluster.nodes[0].clone();
    let slow = "timing = { heartbeat_ms = 900, election_ms_min = 4000, election_ms_max = 8000 }";
    cluster.process(0).signal(rustix::process::Signal::TERM);
    cluster.wait(0, WAIT_TIMEOUT);
    std::fs::write(&spec.config, crate::cluster::config(&spec, &cluster.nodes, slow)).expect("write file");
    cluster.start_node(0);
    cluster.await_caught_up(0, CellId(0));
    let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    let transfer = ["transfer-leader", "--to", "1", "--endpoints", &endpoints.join(",")];
    let (status, stdout, stderr) = crate::process::run(transfer);
    assert!(status.success(), "{stdout}{stderr}");
    let term = cluster.node_status(0, CellId(0)).expect("no reply").term;
    std::thread::sleep(Duration::from_secs(3));
    let node_status = cluster.node_status(0, CellId(0)).expect("no reply");
    assert_eq!(
        (node_status.role.as_str(), node_status.term),
        ("leader", term),
        "the leader must send heartbeats as often as its followers need"
    );
    for at in 0..3 {
        let stderr = cluster.process(at).stderr();
        assert!(stderr.contains("have different timing") && stderr.contains("heartbeat_ms 900"), "{stderr}");
    }
}

/// A stale endpoint may now belong to another cluster.
#[test]
fn commands_reject_endpoints_of_different_clusters() {
    let (one, other) = (Cluster::start(1), Cluster::start(1));
    let endpoints = format!("{},{}", one.nodes[0].client, other.nodes[0].client);
    let file = one.directory.path().join("both.backup").display().to_string();
    let commands: [&[&str]; 3] =
        [&["transfer-leader"], &["members", "remove", "1"], &["snapshot", "save", &file]];
    for command in commands {
        let (status, stdout, stderr) = run(command.iter().chain(&["--endpoints", &endpoints]));
        assert_eq!((status.code(), stdout.as_str()), (Some(2), ""), "{command:?}: {stderr}");
        assert!(stderr.contains("the endpoints belong to more than one cluster"), "{stderr}");
    }
    assert!(!std::path::Path::new(&file).exists());
}

/// With two of three nodes down, a command waits for one timeout, not one per cell.
#[test]
fn outage_is_reported_quickly_regardless_of_cell_count() {
    let mut cluster = Cluster::format(3, layout(4, 1), "");
    cluster.start_all();
    for cell in 0..4 {
        cluster.leader(CellId(cell));
    }
    let endpoints = cluster.endpoints().iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    // Right after a leader crash, `status` reports the new leader.
    cluster.kill(cluster.leader(CellId(0)));
    let (status, stdout, stderr) = run(["status", "--endpoints", &endpoints]);
    assert!(status.success() && !stdout.contains("no leader"), "{stdout}{stderr}");
    cluster.kill(cluster.leader(CellId(0)));
    for (command, seconds) in [("members", 4), ("status", 4), ("transfer-leader", 6)] {
        let start = std::time::Instant::now();
        let timeout = ["--timeout", "1s", "--endpoints", &endpoints];
        let (status, stdout, _) = run([command].iter().chain(&timeout));
        assert_eq!(status.code(), Some(69), "{stdout}");
        assert!(
            start.elapsed() < latency_limit(Duration::from_secs(seconds)),
            "{command} took {:?}",
            start.elapsed()
        );
    }
}
