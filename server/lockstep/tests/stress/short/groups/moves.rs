//! `lockstep cells move`, and the membership commands in a cluster of several groups.

use crate::cli::{await_stderr, await_stdout, expect_exit};
use crate::cluster::{Cluster, free_port};
use crate::nodes::await_retired;
use crate::support::groups::Fleet;
use crate::{WAIT_TIMEOUT, wait_until};

/// Runs a move that fails after it has added its targets, because they get no time to catch up.
#[track_caller]
fn add_targets(fleet: &Fleet, line: &str) {
    fleet.cli(1).eventually(&format!("{line} --wait 0s"), 70, "timed out waiting for node");
}

fn has_snapshot(fleet: &Fleet, node: u8, cell: u16) -> bool {
    let mut names = fleet.data(node).read_dir().unwrap().map(|entry| entry.unwrap().file_name());
    names.any(|name| name.to_string_lossy().starts_with(&format!("cell-{cell:05}.")))
}

#[test]
fn move_keeps_holds_waits_and_watches_and_deletes_the_old_replica() {
    let mut fleet = Fleet::start(1, 2);
    let cli = fleet.cli(1);
    let lock = format!("/ls/{}/job", fleet.namespace(1));
    let script = "echo $LOCKSTEP_TOKEN; while [ ! -e done ]; do sleep 0.1; done";
    let holder = cli.spawn(&format!("lock {lock} -- sh -c {script}"));
    let first: u64 = await_stdout(&holder, "\n").trim().parse().unwrap();
    let waiter = cli.spawn(&format!("lock {lock} -- sh -c {script}"));
    cli.eventually(&format!("blocked {lock}"), 0, &lock);
    let watcher = cli.spawn(&format!("watch {lock} --json"));
    await_stdout(&watcher, &first.to_string());
    cli.ok("snapshot save backup");
    assert!(has_snapshot(&fleet, 1, 0) && has_snapshot(&fleet, 1, 1));

    assert!(fleet.move_cells(1, "1", &[2]).contains("it is in use by cell 0; keep it running"));
    wait_until("the snapshot is deleted", WAIT_TIMEOUT, || (!has_snapshot(&fleet, 1, 1)).then_some(()));
    assert!(has_snapshot(&fleet, 1, 0));
    let groups = cli.json("cells")["groups"].take();
    let node = &groups[1]["nodes"][0];
    let cell = &groups[1]["cells"][0];
    assert!(node["node"] == 3 && cell["leader"] == 3 && cell["sessions"] == "2", "{groups}");
    cli.prints(&fleet.move_line("1", &[2]), "cell 1: already on node 3");

    cli.write("done", "");
    expect_exit(holder, 0, "");
    let second: u64 = expect_exit(waiter, 0, "").stdout.trim().parse().unwrap();
    assert!(second > first);
    await_stdout(&watcher, &second.to_string());
}

/// Each run lists the targets in another order, and node 3 is down throughout.
#[test]
fn move_finishes_although_the_command_is_killed_at_every_step() {
    let mut fleet = Fleet::start(3, 2);
    let mut targets = [4, 5, 6];
    fleet.kill(3);
    fleet.start_nodes(&targets);
    let command = fleet.cli(1).spawn(&fleet.move_line("0-1", &targets));
    await_stderr(&command, "formatting");
    drop(command);
    // A run that announces its second step has completed one of the 18.
    let is_finished = (0..=18).any(|_| {
        targets.rotate_left(1);
        let mut command = fleet.run_until_step(1, &fleet.move_line("0-1", &targets), 2);
        !command.is_running() && expect_exit(command, 0, "no cell needs it").code == Some(0)
    });
    assert!(is_finished);
    (0..2).for_each(|cell| fleet.assert_members(cell, &targets));
    fleet.start_nodes(&[3]);
    await_retired(fleet.process(3), 2);
    fleet.cli(3).eventually("health", 0, "healthy");
}

#[test]
fn concurrent_moves_out_of_one_group_both_succeed() {
    let mut fleet = Fleet::start(3, 4);
    let moves = [("0,1", [4, 5, 6]), ("2,3", [7, 8, 9])];
    // Both commands wait for their targets, so they choose their ids at about the same time.
    let [first, second] = moves
        .map(|(cells, targets)| fleet.cli(1).spawn(&(fleet.move_line(cells, &targets) + " --timeout 15s")));
    fleet.start_nodes(&[4, 7, 5, 8, 6, 9]);
    expect_exit(first, 0, "cells 0 and 1: moved to nodes 4, 5 and 8");
    expect_exit(second, 0, "cells 2 and 3: moved to nodes 6, 7 and 10");
    (0..2).for_each(|cell| fleet.assert_members(cell, &[4, 5, 6]));
    (2..4).for_each(|cell| fleet.assert_members(cell, &[7, 8, 9]));
    (1..=3).for_each(|node| await_retired(fleet.process(node), 4));
    fleet.cli(1).eventually("health", 0, "healthy");
    for (cells, targets) in moves {
        fleet.cli(1).prints(&fleet.move_line(cells, &targets), "already on nodes");
    }
}

