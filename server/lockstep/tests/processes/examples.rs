//! Runs the programs in `client/rust/examples`.

use std::path::Path;

use crate::cli::{Cli, expect_exit};
use crate::cluster::Cluster;
use crate::process::Process;
use crate::{PROGRAM, WAIT_TIMEOUT, wait_until};

#[test]
fn client_examples_run() {
    let cluster = Cluster::start(1);
    for (name, expected) in [
        ("transfer", "10 from /ls/bank/anna to /ls/bank/ben with fences"),
        ("scheduler", "send jobs to 10.0.0.1:80"),
        ("encoders", "on encoder 2 with fence"),
        ("import", "200 lines imported"),
    ] {
        expect_exit(start(&cluster, name), 0, expected);
    }
}

#[test]
fn standby_worker_takes_over_from_a_killed_one() {
    let cluster = Cluster::start(1);
    let mut active = start(&cluster, "worker");
    expect_output(&active, "job 1:");
    let standby = start(&cluster, "worker");
    expect_output(&standby, "waiting");
    expect_output(&active, "job 3:");
    assert_eq!(standby.stdout().trim(), "waiting for the lock");
    active.kill();
    expect_output(&standby, "job 1:");
}

fn start(cluster: &Cluster, name: &str) -> Process {
    let example = Path::new(PROGRAM).with_file_name("examples").join(name);
    assert!(example.exists(), "example not built; run `cargo test --workspace` or `cargo build --examples`");
    Process::spawn(Cli::of(cluster).command(example))
}

fn expect_output(process: &Process, text: &str) {
    wait_until(text, WAIT_TIMEOUT, || process.stdout().contains(text).then_some(()));
}
