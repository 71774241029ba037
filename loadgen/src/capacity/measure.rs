//! What a write costs on this machine: a few short runs, and the costs that fit them.
//!
//! Invariant: the loads are those of the profiles, unchanged. Deliberately absent: what the costs are for.

use anyhow::Context;
use clap::{Args, Parser};
use lockstep_tuning::Measurements;
use serde::{Deserialize, Serialize};

use super::bench::{Bench, Toll, Used};
use super::costs::{Costs, Role, Sample, fit};
use super::pauses::Pauses;
use crate::output::progress;
use crate::profile::{heartbeats, pairs, peak};

/// How long each run is measured, in seconds.
const SECONDS: u32 = 3;
/// Clients of the runs whose writes are counted: few at once make the most turns for a write, many the fewest.
const CLIENTS: [u32; 3] = [16, 128, 1_024];
/// Clients on a connection: each is a process of its own, which costs a cluster most.
const PER_CONNECTION: u32 = 1;
/// Connections of the runs with a given rate, and sessions on each. A pair that finds no free session waits inside the load
/// generator, and that wait says nothing about the cluster.
const PACED: (u32, u32) = (512, 8);
/// So long that the heartbeats of those sessions cost next to nothing, in ms.
const PACED_TTL_MS: u32 = 60_000;
/// Sessions that only live, and their TTL in ms.
const LIVING: u32 = 6_000;
const LIVING_TTL_MS: u32 = 3_000;

/// Costs, and where they were measured.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Fitted {
    /// The version that was measured.
    pub(super) version: String,
    /// Cores of the machine.
    pub(super) cores: u32,
    /// As [`Measurements::exchange_cpu_us`]: how fast its processors are.
    pub(super) exchange_cpu_us: f64,
    /// The greatest part of its processors that others used during a run, from 0 to 1.
    pub(super) busy_elsewhere: Option<f64>,
    /// How the machine stood still under load.
    pub(super) pauses: Pauses,
    /// The most writes a second of the fitted runs.
    pub(super) writes_per_second_max: f64,
    /// The costs.
    pub(super) costs: Costs,
}

/// The options of a profile, as if they had been typed: what is not said is as usual.
#[derive(Parser)]
struct Line<T: Args> {
    #[command(flatten)]
    options: T,
}

fn options<T: Args>(bench: &Bench, words: &[(&str, u32)]) -> anyhow::Result<T> {
    let endpoints = ["capacity".to_owned(), "--endpoints".to_owned(), bench.endpoints().join(",")];
    let words = words.iter().flat_map(|(option, value)| [(*option).to_owned(), value.to_string()]);
    let line =
        Line::try_parse_from(endpoints.into_iter().chain(words)).context("a profile refuses its options")?;
    Ok(line.options)
}

/// Runs `peak` with so many writes a second.
pub(super) fn run_peak(bench: &Bench, rate: u32, seconds: u32) -> anyhow::Result<(peak::Report, Toll)> {
    let clients = PACED.0 * PACED.1;
    let words = [
        ("--rate", rate),
        // What the cluster bears is predicted here, not measured first.
        ("--saturation", 0),
        ("--seconds", seconds),
        ("--clients", clients),
        ("--sessions-per-connection", PACED.1),
        ("--ttl-ms", PACED_TTL_MS),
    ];
    let options = options(bench, &words)?;
    bench.watch(clients, || peak::run(&options))
}

/// Measures what writes and heartbeats cost in a cluster of five on this machine.
pub(super) fn costs(bench: &Bench, host: &Measurements) -> anyhow::Result<Fitted> {
    let run = |clients| {
        progress(&format!("What a write costs: {clients} clients at once."));
        let words =
            [("--clients", clients), ("--seconds", SECONDS), ("--sessions-per-connection", PER_CONNECTION)];
        let options: pairs::Options = options(bench, &words)?;
        Ok(bench.watch(clients, || pairs::run(&options))?.1)
    };
    let (tolls, pauses) = Pauses::during(|| CLIENTS.into_iter().map(run).collect::<anyhow::Result<Vec<_>>>());
    let tolls = tolls?;
    progress(&format!("What a heartbeat costs: {LIVING} sessions."));
    let words = [
        ("--clients", LIVING),
        ("--seconds", SECONDS),
        ("--ttl-ms", LIVING_TTL_MS),
        ("--sessions-per-connection", PER_CONNECTION),
    ];
    let options: heartbeats::Options = options(bench, &words)?;
    let (living, living_toll) = bench.watch(LIVING, || heartbeats::run(&options))?;
    let busy = tolls.iter().chain([&living_toll]).filter_map(|toll| toll.busy_elsewhere);
    let costs = costs_of(&tolls);
    let (leader, seconds) = (living_toll.leader(), living_toll.seconds);
    // A follower turns for rounds alone. The leader also turns for single heartbeats, and such a turn feeds no node.
    let rounds = living_toll.followers().map(|used| used.turns).fold(0.0, f64::max);
    let beats_us = (leader.thread_us - rounds * costs.leader.turn_us).max(0.0);
    Ok(Fitted {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cores: host.cores,
        exchange_cpu_us: host.exchange_cpu_us,
        busy_elsewhere: busy.max_by(f64::total_cmp),
        pauses,
        writes_per_second_max: tolls
            .iter()
            .map(|toll| toll.leader().records / toll.seconds)
            .fold(0.0, f64::max),
        costs: Costs {
            // A heartbeat is a write without the log. What it seems to cost beyond that is waking an idle thread.
            beat_us: (beats_us / (living.heartbeats_per_second * seconds).max(1.0))
                .min(costs.leader.write_us),
            round_turns_per_second: rounds / seconds,
            ..costs
        },
    })
}

/// The costs that fit these runs; those of a heartbeat apart.
fn costs_of(tolls: &[Toll]) -> Costs {
    let role = |nodes: Vec<&Used>| {
        let of = |used: &&Used| Sample { occasions: used.turns, things: used.records, cost: used.thread_us };
        let (turn_us, write_us) = fit(&nodes.iter().map(of).collect::<Vec<_>>());
        Role { turn_us, write_us }
    };
    let disks = tolls.iter().flat_map(|toll| &toll.nodes);
    let disks =
        disks.map(|used| Sample { occasions: used.disk_writes, things: used.records, cost: used.disk_bytes });
    let (batch_bytes, write_bytes) = fit(&disks.collect::<Vec<_>>());
    let clients = tolls.iter().map(|toll| {
        let Used { turns, records, .. } = *toll.leader();
        Sample { occasions: turns, things: records, cost: toll.client_us }
    });
    let (turn_us, write_us) = fit(&clients.collect::<Vec<_>>());
    let writes: f64 = tolls.iter().flat_map(|toll| &toll.nodes).map(|used| used.disk_writes).sum();
    Costs {
        leader: role(tolls.iter().map(Toll::leader).collect()),
        follower: role(tolls.iter().flat_map(Toll::followers).collect()),
        beat_us: 0.0,
        round_turns_per_second: 0.0,
        client: Role { turn_us, write_us },
        disk_us: tolls.iter().map(|toll| toll.kernel_us).sum::<f64>() / writes.max(1.0),
        write_bytes,
        batch_bytes,
        friction: 0.0,
    }
}
