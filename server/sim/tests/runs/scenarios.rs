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
        match seed % 2 {
            0 => {
                world.inject(&Fault::Pause { node: old, stops_clock: false });
                advance(&mut world, 3_500);
                assert_ne!(leader(&mut world), old, "seed {seed}");
                world.inject(&Fault::Resume(old));
            }
            _ => {
                world.inject(&Fault::Stall(old, 3_500 * MS));
            }
        }
        advance(&mut world, 8_000);
        assert_eq!(world.summary().sessions_ended, 0, "seed {seed}: no session expires");
        finish(world);
    }
}

#[test]
fn dead_session_expires_within_bounds_across_failovers() {
    const TTL_MS: u32 = 8_000;
    let ttl_ms = u64::from(TTL_MS);
    for seed in 1..=6 {
        let mut world = running_world(seed, |plan| {
            plan.workload.clients = 3;
            plan.workload.ttl_ms = (TTL_MS, TTL_MS);
        });
        world.inject(&Fault::ClientCrash(0));
        let died = world.now();
        advance(&mut world, ttl_ms / 2);
        let mut changes = 0;
        for _ in 0..10 {
            let lived_ms = (world.now() - died) / MS;
            if lived_ms < ttl_ms * 2 / 3 {
                assert_eq!(
                    world.summary().sessions_ended,
                    0,
                    "seed {seed}: the last acknowledgement was at most TTL/3 before the crash"
                );
            }
            if world.summary().sessions_ended > 0 {
                break;
            }
            let old = leader(&mut world);
            world.inject(&Fault::Kill(old));
            changes += 1;
            advance(&mut world, 200);
            world.inject(&Fault::Start(old));
            advance(&mut world, ttl_ms / 2 - 200);
        }
        // An oracle checks the exact bound. Half a TTL is logged before the first failover, and at least one
        // step in each later term.
        assert_eq!(
            world.summary().sessions_ended,
            1,
            "seed {seed}: the session outlived {changes} failovers"
        );
        assert!((1..=3).contains(&changes), "seed {seed}: {changes}");
        finish(world);
    }
}

#[test]
fn no_silence_is_logged_without_faults() {
    for seed in 1..=3 {
        let mut world = running_world(seed, |plan| plan.workload.ttl_ms = (1_000, 10_000));
        advance(&mut world, 60_000);
        assert_eq!(world.summary().marks.count(Mark::SilenceLogged), 0, "seed {seed}");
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
        assert!(world.summary().marks.count(Mark::SilenceContinued) > 0, "seed {seed}");
        finish(world);
    }
}

#[test]
fn election_completes_in_bounded_time() {
    for seed in 1..=60 {
        let mut world = running_world(seed, |plan| plan.workload.clients = 1);
        let old = leader(&mut world);
        // A power loss closes no connections, so both survivors time out at nearly the same time.
        world.inject(&if seed % 2 == 0 { Fault::Kill(old) } else { Fault::PowerLoss(old) });
        advance(&mut world, 4_000);
        assert!(world.leader(CELL).is_some_and(|new| new != old), "seed {seed}");
    }
}

#[test]
fn flapping_member_does_not_disrupt_leader() {
    for seed in 1..=3 {
        let mut world = running_world(seed, |_| {});
        let first = leader(&mut world);
        let (flapping, term) = ((first + 1) % 3, world.term(first, CELL));
        let cuts = links(&[(flapping, first), (flapping, 3 - first - flapping)]);
        for _ in 0..60 {
            world.inject(&Fault::Cut(cuts.clone()));
            advance(&mut world, 700);
            world.inject(&Fault::Heal(cuts.clone()));
            advance(&mut world, 300);
        }
        assert_eq!(world.leader(CELL), Some(first), "seed {seed}");
        assert_eq!(world.term(first, CELL), term, "seed {seed}");
        assert_eq!(world.summary().sessions_ended, 0, "seed {seed}");
        finish(world);
    }
}

#[test]
fn slow_first_commit_causes_no_stale_read() {
    for seed in 1..=6 {
        let mut world = running_world(seed, |plan| {
            plan.workload.clients = 6;
            plan.workload.think_mean = 10 * MS;
            plan.workload.read_percent = 50;
        });
        for _ in 0..8 {
            let old = leader(&mut world);
            for other in (0..3).filter(|other| *other != old) {
                world.inject(&Fault::SlowDisk(other, 1_500 * MS, 200 * MS));
            }
            world.inject(&Fault::Kill(old));
            advance(&mut world, 1_000);
            world.inject(&Fault::Start(old));
            advance(&mut world, 1_500);
        }
        finish(world);
    }
}

#[test]
fn single_node_keeps_acknowledged_writes_across_power_loss() {
    for seed in 1..=5 {
        let mut world = running_world(seed, |plan| {
            plan.nodes = 1;
            plan.workload.think_mean = 5 * MS;
            plan.workload.hold_mean = 5 * MS;
        });
        let mut span = 137;
        for _ in 0..20 {
            advance(&mut world, span % 400 + 20);
            world.inject(&Fault::PowerLoss(0));
            advance(&mut world, 20);
            world.inject(&Fault::Start(0));
            span = span * 31 % 1_009;
        }
        assert!(world.summary().writes > 100, "seed {seed}: {:?}", world.summary());
        finish(world);
    }
}

#[test]
fn holder_paused_past_its_ttl_detects_loss() {
    let mut stale_writes = 0;
    for seed in 1..=8 {
        let mut world = running_world(seed, |plan| {
            plan.workload.ttl_ms = (2_000, 2_000);
            plan.workload.hold_mean = 2_000 * MS;
            plan.workload.shared_percent = 0;
            plan.drift_ppm_max = 500;
        });
        for _ in 0..200 {
            if !world.held().is_empty() {
                break;
            }
            advance(&mut world, 10);
        }
        let (client, name) = world.held()[0].clone();
        world.inject(&Fault::ClientPause(client));
        advance(&mut world, 5_000);
        assert!(world.held().iter().all(|(holder, _)| *holder != client), "seed {seed}: {name}");
        assert!(world.summary().sessions_ended >= 1, "seed {seed}");
        world.inject(&Fault::ClientResume(client));
        advance(&mut world, 3_000);
        stale_writes += world.summary().stale_writes;
        finish(world);
    }
    assert!(stale_writes > 0, "expected a write in flight when a holder paused");
}
