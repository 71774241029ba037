//! Leader election and watches, through the CLI and the library.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;
use std::time::Duration;

use lockstep_client::{Client, Error};
use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use serde_json::Value;

use crate::cli::{Cli, await_stderr, await_stdout, expect_exit, number};
use crate::cluster::{Cluster, SEGMENT_MIB};
use crate::load::client_config;
use crate::nodes::reformat;
use crate::process::{Process, SINGLE_CELL, Signal};
use crate::{PROGRAM, WAIT_TIMEOUT, directory, short_ttl_s, wait_until};

const LEADER_LOCK: &str = "/ls/team/leader";
const PRINT_TOKEN: &str = "echo $LOCKSTEP_TOKEN; exec sleep 600";

/// Waits for a line of stdout.
#[track_caller]
fn line(process: &Process, at: usize) -> String {
    wait_until("a line", WAIT_TIMEOUT, || process.stdout().lines().nth(at).map(str::to_owned))
}

fn elect_again(cli: &Cli, script: &str) -> Process {
    cli.spawn(&format!("elect {LEADER_LOCK} --again -- sh -c {script}"))
}

#[track_caller]
fn revoke(cli: &Cli, token: &str) {
    cli.ok(&format!("revoke {LEADER_LOCK} {token} --force"));
}

/// Stops the cluster, and starts one with another id at the same addresses.
fn replace_cluster(old: Cluster) -> Cluster {
    let addresses: Vec<_> = old.nodes.iter().map(|node| (node.client, node.peer)).collect();
    drop(old);
    let mut new = Cluster::format_at(directory(), &addresses, SINGLE_CELL, SEGMENT_MIB, "");
    new.start_all();
    new
}

#[test]
fn observers_agree_on_leader_sequence_across_node_failures() {
    let mut cluster = Cluster::start(3);
    let cli = Cli::of(&cluster);
    // Each observer starts with a different member as its only endpoint.
    let observers =
        [0, 1, 2].map(|at| cli.at(&[cluster.nodes[at].client]).spawn("observe /ls/team/leader --json"));
    assert!(observers.iter().all(|observer| line(observer, 0) == "null"), "no leader yet");
    let ttl_s = short_ttl_s(1);
    let elect =
        |value| cli.spawn(&format!("elect {LEADER_LOCK} --value {value} --ttl {ttl_s}s -- sleep 600"));
    let await_leader = |value| observers.each_ref().map(|observer| await_stdout(observer, value));
    let first = elect("first");
    await_leader("first");
    let second = elect("second");
    drop(first);
    await_leader("second");
    cluster.kill(cluster.leader(CellId(0)));
    let _third = elect("third");
    drop(second);
    let seen = await_leader("third").map(|stdout| {
        // The lock may be free briefly between two leaders.
        let leaders = stdout.lines().filter(|line| *line != "null");
        leaders.map(|line| serde_json::from_str(line).expect(line)).collect::<Vec<Value>>()
    });
    assert!(seen.iter().all(|leaders| leaders.len() == 3 && *leaders == seen[0]), "{seen:?}");
    assert!(seen[0].is_sorted_by(|one, next| number(&one["fence"]) < number(&next["fence"])), "{seen:?}");
}

#[tokio::test]
async fn watch_starts_after_only_configured_member_dies() {
    let mut cluster = Cluster::start(3);
    let client = Client::connect(client_config(&cluster.endpoints()[..1])).await.expect("a client");
    cluster.kill(0);
    assert_eq!(tokio::time::timeout(WAIT_TIMEOUT, client.observe(LEADER_LOCK).next()).await, Ok(Ok(None)));
}

#[test]
fn elect_again_retries_only_after_loss() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    expect_exit(elect_again(&cli, "exit 76"), 76, "");

    let stopping =
        elect_again(&cli, "trap 'echo stopping' TERM; echo $LOCKSTEP_TOKEN; while :; do sleep 0.05; done");
    revoke(&cli, &line(&stopping, 0));
    let second_term = line(&stopping, 1);
    stopping.signal(Signal::TERM);
    assert_eq!(line(&stopping, 2), "stopping");
    revoke(&cli, &second_term);
    expect_exit(stopping, 76, "");

    let between = elect_again(&cli, PRINT_TOKEN);
    revoke(&cli, &line(&between, 0));
    await_stderr(&between, "campaigning for");
    between.signal(Signal::TERM);
    expect_exit(between, 143, "");
}

