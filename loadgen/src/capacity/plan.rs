//! From wishes and a host to a cluster, or to the limit that forbids one.
//!
//! Invariant: pure; the same wishes, host and costs give the same plan. A plan can lose nodes until only a majority is left, and then one
//! node may lead everything: every figure is for that case. Deliberately absent: reading files and measuring.

use lockstep_tuning::Measurements;
use serde::Serialize;

use super::costs::Costs;
use super::draw::{Disk, Draw};
use super::simulation::{Outcome, Scene, Sharing, simulate};

/// The part of the knee that a plan makes use of.
const LOAD_MAX: f64 = 0.7;
/// Cores of a node beside those of its shards: for the kernel, and for whoever asks how the node is.
const CORES_APART: u32 = 1;
/// Cells unless there are more shards.
const CELLS: u32 = 8;
/// The most shards of a node.
const SHARDS_MAX: u32 = 64;
/// Locks that are simulated for each answer.
const ACQUIRES: usize = 20_000;
const SEED: u64 = 1;
/// How often the interval with the knee in it is halved.
const HALVINGS: u32 = 9;

/// What the cluster is for.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Wish {
    /// Acquires and releases a second.
    pub(super) writes_per_second: f64,
    /// Sessions that are kept alive each second.
    pub(super) beats_per_second: f64,
    /// 99 of 100 writes take at most this, in us.
    pub(super) p99_us: f64,
    /// From one machine to another and back, in us.
    pub(super) round_trip_us: f64,
    /// Nodes.
    pub(super) nodes: usize,
}

/// What takes the time of a write, or bounds their number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Limit {
    /// The thread of the busiest shard.
    Processor,
    /// Durable writes.
    Disk,
    /// Messages between machines.
    Network,
}

/// A cluster that does what is wished.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Plan {
    /// What it is for.
    pub(super) wish: Wish,
    /// Cells.
    pub(super) cells: u32,
    /// Shards of each node.
    pub(super) shards: u32,
    /// Cores that each node makes use of.
    pub(super) cores: u32,
    /// Half of the writes take at most this, in us.
    pub(super) p50_us: f64,
    /// 99 of 100.
    pub(super) p99_us: f64,
    /// Writes a second at which the thread of the busiest shard is full.
    pub(super) knee_per_second: f64,
    /// Durable writes a second of each node.
    pub(super) disk_writes_per_second: f64,
    /// Bytes a second that each node writes to its disk.
    pub(super) disk_bytes_per_second: f64,
    /// What takes most of a write's time.
    pub(super) slowest: Limit,
}

/// Why there is no such cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Refusal {
    /// The shards would need more cores than a host has.
    Cores {
        /// As many are needed on each node; nothing when more shards than a node can have would not do.
        needed: Option<u32>,
        /// As many there are.
        present: u32,
        /// Writes a second that such hosts can do.
        possible_per_second: f64,
    },
    /// 99 of 100 writes take longer than they may.
    Latency {
        /// What they take at best, in us.
        p99_us: f64,
        /// What takes most of that.
        slowest: Limit,
        /// What they would take if that cost nothing, in us.
        without_us: f64,
    },
}

/// Finds the smallest cluster that does what is wished.
pub(super) fn plan(wish: Wish, host: &Measurements, costs: &Costs) -> Result<Plan, Refusal> {
    let site = Site { wish, host, costs };
    let may_have = |shards: &u32| *shards + CORES_APART <= host.cores.max(1 + CORES_APART);
    let choices = || (0..).map(|power| 1 << power).take_while(|shards: &u32| *shards <= SHARDS_MAX);
    let bears = |shards: &u32| keeps_up(&site.scene(*shards, 1.0 / LOAD_MAX));
    let bearing: Vec<u32> = choices().filter(may_have).filter(bears).collect();
    if bearing.is_empty() {
        let most = choices().filter(may_have).last().unwrap_or(1);
        return Err(Refusal::Cores {
            needed: choices().filter(|shards| *shards > most).find(bears).map(|shards| shards + CORES_APART),
            present: host.cores,
            // The knee is known to a few percent, and the wish has just failed.
            possible_per_second: (knee(&site.scene(most, 1.0 / LOAD_MAX)) * f64::from(most) * LOAD_MAX)
                .min(wish.writes_per_second * 0.99),
        });
    }
    let outcomes: Vec<(u32, Outcome)> =
        bearing.iter().map(|shards| (*shards, site.at(*shards, 1.0))).collect();
    match outcomes.iter().find(|(_, outcome)| outcome.p99_us <= wish.p99_us) {
        Some((shards, outcome)) => Ok(site.describe(*shards, outcome)),
        None => {
            let best = outcomes.iter().min_by(|one, other| one.1.p99_us.total_cmp(&other.1.p99_us));
            let (shards, outcome) = best.expect("there is one that bears the load");
            let (slowest, without_us) = site.slowest(*shards);
            Err(Refusal::Latency { p99_us: outcome.p99_us, slowest, without_us })
        }
    }
}

