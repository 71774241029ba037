//! Online membership changes, following `docs/ops/membership.md`.

use std::time::{Duration, Instant};

use lockstep_client::Credentials;
use lockstep_client::admin::{MembershipChange, change_members};
use lockstep_local::latency::latency_limit;
use lockstep_wire::{CellId, ClusterId, NodeId};

use crate::cli::{Cli, await_stderr, await_stdout, expect_exit};
use crate::cluster::{Cluster, free_port};
use crate::load::Load;
use crate::nodes::{
    STEADY, configure, kill_all, reformat, start_configured, start_steady_cluster, stop_removed,
};
use crate::process::{SINGLE_CELL, Signal, layout};
use crate::support::groups::Fleet;
use crate::{WAIT_TIMEOUT, block_on, wait_until};

const CELL: CellId = CellId(0);

/// Starts a joining node, and returns the command line that adds it.
fn start_joiner(cluster: &mut Cluster) -> String {
    let index = cluster.add_node(STEADY);
    format!("members add {}", cluster.nodes[index].client)
}

/// Checks that a change is refused for this reason, and has no effect.
#[track_caller]
fn assert_refused(cli: &Cli, line: &str, reason: &str) {
    let output = cli.fails(line, 70, reason);
    assert!(output.contains("nothing was changed"), "{output:?}");
}

#[test]
fn partial_add_blocks_further_adds_and_can_be_undone() {
    let mut cluster = start_configured(3, layout(2, 2), STEADY);
    let cli = Cli::of(&cluster);
    let add_four = start_joiner(&mut cluster);
    cli.eventually(&format!("{add_four} --cell 0"), 0, "cell 0: node 4 added as a learner");
    let add_five = start_joiner(&mut cluster);
    for line in [&add_five, &format!("{add_five} --cell 1")] {
        cli.eventually(line, 70, "node 4 is a member of cell 0 but not of cell 1");
    }
    let out = cli.prints("members remove 4", "cell 0: node 4 permanently removed");
    assert!(out.contains("cell 1: node 4 was never a member; skipped"), "{out}");
    cluster.kill(3);
    cli.eventually(&add_five, 0, "cells 0 and 1: node 5 added as a learner");
    // The id is now also retired in the cell that skipped it.
    cli.prints("members remove 4", "cells 0 and 1: node 4 is not a member and its id is retired");
    assert_refused(&cli, "members remove 9", "node 9 is not a member of this cell");
}

#[test]
fn leaderless_cell_is_not_skipped_because_of_a_joining_node() {
    let mut cluster = start_configured(3, layout(2, 2), STEADY);
    let cli = Cli::of(&cluster);
    cli.eventually(&start_joiner(&mut cluster), 0, "");
    let joining = cluster.add_node(STEADY);
    cluster.kill(cluster.leader(CellId(1)));
    let cli = cli.at(&[cluster.nodes[joining].client, cluster.nodes[3].client]);
    cli.prints("members remove 4", "cells 0 and 1: node 4 permanently removed");
    stop_removed(&mut cluster, 3, 2);
}

#[test]
fn initial_member_that_has_not_bootstrapped_is_not_added() {
    let mut cluster = start_steady_cluster();
    let cli = Cli::of(&cluster);
    let add = start_joiner(&mut cluster);
    cluster.kill(3);
    reformat(&cluster, 3, SINGLE_CELL);
    configure(&cluster, 3, "");
    cluster.start_node(3);
    assert!(cli.eventually(&add, 70, "is not waiting to join").contains("nothing was changed"));
    assert_eq!(cli.voters(0), [1, 2, 3]);
}

#[test]
fn peer_port_is_recognized_among_the_endpoints() {
    let cluster = Cluster::start(1);
    let peer = cluster.nodes[0].peer;
    for line in ["members", "transfer-leader", "members remove 1"] {
        let output = Cli::of(&cluster).at(&[peer]).eventually(
            &format!("{line} --timeout 1s"),
            69,
            "this is the peer port",
        );
        assert!(output.contains(&format!("{peer}: ")), "{output:?}");
    }
}

/// One of the two required voters is frozen, and the leader has not noticed yet. The disk check would notice.
#[test]
fn timed_out_removal_reports_unknown_outcome() {
    // The leader notices after an election timeout, and the command must have reached it by then.
    let mut cluster =
        start_configured(3, SINGLE_CELL, "timing.election_ms_min = 9000\ntiming.election_ms_max = 10000");
    let cli = Cli::of(&cluster);
    cli.eventually("lock /ls/a/b -- true", 0, "");
    cluster.assert_converged(CELL);
    let leader = cluster.leader(CELL);
    let frozen = (leader + 1) % 3;
    let remove = format!("members remove {}", cluster.nodes[(leader + 2) % 3].id);
    cluster.process(frozen).freeze();
    let output = cli.run(&format!("{remove} --timeout 5s --skip-disk-check"));
    cluster.process(frozen).signal(Signal::CONT);
    assert!(output.code != Some(0) && output.stderr.contains("outcome unknown"), "{output:?}");
    // A new leader may have discarded the change. A retry succeeds either way.
    cli.eventually(&remove, 0, "");
    assert_eq!(cli.voters(0).len(), 2);
}

