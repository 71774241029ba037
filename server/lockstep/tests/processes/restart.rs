//! Stops and restarts `lockstep dev --data`.

use std::time::Duration;

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use rustix::process::Signal;

use crate::cli::Cli;
use crate::connection::leader;
use crate::dev::start_dev;
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, directory};

const CELL: CellId = CellId(0);

#[test]
fn cluster_shuts_down_gracefully_and_restarts() {
    let directory = directory();
    let data = directory.path().join("cluster");
    let mut worker = Worker::new(CELL, "/ls/stop/worker");
    for signal in [Signal::TERM, Signal::INT] {
        let (mut process, endpoints) = start_dev(&data, &["--replicas", "3"]);
        let mut connection = leader(&endpoints, CELL, WAIT_TIMEOUT);
        worker.verify(&mut connection);
        worker.work(&mut connection, 10);
        process.signal(signal);
        let status = process.wait(latency_limit(Duration::from_secs(5))).expect("the process exits");
        assert!(status.success(), "{status}: {}", process.stderr());
    }
    let (_process, endpoints) = start_dev(&data, &["--replicas", "3"]);
    worker.verify(&mut leader(&endpoints, CELL, WAIT_TIMEOUT));
}

#[test]
fn dev_grants_large_fences_at_once_and_after_a_restart() {
    let directory = directory();
    let mut previous: u64 = 1 << 53;
    for _ in 0..2 {
        let (_process, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
        let cli = Cli::new(directory.path()).at(&endpoints);
        let fence = cli.ok("lock --try /ls/demo/job -- printenv LOCKSTEP_FENCE").trim().parse().unwrap();
        assert!(fence > previous, "{fence} after {previous}");
        previous = fence;
    }
}
