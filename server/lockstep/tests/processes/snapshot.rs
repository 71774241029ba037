//! Recovery from snapshots after WAL segments have been recycled.
//!
//! Segments have the minimum size, so that recycling takes only seconds.

use lockstep_wire::CellId;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::cli::await_stderr;
use crate::cluster::Cluster;
use crate::corruption::flip_bit;
use crate::load::Load;
use crate::log::recycle_wal;
use crate::nodes::{connect, kill_all, start_steady_cluster};
use crate::snapshot_command::snapshot_files;
use crate::support::filler::Filler;

const CELL: CellId = CellId(0);

#[test]
fn nodes_restart_from_their_snapshots_or_fetch_one_from_the_leader() {
    let mut cluster = Cluster::start(3);
    let load = Load::start_light(&cluster.endpoints(), "load");
    load.await_successes(500);
    let victim = (cluster.leader(CELL) + 1) % 3;
    recycle_wal(&cluster, victim);
    cluster.kill(victim);
    // The victim cannot campaign without its state, so the others must not lack any of its entries.
    load.await_successes(100);
    kill_all(&mut cluster);
    for (file, _) in snapshot_files(&cluster.nodes[victim].data) {
        flip_bit(&file, 100);
    }
    cluster.start_all();
    await_stderr(cluster.process(victim), ".snapshot is damaged at offset 0");
    await_stderr(cluster.process(victim), "installed snapshot from the leader");
    load.await_successes(100);
    assert!(load.verify_kept() > 0, "the load keeps some locks");
    load.finish();
    cluster.assert_converged(CELL);
}

#[test]
fn node_without_free_descriptors_waits_for_one() {
    let mut cluster = start_steady_cluster();
    let victim = (cluster.leader(CELL) + 1) % 3;
    cluster.await_caught_up(victim, CELL);
    let mut filler = Filler::new(connect(&cluster, CELL), CELL).unwrap();
    let pid = Pid::from_raw(cluster.process(victim).id().cast_signed());
    let exhausted = Rlimit { current: Some(3), ..getrlimit(Resource::Nofile) };
    let original = prlimit(pid, Resource::Nofile, exhausted).unwrap();
    (0..30).for_each(|_| filler.fill().unwrap());
    await_stderr(cluster.process(victim), "cannot open a log or snapshot file: too many open files");
    prlimit(pid, Resource::Nofile, original).unwrap();
    cluster.assert_converged(CELL);
}
