//! Recovery from snapshots after WAL segments have been recycled.
//!
//! Segments have the minimum size, so that recycling takes only seconds.

use lockstep_wire::CellId;

use crate::cli::await_stderr;
use crate::cluster::Cluster;
use crate::corruption::flip_bit;
use crate::load::Load;
use crate::log::recycle_wal;
use crate::nodes::kill_all;
use crate::snapshot_command::snapshot_files;

const CELL: CellId = CellId(0);

#[test]
fn nodes_restart_from_their_snapshots_or_fetch_one_from_the_leader() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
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
