//! `lockstep lease`, hold options and graceful revoke, against a running cluster.

use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use lockstep_wire::CellId;
use serde_json::Value;

use crate::cli::{Cli, await_stderr, await_stdout, expect_exit, finish};
use crate::cluster::Cluster;
use crate::nodes::kill_all;
use crate::process::Signal;
use crate::short_ttl_s;

const NAME: &str = "/ls/ci/deploy";

/// The command line that acquires a lease. `arguments` start with the key file.
fn acquire(arguments: &str) -> String {
    format!("lease acquire {NAME} --ttl 30m --key-file {arguments}")
}

fn token(stdout: &str) -> &str {
    stdout.lines().find_map(|line| line.strip_prefix("LOCKSTEP_TOKEN=")).expect("a token is printed")
}

fn get(cli: &Cli) -> Value {
    cli.json("get /ls/ci/deploy")
}

#[test]
fn lease_spans_three_processes_and_a_cluster_restart() {
    let mut cluster = Cluster::start(3);
    let cli = Cli::of(&cluster);
    let granted = cli.prints(&acquire("key --owner pipeline"), "LOCKSTEP_FENCE=");
    assert_eq!(cli.path("key").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    kill_all(&mut cluster);
    cli.expect(&cli.lease_line("release --timeout 100ms", "key"), 69, "");
    cluster.start_all();
    cluster.leader(CellId(0));
    assert_eq!(token(&cli.ok(&cli.lease_line("renew --ttl 90m", "key"))), token(&granted));
    cli.expect(&acquire("other --try --owner pipeline"), 75, "is busy: held by pipeline (1h ");
    cli.prints("list", "pipeline as anonymous (lease)");
    cli.prints(&format!("check {NAME} {}", token(&granted)), "current");
    cli.prints(&format!("revoke {NAME} {}", token(&granted)), "asked pipeline");
    cli.prints("get /ls/ci/deploy", " left  release requested");
    assert_eq!(cli.json(&cli.lease_line("renew", "key"))["release_requested"], true);
    cli.expect(&cli.lease_line("release /ls/ci/deploy", "key"), 0, "released");
    assert!(get(&cli)["held"] == false && !cli.path("key").exists() && !cli.path("other").exists());
}

#[test]
fn cron_job_on_five_hosts_runs_once() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let watcher = cli.spawn("watch /ls/ci/deploy");
    await_stdout(&watcher, "0 held");
    let job = "lock /ls/ci/deploy --try --min-hold 10m -- sh -c echo LOCKSTEP_TOKEN=$LOCKSTEP_TOKEN";
    let first = cli.ok(job);
    for _ in 1..5 {
        assert_eq!(cli.expect(job, 75, "is busy").stdout, "");
    }
    await_stdout(&watcher, "; delayed, ");
    cli.prints("list", "1 delay");
    cli.prints("get /ls/ci/deploy", &format!("delay    token {}", token(&first)));
    cli.expect("clear-delay /ls/ci/deploy 1", 1, "nothing changed");
    cli.prints(&format!("clear-delay {NAME} {}", token(&first)), "cleared 1 delay");
    cli.prints(job, "LOCKSTEP_TOKEN");
}

#[test]
fn killed_acquire_leaves_no_lease_or_a_resumable_one() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let start = Instant::now();
    cli.ok(&acquire("key"));
    let duration = start.elapsed();
    cli.expect(&cli.lease_line("release", "key"), 0, "released");
    // A kill right after the file's creation leaves it empty.
    cli.write("key", "");
    for step in 0..20 {
        let mut process = cli.spawn(&acquire("key"));
        std::thread::sleep(duration * step / 16);
        process.kill();
        // An orphaned lease would make this try fail.
        cli.ok(&acquire("key --resume --try"));
        cli.expect(&cli.lease_line("release", "key"), 0, "released");
    }
    assert_eq!(get(&cli)["held"], false);
}

#[test]
fn waiting_acquire_can_be_interrupted_released_or_resumed() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.ok(&acquire("holder"));
    let wait = || {
        assert!(get(&cli)["waiters_total"] == 0 && !cli.path("key").exists());
        let waiter = cli.spawn(&acquire("key"));
        cli.await_count(NAME, "waiters_total", 1);
        waiter
    };
    let waiter = wait();
    cli.expect(&acquire("key --resume"), 75, "in use by another process");
    waiter.signal(Signal::TERM);
    expect_exit(waiter, 143, "");

    let waiter = wait();
    cli.expect("lease release --key-file key", 0, "released");
    expect_exit(waiter, 76, "");

    wait().kill();
    cli.expect(&acquire("key"), 75, "has a live lease");
    cli.expect(&cli.lease_line("release", "holder"), 0, "released");
    cli.expect(&acquire("key"), 75, "has a live lease");
    let left_ms = || get(&cli)["holders"][0]["left_ms"].as_u64().expect("the waiter holds the lock");
    assert!(left_ms() <= 30_000, "a dead waiter does not get its full TTL");
    cli.ok(&acquire("key --resume"));
    assert!(left_ms() > 1_000_000);
}