/// How many cells a cluster with so many shards has, so that each has as many.
fn cells(shards: u32) -> u32 {
    CELLS.max(shards)
}

/// What does not change from one choice to the next.
struct Site<'s> {
    wish: Wish,
    host: &'s Measurements,
    costs: &'s Costs,
}

impl Site<'_> {
    /// The busiest shard when there are so many.
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a round trip is positive and short"
    )]
    fn scene(&self, shards: u32, times: f64) -> Scene {
        let share = times / f64::from(shards);
        Scene {
            nodes: self.wish.nodes,
            writes_per_second: self.wish.writes_per_second * share,
            beats_per_second: self.wish.beats_per_second * share,
            costs: *self.costs,
            disk: Disk::new(&self.host.durable_writes),
            sharing: Sharing::Nothing { writers: shards },
            hop: one_way(self.host, self.wish.round_trip_us),
        }
    }

    /// What so many shards make of so many times what is wished.
    fn at(&self, shards: u32, times: f64) -> Outcome {
        simulate(&self.scene(shards, times), ACQUIRES, SEED)
    }

    /// Writes a second at which the thread of the busiest shard is full.
    fn knee(&self, shards: u32) -> f64 {
        knee(&self.scene(shards, 1.0)) * f64::from(shards)
    }

    /// What takes most of the time of a write, and what is left without it, in us.
    fn slowest(&self, shards: u32) -> (Limit, f64) {
        let scene = self.scene(shards, 1.0);
        let without = [
            (Limit::Disk, Scene { disk: Disk::always(0), ..scene.clone() }),
            (Limit::Network, Scene { hop: one_way(self.host, 0.0), ..scene.clone() }),
            (Limit::Processor, Scene { costs: Costs::default(), ..scene }),
        ];
        let left = without.map(|(limit, scene)| (limit, simulate(&scene, ACQUIRES, SEED).p99_us));
        left.into_iter().min_by(|one, other| one.1.total_cmp(&other.1)).expect("there are three")
    }

    fn describe(&self, shards: u32, outcome: &Outcome) -> Plan {
        let wish = self.wish;
        let disk_writes_per_second = outcome.disk_writes * wish.writes_per_second;
        Plan {
            wish,
            cells: cells(shards),
            shards,
            cores: shards + CORES_APART,
            p50_us: outcome.p50_us,
            p99_us: outcome.p99_us,
            knee_per_second: self.knee(shards),
            disk_writes_per_second,
            disk_bytes_per_second: wish.writes_per_second * self.costs.write_bytes
                + disk_writes_per_second * self.costs.batch_bytes,
            slowest: self.slowest(shards).0,
        }
    }
}

/// From one machine to another: half of what a message took within this one, and half of the wire's round trip.
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a round trip is positive and short"
)]
pub(super) fn one_way(host: &Measurements, round_trip_us: f64) -> Draw {
    Draw::half_of(&host.exchanges).and((round_trip_us * 500.0) as u64)
}

fn keeps_up(scene: &Scene) -> bool {
    !scene.is_full_of_beats() && simulate(scene, ACQUIRES, SEED).keeps_up
}

/// Writes a second that the scene just keeps up with, whatever it says of their number. Its heartbeats stay.
pub(super) fn knee(scene: &Scene) -> f64 {
    let keeps_up = |writes_per_second| keeps_up(&Scene { writes_per_second, ..scene.clone() });
    let mut low = 0.0;
    let mut high = 1_000.0;
    while keeps_up(high) && high < 1e8 {
        low = high;
        high *= 2.0;
    }
    for _ in 0..HALVINGS {
        let middle = f64::midpoint(low, high);
        if keeps_up(middle) { low = middle } else { high = middle }
    }
    low
}

