//! Moves cells under load, and kills the command together with a source or a target at every step.

use crate::load::Load;
use crate::nodes::await_retired;
use crate::support::groups::Fleet;

/// The steps of moving one cell from three nodes to three others.
const STEPS: usize = 9;
const TARGETS: [u8; 3] = [4, 5, 6];

/// For each step, interrupts a move there, calls `fault`, and finishes the move to the targets that it
/// returns.
fn interrupt_each_step(fault: impl Fn(&mut Fleet, u8) -> [u8; 3]) {
    for (step, index) in (1..=STEPS).zip((0..3).cycle()) {
        let mut fleet = Fleet::start(3, 2);
        let load = Load::start(&[1, 2, 3].map(|node| fleet.client(node)), &fleet.namespace(1));
        load.await_successes(100);
        fleet.start_nodes(&TARGETS);
        drop(fleet.run_until_step(1, &fleet.move_line("1", &TARGETS), step));
        let targets = fault(&mut fleet, index);
        fleet.cli(1 + (index + 1) % 3).ok(&fleet.move_line("1", &targets));
        fleet.assert_members(1, &targets);
        load.await_successes(50);
        load.verify_kept();
        load.finish();
    }
}

#[test]
fn move_survives_the_restart_of_a_target_at_every_step() {
    interrupt_each_step(|fleet, index| {
        fleet.start_nodes(&[4 + index]);
        TARGETS
    });
}

#[test]
fn move_survives_the_loss_of_a_source_at_every_step() {
    interrupt_each_step(|fleet, index| {
        fleet.kill(1 + index);
        TARGETS
    });
}

#[test]
fn move_survives_the_loss_of_a_target_at_every_step() {
    interrupt_each_step(|fleet, index| {
        let mut targets = TARGETS;
        // The command may have been killed before its first change, or after its last.
        if fleet.cli(1).eventually("cells", 0, "").contains("in progress") {
            fleet.kill(4 + index);
            fleet.start_nodes(&[7]);
            targets[usize::from(index)] = 7;
        }
        targets
    });
}

#[test]
fn groups_that_chose_their_ids_during_an_outage_can_merge() {
    let mut fleet = Fleet::start(1, 2);
    fleet.move_cells(1, "1", &[2]);
    // Cell 0 has not seen id 3, which only cell 1 can assign.
    fleet.kill(2);
    fleet.start_nodes(&[3, 4, 5]);
    fleet.cli(1).prints(&fleet.move_line("0", &[3, 4, 5]), "moved to nodes 2, 4 and 6");
    await_retired(fleet.process(1), 2);
    fleet.start_nodes(&[2, 7]);

    fleet.cli(4).eventually(&(fleet.move_line("0-1", &[7]) + " --allow-fewer-voters"), 0, "moved to node 7");
    (0..2).for_each(|cell| fleet.assert_members(cell, &[7]));
}
