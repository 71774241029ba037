//! Leaders, and those who watch them, with the commands that people have.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use lockstep_client::{Change, Client};
use lockstep_wire::CellId;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::commands::{command, done};
use crate::load::client_config;
use crate::process::{Process, Signal};
use crate::{PATIENCE, PROGRAM, until};

const OFFICE: &str = "/ls/team/leader";

/// A command that goes on and on, and the lines that it writes.
struct Running {
    process: Child,
    lines: Receiver<String>,
}

impl Running {
    fn start(endpoint: &str, arguments: &[&str]) -> Running {
        let mut command = Command::new(PROGRAM);
        command.args(arguments).args(["--endpoints", endpoint]).stdout(Stdio::piped());
        let mut process = command.spawn().expect("the program starts");
        let output = BufReader::new(process.stdout.take().expect("it is piped"));
        let (said, lines) = channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| said.send(line)).ok();
        });
        Running { process, lines }
    }

    #[track_caller]
    fn next(&self) -> String {
        self.lines.recv_timeout(PATIENCE).expect("another line")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn everybody_sees_the_same_leaders_in_the_same_order_also_when_nodes_die() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    // Each of them asks one member alone at first.
    let observers: Vec<Running> =
        endpoints.iter().map(|it| Running::start(&it.to_string(), &["observe", OFFICE, "--json"])).collect();
    assert!(observers.iter().all(|observer| observer.next() == "null"), "nobody leads");
    let elect = |address: &str| {
        let wait = ["elect", OFFICE, "--show", address, "--ttl", "1s", "--", "sleep", "600"];
        command(&endpoints, &wait)
    };
    let mut fences = BTreeSet::new();
    let mut first = elect("10.0.0.1:80");
    let mut expect = |address: &str| {
        let seen: Vec<Value> = observers
            .iter()
            .map(|observer| {
                loop {
                    // A moment without anybody may lie between two leaders.
                    match observer.next().as_str() {
                        "null" => {}
                        leader => break serde_json::from_str(leader).expect("JSON"),
                    }
                }
            })
            .collect();
        assert!(seen.iter().all(|leader| *leader == seen[0] && leader["data"] == address), "{seen:?}");
        let fence: u64 = seen[0]["fence"].as_str().and_then(|fence| fence.parse().ok()).expect("a number");
        assert!(fences.last().is_none_or(|last| *last < fence), "{fence} after {fences:?}");
        fences.insert(fence);
    };
    expect("10.0.0.1:80");
    let _second = elect("10.0.0.2:80");
    first.kill();
    expect("10.0.0.2:80");
    let leading = cluster.leader(CellId(0));
    cluster.kill(leading);
    let _third = elect("10.0.0.3:80");
    drop(_second);
    expect("10.0.0.3:80");
}

#[tokio::test]
async fn a_watch_begins_although_the_only_configured_member_is_gone() {
    let mut cluster = Cluster::start(3);
    let client = Client::connect(client_config(&cluster.endpoints()[..1])).await.expect("a client");
    cluster.kill(0);
    assert_eq!(tokio::time::timeout(PATIENCE, client.holder(OFFICE).next()).await, Ok(Ok(None)));
}

#[test]
fn a_candidate_stands_again_after_a_loss_but_not_when_it_was_told_to_end_or_its_command_has_ended() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let elect = |script| command(&endpoints, &["elect", OFFICE, "--again", "--", "sh", "-c", script]);
    let line = |of: &Process, at| until("a line", PATIENCE, || of.said().lines().nth(at).map(str::to_owned));
    let revoke = |token: &str| assert_eq!(done(&endpoints, &["revoke", OFFICE, token, "--force"]).0, Some(0));
    let code = |mut of: Process| of.wait(PATIENCE).expect("it ends").code();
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
    until("it pauses", PATIENCE, || between.complained().contains("standing for election").then_some(()));
    between.signal(Signal::TERM);
    assert_eq!(code(between), Some(143));
}

/// Nothing changes any more, so that no write would tell it.
#[test]
fn who_watches_for_a_reader_that_is_gone_ends_soon_and_says_nothing() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.endpoints()[0].to_string();
    for what in ["observe", "watch"] {
        let mut command = Command::new(PROGRAM);
        command.args([what, OFFICE, "--endpoints", &endpoint]).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = command.spawn().expect("the program starts");
        let mut line = String::new();
        let mut output = BufReader::new(process.stdout.take().expect("it is piped"));
        output.read_line(&mut line).expect("it says something");
        drop(output);
        let ended = until("it ends", Duration::from_secs(5), || process.try_wait().expect("it is ours"));
        let mut complained = String::new();
        process.stderr.take().expect("it is piped").read_to_string(&mut complained).expect("text");
        assert_eq!((ended.code(), complained.as_str()), (Some(0), ""), "{what} after {line:?}");
    }
}

