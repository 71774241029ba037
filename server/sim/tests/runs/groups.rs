//! Moves of cells between node groups.

use lockstep_sim::world::World;
use lockstep_sim::world::fault::Fault;
use lockstep_sim::world::schedule::MS;
use lockstep_wire::{CellId, CellSet};

use crate::scenarios::{advance, finish, running_world};

const CELLS: u16 = 8;

fn must_move(world: &mut World, cells: CellSet) {
    assert!(world.move_cells(cells, 5));
    for _ in 0..300 {
        advance(world, 100);
        if !world.is_moving_cells() {
            return;
        }
    }
    panic!("cells {cells} did not move within 30 s");
}

#[test]
fn cluster_grows_from_5_nodes_to_40_and_back_without_ending_a_session() {
    let mut world = running_world(1, |plan| {
        plan.nodes = 5;
        plan.spares = 40;
        plan.cells = CELLS;
        plan.shards_max = 4;
        plan.faults.cell_moves = true;
        plan.operator_gap_mean = 10 * MS;
        plan.workload.clients = CELLS.into();
        plan.workload.edge_case_percent = 0;
    });
    for cell in (1..CELLS).map(CellId) {
        must_move(&mut world, CellSet::of(cell));
        let first = 5 * usize::from(cell.0);
        assert_eq!(world.membership(cell), ((first..first + 5).collect(), vec![]));
    }

    // The outage is shorter than the clients' grace period, so the group's own sessions survive too.
    let lost = 0..5;
    lost.clone().for_each(|node| assert!(world.inject(&Fault::PowerLoss(node))));
    let applied = |world: &World| -> Vec<_> {
        (1..CELLS).map(|cell| world.applied(5 * usize::from(cell), CellId(cell))).collect()
    };
    advance(&mut world, 1_000);
    let before = applied(&world);
    advance(&mut world, 2_000);
    assert!(applied(&world).iter().zip(&before).all(|(after, before)| after > before));
    assert_eq!(world.summary().sessions_ended, 0);
    lost.for_each(|node| assert!(world.inject(&Fault::Start(node))));
    advance(&mut world, 2_000);

    must_move(&mut world, CellSet::all(CELLS));
    for cell in (0..CELLS).map(CellId) {
        assert_eq!(world.membership(cell), ((40..45).collect(), vec![]));
    }
    advance(&mut world, 1_000);
    assert!((0..40).all(|node| world.is_running(node) && world.hosted(node).is_empty()));
    assert_eq!(world.summary().sessions_ended, 0);
    finish(world);
}
