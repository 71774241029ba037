//! Measures the cost of applying a log entry to a table with 100,000 locks.
//!
//! Outcomes are checked once before timing starts. Decoding and WAL writes are not included.

use std::hint::black_box;

use criterion::{Criterion, Throughput};
use lockstep_benches::table::{Bench, Client, Hold};
use lockstep_core::table::Response;

const SESSIONS: u64 = 1_000;
const LOCKS_PER_SESSION: u64 = 100;

/// Creates, grants, releases and removes a lock: two entries.
fn acquire_and_release(bench: &mut Bench, client: &mut Client, name: &str) {
    let hold = bench.acquire(client, name);
    bench.release(client, name, hold);
}

/// Queues `waiter`, then releases the lock to it: two entries.
fn hand_off(bench: &mut Bench, holder: &mut Client, hold: Hold, waiter: &mut Client, name: &str) -> Hold {
    let Hold { acquire_id, .. } = bench.acquire(waiter, name);
    bench.release(holder, name, hold);
    Hold { acquire_id, token: bench.token() }
}

fn bench_apply(criterion: &mut Criterion) {
    let (mut bench, clients) = Bench::filled(SESSIONS, LOCKS_PER_SESSION);
    let mut clients: Vec<Client> = clients.into_iter().map(|(client, _)| client).collect();
    let names: Vec<String> = (0..4_096).map(|number| format!("/ls/demo/orders/{number}")).collect();
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(2));

    acquire_and_release(&mut bench, &mut clients[0], &names[0]);
    assert_eq!(bench.replies(), [Response::Done], "acquire and release must succeed");
    let mut iteration = 0;
    group.bench_function("acquire-and-release", |bencher| {
        bencher.iter(|| {
            iteration += 1;
            let client = iteration % clients.len();
            acquire_and_release(&mut bench, &mut clients[client], black_box(&names[iteration % names.len()]));
        });
    });

    let [one, other, ..] = &mut clients[..] else { unreachable!("there are more than two clients") };
    let name = "/ls/demo/contended";
    let mut hold = bench.acquire(one, name);
    hold = hand_off(&mut bench, one, hold, other, name);
    assert!(
        matches!(bench.replies()[..], [Response::Done, Response::Granted(grant)] if grant.token == hold.token)
    );
    let mut holder = other;
    let mut waiter = one;
    group.bench_function("enqueue-and-hand-off", |bencher| {
        bencher.iter(|| {
            hold = hand_off(&mut bench, holder, hold, waiter, black_box(name));
            std::mem::swap(&mut holder, &mut waiter);
        });
    });
    group.finish();
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    bench_apply(&mut criterion);
    criterion.final_summary();
}
