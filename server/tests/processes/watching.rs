//! Leader election and watches, through the CLI and the library.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use lockstep_client::{Change, Client, Error};
use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use serde_json::Value;

use crate::cluster::{Cluster, SEGMENT_MIB};
use crate::commands::{run_cli, spawn_cli};
use crate::load::client_config;
use crate::process::{Process, SINGLE_CELL, Signal, format};
use crate::{PROGRAM, WAIT_TIMEOUT, directory, wait_until};

const LEADER_LOCK: &str = "/ls/team/leader";

/// A long-running command and its output lines.
struct Running {
    process: Child,
    lines: Receiver<String>,
}

impl Running {
    fn start(endpoint: &str, arguments: &[&str]) -> Running {
        let mut command = Command::new(PROGRAM);
        command.args(arguments).args(["--endpoints", endpoint]).stdout(Stdio::piped());
        let mut process = command.spawn().expect("the program starts");
        let output = BufReader::new(process.stdout.take().expect("stdio is piped"));
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)).ok();
        });
        Running { process, lines }
    }

    #[track_caller]
    fn next(&self) -> String {
        self.lines.recv_timeout(WAIT_TIMEOUT).expect("another line")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn observers_agree_on_leader_sequence_across_node_failures() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    // Each observer starts with a different member as its only endpoint.
    let observers: Vec<Running> = endpoints
        .iter()
        .map(|it| Running::start(&it.to_string(), &["observe", LEADER_LOCK, "--json"]))
        .collect();
    assert!(observers.iter().all(|observer| observer.next() == "null"), "no leader yet");
    let elect = |address: &str| {
        let wait = ["elect", LEADER_LOCK, "--value", address, "--ttl", "1s", "--", "sleep", "600"];
        spawn_cli(&endpoints, &wait)
    };
    let mut fences = BTreeSet::new();
    let mut first = elect("10.0.0.1:80");
    let mut expect = |address: &str| {
        let seen: Vec<Value> = observers
            .iter()
            .map(|observer| {
                loop {
                    // The lock may be free briefly between two leaders.
                    match observer.next().as_str() {
                        "null" => {}
                        leader => break serde_json::from_str(leader).expect("JSON"),
                    }
                }
            })
            .collect();
        assert!(seen.iter().all(|leader| *leader == seen[0] && leader["value"] == address), "{seen:?}");
        let fence: u64 = seen[0]["fence"].as_str().and_then(|fence| fence.parse().ok()).expect("a number");
        assert!(fences.last().is_none_or(|last| *last < fence), "{fence} after {fences:?}");
        fences.insert(fence);
    };
    expect("10.0.0.1:80");
    let _second = elect("10.0.0.2:80");
    first.kill();
    expect("10.0.0.2:80");
    let leader_index = cluster.leader(CellId(0));
    cluster.kill(leader_index);
    let _third = elect("10.0.0.3:80");
    drop(_second);
    expect("10.0.0.3:80");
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
    let endpoints = cluster.endpoints();
    let elect = |script| spawn_cli(&endpoints, &["elect", LEADER_LOCK, "--again", "--", "sh", "-c", script]);
    let line = |process: &Process, at| {
        wait_until("a line", WAIT_TIMEOUT, || process.stdout().lines().nth(at).map(str::to_owned))
    };
    let revoke =
        |token: &str| assert_eq!(run_cli(&endpoints, &["revoke", LEADER_LOCK, token, "--force"]).0, Some(0));
    let code = |mut process: Process| process.wait(WAIT_TIMEOUT).expect("the process exits").code();
    assert_eq!(code(elect("exit 76")), Some(76));

    let draining = elect("trap 'echo draining' TERM; echo $LOCKSTEP_TOKEN; while :; do sleep 0.05; done");
    revoke(&line(&draining, 0));
    let second_term = line(&draining, 1);
    draining.signal(Signal::TERM);
    assert_eq!(line(&draining, 2), "draining");
    revoke(&second_term);
    assert_eq!(code(draining), Some(76));

    let between = elect("echo $LOCKSTEP_TOKEN; exec sleep 600");
    revoke(&line(&between, 0));
    wait_until("it pauses", WAIT_TIMEOUT, || between.stderr().contains("campaigning for").then_some(()));
    between.signal(Signal::TERM);
    assert_eq!(code(between), Some(143));
}

