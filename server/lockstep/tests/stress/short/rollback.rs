//! A rollback that a node detects from the real wall clock (`docs/design/cell-time.md`).

use std::time::Duration;

use crate::cli::{Cli, await_stdout, number};
use crate::cluster::Cluster;

#[test]
fn rollback_of_all_nodes_raises_fences_and_reloads_watchers() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let write_entries = || {
        for _ in 0..5 {
            cli.ok("lock /ls/demo/job -- true");
        }
    };
    let acquire = |owner: &str| {
        let lease =
            cli.json(&format!("lease acquire /ls/demo/job --ttl 1h --key-file {owner} --owner {owner}"));
        number(&lease["fence"])
    };
    write_entries();
    cluster.kill(0);
    assert!(cli.command("cp").args(["-a", "data-1", "copy"]).status().unwrap().success());
    cluster.start_all();
    write_entries();
    let fence = acquire("forgotten");
    let watch = cli.spawn("watch /ls/demo/job");
    await_stdout(&watch, "forgotten");
    // A younger copy looks like a restart.
    std::thread::sleep(Duration::from_secs(31));
    cluster.wipe();
    std::fs::rename(cli.path("copy"), cli.path("data-1")).unwrap();
    cluster.start_all();
    await_stdout(&watch, ": 0 held");
    assert!(acquire("current") > fence);
    await_stdout(&watch, "current");
}
