//! Leader crashes and leadership transfers under load.

use std::thread;
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::load::Load;
use crate::members::members;
use crate::process::run;
use crate::{WAIT_TIMEOUT, directory, env_number, wait_until};

const CELL: CellId = CellId(0);
/// Longer than an election, but shorter than the commands' timeout.
const OUTAGE: Duration = Duration::from_secs(4);
/// Maximum acceptable downtime when a leader crashes or shuts down.
const GAP_MAX: Duration = Duration::from_secs(1);

#[test]
fn killed_leader_is_replaced_quickly_without_data_loss() {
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
    let (median, worst) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
    println!("{rounds} kills: the longest gap is {median:.0?} at p50, {worst:.0?} at worst");
    println!("  all of them: {gaps:.0?}; {} successes, {kept} kept", load.successes());
    assert!(kept > 0, "the load keeps some locks");
    assert!(worst < latency_limit(GAP_MAX), "gaps {gaps:?}");
    load.finish();
    cluster.assert_converged(CELL);
}

/// Restarts every node gracefully, leader first, as in an upgrade.
#[test]
fn rolling_restart_fails_no_call_and_loses_no_session() {
    let mut cluster = Cluster::start(5);
    let load = Load::start(&cluster.endpoints(), "rolling");
    let first = cluster.leader(CELL);
    for at in (0..5).map(|number| (first + number) % 5) {
        load.await_successes(100);
        let start = Instant::now();
        cluster.process(at).signal(Signal::TERM);
        let (status, stderr) = cluster.wait(at, latency_limit(Duration::from_secs(5)));
        assert!(status.success(), "graceful shutdown exited with {status}: {stderr}");
        load.await_successes(100);
        let gap = load.longest_gap(start, Instant::now());
        assert!(gap < latency_limit(GAP_MAX), "no grants for {gap:?}");
        cluster.start_node(at);
        cluster.await_caught_up(at, CELL);
    }
    let kept = load.verify_kept();
    assert!(kept > 0, "the load keeps some locks");
    load.finish();
    cluster.assert_converged(CELL);
}

/// `lockstep transfer-leader`: exit code, stdout, stderr.
fn transfer(cluster: &Cluster, extra_args: &[&str]) -> (Option<i32>, String, String) {
    let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    let (status, stdout, stderr) =
        run(["transfer-leader", "--endpoints", &endpoints.join(",")].iter().chain(extra_args));
    (status.code(), stdout, stderr)
}

#[test]
fn member_relays_a_transfer_to_a_leader_whose_name_does_not_resolve() {
    let mut cluster = Cluster::format(3, crate::process::SINGLE_CELL, "");
    let listed = format!("client = \"{}\"", cluster.nodes[0].client);
    for node in &cluster.nodes[1..] {
        let config = std::fs::read_to_string(&node.config).unwrap();
        assert!(config.contains(&listed), "{config}");
        // An empty label fails without a DNS query.
        std::fs::write(&node.config, config.replace(&listed, "client = \"gone..invalid:1\"")).unwrap();
    }
    cluster.start_all();
    wait_until("node 1 leads", WAIT_TIMEOUT, || {
        (transfer(&cluster, &["--to", "1"]).0 == Some(0)).then_some(())
    });
    let follower = cluster.nodes[1].client.to_string();
    let (status, stdout, stderr) = run(["transfer-leader", "--to", &follower, "--endpoints", &follower]);
    assert!(status.success() && stdout.contains("transferred from node 1 to"), "{stdout}{stderr}");
    assert_ne!(cluster.leader(CELL), 0);
    crate::support::tls::await_log(&mut cluster, 0, "(relayed by node ");
}

