//! Namespace moves under faults. The `ownership` oracle checks these runs across cells.

use lockstep_sim::mutants::plans::{moves, moves_and_restores};
use lockstep_sim::search::run_plan;
use lockstep_sim::world::trace::Trace;

#[test]
fn moves_have_no_violations() {
    let (first, last): (u64, u64) =
        (std::env::var("A").unwrap().parse().unwrap(), std::env::var("B").unwrap().parse().unwrap());
    for seed in first..=last {
        let plan = if seed % 2 == 0 { moves(seed) } else { moves_and_restores(seed) };
        match run_plan(&plan, if std::env::var("T").is_ok() { Trace::printed() } else { Trace::silent() }) {
            Ok(s) => println!("{seed} ok {} {}", s.entries, s.faults),
            Err(failure) => println!("{seed} {}", failure.violation),
        }
    }
}
