//! Corruption, wiped disks and I/O errors.

use lockstep_sim::world::World;
use lockstep_sim::world::fault::Fault;
use lockstep_sim::world::network::Site;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;
use lockstep_sim::world::trace::Trace;

use crate::scenarios::{CELL, advance, finish, leader, lines_with, running_world_with};

/// Clients that keep the log growing.
fn busy(plan: &mut Plan) {
    plan.workload.think_mean = 5 * MS;
    plan.workload.hold_mean = 5 * MS;
    plan.workload.shared_percent = 0;
}

#[test]
fn corrupt_member_fails_to_start_and_others_continue() {
    let mut failed = 0;
    for seed in 1..=6 {
        let mut world = running_world_with(seed, Trace::kept(), busy);
        let corrupt = (leader(&mut world) + 1) % 3;
        world.inject(&Fault::CorruptLog(corrupt));
        world.inject(&Fault::Kill(corrupt));
        for _ in 0..3 {
            world.inject(&Fault::Start(corrupt));
            advance(&mut world, 500);
        }
        if !world.is_running(corrupt) {
            failed += 1;
            let errors: Vec<&String> =
                world.lines().iter().filter(|line| line.contains("does not start: ")).collect();
            assert_eq!(errors.len(), 3, "seed {seed}: every start fails");
            let mentions = |text: &[&str]| text.iter().all(|part| errors[0].contains(part));
            assert!(
                mentions(&["the log is damaged: ", " at offset ", " cell 0 index "])
                    || mentions(&["the header of shard-00000."]),
                "seed {seed}: {}",
                errors[0]
            );
        }
        let before = world.summary().writes;
        advance(&mut world, 2_000);
        assert!(world.summary().writes > before + 20, "seed {seed}");
        finish(world);
    }
    assert!(failed >= 3, "{failed} of 6");
}

#[test]
fn leader_halts_on_reading_corrupt_log() {
    // The flipped bit lies in an entry that the follower needs in about one run of seven.
    let has_halted = (1..=50).any(|seed| {
        let mut world = running_world_with(seed, Trace::kept(), |plan| {
            busy(plan);
            plan.nodes = 5;
            plan.cache_bytes_max = 0;
        });
        let old = leader(&mut world);
        let late = (old + 1) % 5;
        world.inject(&Fault::Kill(late));
        // Long enough to miss the entry cache but not to recycle the WAL, so the leader reads the entries
        // from disk.
        advance(&mut world, 1_500);
        world.inject(&Fault::CorruptLog(old));
        world.inject(&Fault::Start(late));
        advance(&mut world, 3_000);
        let has_halted = lines_with(&world, &format!("node {old} exits: the log is damaged: ")) > 0;
        if has_halted {
            assert!(!world.is_running(old), "seed {seed}: the node cannot restart either");
            assert_ne!(leader(&mut world), old, "seed {seed}");
        }
        finish(world);
        has_halted
    });
    assert!(has_halted, "none of 50");
}

#[test]
fn wipe_that_blocks_bootstrap_loses_no_acknowledged_write() {
    let mut not_bootstrapped = 0;
    let mut bootstrapped = 0;
    for step in 0..40 {
        let mut world = World::new(Plan::fault_free(1), Trace::kept());
        if let Err(violation) = world.run_for(2 * MS + step * MS / 10) {
            panic!("{violation}");
        }
        world.inject(&Fault::Wipe(2));
        world.inject(&Fault::Start(2));
        advance(&mut world, 12_000);
        if world.leader(CELL).is_some() {
            bootstrapped += 1;
        } else {
            not_bootstrapped += 1;
            let logged = lines_with(&world, "was reformatted during bootstrap. No write was acknowledged");
            assert!(logged > 0, "step {step}");
            assert_eq!(world.summary().entries, 0, "step {step}");
        }
        finish(world);
    }
    assert!(
        not_bootstrapped > 0 && bootstrapped > 0,
        "{not_bootstrapped} not bootstrapped, {bootstrapped} bootstrapped"
    );
}

#[test]
fn disk_error_halts_process_and_restart_recovers() {
    for seed in 1..=3 {
        let mut plan = Plan::fault_free(seed);
        plan.workload.close_percent = 0;
        busy(&mut plan);
        plan.disk_error_ppm = 300;
        // The errors begin at once, so there is no instant at which a leader must exist.
        let mut world = World::new(plan, Trace::kept());
        advance(&mut world, 19_000);
        assert!(
            lines_with(&world, "Input/output error (os error 5); the log has stopped") > 0,
            "seed {seed}"
        );
        assert_eq!(lines_with(&world, "does not start"), 0, "seed {seed}");
        finish(world);
    }
}

#[test]
fn fault_reports_whether_it_had_an_effect() {
    let mut world = World::new(Plan::fault_free(1), Trace::silent());
    let cuts = vec![(Site::Node(0), Site::Client(0))];
    let twice = |world: &mut World, fault: &Fault| [world.inject(fault), world.inject(fault)];
    assert!(world.inject(&Fault::Start(0)));
    for fault in [Fault::Pause { node: 0, stops_clock: true }, Fault::Resume(0), Fault::Stop(0)] {
        assert_eq!(twice(&mut world, &fault), [true, false], "{fault:?}");
    }
    for fault in [Fault::Kill(0), Fault::PowerLoss(0), Fault::ClientPause(0), Fault::ClientResume(0)] {
        assert_eq!(twice(&mut world, &fault), [true, false], "{fault:?}");
    }
    assert_eq!(twice(&mut world, &Fault::Cut(cuts.clone())), [true, false]);
    assert_eq!(twice(&mut world, &Fault::Heal(cuts)), [true, false]);
    assert!(!world.inject(&Fault::Reset(Site::Node(0), Site::Node(0))));
    assert_eq!(twice(&mut world, &Fault::ClientCrash(0)), [true, false]);
}