#[test]
fn acquire_reports_an_outage() {
    let mut cluster = Cluster::start(3);
    let cli = Cli::of(&cluster);
    cli.ok(&acquire("holder"));
    let waiter = cli.spawn(&acquire("waiter"));
    cli.await_count(NAME, "waiters_total", 1);
    cluster.kill(1);
    cluster.kill(2);
    cli.expect(&acquire("key --timeout 1s"), 69, "");
    assert!(!cli.path("key").exists());
    await_stderr(&waiter, "no contact");
}

#[test]
fn overlapping_runs_never_share_a_key_file() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    // The lock is shared, so only the key file excludes the other runs. The second race finds an ended key.
    let race = || {
        let runs = [(); 6].map(|()| cli.spawn(&acquire("key --shared"))).map(finish);
        let winners: Vec<_> = runs.iter().filter(|run| run.code != Some(75)).collect();
        assert!(winners.len() == 1 && get(&cli)["holders_total"] == 1, "{runs:?}");
        token(&winners[0].stdout).to_owned()
    };
    let old = race();
    let lease = get(&cli)["holders"][0]["session"].as_str().unwrap().to_owned();
    cli.prints(&format!("revoke {NAME} {old} --session {lease} --force"), "revoked");
    let new = race();
    cli.expect(&format!("lease release --key-file key --if-token {old}"), 76, "another token");
    cli.expect(&format!("lease release --key-file key --if-token {new}"), 0, "released");
}

#[test]
fn late_run_cannot_renew_or_release_the_next_lease() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let late = token(&cli.ok(&acquire("key"))).to_owned();
    cli.ok(&format!("revoke {NAME} {late} --force"));
    let next = token(&cli.ok(&acquire("key"))).to_owned();
    // An enclosing `lockstep lock` sets this variable too, so it proves nothing.
    let cli = cli.with_env("LOCKSTEP_TOKEN", &next);
    for action in ["release", "renew"] {
        let refusal = cli.fails(&format!("lease {action} --key-file key"), 2, "pass --if-token").stderr;
        assert!(!refusal.contains(&next), "{refusal}");
        cli.fails(&format!("lease {action} --key-file key --if-token {late}"), 76, "another token");
    }
    cli.prints(&format!("check {NAME} {next}"), "current");
    cli.fails(&acquire("key"), 75, "If that run has stopped");
}

#[test]
fn forced_release_cleans_up_after_any_run() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let force = "lease release --force --key-file key";
    let granted = cli.ok(&acquire("key"));
    cli.fails(&acquire("key"), 75, "`lockstep lease release --force`");
    cli.fails(&format!("{force} --if-token {}", token(&granted)), 2, "cannot be used with");
    cli.fails(&format!("{force} /ls/a/b"), 2, "it belongs to");
    cli.fails("lease renew --force --key-file key", 2, "--force");
    cli.prints(force, "released");
    assert!(get(&cli)["held"] == false && !cli.path("key").exists());

    cli.ok(&acquire("holder"));
    let mut waiter = cli.spawn(&acquire("key"));
    cli.await_count(NAME, "waiters_total", 1);
    waiter.kill();
    cli.prints(force, "released");
    assert!(get(&cli)["waiters_total"] == 0 && !cli.path("key").exists());
}

#[test]
fn bad_ttls_and_keys_get_specific_errors_and_take_no_lock() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    for ttl in ["999ms", "25h"] {
        cli.fails(&format!("lease acquire {NAME} --key-file key --ttl {ttl}"), 2, "between 1s and 24h");
    }
    cli.fails(&acquire("key --lock-delay 2m"), 2, "lock-delay must be at most");
    assert!(!cli.path("key").exists());
    cli.fails(&acquire("node-1.toml"), 2, "not written by");
    cli.fails(&acquire("data-1"), 2, "not a regular file");
    cli.fails(&acquire("missing/key"), 2, "cannot use key file");

    cli.ok(&format!("lease acquire {NAME} --key-file key --ttl {}s", short_ttl_s(2)));
    let text = cli.read("key");
    cli.write("wrong", &text.replace("\"key\":\"", "\"key\":\"0"));
    cli.write("unconfirmed", text.lines().next().unwrap());
    cli.expect(&cli.lease_line("renew", "wrong"), 76, "the key is wrong");
    cli.expect("lease renew /ls/a/b --key-file key", 2, "it belongs to");
    cli.await_count(NAME, "holders_total", 0);
    cli.expect(&acquire("wrong --resume"), 76, "the key is wrong");
    cli.expect(&acquire("unconfirmed --resume"), 76, "with a new key");
    cli.expect(&cli.lease_line("renew", "key"), 76, "has ended (expired)");
    cli.expect(&cli.lease_line("release", "key"), 76, "has ended (expired)");
    assert!(get(&cli)["held"] == false && !cli.path("key").exists());
}

