//! Online membership changes, following `docs/ops/membership.md`.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_client::Credentials;
use lockstep_client::admin::change_members;
use lockstep_client::core::MembershipChange;
use lockstep_local::latency::latency_limit;
use lockstep_wire::{CellId, ClusterId, NodeId};
use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, SEGMENT_MIB, config, free_port};
use crate::load::Load;
use crate::log::recycle_wal;
use crate::process::{Process, SINGLE_CELL, format, layout, run};
use crate::{PROGRAM, WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);

/// Runs `lockstep members` against the running nodes.
pub(crate) fn members(cluster: &Cluster, arguments: &[&str]) -> (bool, String, String) {
    let running = (0..cluster.nodes.len()).filter(|at| cluster.processes[*at].is_some());
    let endpoints: Vec<String> = running.map(|at| cluster.nodes[at].client.to_string()).collect();
    let output = Command::new(PROGRAM)
        .args(["members", "--endpoints", &endpoints.join(",")])
        .args(arguments)
        .output()
        .expect("the program runs");
    let text = |bytes| String::from_utf8(bytes).expect("output is UTF-8");
    (output.status.success(), text(output.stdout), text(output.stderr))
}

#[track_caller]
fn members_ok(cluster: &Cluster, arguments: &[&str]) -> String {
    let (is_ok, out, err) = members(cluster, arguments);
    assert!(is_ok, "{arguments:?}: {out}{err}");
    out
}

/// Lists a cell's members, waiting until every cell has a leader.
fn listed(cluster: &Cluster, cell: usize) -> Vec<Value> {
    let text = wait_until("every cell has a leader", WAIT_TIMEOUT, || {
        let (has_leader, out, _) = members(cluster, &["--json"]);
        has_leader.then_some(out)
    });
    let json: Value = serde_json::from_str(&text).expect("valid JSON");
    json["cells"][cell]["members"].as_array().expect("a list").clone()
}

fn voters(cluster: &Cluster, cell: usize) -> Vec<u64> {
    let listed = listed(cluster, cell);
    let voters = listed.iter().filter(|member| member["voter"] == true);
    voters.map(|member| member["node"].as_u64().expect("a number")).collect()
}

#[test]
fn all_nodes_are_replaced_under_load_without_loss() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    load.await_successes(100);
    recycle_wal(&cluster, cluster.leader(CELL));
    for old in 0..3 {
        let new = cluster.add_node("");
        let address = cluster.nodes[new].client.to_string();
        let id = cluster.nodes[new].id.to_string();
        let added = wait_until("the new node is added", WAIT_TIMEOUT, || {
            let (is_ok, out, _) = members(&cluster, &["add", &address]);
            is_ok.then_some(out)
        });
        assert!(added.contains(&format!("cell 0: node {id} added as a learner")), "{added}");
        members_ok(&cluster, &["promote", &id]);
        let removed = cluster.nodes[old].id.to_string();
        if old == 0 {
            // Remove one dead node. The other two are removed while running, one of them as leader.
            cluster.kill(old);
        }
        members_ok(&cluster, &["remove", &removed]);
        if old > 0 {
            let (status, stderr) = cluster.wait(old, WAIT_TIMEOUT);
            assert_eq!(status.code(), Some(78), "{stderr}");
            assert!(stderr.contains("was permanently removed from the cluster"), "{stderr}");
        }
        load.await_successes(50);
    }
    assert_eq!(voters(&cluster, 0), [4, 5, 6]);
    // The clients were configured with only the removed nodes, but must still find each new leader.
    let leader_index = cluster.leader(CELL);
    cluster.kill(leader_index);
    load.await_successes(50);
    cluster.start_node(leader_index);
    load.verify_kept();
    load.finish();
    cluster.assert_converged(CELL);
    // A removed node exits again when restarted.
    cluster.start_node(1);
    let (status, stderr) = cluster.wait(1, WAIT_TIMEOUT);
    assert_eq!(status.code(), Some(78), "{stderr}");
    let (is_ok, _, err) = members(&cluster, &["promote", "2"]);
    assert!(!is_ok && err.contains("node 2 is not a member of this cell"), "{err}");
    let out = members_ok(&cluster, &["remove", "2"]);
    assert_eq!(out, "cell 0: node 2 is not a member and its id is retired; nothing to do\n");
    let peer = cluster.nodes[3].peer.to_string();
    for command in [&["members"][..], &["transfer-leader"], &["members", "remove", "4", "--timeout", "1s"]] {
        let (status, _, err) = run(command.iter().chain(&["--endpoints", &peer]));
        assert_eq!(status.code(), Some(69), "{err}");
        assert!(err.contains(&format!("{peer}: ")) && err.contains("this is the peer port"), "{err}");
    }
}

