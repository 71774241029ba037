//! Runs `python/lockstep.py` against a real cluster, to show that `docs/reference/protocol.md` is
//! enough to write a client.
//!
//! Uses `LOCKSTEP_PYTHON` or `python3`. Plain `cargo test` skips this target, so that it needs only Rust and
//! gcc. `.ci/run` runs it.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_wire::CellId;

#[path = "support/lib.rs"]
#[allow(dead_code, unused_imports, reason = "the `processes` target detects unused helpers")]
mod support;
#[path = "python/tls.rs"]
mod tls;

use support::cli::{Cli, await_stdout, expect_exit};
use support::cluster::Cluster;
use support::process::{Process, Signal};
use support::{WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);
const NAME: &str = "/ls/python/job";

fn endpoints(cluster: &Cluster) -> String {
    cluster.endpoints().iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Returns a Python command that runs in the directory of `lockstep.py`.
fn interpreter() -> Command {
    let mut command = Command::new(std::env::var_os("LOCKSTEP_PYTHON").unwrap_or_else(|| "python3".into()));
    command.arg("-B").current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/python"));
    command
}

/// Spawns `lockstep.py SUBCOMMAND NAME ARGS...`.
fn python(cluster: &Cluster, subcommand: &str, name: &str, extra_args: &[&str]) -> Process {
    let mut command = interpreter();
    command.args(["lockstep.py", subcommand, name, "--endpoints", &endpoints(cluster)]).args(extra_args);
    Process::spawn(command)
}

/// Waits for a line with the given prefix and returns the rest of it.
#[track_caller]
fn line(process: &mut Process, start: &str) -> String {
    wait_until(&format!("a line {start:?}"), WAIT_TIMEOUT, || {
        assert!(process.is_running(), "the process exited: {}{}", process.stdout(), process.stderr());
        let stdout = process.stdout();
        let complete = stdout.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        complete.filter_map(|line| line.strip_prefix(start)).next().map(str::to_owned)
    })
}

/// Waits until the client holds the lock and returns its fence.
#[track_caller]
fn fence(process: &mut Process) -> u64 {
    line(process, &format!("acquired {NAME}, fence ")).parse().expect("a fence is a number")
}

fn get(cluster: &Cluster) -> String {
    Cli::of(cluster).ok(&format!("get {NAME}"))
}

#[test]
fn lock_passes_between_python_and_cli() {
    let cluster = Cluster::start(3);
    let mut first = python(&cluster, "lock", NAME, &[]);
    let before = fence(&mut first);

    let cli = Cli::of(&cluster);
    let other = cli.spawn(&format!("lock {NAME} -- sh -c echo $LOCKSTEP_FENCE; exec sleep 600"));
    cli.await_count(NAME, "waiters_total", 1);
    assert_eq!(other.stdout(), "");
    expect_exit(python(&cluster, "lock", NAME, &["--wait", "0"]), 75, "");
    first.signal(Signal::TERM);
    // Well below the 10 s TTL, so the lock was released and did not expire.
    let between = wait_until("the other client has the lock", Duration::from_secs(5), || {
        other.stdout().trim().parse().ok()
    });
    expect_exit(first, 143, "");
    assert!(before < between, "{before}, {between}");

    let mut last = python(&cluster, "lock", NAME, &[]);
    cli.await_count(NAME, "waiters_total", 1);
    assert_eq!(last.stdout(), "");
    other.signal(Signal::TERM);
    assert!(between < fence(&mut last));
}

#[test]
#[cfg(debug_assertions)]
fn python_works_across_a_raise_of_the_feature_level() {
    let mut cluster = Cluster::format(1, support::process::SINGLE_CELL, "");
    cluster.start_next_version(0);
    cluster.leader(CELL);
    let mut holder = python(&cluster, "lock", NAME, &[]);
    let before = fence(&mut holder);
    Cli::of(&cluster).ok("upgrade --to 1000");
    let mut waiter = python(&cluster, "lock", NAME, &[]);
    holder.signal(Signal::TERM);
    expect_exit(holder, 143, "");
    assert!(before < fence(&mut waiter));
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
    // Had the client not found the new leader, its session would expire within this time.
    while killed.elapsed() < 2 * TTL {
        assert!(holder.is_running(), "{}", holder.stderr());
        std::thread::sleep(Duration::from_millis(100));
    }
    let held = get(&cluster);
    assert!(held.contains(&format!("fence {fence} ")), "{held}");
    holder.signal(Signal::TERM);
    expect_exit(holder, 143, "");
    assert!(get(&cluster).contains("free"), "{}", get(&cluster));
}

#[test]
fn python_acquires_renews_and_releases_leases() {
    const SCRIPT: &str = r#"
import sys, unittest
from lockstep import *
check, new = unittest.TestCase(), lambda key=None: Lease(sys.argv[1], sys.argv[2], key)
check.assertRaises(Rejected, new().acquire, "a", 0.5)
first, second = new(), new()
first.acquire("a", 1)
second.acquire("b", 600, wait=20)
check.assertGreater(second.fence, first.token)
check.assertRaises(Lost, lambda: first.fence)
check.assertRaises(Lost, first.renew, 1)
check.assertRaises(TimeoutError, new().acquire, "b", 600)
copy = new(second.key)
copy.renew(600)
check.assertEqual(copy.fence, second.fence)
copy.release()
check.assertRaises(Lost, second.acquire, "b", 600)
"#;
    let cluster = Cluster::start(1);
    let mut command = interpreter();
    command.args(["-c", SCRIPT, &endpoints(&cluster), NAME]);
    expect_exit(Process::spawn(command), 0, "");
}

#[test]
fn python_escapes_control_characters() {
    let script = r"from lockstep import Change
print(Change('/ls/a/b', 1, 1, 5, client_id='\x1b[2Jhost/1\u202e',
             value=b'\x1b]0;x\x07\n\xc2\x9b1m caf\xc3\xa9', fence=5))";
    let output = interpreter().args(["-X", "utf8", "-c", script]).output().expect("Python runs");
    let stdout = String::from_utf8(output.stdout).expect("text");
    let expected = r"/ls/a/b: token 5 is held by \x1b[2Jhost/1\u202e (\x1b]0;x\x07\n\x9b1m café), fence 5";
    assert_eq!(stdout.trim_end_matches('\n'), expected, "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn python_folds_initial_state() {
    let script = "from lockstep import Change, current_holds
def row(session, **fields): return Change('/ls/a/b', session, 1, 5, **fields)
rows = [row(1), row(2), row(3, ended='expired'), row(1, ended='released'), row(2, value=b'new')]
assert current_holds(rows) == [row(2, value=b'new')]";
    assert!(interpreter().args(["-c", script]).status().expect("Python runs").success());
}

#[test]
fn python_watch_sees_each_change_once_across_failover() {
    let mut cluster = Cluster::start(3);
    let mut watcher = python(&cluster, "watch", "/ls/python/", &[]);
    assert_eq!(line(&mut watcher, "current holds: "), "0");
    let mut expected = String::new();
    for round in 0..9 {
        let name = format!("/ls/python/{}", round % 2);
        let token = Cli::of(&cluster).ok(&format!("lock {name} -- printenv LOCKSTEP_TOKEN"));
        let token = token.trim();
        expected += &format!("{name}: token {token} taken\n{name}: token {token} has ended: released\n");
        if round == 4 {
            // The watcher initially connects to the leader.
            let leader = cluster.leader(CELL);
            cluster.kill(leader);
        }
    }
    let seen = wait_until("all changes are printed", WAIT_TIMEOUT, || {
        let stdout = watcher.stdout();
        (stdout.lines().count() > 18).then_some(stdout)
    });
    let seen = seen.lines().skip(1).map(|line| match line.split_once(" is held by ") {
        Some((taken, _)) => format!("{taken} taken\n"),
        None => format!("{line}\n"),
    });
    assert_eq!(seen.collect::<String>(), expected);
}

#[test]
fn python_campaigns_and_observes_leader() {
    let cluster = Cluster::start(3);
    let mut first = python(&cluster, "elect", NAME, &["--value", "a:80", "--ttl", "2"]);
    let old = fence(&mut first);
    let mut second = python(&cluster, "elect", NAME, &["--value", "b:80"]);
    let leads = |address: &str, fence: u64| format!("({address}), fence {fence}\n");
    await_stdout(&second, &leads("a:80", old));
    first.kill();
    let new = fence(&mut second);
    assert!(new > old);
    await_stdout(&second, &leads("b:80", new));
    assert!(get(&cluster).contains(&format!("fence {new} ")));
}

#[test]
fn python_handles_bad_input_timeouts_and_permanent_loss() {
    const SCRIPT: &str = r#"
import glob, os, signal, sys, time, unittest
from lockstep import *
check, name, node = unittest.TestCase(), sys.argv[2], int(sys.argv[3])
session = Session(sys.argv[1], name, ttl=3)
hold = session.acquire(name)
check.assertRaises(Rejected, session.acquire, name + "2", value="x" * 70_000)
fence = hold.fence
os.kill(node, signal.SIGSTOP)
# The signal is asynchronous, so a shard thread could still grant the next acquire.
for _ in range(100):
    if all("(stopped)" in open(task).read() for task in glob.glob(f"/proc/{node}/task/*/status")):
        break
    time.sleep(0.01)
check.assertRaises(TimeoutError, session.acquire, name + "2", wait=0.1)
hold.wait()
os.kill(node, signal.SIGCONT)
check.assertGreater(Session(sys.argv[1], name).acquire(name, wait=10).fence, fence)
check.assertRaises(Lost, lambda: hold.fence)
"#;
    let mut cluster = Cluster::start(1);
    let mut command = interpreter();
    command.args(["-c", SCRIPT, &endpoints(&cluster), NAME, &cluster.process(0).id().to_string()]);
    expect_exit(Process::spawn(command), 0, "");
}

#[test]
fn token_authenticates_the_client() {
    let token = lockstep_client::BearerToken::from_random([1; 32]);
    let mut cluster =
        Cluster::format(1, support::process::SINGLE_CELL, &format!("admins = ['{}']", token.hash()));
    cluster.start_node(0);
    let mut command = interpreter();
    command
        .args(["lockstep.py", "lock", NAME, "--endpoints", &endpoints(&cluster)])
        .env("LOCKSTEP_AUTH_TOKEN", token.expose());
    fence(&mut Process::spawn(command));
    let mut anonymous = python(&cluster, "lock", NAME, &[]);
    assert!(!anonymous.wait(WAIT_TIMEOUT).expect("the client gives up").success());
    assert!(anonymous.stderr().contains("`admins`"), "{}", anonymous.stderr());
}