#[test]
fn moved_member_is_reached_at_new_address() {
    let mut cluster = start_steady_cluster();
    let load = Load::start_light(&cluster.endpoints(), "load");
    load.await_successes(20);
    let moved = (cluster.leader(CELL) + 1) % 3;
    let id = cluster.nodes[moved].id;
    let client = free_port();
    let peer = free_port();
    Cli::of(&cluster).ok(&format!("members move {id} --peer {peer} --client {client}"));
    cluster.kill(moved);
    cluster.nodes[moved].client = client;
    cluster.nodes[moved].peer = peer;
    // The other nodes' configuration files keep the old address.
    configure(&cluster, moved, STEADY);
    cluster.start_node(moved);
    cluster.await_caught_up(moved, CELL);
    // A restarted node can learn the new address only from its log.
    let other = (moved + 1) % 3;
    let third = (moved + 2) % 3;
    cluster.kill(third);
    cluster.kill(other);
    cluster.start_node(other);
    let listed = Cli::of(&cluster).eventually("members --json", 0, "").json();
    assert_eq!(listed["cells"][0]["members"][moved]["client"], client.to_string());
    load.await_successes(20);
    cluster.start_node(third);
    cluster.await_caught_up(third, CELL);
    load.finish();
    cluster.assert_converged(CELL);
}

#[test]
fn unsafe_changes_are_rejected_with_a_reason() {
    let mut cluster = start_configured(3, layout(3, 2), STEADY);
    let cli = Cli::of(&cluster);
    let add = start_joiner(&mut cluster);
    cli.eventually(&add, 0, "");
    // Adding applies to every cell and is idempotent.
    cli.prints(&add, "cells 0 to 2: node 4 added as a learner");
    // An initial member is listed without addresses.
    let out = cli.ok(&format!("members add {}", cluster.nodes[0].client));
    assert!(out.lines().all(|line| line.contains("node 1 is already a voter")), "{out}");
    let onto_second =
        format!("members move 1 --peer {} --client {}", cluster.nodes[1].peer, cluster.nodes[1].client);
    assert_refused(&cli, &onto_second, "node 2 already uses one of the addresses of node 1");

    kill_until_unreachable(&mut cluster, 3);
    let wait = Duration::from_secs(8);
    let start = Instant::now();
    let err = cli.fails(&format!("members promote 4 --wait {}s", wait.as_secs()), 70, "").stderr;
    let waited = start.elapsed();
    let lines: Vec<&str> = err.lines().filter(|line| line.contains("node 4 is unreachable")).collect();
    assert!(lines.len() == 2 && lines[0].contains("; retrying for "), "{err}");
    assert!((wait..wait + latency_limit(Duration::from_secs(5))).contains(&waited), "{waited:?}");

    let victim = (cluster.leader(CELL) + 1) % 3;
    kill_until_unreachable(&mut cluster, victim);
    let other = (0..3).find(|at| *at != victim && *at != cluster.leader(CELL)).expect("a third node exists");
    cli.fails(&format!("members remove {} --cell 0", cluster.nodes[other].id), 70, "would lose quorum");
    cli.fails("members --cell 3", 2, "3 cells");
}

/// Kills a node and waits until the leader of every cell considers it unreachable.
fn kill_until_unreachable(cluster: &mut Cluster, index: usize) {
    cluster.kill(index);
    let address = format!(" {} ", cluster.nodes[index].client);
    wait_until("the node is unreachable", WAIT_TIMEOUT, || {
        let table = Cli::of(cluster).eventually("members", 0, "").stdout;
        let mut rows = table.lines().filter(|row| row.contains(&address));
        rows.all(|row| row.ends_with("  unreachable")).then_some(())
    });
}

#[test]
fn moving_the_leader_transfers_leadership_first() {
    let cluster = start_steady_cluster();
    let cli = Cli::of(&cluster);
    let moved = cluster.leader(CELL);
    let id = cluster.nodes[moved].id;
    let line = format!("members move {id} --peer {} --client {}", free_port(), free_port());
    cli.ok(&line);
    let leader = cluster.leader(CELL);
    assert_ne!(leader, moved, "clients would be redirected to an address that is not in use yet");
    // Repeating the command is a no-op, even if the moved node is the leader.
    cli.at(&[cluster.nodes[leader].client]).ok(&format!("transfer-leader --to {id}"));
    cli.ok(&line);
    assert_eq!(cluster.leader(CELL), moved);
}

/// Promotes node 4 in the first cell, as `members replace` does.
fn promote_as_replacement(cluster: &Cluster, old: u16) {
    wait_until("the node is promoted", WAIT_TIMEOUT, || {
        let leader = cluster.nodes[cluster.leader(CELL)].client.to_string();
        let change = MembershipChange::Promote { node: NodeId(4), replaces: NodeId(old) };
        block_on(change_members(
            &leader,
            ClusterId::default(),
            CELL,
            change,
            WAIT_TIMEOUT,
            &Credentials::default(),
        ))
        .ok()
    });
}

