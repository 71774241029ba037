//! Node groups, following `docs/ops/groups.md`. [`Fleet`] starts a cluster and moves its cells.

mod clients;
mod moves;
mod restore;

use crate::load::Load;
use crate::support::groups::Fleet;

#[test]
fn cluster_grows_and_merges_under_load() {
    let mut fleet = Fleet::start(3, 2);
    let load = Load::start(&[fleet.client(1)], &fleet.namespace(1));
    load.await_successes(50);
    let output = fleet.move_cells(1, "1", &[4, 5, 6]);
    assert!(
        output.contains("cell 1: moved to nodes 4, 5 and 6") && output.contains("still host"),
        "{output}"
    );
    assert_eq!([0, 1].map(|cell| fleet.cli(4).voters(cell)), [[1, 2, 3], [4, 5, 6]]);
    fleet.cli(4).prints("cells", "group of cell 1\n  node 4");
    load.await_successes(50);

    let output = fleet.move_cells(1, "0-1", &[7, 8, 9]);
    assert!((1..=6).all(|node| output.contains(&format!("node {node}  {}", fleet.client(node)))), "{output}");
    fleet.cli(1).prints("cells", "group of cells 0 and 1\n  node 7");
    fleet.cli(1).prints("init", "already initialized");
    (1..=6).for_each(|node| fleet.kill(node));
    load.await_successes(50);
    load.verify_kept();
    load.finish();
}
