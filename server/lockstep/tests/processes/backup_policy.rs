//! The scheduled backups that a changed policy causes.

use std::time::{Duration, SystemTime};

use crate::cli::{Cli, await_stderr};
use crate::nodes::STEADY;
use crate::support::groups::Fleet;
use crate::support::http::http_get;
use crate::{WAIT_TIMEOUT, wait_until};

/// Longer than the interval at which a node looks for a changed policy.
const QUIET: Duration = Duration::from_secs(7);
const DEFERRED: &str = "deferred the backup of a changed policy";

/// Starts a cluster with hourly backups, and waits for the first.
fn start(nodes: u8, keep: usize) -> Fleet {
    let settings = format!("backup = {{ url = 'ROOT/backups', keep = {keep} }}\n{STEADY}");
    let mut fleet = Fleet::configure(nodes, 2, &settings);
    std::fs::create_dir(fleet.offline().path("backups")).unwrap();
    fleet.init(nodes);
    await_backups(&fleet.cli(1), 1);
    fleet
}

fn set_max_lease(cli: &Cli, duration: &str) {
    let policy =
        format!("[principals.anonymous]\ncluster_admin = true\n[namespaces.'*']\nmax_lease = '{duration}'");
    cli.write("policy.toml", &policy);
    cli.eventually("policy apply policy.toml", 0, "");
}

fn verified_backups(cli: &Cli) -> Vec<String> {
    let json = cli.json("snapshot list backups");
    let verified = json["backups"].as_array().unwrap().iter().filter(|it| it["verified"] == true);
    verified.map(|it| it["url"].as_str().unwrap().to_owned()).collect()
}

#[track_caller]
fn await_backups(cli: &Cli, count: usize) -> Vec<String> {
    wait_until("a new backup", WAIT_TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(200));
        Some(verified_backups(cli)).filter(|backups| backups.len() == count)
    })
}

#[track_caller]
fn await_check_of_location(fleet: &Fleet, node: u8) {
    wait_until("the leader has checked the location", WAIT_TIMEOUT, || {
        let metrics = http_get(fleet.http(node), "/metrics").1;
        let seconds = metrics.lines().find_map(|it| it.strip_prefix("lockstep_backup_timestamp_seconds "))?;
        (seconds != "0").then_some(())
    });
}

#[track_caller]
fn assert_safe_wait(fleet: &Fleet, wait: &str) {
    let restore = format!("restore --config config --name {} --drill backups", fleet.name(1));
    fleet.offline().fails(&restore, 2, &format!("safe, no lock is granted for {wait}."));
}

#[test]
fn changed_policy_is_backed_up_without_evicting_the_older_backups() {
    let mut fleet = start(1, 4);
    let cli = fleet.cli(1);
    set_max_lease(&cli, "5m");
    await_backups(&cli, 2);
    set_max_lease(&cli, "1h");
    let backups = await_backups(&cli, 3);

    // A restart does not lift the limit on the rate.
    set_max_lease(&cli, "2h");
    fleet.start_nodes(&[1]);
    set_max_lease(&cli, "3h");
    std::thread::sleep(QUIET);
    assert_eq!(verified_backups(&cli), backups);
    cli.expect("health", 0, "healthy");
    assert_safe_wait(&fleet, "1h 1m");
}

#[test]
fn changed_policy_is_backed_up_once_despite_restarts_and_leader_changes() {
    let mut fleet = start(3, 24);
    let cli = fleet.offline().at(&[1, 2, 3].map(|node| fleet.client(node)));
    // No node that sees the change can save it.
    std::fs::rename(cli.path("backups"), cli.path("unmounted")).unwrap();
    set_max_lease(&cli, "1h");
    (1..=3).for_each(|node| fleet.kill(node));
    std::fs::rename(cli.path("unmounted"), cli.path("backups")).unwrap();
    fleet.start_nodes(&[1, 2, 3]);
    let backups = await_backups(&cli, 2);
    assert_safe_wait(&fleet, "1h 1m");

    fleet.start_nodes(&[2]);
    cli.eventually("transfer-leader --to 2", 0, "");
    await_check_of_location(&fleet, 2);
    assert_eq!(verified_backups(&cli), backups);
}

#[test]
fn deferral_is_logged_once_and_only_while_no_backup_has_the_policy() {
    let mut fleet = start(1, 2);
    let cli = fleet.cli(1);
    set_max_lease(&cli, "5m");
    await_backups(&cli, 2);
    set_max_lease(&cli, "1h");
    await_stderr(fleet.process(1), DEFERRED);
    std::thread::sleep(QUIET);
    let log = fleet.process(1).stderr();
    assert_eq!(log.matches(DEFERRED).count(), 1, "{log}");
    let due = log.split_once(" due=").and_then(|(_, rest)| rest.split_whitespace().next()).unwrap();
    let delay = humantime::parse_rfc3339(due).unwrap().duration_since(SystemTime::now()).unwrap();
    assert!((25..30).contains(&(delay.as_secs() / 60)), "{log}");

    set_max_lease(&cli, "2h");
    await_stderr(fleet.process(1), "policy_version=3 due=");
    let hint = log.split_once("now, run `lockstep ").and_then(|(_, rest)| rest.split('`').next()).unwrap();
    cli.ok(hint);
    assert_safe_wait(&fleet, "2h 1m");
    fleet.start_nodes(&[1]);
    await_stderr(fleet.process(1), "serving");
    await_check_of_location(&fleet, 1);
    assert!(!fleet.process(1).stderr().contains(DEFERRED), "{}", fleet.process(1).stderr());
}

#[test]
fn apply_advises_a_backup_only_if_it_raises_a_limit() {
    let fleet = Fleet::start(1, 2);
    let cli = fleet.cli(1);
    for (namespaces, is_raised) in [
        ("'*'.max_lease = '5m'", false),
        ("'*'.max_lease = '10m'", true),
        ("'*'.max_lease = '10m'", false),
        ("'*'.max_lease = '10m', jobs.max_lease = '1h'", true),
        ("'*'.max_lease = '10m', web.max_lease = '1m'", false),
        ("'*'.max_lease = '10m'", true),
        ("", true),
        ("'*'.max_lease = '24h'", false),
        ("", false),
    ] {
        cli.write(
            "policy.toml",
            &format!("principals.anonymous.cluster_admin = true\nnamespaces = {{ {namespaces} }}"),
        );
        let output = cli.eventually("policy apply policy.toml", 0, "");
        assert_eq!(output.contains("`lockstep snapshot save"), is_raised, "{namespaces}: {output:?}");
    }
}