#[test]
fn who_waits_is_told_of_an_outage_and_of_its_end_and_data_stays_pure() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let holder = command(&endpoints, &["lock", OFFICE, "--ttl", "60s", "--", "sleep", "600"]);
    until("somebody leads", PATIENCE, || {
        done(&endpoints, &["get", OFFICE]).1.contains("is held").then_some(())
    });
    let waiting = [
        ("watching", command(&endpoints, &["observe", OFFICE])),
        ("watching", command(&endpoints, &["watch", "/ls/team/"])),
        ("waiting for", command(&endpoints, &["elect", OFFICE, "--ttl", "60s", "--", "true"])),
    ];
    let said = until("the watchers know who leads", PATIENCE, || {
        let said: Vec<String> = waiting.iter().map(|(_, process)| process.said()).collect();
        (said[0].contains("leads") && said[1].contains("is held")).then_some(said)
    });
    until("the candidate stands in line", PATIENCE, || {
        done(&endpoints, &["get", OFFICE]).1.contains("waiting").then_some(())
    });
    // One that is left cannot lead, and lets everybody in.
    cluster.kill(0);
    cluster.kill(1);
    for (doing, process) in &waiting {
        let told = until("it tells of the outage", PATIENCE, || {
            let complained = process.complained();
            complained.contains("nothing was heard from the cluster since 20").then_some(complained)
        });
        assert!(told.contains(&format!("Z; still {doing} /ls/team/")), "{told}");
        assert!(!told.contains("answers again"), "{told}");
    }
    cluster.start_all();
    for (_, process) in &waiting {
        until("it tells of the end", PATIENCE, || {
            process.complained().contains("answers again").then_some(())
        });
    }
    assert_eq!(waiting.iter().map(|(_, process)| process.said()).collect::<Vec<_>>(), said);
    drop(holder);
}

#[test]
fn a_watcher_has_everything_once_whichever_members_come_and_go() {
    const PAIRS: usize = 60;
    let mut cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = runtime.block_on(Client::connect(client_config(&cluster.endpoints()))).expect("a client");
    let mut watch = client.watch_below("/ls/team");
    let first = runtime.block_on(watch.next()).expect("the state");
    assert!(first.is_state && first.changes.is_empty(), "{first:?}");
    let watching = runtime.spawn(async move {
        let mut seen = Vec::new();
        while seen.len() < 2 * PAIRS + 3 {
            let batch = tokio::time::timeout(Duration::from_secs(30), watch.next()).await;
            let batch = batch.expect("something happens").expect("it is told");
            assert!(!batch.is_state, "nothing was missed");
            seen.extend(batch.changes);
        }
        seen
    });
    let mut tokens = Vec::new();
    // What a leader proclaims is a change like any other.
    let office = runtime.block_on(client.lock(OFFICE).show("one").acquire()).expect("the lock");
    let mut holder = client.holder(OFFICE);
    let mut next = || runtime.block_on(holder.next()).expect("it is told").expect("somebody leads").data;
    assert_eq!(next(), b"one");
    runtime.block_on(office.show("two")).expect("it is held");
    assert_eq!(next(), b"two");
    tokens.push(office.fence().expect("it is held").0);
    tokens.push(0);
    runtime.block_on(office.release()).expect("it is given back");
    for pair in 0..PAIRS {
        if pair % 20 == 10 {
            cluster.kill(pair / 20);
            cluster.start_node(pair / 20);
        }
        let name = format!("/ls/team/{}", pair % 7);
        let guard = runtime.block_on(client.lock(name).acquire()).expect("the lock");
        tokens.push(guard.fence().expect("it is held").0);
        runtime.block_on(guard.release()).expect("it is given back");
    }
    let seen = runtime.block_on(watching).expect("the watcher does not panic");
    let told: Vec<u64> = seen
        .iter()
        .map(|change| match change {
            Change::Held(holding) => holding.token.0,
            Change::Ended { token, .. } => token.0,
        })
        .collect();
    // The office was held, proclaimed something else, and ended.
    let pairs = tokens[2..].iter().flat_map(|token| [*token, *token]);
    let expected: Vec<u64> = [tokens[0]; 3].into_iter().chain(pairs).collect();
    assert_eq!(told, expected);
}
