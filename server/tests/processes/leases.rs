//! `lockstep lease`, hold options and graceful revoke, against a running cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use lockstep_wire::CellId;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::commands::spawn_cli;
use crate::process::{Process, SINGLE_CELL, Signal, run};
use crate::{WAIT_TIMEOUT, wait_until};

const NAME: &str = "/ls/ci/deploy";
const ACQUIRE: &str = "lease acquire NAME --ttl 30m --key-file";

fn path(cluster: &Cluster, file: &str) -> String {
    cluster.directory.path().join(file).display().to_string()
}

/// Spawns a command line. `NAME` is the lock, `@x` is a file, and a shell script may follow ` -- `.
fn spawn(cluster: &Cluster, line: &str) -> Process {
    let (line, script) = line.split_once(" -- ").map_or((line, None), |(line, rest)| (line, Some(rest)));
    let expand =
        |word: &str| word.strip_prefix('@').map_or(word.replace("NAME", NAME), |it| path(cluster, it));
    let words: Vec<String> = line.split(' ').map(expand).collect();
    let script = script.into_iter().flat_map(|script| ["--", "sh", "-c", script]);
    spawn_cli(&cluster.endpoints(), &words.iter().map(String::as_str).chain(script).collect::<Vec<_>>())
}

fn exit_code(process: &mut Process) -> Option<i32> {
    process.wait(WAIT_TIMEOUT).expect("the command ends").code()
}

/// Runs a command line, checks its exit code and that it prints `text`, and returns its stdout.
#[track_caller]
fn expect(cluster: &Cluster, line: &str, code: i32, text: &str) -> String {
    let mut process = spawn(cluster, line);
    let (actual, output) = (exit_code(&mut process), process.stdout() + &process.stderr());
    assert!(actual == Some(code) && output.contains(text), "{line}: {actual:?}: {output}");
    process.stdout()
}

#[track_caller]
fn acquire(cluster: &Cluster, arguments: &str, code: i32, text: &str) -> String {
    expect(cluster, &format!("{ACQUIRE} {arguments}"), code, text)
}

fn token(stdout: &str) -> &str {
    stdout.lines().find_map(|line| line.strip_prefix("LOCKSTEP_TOKEN=")).expect("a token is printed")
}

fn get(cluster: &Cluster) -> Value {
    serde_json::from_str(&expect(cluster, "get NAME --json", 0, "")).expect("valid JSON")
}

#[track_caller]
fn await_count(cluster: &Cluster, field: &str, count: u64) {
    wait_until(field, WAIT_TIMEOUT, || (get(cluster)[field] == count).then_some(()));
}

#[track_caller]
fn await_output(process: &Process, text: &str, count: usize) -> String {
    wait_until(text, WAIT_TIMEOUT, || Some(process.stdout()).filter(|it| it.matches(text).count() == count))
}

fn exists(cluster: &Cluster, file: &str) -> bool {
    Path::new(&path(cluster, file)).exists()
}

#[test]
fn lease_spans_three_processes_and_a_cluster_restart() {
    let mut cluster = Cluster::start(3);
    let granted = acquire(&cluster, "@key --owner pipeline", 0, "LOCKSTEP_FENCE=");
    assert_eq!(std::fs::metadata(path(&cluster, "key")).unwrap().permissions().mode() & 0o777, 0o600);
    (0..3).for_each(|node| drop(cluster.kill(node)));
    expect(&cluster, "lease release --key-file @key --timeout 100ms", 69, "");
    cluster.start_all();
    cluster.leader(CellId(0));
    let renewed = expect(&cluster, "lease renew --key-file @key --ttl 90m", 0, "");
    assert_eq!(token(&renewed), token(&granted));
    acquire(&cluster, "@other --try --owner pipeline", 75, "is busy: held by pipeline (1h ");
    expect(&cluster, "list", 0, "pipeline as anonymous (lease)");
    expect(&cluster, &format!("check NAME {}", token(&granted)), 0, "current");
    expect(&cluster, &format!("revoke NAME {}", token(&granted)), 0, "asked pipeline");
    expect(&cluster, "get NAME", 0, " left  release requested");
    expect(&cluster, "lease renew --key-file @key --json", 0, "\"release_requested\":true");
    expect(&cluster, "lease release NAME --key-file @key", 0, "released");
    assert!(get(&cluster)["held"] == false && !exists(&cluster, "key") && !exists(&cluster, "other"));
}

#[test]
fn cron_job_on_five_hosts_runs_once() {
    let cluster = Cluster::start(1);
    let watcher = spawn(&cluster, "watch NAME");
    await_output(&watcher, "0 held", 1);
    let job = "lock NAME --try --min-hold 10m -- echo LOCKSTEP_TOKEN=$LOCKSTEP_TOKEN";
    let first = expect(&cluster, job, 0, "");
    for _ in 1..5 {
        std::thread::sleep(Duration::from_millis(500));
        assert_eq!(expect(&cluster, job, 75, "is busy"), "");
    }
    await_output(&watcher, "; delayed, ", 1);
    expect(&cluster, "list", 0, "1 delay");
    expect(&cluster, "get NAME", 0, &format!("delay    token {}", token(&first)));
    expect(&cluster, "clear-delay NAME 1", 1, "nothing changed");
    expect(&cluster, &format!("clear-delay NAME {}", token(&first)), 0, "cleared 1 delay");
    expect(&cluster, job, 0, "LOCKSTEP_TOKEN");
}