#[test]
fn partial_add_blocks_further_adds_and_can_be_undone() {
    let mut cluster = Cluster::format(3, layout(2, 2), "");
    cluster.start_all();
    for cell in 0..2 {
        cluster.leader(CellId(cell));
    }
    let added = |cluster: &Cluster, at: usize, extra_args: &[&str], expected: &str| {
        let address = cluster.nodes[at].client.to_string();
        wait_until(expected, WAIT_TIMEOUT, || {
            let (_, out, err) = members(cluster, &[&["add", &address], extra_args].concat());
            (out + &err).contains(expected).then_some(())
        });
    };
    let four = cluster.add_node("");
    added(&cluster, four, &["--cell", "0"], "cell 0: node 4 added as a learner");
    let five = cluster.add_node("");
    for extra_args in [&[][..], &["--cell", "1"]] {
        added(&cluster, five, extra_args, "node 4 is a member of cell 0 but not of cell 1");
    }
    let out = members_ok(&cluster, &["remove", "4"]);
    assert!(out.contains("cell 0: node 4 permanently removed"), "{out}");
    assert!(out.contains("cell 1: node 4 was never a member; skipped"), "{out}");
    assert!(out.contains("will not exit on its own; stop it"), "{out}");
    cluster.kill(four);
    added(&cluster, five, &[], "cells 0 and 1: node 5 added as a learner");
    // The id is now also retired in the cell that skipped it.
    let out = members_ok(&cluster, &["remove", "4"]);
    assert!(out.contains("cells 0 and 1: node 4 is not a member and its id is retired"), "{out}");
    let (is_ok, _, err) = members(&cluster, &["remove", "9"]);
    assert!(!is_ok && err.contains("node 9 is not a member of this cell; nothing was changed"), "{err}");
}

#[test]
fn leaderless_cell_is_not_skipped_because_of_a_joining_node() {
    let mut cluster = Cluster::format(3, layout(2, 2), "");
    cluster.start_all();
    let four = cluster.add_node("");
    let address = cluster.nodes[four].client.to_string();
    wait_until("the new node is added", WAIT_TIMEOUT, || {
        members(&cluster, &["add", &address]).0.then_some(())
    });
    let joining = cluster.add_node("");
    cluster.kill(cluster.leader(CellId(1)));
    let endpoints = format!("{},{address}", cluster.nodes[joining].client);
    let (status, out, err) = run(["members", "remove", "4", "--endpoints", &endpoints]);
    assert!(status.success(), "{err}");
    assert!(out.contains("cells 0 and 1: node 4 permanently removed"), "{out}");
    let (status, stderr) = cluster.wait(four, WAIT_TIMEOUT);
    assert_eq!(status.code(), Some(78), "{stderr}");
}

