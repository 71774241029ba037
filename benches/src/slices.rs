//! Times snapshot slices: the work that writing a snapshot adds to one event-loop iteration.
//!
//! Preemption by a hypervisor hits random slices, whereas an expensive slice is slow in every snapshot. The
//! per-position median across snapshots separates the two. Fixed control workloads show the machine's noise.

use std::hint::black_box;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use lockstep_core::SNAPSHOT_SLICE_BYTES;
use lockstep_local::summary::{median, table};
use lockstep_wal::layout::SNAPSHOT_WRITE_BYTES_MAX;
use lockstep_wal::{SnapshotId, encode_snapshot_chunk};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use rustix::time::{ClockId, clock_gettime};

use crate::large_state::Clients;
use crate::setup::CELL;
use crate::table::Bench;

const SNAPSHOTS: usize = 5;
const TARGET: Duration = Duration::from_millis(2);
/// Release-acquire pairs between two slices, as in a busy cell.
const PAIRS_PER_SLICE: usize = 500;
/// Sizes of the control workloads. Each takes about as long as a slice.
const CONTROL_MULTIPLICATIONS: u64 = 400_000;
const CONTROL_READS: u32 = 1_600;
/// 256 MiB, so that the control reads miss the cache.
const CONTROL_SLOTS: u32 = 1 << 26;
const SERIES: [&str; 4] = ["wall time", "CPU time", "control: arithmetic", "control: memory reads"];

/// Writes several snapshots while applying entries, and prints the slice durations.
pub fn measure(bench: &mut Bench, clients: &mut Clients, snapshot: SnapshotId) {
    // A single cycle through all slots: the increment is odd and the multiplier is 1 modulo 4.
    let next = |slot: u32| slot.wrapping_mul(0x0019_660d).wrapping_add(0x3c6e_f35f) % CONTROL_SLOTS;
    let memory: Vec<u32> = (0..CONTROL_SLOTS).map(next).collect();
    let runs = [(); SNAPSHOTS].map(|()| write_snapshot(bench, clients, snapshot, &memory));
    let positions = runs.iter().map(Vec::len).max().unwrap_or(0);
    let mut table =
        table(["snapshot slice (us)", "p50", "p99", "max", "median of max", "max of medians", "over target"]);
    for (series, label) in SERIES.into_iter().enumerate() {
        let us = |sample: &[Duration; 4]| sample[series].as_secs_f64() * 1e6;
        let mut histogram = Histogram::<u64>::new(3).expect("valid precision");
        for sample in runs.iter().flatten() {
            histogram += u64::try_from(sample[series].as_micros()).expect("a slice is short");
        }
        let maxima = runs.iter().filter_map(|run| run.iter().map(us).reduce(f64::max));
        let medians =
            (0..positions).filter_map(|at| median(runs.iter().filter_map(|run| run.get(at)).map(us)));
        table.add_row([
            label.to_owned(),
            histogram.value_at_quantile(0.5).to_string(),
            histogram.value_at_quantile(0.99).to_string(),
            histogram.max().to_string(),
            format!("{:.0}", median(maxima).expect("a snapshot has a slice")),
            format!("{:.0}", medians.fold(0.0, f64::max)),
            runs.iter().flatten().filter(|sample| sample[series] >= TARGET).count().to_string(),
        ]);
    }
    println!(
        "{table}\n{SNAPSHOTS} snapshots of up to {positions} slices (target: under {TARGET:?} per slice)"
    );
}

/// Returns the durations of each slice, in the order of [`SERIES`]. A slice includes the copies that the WAL
/// and the disk driver would make.
fn write_snapshot(
    bench: &mut Bench,
    clients: &mut Clients,
    snapshot: SnapshotId,
    memory: &[u32],
) -> Vec<[Duration; 4]> {
    let mut samples = Vec::new();
    let mut chunk = Vec::new();
    let mut extents = Vec::new();
    let mut buffer = vec![1; SNAPSHOT_WRITE_BYTES_MAX];
    let mut number = 0;
    let mut slot = 0;
    bench.table.begin_snapshot();
    loop {
        let started = Instant::now();
        let mix = |hash: u64, step: u64| (hash ^ step).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        black_box((0..CONTROL_MULTIPLICATIONS).fold(1, mix));
        let arithmetic = started.elapsed();
        let started = Instant::now();
        slot = black_box((0..CONTROL_READS).fold(slot, |slot, _| memory[slot] as usize));
        let reads = started.elapsed();

        let started = Instant::now();
        let cpu_before = thread_cpu_time();
        let capacity = SNAPSHOT_CHUNK_BYTES_MAX - chunk.len();
        let is_last = bench.table.write_snapshot(&mut chunk, capacity.min(SNAPSHOT_SLICE_BYTES));
        if is_last || chunk.len() == SNAPSHOT_CHUNK_BYTES_MAX {
            encode_snapshot_chunk(CELL, snapshot, number, is_last, &chunk, &mut extents);
            chunk.clear();
            number += 1;
        }
        if is_last || extents.len() == SNAPSHOT_WRITE_BYTES_MAX {
            black_box(&mut buffer)[..extents.len()].copy_from_slice(&extents);
            extents.clear();
        }
        let cpu = thread_cpu_time() - cpu_before;
        samples.push([started.elapsed(), cpu, arithmetic, reads]);
        if is_last {
            break;
        }
        for _ in 0..PAIRS_PER_SLICE {
            let (client, name, hold) = clients.next_hold();
            bench.reacquire(client, &name, hold);
        }
    }
    while bench.table.free_garbage_slice() {}
    samples
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative")
}
