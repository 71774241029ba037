//! `docs/examples/lockstep.py` against a real cluster: what docs/PROTOCOL.md says is enough to write a client from.
//!
//! Python is looked for in LOCKSTEP_PYTHON, or as `python3`. Deliberately absent from `cargo test`, which needs nothing but Rust and
//! gcc; `.ci/run` runs this.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_wire::CellId;

#[path = "support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "other targets show what nobody needs")]
mod support;

use support::cluster::Cluster;
use support::process::{Process, Signal, run};
use support::{PATIENCE, until};

const CELL: CellId = CellId(0);
const NAME: &str = "/ls/python/job";

fn endpoints(cluster: &Cluster) -> String {
    cluster.endpoints().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Python, where the example lies.
fn interpreter() -> Command {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace is above");
    let mut command = Command::new(std::env::var_os("LOCKSTEP_PYTHON").unwrap_or_else(|| "python3".into()));
    command.arg("-B").current_dir(root.join("docs/examples"));
    command
}

/// The example as a command: `lockstep.py WHAT NAME MORE...`.
fn python(cluster: &Cluster, what: &str, name: &str, more: &[&str]) -> Process {
    let mut command = interpreter();
    command.args(["lockstep.py", what, name, "--endpoints", &endpoints(cluster)]).args(more);
    Process::spawn(command)
}

/// Waits for a line that begins so, and gives its rest.
#[track_caller]
fn line(process: &mut Process, start: &str) -> String {
    until(&format!("a line {start:?}"), PATIENCE, || {
        assert!(process.is_running(), "it has ended: {}{}", process.said(), process.complained());
        let said = process.said();
        let whole = said.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        whole.filter_map(|line| line.strip_prefix(start)).next().map(str::to_owned)
    })
}

/// Waits until the client has the lock, and gives its fence.
#[track_caller]
fn fence(process: &mut Process) -> u64 {
    line(process, &format!("{NAME} is ours, fence ")).parse().expect("a fence is a number")
}

/// What `lockstep get` says of the lock.
fn get(cluster: &Cluster) -> String {
    let (status, said, complained) = run(["get", "--endpoints", &endpoints(cluster), NAME]);
    assert!(status.success(), "{complained}");
    said
}

/// Takes a lock with the `lockstep` command, gives it back, and tells its token.
fn take_and_release(cluster: &Cluster, name: &str) -> u64 {
    let script = "echo $LOCKSTEP_TOKEN";
    let (status, said, complained) =
        run(["lock", "--endpoints", &endpoints(cluster), name, "--", "sh", "-c", script]);
    assert!(status.success(), "{complained}");
    said.trim().parse().expect("a token is a number")
}

#[test]
fn a_lock_goes_from_python_to_another_client_and_back() {
    let cluster = Cluster::start(3);
    let mut first = python(&cluster, "lock", NAME, &[]);
    let before = fence(&mut first);

    let script = "echo $LOCKSTEP_FENCE; exec sleep 600";
    let all = endpoints(&cluster);
    let other = Process::start(["lock", "--endpoints", &all, NAME, "--", "sh", "-c", script]);
    until("the other client waits", PATIENCE, || get(&cluster).contains("waiting").then_some(()));
    assert_eq!(other.said(), "");
    let tried = python(&cluster, "lock", NAME, &["--wait", "0"]).wait(PATIENCE).expect("a try ends");
    assert_eq!(tried.code(), Some(75));
    first.signal(Signal::TERM);
    // Much less than the TTL of 10 s: it has given the lock back.
    let between =
        until("the other client has the lock", Duration::from_secs(5), || other.said().trim().parse().ok());
    assert_eq!(first.wait(PATIENCE).expect("it ends").code(), Some(143));
    assert!(before < between, "{before}, {between}");

    let mut last = python(&cluster, "lock", NAME, &[]);
    until("Python waits", PATIENCE, || get(&cluster).contains("waiting").then_some(()));
    assert_eq!(last.said(), "");
    other.signal(Signal::TERM);
    assert!(between < fence(&mut last));
}

#[test]
fn python_keeps_its_lock_when_the_leader_is_killed() {
    const TTL: Duration = Duration::from_secs(6);
    let mut cluster = Cluster::start(3);
    let mut holder = python(&cluster, "lock", NAME, &["--ttl", "6"]);
    let fence = fence(&mut holder);
    let leader = cluster.leader(CELL);
    cluster.kill(leader);
    let killed = Instant::now();
    // Whoever does not find the new leader has lost the lock by then, there and here.
    while killed.elapsed() < 2 * TTL {
        assert!(holder.is_running(), "{}", holder.complained());
        std::thread::sleep(Duration::from_millis(100));
    }
    let held = get(&cluster);
    assert!(held.contains(&format!("fence {fence} ")), "{held}");
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait(PATIENCE).expect("it ends").code(), Some(143));
    assert!(get(&cluster).contains("free"), "{}", get(&cluster));
}