#[test]
fn node_without_join_flag_is_not_added() {
    let mut cluster = Cluster::start(3);
    let new = cluster.add_node("");
    cluster.kill(new);
    let spec = cluster.nodes[new].clone();
    std::fs::remove_dir_all(&spec.data).expect("remove directory");
    format(&spec.data, spec.id, Some(&cluster.id), SINGLE_CELL, SEGMENT_MIB);
    std::fs::write(&spec.config, config(&spec, &cluster.nodes, "")).expect("write file");
    cluster.start_node(new);
    let address = spec.client.to_string();
    let error = wait_until("the change is refused", WAIT_TIMEOUT, || {
        let (is_ok, _, err) = members(&cluster, &["add", &address]);
        assert!(!is_ok, "{err}");
        err.contains("is not waiting to join").then_some(err)
    });
    assert!(error.contains("nothing was changed"), "{error}");
    assert_eq!(voters(&cluster, 0), [1, 2, 3]);
}

/// One of the two required voters is frozen, and the leader has not noticed yet.
#[test]
fn timed_out_removal_reports_unknown_outcome() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader(CELL);
    let (frozen, removed) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = cluster.nodes[removed].id.to_string();
    cluster.process(frozen).freeze();
    let (is_ok, out, err) = members(&cluster, &["remove", &id, "--timeout", "3s"]);
    cluster.process(frozen).signal(Signal::CONT);
    assert!(!is_ok, "{out}");
    assert!(err.contains("outcome unknown"), "{err}");
    // A new leader may have discarded the change. A retry succeeds either way.
    wait_until("the removal succeeds", WAIT_TIMEOUT, || members(&cluster, &["remove", &id]).0.then_some(()));
    assert_eq!(voters(&cluster, 0).len(), 2);
}

#[test]
fn moved_member_is_reached_at_new_address() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    load.await_successes(20);
    let moved = (cluster.leader(CELL) + 1) % 3;
    let (client, peer) = (free_port(), free_port());
    let id = cluster.nodes[moved].id.to_string();
    members_ok(&cluster, &["move", &id, "--peer", &peer.to_string(), "--client", &client.to_string()]);
    cluster.kill(moved);
    (cluster.nodes[moved].client, cluster.nodes[moved].peer) = (client, peer);
    let spec = &cluster.nodes[moved];
    // The other nodes' configuration files keep the old address.
    std::fs::write(&spec.config, config(spec, &cluster.nodes, "")).expect("write file");
    cluster.start_node(moved);
    cluster.await_caught_up(moved, CELL);
    // A restarted node can learn the new address only from its log.
    let other = (moved + 1) % 3;
    let third = (moved + 2) % 3;
    cluster.kill(third);
    cluster.kill(other);
    cluster.start_node(other);
    wait_until("the two agree on a leader", WAIT_TIMEOUT, || cluster.leader_among(&[moved, other], CELL));
    let listed = listed(&cluster, 0);
    assert_eq!(listed[moved]["client"], client.to_string());
    load.await_successes(20);
    cluster.start_node(third);
    cluster.await_caught_up(third, CELL);
    load.finish();
    cluster.assert_converged(CELL);
}

#[test]
fn unsafe_changes_are_rejected_with_a_reason() {
    let mut cluster = Cluster::format(3, layout(3, 2), "");
    cluster.start_all();
    for cell in 0..3 {
        cluster.leader(CellId(cell));
    }
    let new = cluster.add_node("");
    let address = cluster.nodes[new].client.to_string();
    wait_until("the new node is added", WAIT_TIMEOUT, || {
        members(&cluster, &["add", &address]).0.then_some(())
    });
    // Adding applies to every cell and is idempotent.
    let out = members_ok(&cluster, &["add", &address]);
    assert!(out.starts_with("cells 0 to 2: node 4 added as a learner"), "{out}");
    // An initial member is listed without addresses.
    let first = cluster.nodes[0].client.to_string();
    let out = members_ok(&cluster, &["add", &first]);
    assert!(out.lines().all(|line| line.contains("node 1 is already a voter")), "{out}");
    let [peer, client] = [cluster.nodes[1].peer, cluster.nodes[1].client].map(|it| it.to_string());
    let (is_ok, _, err) = members(&cluster, &["move", "1", "--peer", &peer, "--client", &client]);
    assert!(!is_ok && err.contains("node 2 already uses one of the addresses of node 1"), "{err}");
    assert!(err.contains("nothing was changed"), "{err}");
    kill_until_unreachable(&mut cluster, new);
    let start = Instant::now();
    let (is_ok, _, err) = members(&cluster, &["promote", "4", "--wait", "5s"]);
    let lines: Vec<&str> = err.lines().filter(|line| line.contains("node 4 is unreachable")).collect();
    assert!(!is_ok && lines.len() == 2 && lines[0].contains("; retrying for "), "{err}");
    let waited = start.elapsed();
    assert!(
        (Duration::from_secs(5)..latency_limit(Duration::from_secs(10))).contains(&waited),
        "{waited:?} of 5s"
    );
    let victim = (cluster.leader(CELL) + 1) % 3;
    kill_until_unreachable(&mut cluster, victim);
    let other = (0..3).find(|at| *at != victim && *at != cluster.leader(CELL)).expect("a third node exists");
    let id = cluster.nodes[other].id.to_string();
    let (is_ok, _, err) = members(&cluster, &["remove", &id, "--cell", "0"]);
    assert!(!is_ok && err.contains("would lose quorum"), "{err}");
    let (is_ok, _, err) = members(&cluster, &["--cell", "3"]);
    assert!(!is_ok && err.contains("3 cells"), "{err}");
}

