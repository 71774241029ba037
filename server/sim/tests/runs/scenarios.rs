//! Reproductions of failures reported against other lock services and Raft libraries.

use lockstep_sim::mark::Mark;
use lockstep_sim::world::World;
use lockstep_sim::world::fault::{Cuts, Fault, cut_both};
use lockstep_sim::world::network::Site;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::schedule::MS;
use lockstep_sim::world::trace::Trace;
use lockstep_wire::CellId;

pub(crate) const CELL: CellId = CellId(0);

/// A world with a serving leader and active clients.
pub(crate) fn running_world(seed: u64, configure: impl Fn(&mut Plan)) -> World {
    running_world_with(seed, Trace::silent(), configure)
}

/// Like [`running_world`], with a custom trace.
pub(crate) fn running_world_with(seed: u64, trace: Trace, configure: impl Fn(&mut Plan)) -> World {
    let mut plan = Plan::fault_free(seed);
    plan.workload.close_percent = 0;
    configure(&mut plan);
    let mut world = World::new(plan, trace);
    advance(&mut world, 4_000);
    assert!(world.leader(CELL).is_some(), "seed {seed} has no leader after 4 s");
    world
}

pub(crate) fn advance(world: &mut World, ms: u64) {
    if let Err(violation) = world.run_for(ms * MS) {
        panic!("{violation}");
    }
}

pub(crate) fn finish(mut world: World) {
    if let Err(violation) = world.check_liveness() {
        panic!("{violation}");
    }
}

pub(crate) fn leader(world: &mut World) -> usize {
    for _ in 0..100 {
        if let Some(leader) = world.leader(CELL) {
            return leader;
        }
        advance(world, 50);
    }
    panic!("no leader within 5 s");
}

pub(crate) fn count(world: &World, mark: Mark) -> u64 {
    world.summary().marks.count(mark)
}

/// Counts the lines of a kept trace that contain `text`.
pub(crate) fn lines_with(world: &World, text: &str) -> usize {
    world.lines().iter().filter(|line| line.contains(text)).count()
}

pub(crate) fn links(pairs: &[(usize, usize)]) -> Cuts {
    let mut cuts = Cuts::new();
    for (one, other) in pairs {
        cut_both(&mut cuts, Site::Node(*one), Site::Node(*other));
    }
    cuts
}

#[test]
fn stalled_leader_expires_no_session_on_resume() {
    for seed in 1..=10 {
        let mut world = running_world(seed, |plan| plan.workload.ttl_ms = (5_000, 5_000));
        let old = leader(&mut world);
        // Stall either between iterations, or within one after it has read the clock.
        if seed % 2 == 0 {
            world.inject(&Fault::Pause { node: old, stops_clock: false });
            advance(&mut world, 3_500);
            assert_ne!(leader(&mut world), old, "seed {seed}");
            world.inject(&Fault::Resume(old));
        } else {
            world.inject(&Fault::Stall(old, 3_500 * MS));
        }
        advance(&mut world, 8_000);
        assert_eq!(world.summary().sessions_ended, 0, "seed {seed}: no session expires");
        finish(world);
    }
}

#[test]
fn no_silence_is_logged_without_faults() {
    for seed in 1..=3 {
        let mut world = running_world(seed, |plan| plan.workload.ttl_ms = (1_000, 10_000));
        advance(&mut world, 60_000);
        assert_eq!(count(&world, Mark::SilenceLogged), 0, "seed {seed}");
        finish(world);
    }
}

#[test]
fn leader_churn_expires_exactly_the_dead_sessions() {
    for seed in 1..=4 {
        let mut world = running_world(seed, |plan| {
            plan.nodes = 5;
            plan.workload.clients = 6;
            plan.workload.ttl_ms = (2_000, 10_000);
        });
        world.inject(&Fault::ClientCrash(0));
        world.inject(&Fault::ClientCrash(1));
        for round in 0..20 {
            let old = leader(&mut world);
            match round % 3 {
                0 => world.inject(&Fault::Kill(old)),
                1 => world.inject(&Fault::Pause { node: old, stops_clock: round % 2 == 0 }),
                _ => world.inject(&Fault::Stall(old, 1_500 * MS)),
            };
            advance(&mut world, 1_700);
            world.inject(&Fault::Start(old));
            world.inject(&Fault::Resume(old));
            // Each leader must last longer than one silence step, or it would log nothing.
            advance(&mut world, 1_800);
        }
        assert_eq!(world.summary().sessions_ended, 2, "seed {seed}: only the two crashed clients expire");
        assert!(count(&world, Mark::SilenceContinued) > 0, "seed {seed}");
        finish(world);
    }
}
