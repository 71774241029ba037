//! Measures how thousands of watchers, including ones that never read, affect lock latency.
//!
//! This test must run alone. A leader that competes for its core sends a batch of notifications in every
//! iteration, which can multiply the latency by ten.
//!
//! For a full measurement, run `LOCKSTEP_WATCHERS=10000 cargo test --release -p lockstep --test stress --
//! --nocapture watchers_of_one_lock`. `LOCKSTEP_WATCHER_CONNECTIONS` sets the number of connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lockstep_client::Client;
use lockstep_client::session::Session;
use lockstep_local::latency::latency_limit;
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::watch::Watch;
use lockstep_wire::{CellId, Revision};
use tokio::io::AsyncReadExt;
use tokio::runtime::Runtime;

use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::load::client_config;
use crate::{WAIT_TIMEOUT, env_number, wait_until};

const CELL: CellId = CellId(0);
const WATCHED: &str = "/ls/crowd/leader";
const OTHER: &str = "/ls/crowd/job";

/// Spreads `watches` watches over `connections` connections, and reads each initial state.
fn watch(cluster: &Cluster, at: usize, watches: usize, connections: usize) -> Vec<Connection> {
    let endpoint = cluster.endpoints()[at];
    let request =
        Request::Watch(Watch { path: WATCHED, is_prefix: false, since: Revision(0), at_least: Revision(0) });
    let share = |number: usize| watches * (number + 1) / connections - watches * number / connections;
    let watching = (0..connections).map(|number| {
        let mut connection = Connection::open(endpoint, CELL).expect("handshake failed");
        for _ in 0..share(number) {
            connection.send(&request).expect("send failed");
        }
        for _ in 0..share(number) {
            connection.receive().expect("receive initial state");
        }
        connection
    });
    watching.collect()
}

/// Drains the connections in the background and counts the frames that contain changes.
fn read_all(runtime: &Runtime, connections: Vec<Connection>) -> Arc<AtomicU64> {
    let notifications = Arc::new(AtomicU64::new(0));
    for connection in connections {
        let notifications = Arc::clone(&notifications);
        connection.stream.set_nonblocking(true).expect("an option can be set");
        runtime.spawn(async move {
            let mut stream =
                tokio::net::TcpStream::from_std(connection.stream).expect("register socket with tokio");
            let mut assembler = Assembler::default();
            let mut buffer = vec![0; 16 * 1024];
            while let Ok(count @ 1..) = stream.read(&mut buffer).await {
                let mut bytes = &buffer[..count];
                let mut frames = 0;
                while let Ok(Some(frame)) = assembler.next(&mut bytes, REPLY_FRAME_BYTES_MAX) {
                    let reply = Reply::decode(&frame).expect("malformed reply");
                    frames +=
                        u64::from(matches!(reply, Reply::Changes(it) if it.rows.iter().next().is_some()));
                }
                notifications.fetch_add(frames, Ordering::Relaxed);
            }
        });
    }
    notifications
}

/// Throughput and latency of acquire-release pairs.
#[derive(Debug)]
struct Performance {
    pairs_per_second: f64,
    p50: Duration,
    p99: Duration,
}

/// Acquires and releases a lock in a loop, and returns the latencies.
async fn pairs(session: &Session, name: &str, duration: Duration) -> Vec<Duration> {
    let start = Instant::now();
    let mut latencies = Vec::new();
    while latencies.is_empty() || start.elapsed() < duration {
        let sent_at = Instant::now();
        let hold = session.acquire(name).await.expect("the lock is uncontended");
        hold.release().await.expect("the lock is held");
        latencies.push(sent_at.elapsed());
    }
    latencies
}

