//! Stops and restarts `lockstep dev --data`.

use std::time::Duration;

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use rustix::process::Signal;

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
