//! Scheduled backups of a cluster whose cells move between groups.

use std::time::Duration;

use super::Operator;
use crate::s3;
use crate::support::cluster::free_port;
use crate::support::groups::Fleet;
use crate::support::http::http_get;
use crate::support::{WAIT_TIMEOUT, directory, wait_until};

/// Returns the number of a node's scheduled backups with this outcome.
fn count(fleet: &Fleet, node: u8, outcome: &str) -> u64 {
    let page = http_get(fleet.http(node), "/metrics").1;
    let name = format!("lockstep_backups_total{{outcome={outcome:?}}}");
    page.lines().find_map(|line| line.strip_prefix(&name)?.trim().parse().ok()).expect(&name)
}

#[track_caller]
fn await_more(fleet: &Fleet, node: u8, outcome: &str, more: u64) {
    let before = count(fleet, node, outcome);
    wait_until(outcome, 3 * WAIT_TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(200));
        (count(fleet, node, outcome) >= before + more).then_some(())
    });
}

#[test]
fn one_series_continues_across_moves_and_keeps_its_backups_while_a_group_is_down() {
    let files = directory();
    let address = free_port();
    let _store = s3::start(files.path(), address, &[]);
    let schedule = "backup = { url = 's3://bank/prod', interval = '1s', timeout = '20s', keep = 2 }";
    let mut fleet = Fleet::configure(1, 2, schedule);
    fleet.variables = vec![
        ("AWS_ENDPOINT_URL", format!("http://{address}")),
        ("AWS_ACCESS_KEY_ID", "key-id".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", "hunter2".to_owned()),
        ("no_proxy", "*".to_owned()),
    ];
    let operator =
        Operator(fleet.variables.iter().map(|(name, value)| (name.to_string(), value.clone())).collect());
    fleet.init(1);
    await_more(&fleet, 1, "saved", 1);

    // Node 1 retires all its cells, and node 3 stands by.
    fleet.move_cells(1, "0", &[2]);
    fleet.move_cells(1, "1", &[3]);
    await_more(&fleet, 2, "saved", 1);
    let idle = || [1, 3].map(|node| count(&fleet, node, "saved"));
    let before = idle();
    await_more(&fleet, 2, "saved", 3);
    assert_eq!(idle(), before);

    fleet.kill(2);
    await_more(&fleet, 3, "failed", 1);
    let kept = operator.list("prod");
    await_more(&fleet, 3, "failed", 1);
    fleet.cli(3).eventually("health --timeout 1s", 2, "node 3 cannot save a backup");
    assert_eq!(operator.list("prod"), kept);
    let report = fleet.offline().json(&format!("snapshot inspect {}", kept.last().unwrap()));
    assert_eq!(report["snapshots"].as_array().unwrap().len(), 2);
    assert_eq!(report["nodes"], serde_json::json!([fleet.client(2), fleet.client(3)]));

    // The standby takes over from a group that has no schedule.
    fleet.offline().write("config", &fleet.offline().read("config").replace(schedule, ""));
    fleet.start_nodes(&[2]);
    await_more(&fleet, 3, "saved", 1);
    fleet.cli(3).eventually("health", 0, "healthy");
}