#[test]
fn replace_resumes_after_the_last_promotion() {
    let mut cluster = start_steady_cluster();
    let cli = Cli::of(&cluster);
    cli.ok(&start_joiner(&mut cluster));
    let second = cluster.nodes[1].client;
    let fourth = cluster.nodes[3].client;
    promote_as_replacement(&cluster, 3);
    kill_all(&mut cluster);
    cluster.start_all();
    assert_refused(&cli, &format!("members replace 3 {second}"), "is already a voter");
    assert_refused(&cli, &format!("members replace 2 {fourth}"), "is already a voter");
    cluster.await_caught_up(3, CELL);
    assert_eq!(cli.voters(0), [1, 2, 3, 4]);
    cli.ok(&format!("members replace 3 {fourth}"));
    assert_eq!(cli.voters(0), [1, 2, 4]);
}

#[test]
fn replace_handles_leader_and_resumes_after_interruption() {
    let mut cluster = start_configured(3, layout(2, 2), STEADY);
    let load = Load::start_light(&cluster.endpoints(), "load");
    load.await_successes(50);
    let old = cluster.leader(CELL);
    let old_id = cluster.nodes[old].id;
    let add = start_joiner(&mut cluster);
    let cli = Cli::of(&cluster);
    let waiting = cli.spawn("members wait 4 --timeout 2m");
    await_stderr(&waiting, "waiting for node 4; ");
    // Simulate a command that was interrupted after the first cell.
    cli.eventually(&format!("{add} --cell 0"), 0, "");
    promote_as_replacement(&cluster, old_id);
    let replace = format!("members replace {old_id} {}", cluster.nodes[3].client);
    cli.prints(&replace, &format!("cells 0 and 1: node 4 replaced node {old_id}"));
    stop_removed(&mut cluster, old, 2);
    for voters in [cli.voters(0), cli.voters(1)] {
        assert!(voters.len() == 3 && voters.contains(&4), "{voters:?}");
    }
    let waited = expect_exit(waiting, 0, "waiting for node 4; ");
    assert_eq!(waited.stdout, "cells 0 and 1: node 4 is a voter and has caught up\n");
    cli.eventually("members wait 9 --timeout 1s", 70, "node 9 is not a member yet");
    cli.fails(&format!("members wait {old_id}"), 70, "is not a member and its id is retired");
    let again = cli.expect(&replace, 0, "nothing to do\n");
    assert!(["added", "promoted", "removed"].iter().all(|step| !again.stderr.contains(step)), "{again:?}");
    load.await_successes(50);
    load.verify_kept();
    load.finish();

    // Replace a node that lost its disk with a new node at the same address.
    let dead = cluster.nodes[(old + 1) % 3].clone();
    cluster.kill((old + 1) % 3);
    cluster.add_node_at(dead.client, dead.peer, STEADY);
    wait_until("the replacement succeeds", WAIT_TIMEOUT, || {
        let output = cli.run(&format!("members replace {} {}", dead.id, dead.client));
        assert!(!output.contains("replacement incomplete"), "{output:?}");
        (output.code == Some(0)).then_some(())
    });
    let voters = cli.voters(1);
    assert!(voters.len() == 3 && voters.contains(&5), "{voters:?}");
}

/// A leader that has just been elected reports a healthy follower as unreachable too.
#[test]
fn removal_waits_for_the_leader_to_hear_from_a_voter() {
    let mut cluster = start_steady_cluster();
    let leader = cluster.leader(CELL);
    let absent = (leader + 1) % 3;
    kill_until_unreachable(&mut cluster, absent);
    let id = cluster.nodes[leader].id;
    let command = Cli::of(&cluster).spawn(&format!("members remove {id} --timeout 90s"));
    await_stderr(&command, "would lose quorum");
    cluster.start_node(absent);
    expect_exit(command, 0, "permanently removed");
}

#[test]
fn promotion_that_has_outlasted_the_timeout_survives_an_election() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.ok(&start_joiner(&mut cluster));
    kill_until_unreachable(&mut cluster, 1);
    let command = cli.spawn("members promote 2 --wait 2m --timeout 20s");
    await_stderr(&command, "; retrying for ");
    std::thread::sleep(Duration::from_secs(19));
    cluster.kill(0);
    // Longer than one query.
    std::thread::sleep(Duration::from_millis(2_500));
    cluster.start_all();
    expect_exit(command, 0, "node 2 is a voter");
}

#[test]
fn advice_for_a_removed_node_waits_for_an_election_in_another_group() {
    let mut fleet = Fleet::start(1, 2);
    fleet.move_cells(1, "1", &[2, 3]);
    let cli = fleet.cli(1);
    fleet.start_nodes(&[4]);
    cli.ok(&format!("members add {} --group 1", fleet.client(4)));
    // The node cannot report its own retirement, and cell 1 has no majority.
    fleet.kill(4);
    fleet.kill(3);
    let command = cli.spawn(&format!("members remove {} --timeout 90s", fleet.client(4)));
    await_stdout(&command, "permanently removed");
    // Longer than the first survey.
    std::thread::sleep(Duration::from_secs(4));
    fleet.start_nodes(&[3]);
    expect_exit(command, 0, "no cell needs it");
}