#[test]
fn move_is_aborted_or_finished_with_other_targets() {
    let mut fleet = Fleet::start(2, 2);
    let cli = fleet.cli(1);
    let line = fleet.move_line("1", &[3, 4]);
    fleet.start_nodes(&[3, 4]);
    add_targets(&fleet, &line);
    cli.prints("cells", "a move or membership change of cell 1 is in progress");
    cli.eventually("health", 1, "cell 1: node 3 is a learner");
    let other_cell = fleet.move_line("0", &[3, 4]);
    cli.fails(&format!("{other_cell} --abort"), 70, "is in use by cell 1");
    fleet.wipe(4);
    cli.prints(&format!("{line} --abort"), "cell 1: move aborted");
    fleet.assert_members(1, &[1, 2]);
    await_retired(fleet.process(3), 1);
    assert!(!cli.prints(&format!("{line} --abort"), "no target is a member").contains("delete"));
    cli.fails(&line, 70, "was removed from all its cells");

    fleet.wipe(3);
    fleet.start_nodes(&[3, 4]);
    add_targets(&fleet, &line);
    cli.prints("members promote 7", "cell 1: node 7 is a voter");
    cli.fails(&format!("{line} --abort"), 70, "can only be finished");

    // The promoted target loses its volume, and the other one its machine.
    fleet.wipe(3);
    fleet.kill(4);
    fleet.start_nodes(&[3, 5]);
    cli.fails(&format!("{line} --timeout 2s"), 69, &format!("{} is unreachable", fleet.client(4)));
    cli.prints(
        &(fleet.move_line("1", &[3, 5]) + " --allow-fewer-voters"),
        "cell 1: moved to nodes 11 and 13",
    );
    fleet.assert_members(1, &[3, 5]);
}

#[test]
fn invalid_move_names_its_cause_and_changes_nothing() {
    let mut fleet = Fleet::start(2, 2);
    let foreign = Cluster::start(1);
    fleet.start_nodes(&[3]);
    let cli = fleet.cli(1);
    let member = fleet.client(2);
    let empty = fleet.client(3);
    let plan = cli.prints(
        &format!("cells move 1 --to {empty} --allow-fewer-voters --dry-run"),
        &format!("format {empty} as node 3"),
    );
    assert!(plan.contains("cell 1: 4 steps\n  add node 3 as a learner\n"), "{plan}");
    let mapped = format!("[::ffff:{}]:{}", empty.ip(), empty.port());
    for (arguments, code, cause) in [
        (format!("1 --to {empty},{member}"), 70, "is in use: it is node 2 and hosts cells 0 and 1"),
        (format!("0-1 --to {empty},{member}"), 70, "is in use: it is node 2, a voter"),
        (
            format!("1 --to {empty},{}", foreign.nodes[0].client),
            70,
            &format!("is part of cluster {}", foreign.id),
        ),
        (format!("1 --to {empty},{} --timeout 1s", free_port()), 69, "is unreachable"),
        (format!("1 --to {empty},{empty}"), 2, "listed twice"),
        (format!("1 --to {empty},{mapped}"), 70, "listed twice"),
        (format!("1 --to {empty}"), 70, "has 2 voters, but would have only 1"),
        (format!("1-2 --to {empty}"), 2, "cell 2 does not exist"),
    ] {
        cli.fails(&format!("cells move {arguments}"), code, cause);
    }
    (0..2).for_each(|cell| fleet.assert_members(cell, &[1, 2]));
    fleet.kill(2);
    cli.eventually("members", 69, "no leader");
    cli.fails(&format!("cells move 1 --to {empty} --timeout 1s"), 69, "cell 1 has no healthy quorum");
    assert!(fleet.data(3).read_dir().unwrap().next().is_none(), "the empty node was not formatted");
}