/// Measures `clients` concurrent clients, each with its own lock.
fn measure_pairs(
    runtime: &Runtime,
    client: &Client,
    name: &str,
    clients: usize,
    duration: Duration,
) -> Performance {
    let mut running = Vec::new();
    for number in 0..clients {
        let client = client.clone();
        let name = if number == 0 { name.to_owned() } else { format!("{name}-{number}") };
        running.push(runtime.spawn(async move {
            let session = client.open_session(&name, Duration::from_secs(30)).await.expect("a session");
            pairs(&session, &name, duration).await
        }));
    }
    let mut all: Vec<Duration> = Vec::new();
    for one in running {
        all.extend(runtime.block_on(one).expect("the task does not panic"));
    }
    all.sort_unstable();
    let pairs_per_second = all.len() as f64 / duration.as_secs_f64();
    Performance { pairs_per_second, p50: all[all.len() / 2], p99: all[all.len() * 99 / 100] }
}

fn cpu_time(process: u32) -> Duration {
    let stat = procfs::process::Process::new(process.cast_signed())
        .and_then(|process| process.stat())
        .expect("the process is running");
    Duration::from_millis((stat.utime + stat.stime) * 1_000 / procfs::ticks_per_second())
}

#[test]
fn watchers_of_one_lock_add_little_latency() {
    let number = |variable, default| {
        env_number(variable).map_or(default, |it| usize::try_from(it).expect("value fits in usize"))
    };
    let watches = number("LOCKSTEP_WATCHERS", 1_000);
    let connections = number("LOCKSTEP_WATCHER_CONNECTIONS", watches / 100);
    let duration = Duration::from_millis(if watches > 1_000 { 5_000 } else { 400 });
    let cluster = Cluster::start(3);
    let leader = cluster.leader(CELL);
    let process = cluster.processes[leader].as_ref().expect("the process runs");
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
    };
    let working = runtime();
    let reading = runtime();
    let client = working.block_on(Client::connect(client_config(&cluster.endpoints()))).expect("a client");
    let measure = |label: &str| {
        println!("{label}; the leader has {} MiB", process.memory_kib() / 1_024);
        [(OTHER, 1), (OTHER, 64), (WATCHED, 1)].map(|(name, clients)| {
            let before = cpu_time(process.id());
            let performance = measure_pairs(&working, &client, name, clients, duration);
            let busy = (cpu_time(process.id()) - before).as_secs_f64() / duration.as_secs_f64() * 100.0;
            let Performance { pairs_per_second: rate, p50, p99 } = performance;
            println!(
                "  {name:17} {clients:2} clients {rate:6.0} pairs/s  p50 {p50:.1?}  p99 {p99:.1?}  leader \
                 {busy:.0} %"
            );
            performance
        })
    };
    let [other, _, watched] = measure("no watchers");
    // Fails if all watchers are notified before the reply.
    let is_near = |with: &Performance, without: &Performance| {
        with.p50 < latency_limit(4 * without.p50 + Duration::from_millis(10))
    };
    let watching = watch(&cluster, leader, watches, connections);
    let notifications = read_all(&reading, watching);
    let [other_with, _, watched_with] = measure(&format!("{watches} watch on {connections} connections"));
    assert!(is_near(&other_with, &other), "{other_with:?} after {other:?}");
    assert!(is_near(&watched_with, &watched), "{watched_with:?} after {watched:?}");
    // Every watcher receives the next change promptly.
    wait_until("earlier notifications have drained", WAIT_TIMEOUT, || {
        let before = notifications.load(Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(200));
        (notifications.load(Ordering::Relaxed) == before).then_some(())
    });
    let before = notifications.load(Ordering::Relaxed);
    let changed = Instant::now();
    let held = working.block_on(client.lock(WATCHED).acquire()).expect("the lock is free");
    wait_until("all watchers are notified", WAIT_TIMEOUT, || {
        (notifications.load(Ordering::Relaxed) - before >= watches as u64).then_some(())
    });
    println!("all watchers were notified after {:.1?}", changed.elapsed());
    working.block_on(held.release()).expect("the lock is held");
    drop(reading);
    let stalled = watch(&cluster, leader, watches / 10, watches / 10);
    let [other_with, _, watched_with] =
        measure(&format!("{} never read, each on a connection", stalled.len()));
    assert!(is_near(&other_with, &other), "{other_with:?} after {other:?}");
    assert!(is_near(&watched_with, &watched), "{watched_with:?} after {watched:?}");
}
