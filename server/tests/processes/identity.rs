//! Nodes with a wrong or duplicate identity.

use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Incarnation, MemberChange, NodeId, Status};

use crate::cluster::{Cluster, NodeSpec, SEGMENT_MIB, config, free_port};
use crate::commands::run_cli;
use crate::connection::{Connection, leader};
use crate::hostile::node_state;
use crate::process::{Process, SINGLE_CELL, format};
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);

fn worker_with_grants(cluster: &Cluster, count: usize) -> Worker {
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    let mut worker = Worker::new(CELL, "/ls/identity/worker");
    worker.open_or_attach(&mut connection).expect("a session");
    for _ in 0..count {
        worker.step(&mut connection).expect("the cell grants");
    }
    worker
}

#[test]
fn stray_node_with_member_id_does_not_disturb_member() {
    let mut cluster = Cluster::start(3);
    let mut worker = worker_with_grants(&cluster, 20);
    let leader_index = cluster.leader(CELL);
    let healthy = (leader_index + 1) % 3;
    let before = cluster.node_status(healthy, CELL).expect("no reply");
    // Same cluster and node id but a different incarnation, such as a leftover from an abandoned cell.
    let stray = NodeSpec {
        data: cluster.directory.path().join("stray"),
        config: cluster.directory.path().join("stray.toml"),
        client: free_port(),
        peer: free_port(),
        ..cluster.nodes[healthy].clone()
    };
    format(&stray.data, stray.id, Some(&cluster.id), cluster.layout, SEGMENT_MIB);
    let mut specs = cluster.nodes.clone();
    specs[healthy] = stray.clone();
    std::fs::write(&stray.config, config(&stray, &specs, "")).expect("write file");
    let stray_process = Process::start(["serve", "--config", &stray.config.display().to_string()]);
    wait_until("the stray node is rejected", WAIT_TIMEOUT, || {
        stray_process.stderr().contains("a different data directory than").then_some(())
    });
    // After a restart, the links still go to the listed member.
    cluster.kill(healthy);
    std::thread::sleep(Duration::from_millis(500));
    cluster.start_node(healthy);
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    worker.open_or_attach(&mut connection).expect("the session is attached");
    let deadline = Instant::now() + Duration::from_secs(3);
    while Instant::now() < deadline {
        worker.step(&mut connection).expect("the cell grants");
        std::thread::sleep(Duration::from_millis(20));
    }
    cluster.await_caught_up(healthy, CELL);
    let after = cluster.node_status(healthy, CELL).expect("no reply");
    assert_eq!(
        (after.role.as_str(), after.term),
        ("follower", before.term),
        "the node's role or term changed"
    );
    cluster.assert_converged(CELL);
}

/// For example, a restored disk image. Peers can detect the duplicate, but not which one is the copy.
#[test]
fn duplicate_node_is_reported() {
    let mut cluster = Cluster::start(3);
    let healthy = (cluster.leader(CELL) + 1) % 3;
    cluster.kill(healthy);
    let copy = NodeSpec {
        data: cluster.directory.path().join("copy"),
        config: cluster.directory.path().join("copy.toml"),
        client: free_port(),
        peer: free_port(),
        ..cluster.nodes[healthy].clone()
    };
    std::fs::create_dir(&copy.data).expect("create directory");
    for file in std::fs::read_dir(&cluster.nodes[healthy].data).expect("list source directory") {
        let file = file.expect("a file");
        std::fs::copy(file.path(), copy.data.join(file.file_name())).expect("copy file");
    }
    let mut specs = cluster.nodes.clone();
    specs[healthy] = copy.clone();
    std::fs::write(&copy.config, config(&copy, &specs, "")).expect("write file");
    cluster.start_node(healthy);
    let _copied = Process::start(["serve", "--config", &copy.config.display().to_string()]);
    let expected = format!("two processes are running as node {}", healthy + 1);
    wait_until("a peer logs the duplicate", WAIT_TIMEOUT, || {
        (0..3).any(|at| at != healthy && cluster.process(at).stderr().contains(&expected)).then_some(())
    });
    let endpoints = cluster.endpoints();
    wait_until("`health` reports the duplicate", WAIT_TIMEOUT, || {
        let (code, stdout, _) = run_cli(&endpoints, &["health"]);
        (code == Some(1) && stdout.contains(&expected)).then_some(())
    });
    assert!(
        (0..3).all(|at| cluster.process(at).is_running()),
        "a duplicate must not be able to stop a member"
    );
}