/// Kills a node and waits until the leader of every cell considers it unreachable.
fn kill_until_unreachable(cluster: &mut Cluster, index: usize) {
    cluster.kill(index);
    let address = format!(" {} ", cluster.nodes[index].client);
    wait_until("the node is unreachable", WAIT_TIMEOUT, || {
        let (is_ok, out, _) = members(cluster, &[]);
        let mut rows = out.lines().filter(|row| row.contains(&address));
        (is_ok && rows.all(|row| row.ends_with("  unreachable"))).then_some(())
    });
}

#[test]
fn moving_the_leader_transfers_leadership_first() {
    let mut cluster = Cluster::start(3);
    let moved = cluster.leader(CELL);
    let (client, peer) = (free_port().to_string(), free_port().to_string());
    let id = cluster.nodes[moved].id.to_string();
    let command = ["move", &id, "--peer", &peer, "--client", &client];
    members_ok(&cluster, &command);
    let leader = cluster.leader(CELL);
    assert_ne!(leader, moved, "clients would be redirected to an address that is not in use yet");
    // Repeating the command is a no-op, even if the moved node is the leader.
    let (status, _, err) =
        run(["transfer-leader", "--to", &id, "--endpoints", &cluster.endpoints()[leader].to_string()]);
    assert!(status.success(), "{err}");
    members_ok(&cluster, &command);
    assert_eq!(cluster.leader(CELL), moved);
    cluster.kill(leader);
}

/// Promotes node 4 in the first cell, as `members replace` does.
fn promote_as_replacement(cluster: &Cluster, old: u16) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    wait_until("the node is promoted", WAIT_TIMEOUT, || {
        let (leader, credentials) =
            (cluster.nodes[cluster.leader(CELL)].client.to_string(), Credentials::default());
        let change = MembershipChange::Promote { node: NodeId(4), replaces: NodeId(old) };
        let cell = (ClusterId::default(), CELL);
        runtime.block_on(change_members(&leader, cell, change, WAIT_TIMEOUT, &credentials)).ok()
    });
}

#[test]
fn replace_resumes_after_the_last_promotion() {
    let mut cluster = Cluster::start(3);
    let new = cluster.add_node("");
    let [second, address] = [1, new].map(|at| cluster.nodes[at].client.to_string());
    members_ok(&cluster, &["add", &address]);
    promote_as_replacement(&cluster, 3);
    (0..4).for_each(|at| drop(cluster.kill(at)));
    cluster.start_all();
    for (old, address) in [("3", &second), ("2", &address)] {
        let (is_ok, _, err) = members(&cluster, &["replace", old, address]);
        assert!(!is_ok && err.contains("is already a voter") && err.contains("nothing was changed"), "{err}");
    }
    cluster.await_caught_up(new, CELL);
    assert_eq!(voters(&cluster, 0), [1, 2, 3, 4]);
    members_ok(&cluster, &["replace", "3", &address]);
    assert_eq!(voters(&cluster, 0), [1, 2, 4]);
}

