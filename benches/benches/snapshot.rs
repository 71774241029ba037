//! Measures snapshots of a large table: writing one slice, the overhead on concurrent entries, and loading.
//!
//! The table has 1M locks and 200,000 sessions, the size that the slice bound is specified for. File I/O and
//! checksums are not included.

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use lockstep_benches::table::{Bench, Client, Hold, lock_name};
use lockstep_core::SNAPSHOT_SLICE_BYTES;
use lockstep_core::table::{Response, Table, TableLoader};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;

const SESSIONS: u32 = 200_000;
const LOCKS_EACH: u64 = 5;

/// The next client releases and reacquires a lock. Each call touches a different session and lock.
fn reacquire(bench: &mut Bench, clients: &mut [(Client, Vec<Hold>)], iteration: &mut usize) {
    let round = *iteration / clients.len();
    let client_index = *iteration % clients.len();
    let (client, holds) = &mut clients[client_index];
    let number = round % holds.len();
    let name = lock_name(client.session, number as u64);
    bench.reacquire(client, black_box(&name), &mut holds[number]);
    *iteration += 1;
}

/// Returns the complete snapshot and the duration of its slowest slice.
fn write_all(table: &mut Table) -> (Vec<u8>, Duration) {
    let mut bytes = Vec::new();
    let mut slice = Vec::new();
    let mut slowest = Duration::ZERO;
    table.begin_snapshot();
    loop {
        let started = Instant::now();
        slice.clear();
        let is_last = table.write_snapshot(&mut slice, SNAPSHOT_SLICE_BYTES);
        slowest = slowest.max(started.elapsed());
        bytes.extend_from_slice(&slice);
        if is_last {
            return (bytes, slowest);
        }
    }
}

fn abandon(table: &mut Table) {
    table.abandon_snapshot();
    while table.free_garbage_slice() {}
}

fn bench_snapshot(criterion: &mut Criterion) {
    // `cargo test` only checks that the benchmark works.
    let is_measured = std::env::args().any(|argument| argument == "--bench");
    let sessions = if is_measured { SESSIONS } else { lockstep_cases::count(SESSIONS) };
    let (mut bench, mut clients) = Bench::filled(sessions.into(), LOCKS_EACH);
    let (bytes, slowest) = write_all(&mut bench.table);
    println!("snapshot: {} bytes, slowest slice: {slowest:?}", bytes.len());
    let mut group = criterion.benchmark_group("snapshot");

    let mut slice = Vec::new();
    group.throughput(Throughput::Bytes(SNAPSHOT_SLICE_BYTES as u64));
    group.bench_function("slice", |bencher| {
        bencher.iter(|| {
            if !bench.table.is_snapshot_in_progress() {
                bench.table.begin_snapshot();
            }
            slice.clear();
            black_box(bench.table.write_snapshot(&mut slice, SNAPSHOT_SLICE_BYTES))
        });
    });
    abandon(&mut bench.table);

    let mut iteration = 0;
    reacquire(&mut bench, &mut clients, &mut iteration);
    assert!(matches!(bench.replies()[..], [Response::Granted(_)]), "reacquire must succeed");
    group.throughput(Throughput::Elements(2));
    group.bench_function("entries-without-snapshot", |bencher| {
        bencher.iter(|| reacquire(&mut bench, &mut clients, &mut iteration));
    });
    let mut started_at = iteration;
    group.bench_function("entries-during-snapshot", |bencher| {
        bencher.iter(|| {
            // Restart the snapshot after each pass over the sessions, so that every pair of entries copies a
            // session and a lock.
            if !bench.table.is_snapshot_in_progress() || iteration - started_at == clients.len() {
                abandon(&mut bench.table);
                bench.table.begin_snapshot();
                started_at = iteration;
            }
            reacquire(&mut bench, &mut clients, &mut iteration);
        });
    });
    abandon(&mut bench.table);

    group.sample_size(10);
    group.throughput(Throughput::Bytes(bytes.len() as u64));
    group.bench_function("load", |bencher| {
        bencher.iter_with_large_drop(|| {
            let mut loader = TableLoader::new(*bench.table.limits());
            for chunk in bytes.chunks(SNAPSHOT_CHUNK_BYTES_MAX) {
                loader.push(chunk).expect("valid snapshot");
            }
            loader.finish().expect("valid snapshot")
        });
    });
    group.finish();
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    bench_snapshot(&mut criterion);
    criterion.final_summary();
}
