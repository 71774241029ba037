//! Node groups, following `docs/ops/groups.md`. [`Fleet`] starts a cluster and moves its cells.
//!
//! The longer tests are in `stress/short/groups`.

use crate::load::Load;
use crate::support::groups::Fleet;

#[test]
fn cluster_grows_and_merges_under_load() {
    let mut fleet = Fleet::start(3, 2);
    let load = Load::start_light(&[fleet.client(1)], &fleet.namespace(1));
    load.await_successes(50);
    let output = fleet.move_cells(1, "1", &[4, 5, 6]);
    assert!(
        output.contains("cell 1: moved to nodes 5, 7 and 9") && output.contains("in use by cell 0"),
        "{output}"
    );
    assert_eq!([0, 1].map(|cell| fleet.cli(4).voters(cell)), [[1, 2, 3], [5, 7, 9]]);
    fleet.cli(4).eventually("cells", 0, "group of cell 1\n  node 5");
    load.await_successes(50);

    let output = fleet.move_cells(1, "0-1", &[7, 8, 9]);
    for (node, id) in (1..).zip([1, 2, 3, 5, 7, 9]) {
        assert!(
            output.contains(&format!("node {id} at {}: no cell needs it", fleet.client(node))),
            "{output}"
        );
    }
    fleet.cli(1).eventually("cells", 0, "group of cells 0 and 1\n  node 10");
    fleet.cli(1).prints("init", "already initialized");
    (1..=6).for_each(|node| fleet.kill(node));
    load.await_successes(50);
    load.verify_kept();
    load.finish();
}