/// No changes occur, so the command cannot rely on a failed write to notice.
#[test]
fn watch_exits_silently_when_stdout_closes() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.endpoints()[0].to_string();
    for subcommand in ["observe", "watch"] {
        let mut command = Command::new(PROGRAM);
        command
            .args([subcommand, LEADER_LOCK, "--endpoints", &endpoint])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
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
    let endpoints = cluster.endpoints();
    let holder = spawn_cli(&endpoints, &["lock", LEADER_LOCK, "--ttl", "60s", "--", "sleep", "600"]);
    wait_until("a leader is elected", WAIT_TIMEOUT, || {
        run_cli(&endpoints, &["get", LEADER_LOCK]).1.contains("is held").then_some(())
    });
    let waiting = [
        ("watching", spawn_cli(&endpoints, &["observe", LEADER_LOCK])),
        ("watching", spawn_cli(&endpoints, &["watch", "/ls/team/"])),
        ("waiting for", spawn_cli(&endpoints, &["elect", LEADER_LOCK, "--ttl", "60s", "--", "true"])),
    ];
    let stdout = wait_until("the watchers know who leads", WAIT_TIMEOUT, || {
        let stdout: Vec<String> = waiting.iter().map(|(_, process)| process.stdout()).collect();
        (stdout[0].contains("leader: ") && stdout[1].contains("is held")).then_some(stdout)
    });
    wait_until("the candidate is queued", WAIT_TIMEOUT, || {
        run_cli(&endpoints, &["get", LEADER_LOCK]).1.contains("  waiter ").then_some(())
    });
    // The remaining node accepts connections but cannot become leader.
    cluster.kill(0);
    cluster.kill(1);
    for (activity, process) in &waiting {
        let warnings = wait_until("the outage is reported", WAIT_TIMEOUT, || {
            let stderr = process.stderr();
            stderr.contains("no contact with the cluster since 20").then_some(stderr)
        });
        assert!(warnings.contains(&format!("Z; still {activity} /ls/team/")), "{warnings}");
        assert!(!warnings.contains("is reachable again"), "{warnings}");
    }
    cluster.start_all();
    for (_, process) in &waiting {
        wait_until("the recovery is reported", WAIT_TIMEOUT, || {
            process.stderr().contains("is reachable again").then_some(())
        });
    }
    assert_eq!(waiting.iter().map(|(_, process)| process.stdout()).collect::<Vec<_>>(), stdout);
    drop(holder);
}

#[test]
fn watcher_sees_each_change_once_across_restarts() {
    const PAIRS: usize = 60;
    let mut cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = runtime.block_on(Client::connect(client_config(&cluster.endpoints()))).expect("a client");
    let mut watch = client.watch_prefix("/ls/team");
    let first = runtime.block_on(watch.next()).expect("the state");
    assert!(first.is_initial_state && first.changes.is_empty(), "{first:?}");
    let watching = runtime.spawn(async move {
        let mut seen = Vec::new();
        while seen.len() < 2 * PAIRS + 3 {
            let batch = tokio::time::timeout(Duration::from_secs(30), watch.next()).await;
            let batch = batch.expect("a batch arrives in time").expect("the watch continues");
            assert!(!batch.is_initial_state, "nothing was missed");
            seen.extend(batch.changes);
        }
        seen
    });
    let mut tokens = Vec::new();
    // Setting the value is reported like any other change.
    let leadership = runtime.block_on(client.lock(LEADER_LOCK).value("one").acquire()).expect("the lock");
    let mut holder = client.observe(LEADER_LOCK);
    let mut next =
        || runtime.block_on(holder.next()).expect("the watch continues").expect("a leader is elected").value;
    assert_eq!(next(), b"one");
    runtime.block_on(leadership.set_value("two")).expect("the lock is held");
    assert_eq!(next(), b"two");
    tokens.push(leadership.fence().expect("the lock is held").0);
    tokens.push(0);
    runtime.block_on(leadership.release()).expect("release failed");
    for pair in 0..PAIRS {
        if pair % 20 == 10 {
            cluster.kill(pair / 20);
            cluster.start_node(pair / 20);
        }
        let name = format!("/ls/team/{}", pair % 7);
        let guard = runtime.block_on(client.lock(name).acquire()).expect("the lock");
        tokens.push(guard.fence().expect("the lock is held").0);
        runtime.block_on(guard.release()).expect("release failed");
    }
    let seen = runtime.block_on(watching).expect("the watcher does not panic");
    let observed: Vec<u64> = seen
        .iter()
        .map(|change| match change {
            Change::Held(holding) => holding.token.0,
            Change::Ended { token, .. } => token.0,
        })
        .collect();
    // The leader lock has three changes: grant, value change and release.
    let pairs = tokens[2..].iter().flat_map(|token| [*token, *token]);
    let expected: Vec<u64> = [tokens[0]; 3].into_iter().chain(pairs).collect();
    assert_eq!(observed, expected);
}

