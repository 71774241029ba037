//! The checks that stop an operator's procedure before it causes an outage.

use std::fs;
use std::net::SocketAddr;

use crate::cli::{Cli, await_stderr, expect_exit};
use crate::cluster::free_port;
use crate::process::{Process, SINGLE_CELL};
use crate::support::groups::Fleet;
use crate::support::tls::{self, cli_as};

/// Starts an empty node that listens at its usual address, but advertises `client`.
fn start_advertising(fleet: &Fleet, node: u8, client: SocketAddr) -> Process {
    let cli = fleet.offline();
    let file = format!("config-{node}");
    cli.write(&file, &format!("listen.client = '{}'\n{}", fleet.client(node), cli.read("config")));
    cli.spawn(&format!("serve --config {file} --name {} --client {client}", fleet.name(node)))
}

#[track_caller]
fn assert_refused(cli: &Cli, line: &str, reason: &str) -> String {
    let output = cli.fails(line, 70, reason);
    assert!(output.contains("nothing was changed"), "{output:?}");
    output.stderr
}

#[test]
fn new_node_must_answer_at_its_advertised_address() {
    let mut fleet = Fleet::start(1, 1);
    fleet.start_nodes(&[3]);
    await_stderr(fleet.process(3), "the data directory is empty");
    let cli = fleet.cli(1);
    let target = fleet.client(2);
    let cell_move = fleet.move_line("0", &[2]);
    let dry_run = format!("{cell_move} --dry-run");
    let add = format!("members add {target}");
    let replace = format!("members replace 1 {target}");
    for (advertised, reason, can_skip) in
        [(free_port(), "does not answer there", true), (fleet.client(3), "another node answers there", false)]
    {
        let node = start_advertising(&fleet, 2, advertised);
        await_stderr(&node, "the data directory is empty");
        for line in [&dry_run, &cell_move, &add, &replace] {
            let refusal = assert_refused(&cli, &format!("{line} --timeout 2s"), reason);
            assert_eq!(refusal.contains("--skip-address-check"), can_skip, "{refusal}");
        }
    }
    assert!(fleet.data(2).read_dir().unwrap().next().is_none(), "the node was not formatted");

    // The address on the command line need not be the advertised one.
    let advertised = fleet.client(3);
    let alias = format!("[::ffff:{}]:{}", advertised.ip(), advertised.port());
    cli.prints(&format!("members add {alias}"), "node 2 added as a learner");
    cli.prints(&format!("members replace 1 {alias}"), "node 2 replaced node 1");
}

#[test]
fn new_node_cannot_advertise_loopback_to_a_cluster_with_other_addresses() {
    let mut fleet = Fleet::start(2, 1);
    fleet.start_nodes(&[3]);
    let cli = fleet.cli(1);
    cli.ok(&format!("members add {}", fleet.client(3)));
    cli.ok(&format!("members move 3 --client db-3.invalid:7400 --peer {}", free_port()));
    fleet.start_nodes(&[4]);
    let line = format!("members replace 2 {}", fleet.client(4));
    assert_refused(&cli, &line, "which other hosts cannot reach");
}

#[test]
fn address_check_can_be_skipped_and_does_not_prevent_an_abort() {
    let fleet = Fleet::start(1, 1);
    let _node = start_advertising(&fleet, 2, free_port());
    let cli = fleet.cli(1);
    let line = fleet.move_line("0", &[2]);
    cli.prints(&format!("members add {} --skip-address-check", fleet.client(2)), "added as a learner");
    assert_refused(&cli, &format!("{line} --timeout 2s"), "does not answer there");
    for line in [line.clone(), format!("members replace 1 {}", fleet.client(2))] {
        let resumption = format!("to resume, run `lockstep {line} --skip-address-check`");
        cli.fails(&format!("{line} --skip-address-check --wait 0s"), 70, &resumption);
    }
    cli.prints(&format!("{line} --abort"), "move aborted");
}

#[test]
fn new_node_needs_a_certificate_for_its_advertised_address() {
    let mut cluster = tls::format(1, SINGLE_CELL, "");
    cluster.start_all();
    let cli = Cli::of(&cluster);
    let admin = cli_as(&cluster, "node-1");
    admin.eventually("health", 0, "healthy");
    let client = free_port();
    cluster.cert("certs", "node node-2 --host 127.0.0.1");
    let shared = cli.read("node-1.toml").replace("node-1.", "node-2.").replace("data-1", "data-2");
    cli.write("2.toml", &format!("cluster.cells = 1\nlisten.client = '{client}'\n{shared}"));
    let addresses = format!("--client localhost:{} --peer {}", client.port(), free_port());
    let _node = cli.spawn(&format!("serve --config 2.toml --name n2 {addresses}"));
    let refusal = assert_refused(&admin, &format!("cells move 0 --to {client}"), "not valid for");
    assert!(!refusal.contains("--skip-address-check"), "{refusal}");
}

