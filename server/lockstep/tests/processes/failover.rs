//! Leader crashes and leadership transfers under load.

use std::thread;
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use rustix::process::Signal;

use crate::cli::{Cli, await_stderr, expect_exit, finish};
use crate::cluster::Cluster;
use crate::load::Load;
use crate::nodes::{STEADY, start_steady_cluster};
use crate::process::SINGLE_CELL;
use crate::{WAIT_TIMEOUT, env_number, wait_until};

const CELL: CellId = CellId(0);
/// Longer than an election, but shorter than the commands' timeout.
const OUTAGE: Duration = Duration::from_secs(4);
/// Maximum acceptable downtime when a leader crashes.
const GAP_MAX: Duration = Duration::from_secs(1);

#[test]
fn killed_leader_is_replaced_without_data_loss() {
    let rounds = env_number("LOCKSTEP_KILLS").unwrap_or(3);
    let mut cluster = Cluster::start(5);
    let load = Load::start(&cluster.endpoints(), "load");
    let mut gaps = Vec::new();
    for _ in 0..rounds {
        load.await_successes(100);
        let leader = cluster.leader(CELL);
        let start = Instant::now();
        cluster.kill(leader);
        load.await_successes(100);
        // Observe for long enough to detect a gap above the limit.
        let window = GAP_MAX + GAP_MAX / 4;
        thread::sleep((start + window).saturating_duration_since(Instant::now()));
        gaps.push(load.longest_gap(start, start + window));
        load.verify_kept();
        cluster.start_node(leader);
        cluster.await_caught_up(leader, CELL);
    }
    let kept = load.verify_kept();
    gaps.sort_unstable();
    let median = gaps[gaps.len() / 2];
    let worst = gaps[gaps.len() - 1];
    println!("{rounds} kills: the longest gap is {median:.0?} at p50, {worst:.0?} at worst");
    println!("  all of them: {gaps:.0?}; {} successes, {kept} kept", load.successes());
    assert!(kept > 0, "the load keeps some locks");
    assert!(worst < latency_limit(GAP_MAX), "gaps {gaps:?}");
    load.finish();
    cluster.assert_converged(CELL);
}

#[test]
fn member_relays_a_transfer_to_a_leader_whose_name_does_not_resolve() {
    let mut cluster = Cluster::format(3, SINGLE_CELL, STEADY);
    let cli = Cli::of(&cluster);
    let listed = format!("client = '{}'", cluster.nodes[0].client);
    for file in ["node-2.toml", "node-3.toml"] {
        assert!(cli.read(file).contains(&listed));
        // An empty label fails without a DNS query.
        cli.write(file, &cli.read(file).replace(&listed, "client = \"gone..invalid:1\""));
    }
    cluster.start_all();
    cli.eventually("transfer-leader --to 1", 0, "");
    let follower = cluster.nodes[1].client;
    cli.at(&[follower]).prints(&format!("transfer-leader --to {follower}"), "transferred from node 1 to");
    assert_ne!(cluster.leader(CELL), 0);
    await_stderr(cluster.process(0), "(relayed by node ");
}

#[test]
fn transfer_leader_fails_no_call() {
    let mut cluster = start_steady_cluster();
    let cli = Cli::of(&cluster);
    let load = Load::start(&cluster.endpoints(), "moved");
    let leader_id = |cluster: &Cluster| cluster.leader(CELL) + 1;
    for _ in 0..3 {
        load.await_successes(100);
        let from = leader_id(&cluster);
        let to = from % 3 + 1;
        let expected = format!("cell 0: leadership transferred from node {from} to node {to} (term ");
        cli.prints(&format!("transfer-leader --to {to}"), &expected);
        assert_eq!(leader_id(&cluster), to);
    }
    let from = leader_id(&cluster);
    let log = await_stderr(cluster.process(from - 1), "INFO stepped down as planned");
    assert!(!log.contains("WARN lost leadership"), "{log}");
    let cell = &cli.json("transfer-leader")["cells"][0];
    assert!(cell["from"] == from && cell["leader"] != from, "{cell}");

    // A frozen member stays connected but cannot become leader.
    let leader = leader_id(&cluster);
    let frozen = leader % 3 + 1;
    let to_frozen = format!("transfer-leader --to {frozen}");
    cluster.process(frozen - 1).freeze();
    cli.fails(&to_frozen, 70, &format!("node {frozen} "));
    // It must not delay leader discovery either.
    let timeout = latency_limit(Duration::from_secs(1)).as_secs();
    cli.prints(&format!("transfer-leader --to {leader} --timeout {timeout}s"), "is already the leader");
    load.await_successes(100);
    let row = format!("  node {frozen} ");
    wait_until("the frozen node is reported as unreachable", WAIT_TIMEOUT, || {
        let table = cli.run("members").stdout;
        table.lines().any(|line| line.starts_with(&row) && line.ends_with("  unreachable")).then_some(())
    });
    cli.fails(&to_frozen, 70, &format!("node {frozen} is unreachable from node {leader}; start it first"));
    cluster.process(frozen - 1).signal(Signal::CONT);
    cli.fails("transfer-leader --to 9", 70, "not a member of this cell");
    cli.fails("transfer-leader --cell 9", 2, "cell 9 does not exist");
    load.verify_kept();
    load.finish();
    cluster.assert_converged(CELL);
}

#[test]
fn admin_commands_wait_for_a_leader() {
    let mut cluster = start_steady_cluster();
    let leader = cluster.leader(CELL);
    let cli = Cli::of(&cluster).at(&[cluster.nodes[(leader + 1) % 3].client]);
    // Kill the leader last, so that the survivor cannot win an election in between.
    cluster.kill((leader + 2) % 3);
    cluster.kill(leader);
    let mut saving = cli.spawn("snapshot save backup --timeout 30s");
    let mut moving = cli.spawn("transfer-leader --timeout 30s");
    thread::sleep(OUTAGE);
    assert!(saving.is_running() && moving.is_running(), "one node of three has no leader");
    cluster.start_all();
    expect_exit(saving, 0, "");
    // The transfer may still fail, because the new leader may have no eligible target yet.
    let moved = finish(moving);
    assert!(!moved.contains("no leader found"), "{moved:?}");
}