#[test]
fn killed_acquire_leaves_no_lease_or_a_resumable_one() {
    let cluster = Cluster::start(1);
    let start = Instant::now();
    acquire(&cluster, "@key", 0, "");
    let duration = start.elapsed();
    expect(&cluster, "lease release --key-file @key", 0, "released");
    // A kill right after the file's creation leaves it empty.
    std::fs::write(path(&cluster, "key"), "").unwrap();
    for step in 0..20 {
        let mut process = spawn(&cluster, &format!("{ACQUIRE} @key"));
        std::thread::sleep(duration * step / 16);
        process.kill();
        // An orphaned lease would make this try fail.
        acquire(&cluster, "@key --resume --try", 0, "");
        expect(&cluster, "lease release --key-file @key", 0, "released");
    }
    assert_eq!(get(&cluster)["held"], false);
}

#[test]
fn waiting_acquire_can_be_interrupted_released_or_resumed() {
    let cluster = Cluster::start(1);
    acquire(&cluster, "@holder", 0, "");
    let wait = || {
        assert!(get(&cluster)["waiters_total"] == 0 && !exists(&cluster, "key"));
        let waiter = spawn(&cluster, &format!("{ACQUIRE} @key"));
        await_count(&cluster, "waiters_total", 1);
        waiter
    };
    let mut waiter = wait();
    acquire(&cluster, "@key --resume", 75, "in use by another process");
    waiter.signal(Signal::TERM);
    assert_eq!(exit_code(&mut waiter), Some(143));

    let mut waiter = wait();
    expect(&cluster, "lease release --key-file @key", 0, "released");
    assert_eq!(exit_code(&mut waiter), Some(76));

    wait().kill();
    acquire(&cluster, "@key", 75, "has a live lease");
    expect(&cluster, "lease release --key-file @holder", 0, "released");
    acquire(&cluster, "@key", 75, "has a live lease");
    let left_ms = || get(&cluster)["holders"][0]["left_ms"].as_u64().expect("the waiter holds the lock");
    assert!(left_ms() <= 30_000, "a dead waiter does not get its full TTL");
    acquire(&cluster, "@key --resume", 0, "");
    assert!(left_ms() > 1_000_000);
}

#[test]
fn acquire_reports_an_outage() {
    let mut cluster = Cluster::start(3);
    acquire(&cluster, "@holder", 0, "");
    let waiter = spawn(&cluster, &format!("{ACQUIRE} @waiter"));
    await_count(&cluster, "waiters_total", 1);
    cluster.kill(1);
    cluster.kill(2);
    acquire(&cluster, "@key --timeout 1s", 69, "");
    assert!(!exists(&cluster, "key"));
    wait_until("a notice", WAIT_TIMEOUT, || waiter.stderr().contains("no contact").then_some(()));
}

#[test]
fn overlapping_runs_never_share_a_key_file() {
    let cluster = Cluster::start(1);
    // The lock is shared, so only the key file excludes the other runs. The second race finds an ended key.
    let race = || {
        let mut runs: Vec<_> = (0..6).map(|_| spawn(&cluster, &format!("{ACQUIRE} @key --shared"))).collect();
        runs.retain_mut(|run| exit_code(run) != Some(75));
        assert_eq!((runs.len(), &get(&cluster)["holders_total"]), (1, &Value::from(1)));
        token(&runs[0].stdout()).to_owned()
    };
    let old = race();
    let lease = get(&cluster)["holders"][0]["session"].as_str().unwrap().to_owned();
    expect(&cluster, &format!("revoke NAME {old} --session {lease} --force"), 0, "revoked");
    let new = race();
    expect(&cluster, &format!("lease release --key-file @key --if-token {old}"), 76, "another token");
    expect(&cluster, &format!("lease release --key-file @key --if-token {new}"), 0, "released");
}

#[test]
fn bad_ttls_and_keys_get_specific_errors_and_take_no_lock() {
    let cluster = Cluster::start(1);
    for ttl in ["999ms", "25h"] {
        expect(&cluster, &format!("lease acquire NAME --key-file @key --ttl {ttl}"), 2, "between 1s and 24h");
    }
    acquire(&cluster, "@key --lock-delay 2m", 2, "lock-delay must be at most");
    assert!(!exists(&cluster, "key"));
    acquire(&cluster, "@node-1.toml", 2, "not written by");
    acquire(&cluster, "@data-1", 2, "not a regular file");
    acquire(&cluster, "@missing/key", 2, "cannot use key file");

    expect(&cluster, "lease acquire NAME --key-file @key --ttl 2s", 0, "");
    let text = std::fs::read_to_string(path(&cluster, "key")).unwrap();
    std::fs::write(path(&cluster, "wrong"), text.replace("\"key\":\"", "\"key\":\"0")).unwrap();
    std::fs::write(path(&cluster, "unconfirmed"), text.lines().next().unwrap()).unwrap();
    expect(&cluster, "lease renew --key-file @wrong", 76, "the key is wrong");
    expect(&cluster, "lease renew /ls/a/b --key-file @key", 2, "it belongs to");
    await_count(&cluster, "holders_total", 0);
    acquire(&cluster, "@wrong --resume", 76, "the key is wrong");
    acquire(&cluster, "@unconfirmed --resume", 76, "with a new key");
    expect(&cluster, "lease renew --key-file @key", 76, "has ended (expired)");
    expect(&cluster, "lease release --key-file @key", 76, "has ended (expired)");
    assert!(get(&cluster)["held"] == false && !exists(&cluster, "key"));
}