#[test]
fn transfer_leader_fails_no_call() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "moved");
    for _ in 0..4 {
        load.await_successes(100);
        let (from, to) = (cluster.leader(CELL), (cluster.leader(CELL) + 1) % 3);
        let (code, stdout, stderr) = transfer(&cluster, &["--to", &(to + 1).to_string()]);
        assert_eq!(code, Some(0), "{stdout}{stderr}");
        let expected =
            format!("cell 0: leadership transferred from node {} to node {} (term ", from + 1, to + 1);
        assert!(stdout.starts_with(&expected), "{stdout}");
        assert_eq!(cluster.leader(CELL), to);
    }
    let from = cluster.leader(CELL);
    let stdout = cluster.process(from).stderr();
    assert!(
        stdout.contains("INFO stepped down as planned") && !stdout.contains("WARN lost leadership"),
        "{stdout}"
    );
    let (code, stdout, _) = transfer(&cluster, &["--to", &(from + 1).to_string()]);
    assert_eq!((code, stdout.contains("is already the leader")), (Some(0), true), "{stdout}");
    let (code, stdout, stderr) = transfer(&cluster, &["--json"]);
    assert_eq!(code, Some(0), "{stderr}");
    let json: serde_json::Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!(json["cells"][0]["from"], from + 1);
    assert_ne!(json["cells"][0]["leader"], json["cells"][0]["from"]);

    // A frozen member stays connected but cannot become leader.
    let leader_index = cluster.leader(CELL);
    let frozen = (leader_index + 1) % 3;
    cluster.process(frozen).freeze();
    let (code, _, stderr) = transfer(&cluster, &["--to", &(frozen + 1).to_string()]);
    assert_eq!(code, Some(70), "{stderr}");
    assert!(stderr.contains(&format!("node {} ", frozen + 1)), "{stderr}");
    // It must not delay leader discovery either.
    let timeout = format!("{}s", latency_limit(Duration::from_secs(1)).as_secs());
    let (code, stdout, stderr) =
        transfer(&cluster, &["--to", &(leader_index + 1).to_string(), "--timeout", &timeout]);
    assert_eq!((code, stdout.contains("is already the leader")), (Some(0), true), "{stdout}{stderr}");
    load.await_successes(100);
    let row = format!("  node {} ", frozen + 1);
    wait_until("the frozen node is reported as unreachable", WAIT_TIMEOUT, || {
        let (_, out, _) = members(&cluster, &[]);
        out.lines().any(|line| line.starts_with(&row) && line.ends_with("  unreachable")).then_some(())
    });
    let (code, _, stderr) = transfer(&cluster, &["--to", &(frozen + 1).to_string()]);
    let expected =
        format!("node {} is unreachable from node {}; start it first", frozen + 1, leader_index + 1);
    assert_eq!((code, stderr.contains(&expected)), (Some(70), true), "{stderr}");
    cluster.process(frozen).signal(Signal::CONT);
    let (code, _, stderr) = transfer(&cluster, &["--to", "9"]);
    assert_eq!((code, stderr.contains("not a member of this cell")), (Some(70), true), "{stderr}");
    let (code, _, stderr) = transfer(&cluster, &["--cell", "9"]);
    assert_eq!((code, stderr.contains("cell 9 does not exist")), (Some(2), true), "{stderr}");
    load.verify_kept();
    load.finish();
    cluster.assert_converged(CELL);
}

#[test]
fn admin_commands_wait_for_a_leader() {
    let mut cluster = Cluster::start(3);
    let leader_index = cluster.leader(CELL);
    // Kill the leader last, so that the survivor cannot win an election in between.
    let (survivor, killed) = ((leader_index + 1) % 3, [(leader_index + 2) % 3, leader_index]);
    for at in killed {
        cluster.kill(at);
    }
    let directory = directory();
    let backup = directory.path().join("backup");
    let endpoints = cluster.endpoints()[survivor].to_string();
    let spawn_cli = |command: &[&str]| {
        let command: Vec<String> = command
            .iter()
            .chain(&["--timeout", "30s", "--endpoints", &endpoints])
            .map(ToString::to_string)
            .collect();
        thread::spawn(move || run(&command))
    };
    let saving = spawn_cli(&["snapshot", "save", backup.to_str().expect("path is UTF-8")]);
    let moving = spawn_cli(&["transfer-leader"]);
    thread::sleep(OUTAGE);
    assert!(!saving.is_finished() && !moving.is_finished(), "one node of three has no leader");
    for at in killed {
        cluster.start_node(at);
    }
    let (status, stdout, stderr) = saving.join().expect("join thread");
    assert_eq!(status.code(), Some(0), "{stdout}{stderr}");
    // The transfer may still fail, because the new leader may have no eligible target yet.
    let (_, stdout, stderr) = moving.join().expect("join thread");
    assert!(!stderr.contains("no leader found"), "{stdout}{stderr}");
}