#[test]
fn members_of_one_group_change_even_if_the_other_is_down() {
    let mut fleet = Fleet::start(1, 3);
    fleet.move_cells(1, "1-2", &[2]);
    fleet.start_nodes(&[3, 4]);
    let cli = fleet.cli(2);
    let [first, third, fourth] = [1, 3, 4].map(|node| fleet.client(node));
    cli.fails(&format!("members add {third}"), 70, "the cluster has several groups");
    cli.prints(&format!("members add {third} --group 2"), "cells 1 and 2: node 4 added as a learner");
    cli.prints(&format!("members promote {third}"), "cells 1 and 2: node 4 is a voter");
    cli.prints("members wait 4", "cells 1 and 2: node 4 is a voter and has caught up");
    cli.prints("members remove 4", "cells 1 and 2: node 4 permanently removed");

    fleet.kill(1);
    cli.eventually("cells --timeout 500ms", 69, &format!("group of cell 0\n  node ?  {first}  unreachable"));
    cli.eventually("members --timeout 500ms", 69, "cell 0: no member responded");
    cli.prints(&format!("members replace 2 {fourth}"), "cells 1 and 2: node 5 replaced node 2");
    fleet.start_nodes(&[1]);
    for (cell, node) in [(0, 1), (1, 4), (2, 4)] {
        fleet.assert_members(cell, &[node]);
    }
}

#[test]
fn secured_cells_move_with_their_policy() {
    let settings =
        "admins = ['cert:ops']\ntls = { ca = 'ROOT/ca.crt', cert = 'ROOT/node.crt', key = 'ROOT/node.key' }";
    let mut fleet = Fleet::configure(1, 2, settings);
    let offline = fleet.offline();
    let hosts = [1, 2, 3].map(|node| fleet.name(node)).join(",");
    for command in ["ca prod", "client ops", "client shop", &format!("node node --host {hosts}")] {
        offline.ok(&format!("cert {command} --dir ."));
    }
    let flags = |name: &str| ["ca=ca.crt".to_owned(), format!("cert={name}.crt"), format!("key={name}.key")];
    let flags = |name: &str| flags(name).map(|flag| format!("--tls-{flag}")).to_vec();
    fleet.flags = flags("ops");
    fleet.init(1);
    let ops = fleet.cli(1);
    let namespace = fleet.namespace(1);
    let shop = ops.with_flags(&flags("shop"));
    offline.write(
        "policy.toml",
        &format!("[principals.'cert:shop']\n[namespaces.{namespace}]\nlock = ['cert:shop']\n"),
    );
    ops.ok("policy apply policy.toml");

    fleet.start_nodes(&[2, 3]);
    shop.fails(&fleet.move_line("1", &[3, 2]), 77, "nothing was changed");
    ops.prints(&fleet.move_line("1", &[3, 2]), "cell 1: moved to nodes 3 and 5");

    shop.ok(&format!("lock /ls/{namespace}/job -- true"));
    shop.at(&[fleet.client(2)]).expect(&format!("lock /ls/{}/job -- true", fleet.namespace(0)), 77, "");
}

#[test]
fn learner_does_not_let_a_move_drop_voters() {
    let mut fleet = Fleet::start(2, 1);
    fleet.start_nodes(&[3]);
    fleet.cli(1).ok(&format!("members add {}", fleet.client(3)));
    fleet.cli(1).fails(&fleet.move_line("0", &[1]), 70, "has 2 voters, but would have only 1");
}

#[test]
fn replica_that_missed_a_move_does_not_make_its_target_disposable() {
    let mut fleet = Fleet::start(3, 2);
    let cli = fleet.cli(1).at(&[1, 2, 3].map(|node| fleet.client(node)));
    cli.eventually("health", 0, "healthy");
    fleet.kill(3);
    fleet.start_nodes(&[4]);
    add_targets(&fleet, &(fleet.move_line("0-1", &[4]) + " --allow-fewer-voters"));
    for change in ["promote 4", "remove 3", "remove 2", "remove 1"] {
        assert!(!cli.ok(&format!("members --cell 0 {change}")).contains("delete"));
    }
    (1..=2).for_each(|node| await_retired(fleet.process(node), 1));
    fleet.kill(4);
    fleet.start_nodes(&[3]);
    await_stderr(fleet.process(3), "serving");

    let target = fleet.client(4);
    cli.eventually("cells --timeout 1s", 69, &format!("{target}  unreachable\n  CELL  LEADER     SESSIONS"));
    let output = cli.fails(&(fleet.move_line("1", &[4]) + " --abort"), 70, "is in use by cell 0");
    assert!(!output.contains("delete"), "{output:?}");
}

#[test]
fn wiped_node_of_a_later_group_gives_the_same_advice_as_health() {
    let mut fleet = Fleet::start(1, 2);
    fleet.move_cells(1, "1", &[2, 3, 4]);
    fleet.wipe(4);
    fleet.start_nodes(&[4]);
    let command = format!("members replace 7 {}", fleet.client(4));
    assert!(!await_stderr(fleet.process(4), &command).contains("members add"));
    fleet.cli(1).eventually("health", 1, &command);
    fleet.cli(1).prints(&command, "node 9 replaced node 7");
}
