//! Namespace moves under faults. The `ownership` oracle checks these runs across cells.

use lockstep_sim::mutants::plans::{moves, moves_and_restores, upgrades};
use lockstep_sim::search::run_plan;
use lockstep_sim::world::trace::Trace;

#[test]
fn moves_have_no_violations() {
    for plan in [moves(2), moves(4), moves_and_restores(7), moves_and_restores(9)] {
        run_plan(&plan, Trace::silent()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn moves_between_mixed_versions_have_no_violations() {
    for plan in [1, 2, 3].map(upgrades) {
        run_plan(&plan, Trace::silent()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}