#[test]
fn replace_handles_leader_and_resumes_after_interruption() {
    let mut cluster = Cluster::format(3, layout(2, 2), "");
    cluster.start_all();
    for cell in 0..2 {
        cluster.leader(CellId(cell));
    }
    let load = Load::start(&cluster.endpoints(), "load");
    load.await_successes(50);
    let old = cluster.leader(CELL);
    let old_id = cluster.nodes[old].id.to_string();
    let new = cluster.add_node("");
    let address = cluster.nodes[new].client.to_string();
    let endpoints = cluster.endpoints().iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
    let mut waiting = Process::start(["members", "wait", "4", "--timeout", "20s", "--endpoints", &endpoints]);
    // Simulate a command that was interrupted after the first cell.
    wait_until("the new node is added", WAIT_TIMEOUT, || {
        members(&cluster, &["add", &address, "--cell", "0"]).0.then_some(())
    });
    promote_as_replacement(&cluster, cluster.nodes[old].id);
    let out = members_ok(&cluster, &["replace", &old_id, &address]);
    assert!(out.starts_with(&format!("cells 0 and 1: node 4 replaced node {old_id}")), "{out}");
    let (_, stderr) = cluster.wait(old, WAIT_TIMEOUT);
    assert!(stderr.contains("was permanently removed from the cluster"), "{stderr}");
    for cell in 0..2 {
        let voters = voters(&cluster, cell);
        assert!(voters.len() == 3 && voters.contains(&4), "{voters:?}");
    }
    let status = waiting.wait(WAIT_TIMEOUT).expect("the node has caught up");
    assert!(status.success(), "{}", waiting.stderr());
    assert_eq!(waiting.stdout(), "cells 0 and 1: node 4 is a voter and has caught up\n");
    assert!(waiting.stderr().contains("waiting for node 4; "), "{}", waiting.stderr());
    for (id, reason) in
        [("9", "node 9 is not a member yet"), (&old_id, "is not a member and its id is retired")]
    {
        let (is_ok, _, err) = members(&cluster, &["wait", id, "--timeout", "1s"]);
        assert!(!is_ok && err.contains(reason), "{err}");
    }
    let (is_ok, out, err) = members(&cluster, &["replace", &old_id, &address]);
    assert!(is_ok && out.ends_with("nothing to do\n"), "{out}{err}");
    assert!(["added", "promoted", "removed"].iter().all(|step| !err.contains(step)), "{err}");
    load.await_successes(50);
    load.verify_kept();
    load.finish();

    let existing = (0..3).filter(|at| *at != old).map(|at| &cluster.nodes[at]).collect::<Vec<_>>();
    let (is_ok, _, err) =
        members(&cluster, &["replace", &existing[0].id.to_string(), &existing[1].client.to_string()]);
    assert!(!is_ok && err.contains("is already a voter") && err.contains("nothing was changed"), "{err}");

    // Replace a node that lost its disk with a new node at the same address.
    let dead = (0..3).find(|at| *at != old).expect("another node exists");
    let dead_id = cluster.nodes[dead].id.to_string();
    cluster.kill(dead);
    let (client, peer) = (cluster.nodes[dead].client, cluster.nodes[dead].peer);
    cluster.add_node_at(client, peer, "");
    let address = client.to_string();
    wait_until("the replacement succeeds", WAIT_TIMEOUT, || {
        let (is_ok, out, err) = members(&cluster, &["replace", &dead_id, &address]);
        assert!(is_ok || !err.contains("replacement incomplete"), "{out}{err}");
        is_ok.then_some(())
    });
    let voters = voters(&cluster, 1);
    assert!(voters.len() == 3 && voters.contains(&5), "{voters:?}");
}
