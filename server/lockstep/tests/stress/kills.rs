//! Kills nodes repeatedly, under load and while they take or install snapshots.

use std::time::Duration;

use lockstep_wire::CellId;

use crate::cluster::Cluster;
use crate::dev::kill_and_verify;
use crate::load::Load;
use crate::log::recycle_wal;

const CELL: CellId = CellId(0);

#[test]
fn acknowledged_grants_survive_a_hundred_kills() {
    kill_and_verify(100, &[], 1, 4);
}

#[test]
fn acknowledged_grants_survive_kills_during_snapshots() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    for round in 0..12_u64 {
        load.await_successes(200);
        let victim = usize::try_from(round % 3).expect("a small number");
        cluster.kill(victim);
        if round % 4 == 1 {
            let other = cluster.leader_among(&[(victim + 1) % 3, (victim + 2) % 3], CELL);
            recycle_wal(&cluster, other.unwrap_or((victim + 1) % 3));
        }
        cluster.start_node(victim);
        // The second kill usually comes before the node has caught up.
        std::thread::sleep(Duration::from_millis(5 + 23 * round));
        cluster.kill(victim);
        cluster.start_node(victim);
        cluster.await_caught_up(victim, CELL);
        load.verify_kept();
    }
    load.finish();
    cluster.assert_converged(CELL);
}