/// A member moves without `members move`, and a stray node with its id takes over the old address.
#[test]
fn stray_node_at_old_address_is_not_taken_for_member() {
    let mut cluster = Cluster::start(3);
    let mut worker = worker_with_grants(&cluster, 5);
    let third = cluster.leader(CELL);
    let (moved, restarted) = ((third + 1) % 3, (third + 2) % 3);
    cluster.kill(moved);
    cluster.kill(restarted);
    let stray = NodeSpec {
        data: cluster.directory.path().join("stray"),
        config: cluster.directory.path().join("stray.toml"),
        client: free_port(),
        ..cluster.nodes[moved].clone()
    };
    format(&stray.data, stray.id, Some(&cluster.id), cluster.layout, SEGMENT_MIB);
    let mut specs = cluster.nodes.clone();
    specs[moved] = stray.clone();
    std::fs::write(&stray.config, config(&stray, &specs, "")).expect("write file");
    let _stray = Process::start(["serve", "--config", &stray.config.display().to_string()]);
    wait_until("the stray serves", WAIT_TIMEOUT, || Connection::open(stray.client, CELL).ok());
    cluster.start_node(restarted);
    wait_until("the stray is not taken for the member", WAIT_TIMEOUT, || {
        cluster
            .process(restarted)
            .stderr()
            .contains("a different data directory than the member")
            .then_some(())
    });
    cluster.nodes[moved].peer = free_port();
    let spec = &cluster.nodes[moved];
    std::fs::write(&spec.config, config(spec, &cluster.nodes, "")).expect("write file");
    cluster.start_node(moved);
    // The two are a majority only if each of them finds the other.
    cluster.kill(third);
    wait_until("the two agree on a leader", WAIT_TIMEOUT, || cluster.leader_among(&[moved, restarted], CELL));
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    worker.open_or_attach(&mut connection).expect("the session is attached");
    worker.step(&mut connection).expect("the cell grants");
}

/// A joining node is already connected when a different incarnation is added under its id.
#[test]
fn joining_node_is_rejected_once_its_id_is_taken() {
    let cluster = Cluster::start(3);
    let stray = NodeSpec {
        id: 4,
        data: cluster.directory.path().join("stray"),
        config: cluster.directory.path().join("stray.toml"),
        client: free_port(),
        peer: free_port(),
    };
    format(&stray.data, stray.id, Some(&cluster.id), cluster.layout, SEGMENT_MIB);
    let mut specs = cluster.nodes.clone();
    specs.push(stray.clone());
    std::fs::write(&stray.config, config(&stray, &specs, "join = true")).expect("write file");
    let stray_process = Process::start(["serve", "--config", &stray.config.display().to_string()]);
    wait_until("the node has met the cell", WAIT_TIMEOUT, || {
        stray_process.stderr().contains("cell bootstrapped").then_some(())
    });
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    let add = MemberChange::AddLearner {
        node: NodeId(4),
        incarnation: Incarnation([99; 16]),
        peer_address: "127.0.0.1:1",
        client_address: "127.0.0.1:2",
    };
    let response = connection.call(&Request::ChangeMembers(add)).expect("no reply from the leader");
    assert_eq!(response.reply().status(), Status::Ok);
    wait_until("the node is rejected", WAIT_TIMEOUT, || {
        stray_process.stderr().contains("a different data directory than the member").then_some(())
    });
}