#[tokio::test]
async fn replaced_cluster_fails_pending_and_new_operations() {
    let directory = crate::directory();
    let options = ["--replicas", "1", "--cells", "1"];
    let (mut old, endpoints) = crate::support::dev::start_dev(&directory.path().join("old"), &options);
    let client = Client::connect(client_config(&endpoints)).await.expect("a client");
    let guard = client.lock(LEADER_LOCK).acquire().await.expect("the lock is free");
    let mut watch = client.watch(LEADER_LOCK);
    watch.next().await.expect("the initial state");
    let standby = client.lock(LEADER_LOCK).lead(async |_| Ok::<_, Error>(()));
    let (data, listen) = (directory.path().join("new").display().to_string(), endpoints[0].to_string());
    let replace = async {
        while client.get(LEADER_LOCK).await.expect("the lock").waiters_total == 0 {}
        old.kill();
        wait_until("the port is free", WAIT_TIMEOUT, || std::net::TcpListener::bind(&listen).ok());
        Process::start(["dev", "--data", &data, "--listen", &listen].into_iter().chain(options))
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
    let endpoints = cluster.endpoints();
    cluster.leader(CellId(0));
    let script = "echo $LOCKSTEP_TOKEN; exec sleep 600";
    let mut elect = spawn_cli(&endpoints[..1], &["elect", LEADER_LOCK, "--again", "--", "sh", "-c", script]);
    let token = |term| {
        wait_until("a term starts", WAIT_TIMEOUT, || elect.stdout().lines().nth(term).map(str::to_owned))
    };
    let first = token(0);
    cluster.kill(0);
    let (code, _, stderr) = run_cli(&endpoints[1..], &["revoke", LEADER_LOCK, &first, "--force"]);
    assert_eq!(code, Some(0), "{stderr}");
    token(1);

    let addresses: Vec<_> = cluster.nodes.iter().map(|node| (node.client, node.peer)).collect();
    drop(cluster);
    let mut reformatted = Cluster::format_at(directory(), &addresses, SINGLE_CELL, SEGMENT_MIB, "");
    reformatted.start_all();
    let code = elect.wait(WAIT_TIMEOUT).and_then(|status| status.code());
    assert_eq!((code, elect.stdout().lines().count()), (Some(70), 2), "{}", elect.stderr());
}

#[test]
fn reformat_under_the_same_id_ends_elections_and_watches() {
    let mut cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    for _ in 0..10 {
        assert_eq!(run_cli(&endpoints, &["lock", LEADER_LOCK, "--", "true"]).0, Some(0));
    }
    let elect = ["elect", LEADER_LOCK, "--again", "--", "sh", "-c", "echo held; exec sleep 600"];
    let mut commands = [&elect[..], &["observe", LEADER_LOCK], &["watch", LEADER_LOCK]]
        .map(|args| spawn_cli(&endpoints, args));
    for (command, text) in commands.iter().zip(["held", "fence", "is held"]) {
        wait_until("the first term is seen", WAIT_TIMEOUT, || command.stdout().contains(text).then_some(()));
    }
    cluster.kill(0);
    std::fs::remove_dir_all(&cluster.nodes[0].data).expect("remove directory");
    format(&cluster.nodes[0].data, 1, Some(&cluster.id), SINGLE_CELL, SEGMENT_MIB);
    cluster.start_all();
    for command in &mut commands {
        let code = command.wait(WAIT_TIMEOUT).and_then(|status| status.code());
        assert!(code == Some(70) && command.stderr().contains("went back"), "{code:?}: {}", command.stderr());
    }
    assert_eq!(commands[0].stdout(), "held\n");
}