#[test]
fn graceful_revoke_waits_for_the_command() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let script = "trap 'echo stopping' TERM; echo LOCKSTEP_TOKEN=$LOCKSTEP_TOKEN; \
                  i=0; while test $((i += 1)) -lt 600; do test -e done && exit; sleep 0.1; done";
    for (command, code, terms) in [("lock", 76, 1), ("elect --again", 0, 2)] {
        let holder = cli.spawn(&format!("{command} {NAME} --lock-delay 1m -- sh -c {script}"));
        cli.prints(&format!("revoke {NAME} {}", token(&await_stdout(&holder, "\n"))), "asked");
        await_stdout(&holder, "stopping");
        assert_eq!(get(&cli)["held"], true);
        cli.write("done", "");
        assert_eq!(expect_exit(holder, code, "").stdout.matches("LOCKSTEP_TOKEN").count(), terms);
        cli.prints("get /ls/ci/deploy", "is free");
        std::fs::remove_file(cli.path("done")).unwrap();
    }
}

#[test]
fn max_hold_stops_the_command_and_leaves_the_lock_delay() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let line = format!("lock {NAME} --max-hold {}s --lock-delay 1m -- sleep 60", short_ttl_s(2));
    cli.expect(&line, 76, "reached --max-hold");
    cli.await_count(NAME, "delays_total", 1);
    cli.expect(&acquire("key --wait 100ms"), 75, "blocked by a lock-delay");
}

#[test]
fn restore_ends_leases_and_the_grace_period_can_be_ended() {
    let mut cluster = Cluster::start(1);
    let other = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.ok(&acquire("key"));
    cli.ok("snapshot save backup");
    for line in [
        cli.lease_line("renew", "key"),
        cli.lease_line("release", "key"),
        "lease release --force --key-file key".to_owned(),
        acquire("key"),
    ] {
        cli.at(&other.endpoints()).expect(&line, 2, "it belongs to cluster");
    }
    cluster.wipe();
    cli.ok("restore --config node-1.toml --epoch 9 --grace safe backup");
    cluster.start_all();
    cli.expect(&cli.lease_line("renew", "key"), 76, "");
    cli.expect("end-grace", 2, "--force");
    cli.expect(&acquire("key --try"), 75, "grace period");
    cli.expect("end-grace --force", 0, "is over");
    cli.ok(&acquire("key --try"));
}

#[test]
fn blocked_and_history_name_the_holders() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.expect("blocked", 0, "no clients are waiting");
    cli.expect("history /ls/ci/deploy", 0, "has no recent holders");
    cli.ok(&acquire("a --owner alice"));
    let waiter = cli.spawn(&acquire("b --owner bob"));
    cli.await_count(NAME, "waiters_total", 1);
    let table = cli.prints("blocked /ls/ci/", "bob as anonymous (lease");
    assert!(table.contains(NAME) && table.contains("alice as anonymous (lease"), "{table}");
    let json = cli.json("blocked");
    assert_eq!([&json["waiter"]["client_id"], &json["holder"]["client_id"]], ["bob", "alice"]);
    cli.expect("blocked /ls/ci/dep", 0, "no clients are waiting");
    cli.fails("blocked ci", 2, "must start with /ls/");

    assert!(json["release_requested"] == false && !table.contains("requested"), "{json} {table}");
    cli.ok(&format!("revoke {NAME} {}", json["holder"]["token"].as_str().unwrap()));
    cli.prints("blocked", "), release requested  ");
    assert_eq!(cli.json("blocked")["release_requested"], true);

    cli.ok(&cli.lease_line("release", "a"));
    expect_exit(waiter, 0, "");
    let table = cli.expect("history /ls/ci/deploy", 0, "the history reaches back to 2").stdout;
    let has =
        |line: usize, words: [&str; 2]| words.iter().all(|it| table.lines().nth(line).unwrap().contains(it));
    assert!(has(1, ["still held", "bob"]) && has(2, ["released", "alice"]), "{table}");
    cli.expect("history /ls/ci/deploy -n 0", 0, "older holds are not shown");
}