#[test]
fn what_others_show_cannot_steer_the_terminal_of_who_watches() {
    let script = r"from lockstep import Change
print(Change('/ls/a/b', 1, 1, 5, client_id='\x1b[2Jhost/1\u202e', data=b'\x1b]0;x\x07\n\xc2\x9b1m caf\xc3\xa9', fence=5))";
    let output = interpreter().args(["-X", "utf8", "-c", script]).output().expect("Python runs");
    let said = String::from_utf8(output.stdout).expect("text");
    let wanted = r"/ls/a/b: token 5 is held by \x1b[2Jhost/1\u202e (\x1b]0;x\x07\n\x9b1m café), fence 5";
    assert_eq!(said.trim_end_matches('\n'), wanted, "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn python_sees_every_change_once_and_in_order_though_a_member_is_killed() {
    let mut cluster = Cluster::start(3);
    let mut watcher = python(&cluster, "watch", "/ls/python/", &[]);
    assert_eq!(line(&mut watcher, "held now: "), "0");
    let mut expected = String::new();
    for round in 0..9 {
        let name = format!("/ls/python/{}", round % 2);
        let token = take_and_release(&cluster, &name);
        expected += &format!("{name}: token {token} taken\n{name}: token {token} has ended: released\n");
        if round == 4 {
            // The first one watched is the leader.
            let leader = cluster.leader(CELL);
            cluster.kill(leader);
        }
    }
    let seen = until("everything was seen", PATIENCE, || {
        let said = watcher.said();
        (said.lines().count() > 18).then_some(said)
    });
    let seen = seen.lines().skip(1).map(|line| match line.split_once(" is held by ") {
        Some((taken, _)) => format!("{taken} taken\n"),
        None => format!("{line}\n"),
    });
    assert_eq!(seen.collect::<String>(), expected);
}

#[test]
fn python_stands_for_election_and_sees_who_leads() {
    let cluster = Cluster::start(3);
    let mut first = python(&cluster, "elect", NAME, &["--show", "a:80", "--ttl", "2"]);
    let old = fence(&mut first);
    let mut second = python(&cluster, "elect", NAME, &["--show", "b:80"]);
    let leads = |address: &str, fence: u64| format!("({address}), fence {fence}\n");
    until("the second one sees the first one lead", PATIENCE, || {
        second.said().contains(&leads("a:80", old)).then_some(())
    });
    first.kill();
    let new = fence(&mut second);
    assert!(new > old);
    until("it sees itself lead", PATIENCE, || second.said().contains(&leads("b:80", new)).then_some(()));
    assert!(get(&cluster).contains(&format!("fence {new} ")));
}

#[test]
fn python_survives_bad_input_keeps_its_limits_and_does_not_take_a_loss_back() {
    const SCRIPT: &str = r#"
import os, signal, sys, unittest
from lockstep import *
check, name, node = unittest.TestCase(), sys.argv[2], int(sys.argv[3])
session = Session(sys.argv[1], name, ttl=3)
hold = session.acquire(name)
check.assertRaises(Refused, session.acquire, name + "2", data="x" * 70_000)
fence = hold.fence
os.kill(node, signal.SIGSTOP)
check.assertRaises(TimeoutError, session.acquire, name + "2", wait=0.1)
hold.wait()
os.kill(node, signal.SIGCONT)
check.assertGreater(Session(sys.argv[1], name).acquire(name, wait=10).fence, fence)
check.assertRaises(Lost, lambda: hold.fence)
"#;
    let mut cluster = Cluster::start(1);
    let mut command = interpreter();
    command.args(["-c", SCRIPT, &endpoints(&cluster), NAME, &cluster.process(0).id().to_string()]);
    let mut script = Process::spawn(command);
    assert!(script.wait(PATIENCE).expect("it ends").success(), "{}", script.complained());
}