/// A member's address leads to a node of another cluster.
#[test]
fn node_of_another_cluster_is_rejected() {
    let mut cluster = Cluster::start(3);
    let mut worker = worker_with_grants(&cluster, 5);
    let leader_index = cluster.leader(CELL);
    let replaced = (leader_index + 1) % 3;
    cluster.kill(replaced);
    let before = node_state(&cluster, leader_index);

    // Same addresses and node id, different cluster id.
    let mut spec = cluster.nodes[replaced].clone();
    spec.data = cluster.directory.path().join("foreign");
    let foreign = format(&spec.data, spec.id, None, SINGLE_CELL, SEGMENT_MIB);
    assert_ne!(foreign, cluster.id);
    let config_path = cluster.nodes[replaced].config.clone();
    std::fs::write(&config_path, config(&spec, &cluster.nodes, "")).expect("write file");
    cluster.start_node(replaced);
    for at in [leader_index, replaced] {
        wait_until("both sides log the mismatch", WAIT_TIMEOUT, || {
            let stderr = cluster.processes[at].as_ref()?.stderr();
            (stderr.contains(&cluster.id) && stderr.contains(&foreign)).then_some(())
        });
    }
    std::thread::sleep(Duration::from_millis(1_500));
    assert_eq!(node_state(&cluster, leader_index), before, "a node of another cluster has changed something");
    let foreign_status = cluster.node_status(replaced, CELL).expect("no reply");
    assert_eq!(
        (foreign_status.term, foreign_status.leader, foreign_status.committed),
        (0, 0, 0),
        "{foreign_status:?}"
    );

    // The real member can rejoin.
    cluster.kill(replaced);
    let spec = cluster.nodes[replaced].clone();
    std::fs::write(&config_path, config(&spec, &cluster.nodes, "")).expect("write file");
    cluster.start_node(replaced);
    cluster.await_caught_up(replaced, CELL);
    worker.verify(&mut leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT));
    cluster.assert_converged(CELL);
}

/// Two nodes were given each other's configurations.
#[test]
fn swapped_configurations_are_rejected() {
    let cluster = Cluster::format(3, SINGLE_CELL, "");
    let mut spec = cluster.nodes[0].clone();
    spec.data = cluster.nodes[1].data.clone();
    std::fs::write(&spec.config, config(&spec, &cluster.nodes, "")).expect("write file");
    let mut process = Process::start(["serve", "--config", &spec.config.display().to_string()]);
    let status = process.wait(latency_limit(Duration::from_secs(2))).expect("the process exits promptly");
    let stderr = process.stderr();
    assert!(!status.success());
    assert!(stderr.contains("belongs to node 2") && stderr.contains("node 1"), "{stderr}");
}

/// Each cluster keeps working on its own.
#[test]
fn two_clusters_with_swapped_addresses_stay_apart() {
    let mut one = Cluster::start(3);
    let mut two = Cluster::start(3);
    let mut workers = [worker_with_grants(&one, 5), worker_with_grants(&two, 5)];
    // Node 3 of the first is configured with the peers of the second.
    one.kill(2);
    two.kill(2);
    let mut mixed = two.nodes.clone();
    mixed[2] = one.nodes[2].clone();
    let text = config(&one.nodes[2], &mixed, "");
    std::fs::write(&one.nodes[2].config, text).expect("write file");
    let before: Vec<_> = [&one, &two].map(|cluster| node_state(cluster, cluster.leader(CELL))).into();
    one.start_node(2);
    wait_until("the misconfigured node logs the mismatch", WAIT_TIMEOUT, || {
        let stderr = one.process(2).stderr();
        (stderr.contains(&one.id) && stderr.contains(&two.id)).then_some(())
    });
    std::thread::sleep(Duration::from_millis(1_500));
    let after: Vec<_> = [&one, &two].map(|cluster| node_state(cluster, cluster.leader(CELL))).into();
    assert_eq!(after, before, "a stray node has changed something");
    for (cluster, worker) in [&one, &two].into_iter().zip(&mut workers) {
        worker.verify(&mut leader(&cluster.endpoints()[..2], CELL, WAIT_TIMEOUT));
    }
}
