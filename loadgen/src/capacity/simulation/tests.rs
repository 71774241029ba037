//! Cases that can be computed by hand.

use std::time::Duration;

use lockstep_tuning::{DurableWrites, Durations};

use super::super::costs::Role;
use super::*;

const MS: u64 = 1_000_000;
const APART: Sharing = Sharing::Nothing { writers: 1 };

/// Five nodes whose processors cost nothing.
fn scene(writes_per_second: f64, disk: Disk, hop_ns: u64) -> Scene {
    let (costs, hop) = (Costs::default(), Draw::always(hop_ns));
    Scene { nodes: 5, writes_per_second, beats_per_second: 0.0, costs, disk, sharing: APART, hop }
}

#[test]
fn a_lone_write_takes_two_round_trips_and_one_disk() {
    // To the leader, to the followers, their disks, back to the leader, back to the client.
    let outcome = simulate(&scene(0.1, Disk::always(3 * MS), MS), 100, 1);
    assert_eq!((outcome.p50_us, outcome.p99_us), (7_000.0, 7_000.0));
    assert!(outcome.keeps_up);
}

#[test]
fn what_comes_while_the_disk_writes_rides_the_next_write() {
    // So much that the disk never rests: each write waits for what is left of the one before, and takes one itself.
    let alone = Scene { nodes: 1, ..scene(1e5, Disk::always(10 * MS), 0) };
    let outcome = simulate(&alone, 50_000, 1);
    assert!((14_700.0..15_300.0).contains(&outcome.p50_us), "{outcome:?}");
    assert!((19_500.0..20_000.0).contains(&outcome.p99_us), "{outcome:?}");
    // A write each 10 ms for a thousand that come meanwhile.
    assert!((0.000_9..0.001_1).contains(&outcome.disk_writes), "{outcome:?}");
}

#[test]
fn the_third_of_five_disks_decides() {
    // One write in five takes 9 ms instead of 1: three or more of five do in 5.8 of 100 cases.
    let times = [1, 1, 1, 1, 9].map(Duration::from_millis);
    let disk = Disk::new(&[DurableWrites { writers: 1, times: Durations::from_samples(&times) }]);
    let five = scene(0.1, disk, 0);
    let slow = |scene: &Scene| {
        let latencies = run(scene, 20_000, 1).latencies;
        latencies.iter().filter(|ns| **ns > 5 * MS).count()
    };
    assert!((1_050..1_270).contains(&slow(&five)), "{} of 20,000", slow(&five));
    // Of one disk it is one in five.
    let one = Scene { nodes: 1, ..five };
    assert!((3_800..4_200).contains(&slow(&one)), "{} of 20,000", slow(&one));
}

#[test]
fn the_knee_is_where_the_thread_of_the_leader_is_full() {
    // 10 us a write: 100,000 a second at most, however few turns there are.
    let costs = Costs { leader: Role { turn_us: 20.0, write_us: 10.0 }, ..Costs::default() };
    let at = |writes_per_second| {
        simulate(&Scene { costs, ..scene(writes_per_second, Disk::always(MS / 10), MS / 10) }, 40_000, 1)
    };
    let (below, above) = (at(90_000.0), at(115_000.0));
    assert!(below.keeps_up && below.leader_busy > 0.9, "{below:?}");
    assert!(!above.keeps_up && above.leader_busy > 0.98, "{above:?}");
}

#[test]
fn on_one_machine_all_threads_share_the_cores() {
    let role = Role { turn_us: 0.0, write_us: 10.0 };
    let costs = Costs { leader: role, follower: role, ..Costs::default() };
    // Five nodes at 10 us a write: 50 us of processor time for each.
    let at = |writes_per_second, cores| {
        let sharing = Sharing::Machine { cores, pauses: Pauses::default() };
        simulate(&Scene { costs, sharing, ..scene(writes_per_second, Disk::always(MS / 10), 0) }, 40_000, 1)
    };
    assert!(at(18_000.0, 1).keeps_up && !at(23_000.0, 1).keeps_up);
    assert!(at(36_000.0, 2).keeps_up && !at(46_000.0, 2).keeps_up);
}

#[test]
fn no_majority_hides_a_pause_of_the_machine_that_all_nodes_share() {
    let sharing = Sharing::Machine { cores: 8, pauses: Pauses { running_ns: 80 * MS, still_ns: 20 * MS } };
    let outcome = simulate(&Scene { sharing, ..scene(10.0, Disk::always(MS), 0) }, 10_000, 1);
    assert!(outcome.p50_us == 1_000.0 && (20_000.0..22_000.0).contains(&outcome.p99_us), "{outcome:?}");
}

#[test]
fn keep_alives_take_processor_time_from_writes() {
    let costs = Costs { beat_us: 1.0, round_turns_per_second: 500.0, ..Costs::default() };
    let idle = Scene { costs, ..scene(100.0, Disk::always(MS), 0) };
    let outcome = simulate(&Scene { beats_per_second: 500_000.0, ..idle }, 1_000, 1);
    assert!((0.49..0.51).contains(&outcome.leader_busy), "{outcome:?}");
}

#[test]
fn the_same_input_gives_the_same_output() {
    let times = [1, 2, 3, 9].map(Duration::from_millis);
    let disk = Disk::new(&[DurableWrites { writers: 1, times: Durations::from_samples(&times) }]);
    let scene = scene(1_000.0, disk, MS);
    assert_eq!(simulate(&scene, 5_000, 7), simulate(&scene, 5_000, 7));
    assert_ne!(simulate(&scene, 5_000, 7), simulate(&scene, 5_000, 8));
}