/// No changes occur, so the command cannot rely on a failed write to notice.
#[test]
fn watch_exits_silently_when_stdout_closes() {
    let cluster = Cluster::start(1);
    for subcommand in ["observe", "watch"] {
        let mut command = Cli::of(&cluster).command(PROGRAM);
        command.args([subcommand, LEADER_LOCK]).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = command.spawn().expect("the program starts");
        let mut line = String::new();
        let mut output = BufReader::new(process.stdout.take().expect("stdio is piped"));
        output.read_line(&mut line).expect("read first line");
        drop(output);
        let ended = wait_until("the process exits", latency_limit(Duration::from_secs(5)), || {
            process.try_wait().expect("it is ours")
        });
        let mut stderr = String::new();
        process.stderr.take().expect("stdio is piped").read_to_string(&mut stderr).expect("text");
        assert_eq!((ended.code(), stderr.as_str()), (Some(0), ""), "{subcommand} after {line:?}");
    }
}

#[test]
fn outage_and_recovery_are_reported_on_stderr_only() {
    let mut cluster = Cluster::start(3);
    let cli = Cli::of(&cluster);
    let _holder = cli.spawn("lock /ls/team/leader --ttl 60s -- sleep 600");
    cli.await_count(LEADER_LOCK, "holders_total", 1);
    let waiting = [
        ("watching", cli.spawn("observe /ls/team/leader")),
        ("watching", cli.spawn("watch /ls/team/")),
        ("waiting for", cli.spawn("elect /ls/team/leader --ttl 60s -- true")),
    ];
    await_stdout(&waiting[0].1, "leader: ");
    await_stdout(&waiting[1].1, "is held");
    cli.await_count(LEADER_LOCK, "waiters_total", 1);
    let stdout = || waiting.each_ref().map(|(_, process)| process.stdout());
    let before = stdout();
    // The remaining node accepts connections but cannot become leader.
    cluster.kill(0);
    cluster.kill(1);
    for (activity, process) in &waiting {
        let warnings = await_stderr(process, "no contact with the cluster since 20");
        assert!(warnings.contains(&format!("Z; still {activity} /ls/team/")), "{warnings}");
        assert!(!warnings.contains("is reachable again"), "{warnings}");
    }
    cluster.start_all();
    for (_, process) in &waiting {
        await_stderr(process, "is reachable again");
    }
    assert_eq!(stdout(), before);
}

#[tokio::test]
async fn replaced_cluster_fails_pending_and_new_operations() {
    let old = Cluster::start(1);
    let client = Client::connect(client_config(&old.endpoints())).await.expect("a client");
    let guard = client.lock(LEADER_LOCK).acquire().await.expect("the lock is free");
    let mut watch = client.watch(LEADER_LOCK);
    watch.next().await.expect("the initial state");
    let standby = client.lock(LEADER_LOCK).lead(async |_| Ok::<_, Error>(()));
    let replace = async {
        while client.get(LEADER_LOCK).await.expect("the lock").waiters_total == 0 {}
        replace_cluster(old)
    };
    let results = tokio::time::timeout(WAIT_TIMEOUT, async {
        let (led, watched, _new) = tokio::join!(standby, watch.next(), replace);
        guard.lost().await;
        [
            led,
            watched.map(drop),
            client.get(LEADER_LOCK).await.map(drop),
            client.lock(LEADER_LOCK).acquire().await.map(drop),
            client.observe(LEADER_LOCK).next().await.map(drop),
        ]
    });
    for result in results.await.expect("no operation hangs") {
        assert!(matches!(result, Err(Error::ClusterChanged { .. })), "{result:?}");
    }
}

#[test]
fn elect_again_remembers_the_members_and_the_cluster() {
    let mut cluster = Cluster::start(3);
    let directory = directory();
    let cli = Cli::new(directory.path());
    let endpoints = cluster.endpoints();
    let elect = elect_again(&cli.at(&endpoints[..1]), PRINT_TOKEN);
    let first = line(&elect, 0);
    cluster.kill(0);
    revoke(&cli.at(&endpoints[1..]), &first);
    line(&elect, 1);
    let _new = replace_cluster(cluster);
    assert_eq!(expect_exit(elect, 70, "").stdout.lines().count(), 2);
}

#[test]
fn reformat_under_the_same_id_ends_elections_and_watches() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    for _ in 0..10 {
        cli.ok("lock /ls/team/leader -- true");
    }
    let elect = elect_again(&cli, "echo held; exec sleep 600");
    let commands = [elect, cli.spawn("observe /ls/team/leader"), cli.spawn("watch /ls/team/leader")];
    for (command, text) in commands.iter().zip(["held", "fence", "is held"]) {
        await_stdout(command, text);
    }
    cluster.kill(0);
    reformat(&cluster, 0, SINGLE_CELL);
    cluster.start_all();
    let [elect, ..] = commands.map(|command| expect_exit(command, 70, "went back"));
    assert_eq!(elect.stdout, "held\n");
}