#[test]
fn graceful_revoke_waits_for_the_command() {
    let cluster = Cluster::start(1);
    let done = path(&cluster, "done");
    let script = format!(
        "trap 'echo stopping' TERM; echo LOCKSTEP_TOKEN=$LOCKSTEP_TOKEN; \
         i=0; while test $((i += 1)) -lt 600; do test -e '{done}' && exit; sleep 0.1; done"
    );
    for (command, code, terms) in [("lock", 76, 1), ("elect --again", 0, 2)] {
        let mut holder = spawn(&cluster, &format!("{command} NAME --lock-delay 1m -- {script}"));
        let started = await_output(&holder, "\n", 1);
        expect(&cluster, &format!("revoke NAME {}", token(&started)), 0, "asked");
        await_output(&holder, "stopping", 1);
        assert_eq!(get(&cluster)["held"], true);
        std::fs::write(&done, "").unwrap();
        assert_eq!(exit_code(&mut holder), Some(code));
        assert_eq!(holder.stdout().matches("LOCKSTEP_TOKEN").count(), terms);
        expect(&cluster, "get NAME", 0, "is free");
        std::fs::remove_file(&done).unwrap();
    }
}

#[test]
fn max_hold_stops_the_command_and_leaves_the_lock_delay() {
    let cluster = Cluster::start(1);
    expect(&cluster, "lock NAME --max-hold 2s --lock-delay 1m -- sleep 60", 76, "reached --max-hold");
    await_count(&cluster, "delays_total", 1);
    acquire(&cluster, "@key --wait 100ms", 75, "blocked by a lock-delay");
}

#[test]
fn restore_ends_leases_and_the_grace_period_can_be_ended() {
    let (old, mut new) = (Cluster::start(1), Cluster::format(1, SINGLE_CELL, ""));
    acquire(&old, "@key", 0, "");
    expect(&old, "snapshot save @backup", 0, "");
    std::fs::copy(path(&old, "key"), path(&new, "key")).unwrap();
    new.start_all();
    for command in ["lease renew --key-file", "lease release --key-file", ACQUIRE] {
        expect(&new, &format!("{command} @key"), 2, "it belongs to cluster");
    }
    new.wipe();
    let (config, backup) = (path(&new, "node-1.toml"), path(&old, "backup"));
    let (status, _, stderr) =
        run(format!("restore --config {config} --segment-mib 1 --epoch 9 --grace safe {backup}").split(' '));
    assert!(status.success(), "{stderr}");
    new.start_all();
    expect(&new, "lease renew --key-file @key", 76, "");
    expect(&new, "end-grace", 2, "--force");
    acquire(&new, "@key --try", 75, "grace period");
    expect(&new, "end-grace --force", 0, "is over");
    acquire(&new, "@key --try", 0, "");
}

#[test]
fn blocked_and_history_name_the_holders() {
    let cluster = Cluster::start(1);
    expect(&cluster, "blocked", 0, "no clients are waiting");
    expect(&cluster, "history NAME", 0, "has no recent holders");
    acquire(&cluster, "@a --owner alice", 0, "");
    let mut waiter = spawn(&cluster, &format!("{ACQUIRE} @b --owner bob"));
    await_count(&cluster, "waiters_total", 1);
    let table = expect(&cluster, "blocked /ls/ci/", 0, "bob as anonymous (lease");
    assert!(table.contains(NAME) && table.contains("alice as anonymous (lease"), "{table}");
    let json: Value = serde_json::from_str(&expect(&cluster, "blocked --json", 0, "")).expect("valid JSON");
    assert_eq!([&json["waiter"]["client_id"], &json["holder"]["client_id"]], ["bob", "alice"]);
    expect(&cluster, "blocked /ls/ci/dep", 0, "no clients are waiting");
    expect(&cluster, "blocked ci", 2, "must start with /ls/");

    expect(&cluster, "lease release --key-file @a", 0, "");
    assert_eq!(exit_code(&mut waiter), Some(0));
    let table = expect(&cluster, "history NAME", 0, "the history reaches back to 2");
    let has =
        |line: usize, words: [&str; 2]| words.iter().all(|it| table.lines().nth(line).unwrap().contains(it));
    assert!(has(1, ["still held", "bob"]) && has(2, ["released", "alice"]), "{table}");
    expect(&cluster, "history NAME -n 0", 0, "older holds are not shown");
}
