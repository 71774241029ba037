//! Recovery from snapshots after WAL segments have been recycled.
//!
//! Segments have the minimum size, so that recycling takes only seconds.

use std::time::Instant;

use lockstep_wire::CellId;
use rustix::process::Signal;

use crate::WAIT_TIMEOUT;
use crate::cluster::Cluster;
use crate::load::Load;
use crate::log::{await_log_message, recycle_wal};

const CELL: CellId = CellId(0);

#[test]
fn cluster_restarts_from_snapshots_after_wal_recycling() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    load.await_successes(500);
    let leader = cluster.leader(CELL);
    recycle_wal(&cluster, leader);
    for at in 0..3 {
        cluster.kill(at);
    }
    let start = Instant::now();
    cluster.start_all();
    cluster.leader(CELL);
    println!("a leader after {:.0?}", start.elapsed());
    load.await_successes(100);
    assert!(load.verify_kept() > 0, "the load keeps some locks");
    load.finish();
    cluster.assert_converged(CELL);
    for at in 0..3 {
        cluster.process(at).signal(Signal::TERM);
        let (status, stderr) = cluster.wait(at, WAIT_TIMEOUT);
        assert!(status.success(), "{stderr}");
    }
}

#[test]
fn node_with_corrupt_snapshots_fetches_one_from_leader() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    load.await_successes(200);
    let leader = cluster.leader(CELL);
    let victim = (leader + 1) % 3;
    recycle_wal(&cluster, victim);
    cluster.kill(victim);
    for entry in std::fs::read_dir(&cluster.nodes[victim].data).expect("list directory") {
        let path = entry.expect("an entry can be read").path();
        if path.extension().is_some_and(|extension| extension == "snapshot") {
            let mut bytes = std::fs::read(&path).expect("a snapshot can be read");
            bytes[100] ^= 1;
            std::fs::write(&path, bytes).expect("a snapshot can be written");
        }
    }
    cluster.start_node(victim);
    cluster.await_caught_up(victim, CELL);
    await_log_message(&mut cluster, victim, ".snapshot is damaged at offset 0");
    await_log_message(&mut cluster, victim, "installed snapshot from the leader");
    load.finish();
    cluster.assert_converged(CELL);
}