/// Hosts for tests and examples.
#[cfg(test)]
pub(super) fn example(cores: u32, disk_us: u64) -> Measurements {
    use std::time::Duration;

    use lockstep_tuning::{DurableWrites, Durations};

    let times = |us| Durations::from_samples(&[Duration::from_micros(us)]);
    let writes = |writers| DurableWrites { writers, times: times(disk_us * u64::from(writers)) };
    Measurements {
        cores,
        busy_elsewhere: Some(0.0),
        exchange_cpu_us: 10.0,
        exchanges: times(20),
        durable_writes: [1, 2, 4, 8].map(writes).to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::costs::Role;
    use super::*;

    const WISH: Wish = Wish {
        writes_per_second: 33_000.0,
        beats_per_second: 50_000.0,
        p99_us: 5_000.0,
        round_trip_us: 200.0,
        nodes: 5,
    };

    /// 100,000 writes a second and shard at most.
    fn costs() -> Costs {
        let role = |write_us| Role { turn_us: 5.0, write_us };
        Costs {
            leader: role(10.0),
            follower: role(2.0),
            write_bytes: 300.0,
            batch_bytes: 4_096.0,
            ..Costs::default()
        }
    }

    #[test]
    fn a_wish_within_reach_gets_the_smallest_cluster() {
        let plan = plan(WISH, &example(16, 20), &costs()).expect("it is possible");
        assert_eq!((plan.shards, plan.cores, plan.cells), (1, 2, 8), "{plan:?}");
        // Two round trips and a disk at least.
        assert!((460.0..1_500.0).contains(&plan.p50_us) && plan.p50_us < plan.p99_us, "{plan:?}");
        assert!((85_000.0..105_000.0).contains(&plan.knee_per_second), "{plan:?}");
        assert_eq!(plan.slowest, Limit::Network);
    }

    #[test]
    fn more_writes_than_a_thread_can_do_are_spread_over_shards() {
        let wish = Wish { writes_per_second: 200_000.0, ..WISH };
        let plan = plan(wish, &example(16, 20), &costs()).expect("it is possible");
        assert_eq!((plan.shards, plan.cores), (4, 5), "200,000 are 70 % of what three could do: {plan:?}");
    }

    #[test]
    fn heartbeats_alone_can_need_more_shards() {
        let costs = Costs { beat_us: 10.0, round_turns_per_second: 10_000.0, ..costs() };
        let wish = Wish { writes_per_second: 1.0, beats_per_second: 100_000.0, ..WISH };
        let refusal = plan(wish, &example(2, 20), &costs).expect_err("they fill one thread");
        assert_eq!(refusal, Refusal::Cores { needed: Some(3), present: 2, possible_per_second: 0.0 });
    }

    #[test]
    fn too_few_cores_are_named_with_what_they_can_do_and_what_is_needed() {
        let wish = Wish { writes_per_second: 200_000.0, ..WISH };
        let refusal = plan(wish, &example(3, 20), &costs()).expect_err("two shards cannot");
        let Refusal::Cores { needed, present, possible_per_second } = refusal else { panic!("{refusal:?}") };
        assert_eq!((needed, present), (Some(5), 3));
        assert!((120_000.0..150_000.0).contains(&possible_per_second), "{possible_per_second}");
        let wish = Wish { writes_per_second: 1e9, ..WISH };
        let refusal = plan(wish, &example(500, 20), &costs()).expect_err("nobody can");
        assert!(matches!(refusal, Refusal::Cores { needed: None, .. }), "{refusal:?}");
    }

    #[test]
    fn a_latency_that_the_disk_or_the_network_forbids_is_refused_by_its_name() {
        let slow = plan(WISH, &example(16, 6_000), &costs()).expect_err("the disk alone takes longer");
        let Refusal::Latency { p99_us, slowest: Limit::Disk, without_us } = slow else { panic!("{slow:?}") };
        assert!(p99_us > 6_000.0 && without_us < 1_000.0, "{p99_us} {without_us}");
        let far = plan(Wish { round_trip_us: 20_000.0, ..WISH }, &example(16, 20), &costs());
        let far = far.expect_err("two round trips take longer");
        assert!(matches!(far, Refusal::Latency { slowest: Limit::Network, .. }), "{far:?}");
    }
}