#[test]
fn only_intact_voter_is_not_removed() {
    let mut fleet = Fleet::start(3, 2);
    let cli = fleet.cli(3);
    for node in [1, 2] {
        fs::remove_file(fleet.data(node).join("superblock")).unwrap();
        cli.eventually("health", 1, &format!("the data directory of node {node} was emptied"));
    }
    assert_refused(&cli, "members remove 3", "node 1 has lost its data directory");
    assert_refused(&cli, "members remove 1", "node 2 has lost its data directory");
    cli.eventually("members wait --timeout 3s", 70, "node 2 has lost its data directory");
    (0..2).for_each(|cell| fleet.assert_members(cell, &[1, 2, 3]));
    fleet.move_cells(3, "0-1", &[4, 5, 6]);
}

#[test]
fn removal_needs_an_answer_from_the_remaining_voters_at_any_address() {
    let mut fleet = Fleet::start(2, 1);
    fleet.start_nodes(&[3]);
    let cli = fleet.cli(1);
    cli.ok(&format!("members add {}", fleet.client(3)));
    cli.ok("members promote 3");
    // Node 3 is now out of this host's reach, as if behind a NAT.
    cli.ok(&format!("members move 3 --client {} --peer {}", free_port(), free_port()));
    cli.ok("members wait 1");
    cli.ok("members wait 2");
    assert_refused(&cli, "members remove 2", "--skip-disk-check");
    let forwarded = cli.at(&[1, 3].map(|node| fleet.client(node)));
    forwarded.prints("members wait", "all voters are up and have caught up");
    forwarded.prints("members remove 2", "permanently removed");
}

#[test]
fn rolling_restart_stops_at_a_crashed_node_but_not_at_a_failed_backup() {
    let page = include_str!("../../../../docs/ops/upgrade.md");
    let line = page.lines().find(|line| line.starts_with("lockstep members wait")).unwrap();
    let (check, _) = line.strip_prefix("lockstep ").unwrap().split_once(" --timeout").unwrap();
    let mut fleet = Fleet::configure(3, 2, "backup = { url = 'ROOT/backups', interval = '1s' }");
    let cli = fleet.cli(3);
    fs::create_dir(cli.path("backups")).unwrap();
    fleet.init(3);
    fs::rename(cli.path("backups"), cli.path("unmounted")).unwrap();
    cli.eventually("health", 1, "backup failed");
    for node in [2, 1] {
        cli.ok(&format!("{check} --timeout 20s"));
        fleet.start_nodes(&[node]);
    }
    cli.ok(&format!("{check} --timeout 20s"));

    fleet.kill(2);
    cli.fails(&format!("{check} --timeout 5s"), 70, "timed out");
    let waiting = cli.spawn(&format!("{check} --timeout 30s"));
    await_stderr(&waiting, "node 2 is unreachable");
    fleet.start_nodes(&[2]);
    expect_exit(waiting, 0, "all voters are up and have caught up");
}

#[test]
fn rolling_restart_checks_every_group() {
    let mut fleet = Fleet::start(1, 2);
    fleet.move_cells(1, "1", &[2, 3, 4]);
    let cli = fleet.cli(1);
    cli.prints("members wait", "cells 0 and 1: all voters are up");
    fleet.kill(4);
    cli.eventually("members wait --timeout 3s", 70, "cell 1: node 7 is unreachable");
    cli.prints("members wait --cell 0", "cell 0: all voters are up");
}

/// Wipes node 4 while it replaces node 3, after the `steps`, and follows the advice.
fn wipe_replacement_after(steps: &[&str]) {
    let mut fleet = Fleet::start(3, 2);
    fleet.start_nodes(&[4]);
    let cli = fleet.cli(1);
    let replace = format!("members replace 3 {}", fleet.client(4));
    cli.ok(&format!("members add {}", fleet.client(4)));
    steps.iter().for_each(|step| drop(cli.ok(step)));
    fleet.wipe(4);
    fleet.start_nodes(&[4]);
    let health = cli.eventually("health", 1, "node 4 has an empty data directory").stdout;
    assert!(health.contains("`lockstep members remove 4`, and then rerun"), "{health}");
    assert!(!health.contains("change unfinished"), "{health}");
    assert!(!health.contains("members replace 4"), "{health}");
    assert_refused(&cli, &format!("members replace 4 {}", fleet.client(4)), "`lockstep members remove 4`");
    if steps.is_empty() {
        assert!(
            !await_stderr(fleet.process(4), "members remove 4 --endpoints").contains("members replace 4")
        );
        assert_refused(&cli, &replace, "`lockstep members remove 4`");
    }
    cli.ok("members remove 4");
    cli.ok(&replace);
    (0..2).for_each(|cell| fleet.assert_members(cell, &[1, 2, 4]));
}

#[test]
fn wiped_learner_is_removed_before_the_replacement_is_rerun() {
    wipe_replacement_after(&[]);
}

#[test]
fn rerun_after_a_wipe_covers_the_cells_that_the_old_node_has_left() {
    wipe_replacement_after(&["members promote 4 --cell 0", "members remove 3 --cell 0"]);
}
