//! Floods of large requests and replies must not starve Raft heartbeats or session keep-alives.

use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockstep_client::Client;
use lockstep_local::latency::{checks_latency, latency_limit};
use lockstep_wire::limit::{NAME_BYTES_MAX, VALUE_BYTES_MAX};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mode, Mutation, Request};
use lockstep_wire::{CellId, Nonce, ReplicaRole, RequestId, Rows, SessionId, Status};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::connection::{Connection, leader};
use crate::load::client_config;
use crate::process::SINGLE_CELL;
use crate::support::short_ttl_s;
use crate::{WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);
const FLOODERS: u8 = 4;
/// The sessions whose locks a flooder keeps. It closes any further ones, which bounds the state.
const SESSIONS_KEPT: u32 = 250;
/// Pipelined acquires per session.
const PIPELINE_DEPTH: u64 = 60;
/// The election timeouts on an idle machine.
const TIMING: &str = "timing.election_ms_min = 1500\ntiming.election_ms_max = 2000\n";
/// Election timeouts that a busy machine alone does not exceed.
const SLOW_ELECTIONS: &str = "timing.election_ms_min = 5000\ntiming.election_ms_max = 6000\n";
/// Allowed memory growth, including the log cache.
const GROWTH_KIB_MAX: u64 = 512 * 1024;

/// A flood outlasts both the election timeout and the bystander's TTL, so that starving either would show.
fn flood_duration() -> Duration {
    Duration::from_secs(if checks_latency() { 3 } else { 7 })
}

/// The node to which a test's flood connects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    Leader,
    Follower,
}

impl Entry {
    fn node(self, leader: usize) -> usize {
        if self == Entry::Leader { leader } else { (leader + 2) % 3 }
    }
}

fn connect(endpoint: SocketAddr) -> Connection {
    wait_until("a stream opens", WAIT_TIMEOUT, || {
        Connection::open(endpoint, CELL).and_then(Connection::open_stream).ok()
    })
}

/// Sends maximum-size acquires as fast as possible. Returns the granted and rejected counts.
fn flood(endpoint: SocketAddr, number: u8) -> (u64, u64) {
    let mut connection = connect(endpoint);
    connection.stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    let mut granted = 0;
    let mut rejected = 0;
    let start = Instant::now();
    for round in (0..).take_while(|round| *round < 2 || start.elapsed() < flood_duration()) {
        let nonce = Nonce((u128::from(number + 1) << 32 | u128::from(round)).to_le_bytes());
        let open = Request::OpenSession { client_id: "flood", ttl_ms: 60_000, nonce };
        let opened = connection.call(&open).expect("no reply from the leader");
        let Reply::Opened { session, .. } = opened.reply() else { panic!("{:?}", opened.reply()) };
        for id in 1..=PIPELINE_DEPTH {
            send_largest(&mut connection, session, id);
        }
        for _ in 0..PIPELINE_DEPTH {
            match connection.receive().expect("no reply from the leader").reply().status() {
                Status::Ok => granted += 1,
                Status::Overloaded => rejected += 1,
                other => panic!("an acquire was answered {}", other.name()),
            }
        }
        if round >= SESSIONS_KEPT {
            let closed =
                connection.call(&Request::CloseSession { session }).expect("no reply from the leader");
            assert_eq!(closed.reply().status(), Status::Ok);
        }
    }
    (granted, rejected)
}

fn send_largest(connection: &mut Connection, session: SessionId, id: u64) {
    let start = format!("/ls/flood/{session}/{id}/");
    let name = format!("{start}{}", "x".repeat(NAME_BYTES_MAX - start.len()));
    let request = Request::Acquire(Acquire {
        value: &[7; VALUE_BYTES_MAX],
        ..Acquire::exclusive(Mutation { session, request_id: RequestId(id), seen: Rows::Slice(&[]) }, &name)
    });
    connection.send(&request).expect("send failed");
}

#[test]
fn request_flood_causes_no_election_or_session_loss() {
    flood_with_requests(Entry::Leader);
}

#[test]
fn forwarded_request_flood_causes_no_election_or_session_loss() {
    flood_with_requests(Entry::Follower);
}

fn flood_with_requests(entry: Entry) {
    let mut cluster = Cluster::format(3, SINGLE_CELL, if checks_latency() { TIMING } else { SLOW_ELECTIONS });
    cluster.start_all();
    drop(leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT));
    let leader_index = cluster.leader(CELL);
    let endpoints = cluster.endpoints();
    let before = cluster.node_status(leader_index, CELL).expect("no reply");
    let memory_before = cluster.process(leader_index).memory_kib();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let client = runtime
        .block_on(Client::connect(client_config(&[endpoints[entry.node(leader_index)]])))
        .expect("a client");
    let guard = runtime.block_on(async {
        let session = client
            .open_session("/ls/quiet/job", Duration::from_secs(short_ttl_s(2).into()))
            .await
            .expect("a session");
        session.acquire("/ls/quiet/job").await.expect("the lock")
    });
    let start = Instant::now();
    let is_over = AtomicBool::new(false);
    let slow = (leader_index + 1) % 3;
    let counts: Vec<(u64, u64)> = std::thread::scope(|scope| {
        let flooders: Vec<_> = (0..FLOODERS)
            .map(|number| {
                let endpoint = endpoints[entry.node(leader_index)];
                scope.spawn(move || flood(endpoint, number))
            })
            .collect();
        let process = cluster.process(slow);
        let is_over = &is_over;
        scope.spawn(move || {
            // Let the follower run only 20% of the time.
            while !is_over.load(Ordering::Relaxed) {
                process.signal(Signal::STOP);
                std::thread::sleep(Duration::from_millis(80));
                process.signal(Signal::CONT);
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let counts = flooders.into_iter().map(|flooder| flooder.join()).collect::<Vec<_>>();
        is_over.store(true, Ordering::Relaxed);
        counts.into_iter().map(|counts| counts.expect("a flooder does not panic")).collect()
    });
    let (granted, rejected) = counts.iter().fold((0, 0), |sum, counts| (sum.0 + counts.0, sum.1 + counts.1));
    let grown = cluster.process(leader_index).memory_kib().saturating_sub(memory_before);
    println!(
        "{granted} granted, {rejected} rejected in {:.1?}; the leader has {grown} KiB more",
        start.elapsed()
    );
    assert!(granted > u64::from(FLOODERS) * PIPELINE_DEPTH, "{granted} granted");
    assert!(grown < GROWTH_KIB_MAX, "{grown} KiB");
    let after = cluster.node_status(leader_index, CELL).expect("no reply");
    assert_eq!((after.role, after.term), (ReplicaRole::Leader, before.term));
    assert!(guard.is_held(), "a session with keep-alives must survive the flood");
    runtime.block_on(guard.release()).expect("release failed");
    let sent_at = Instant::now();
    drop(runtime.block_on(client.lock("/ls/quiet/job").acquire()).expect("the lock"));
    assert!(
        sent_at.elapsed() < latency_limit(Duration::from_secs(1)),
        "{:?} after the flood",
        sent_at.elapsed()
    );
    cluster.assert_converged(CELL);
}

const SHARED_LOCK: &str = "/ls/crowded/lock";
/// Enough holders for a 64 KB `GetLock` reply.
const HOLDERS: u64 = 60;
/// Pipelined reads per reader: 1 GB of replies in total.
const READS: usize = 1_500;
const READERS: usize = 10;

/// Backpressure makes the server produce replies only as they are read, without affecting other clients.
#[test]
fn unread_replies_cause_no_memory_growth_or_election() {
    leave_replies_unread(Entry::Leader);
}

#[test]
fn forwarded_unread_replies_cause_no_memory_growth_or_election() {
    leave_replies_unread(Entry::Follower);
}

fn leave_replies_unread(entry: Entry) {
    let mut cluster = Cluster::format(3, SINGLE_CELL, if checks_latency() { "" } else { SLOW_ELECTIONS });
    cluster.start_all();
    let mut holder = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    let leader_index = cluster.leader(CELL);
    let endpoint = cluster.endpoints()[entry.node(leader_index)];
    let before = cluster.node_status(leader_index, CELL).expect("no reply");
    let open = Request::OpenSession { client_id: "crowd", ttl_ms: 60_000, nonce: Nonce([9; 16]) };
    let opened = holder.call(&open).expect("no reply from the leader");
    let Reply::Opened { session, .. } = opened.reply() else { panic!("{:?}", opened.reply()) };
    for id in 1..=HOLDERS {
        let acquire = Request::Acquire(Acquire {
            mode: Mode::Shared,
            value: &[7; VALUE_BYTES_MAX],
            ..Acquire::exclusive(
                Mutation { session, request_id: RequestId(id), seen: Rows::Slice(&[]) },
                SHARED_LOCK,
            )
        });
        assert_eq!(holder.call(&acquire).expect("no reply from the leader").reply().status(), Status::Ok);
    }
    let mut memory_kib = || (0..3).map(|node| cluster.process(node).memory_kib()).sum::<u64>();
    let memory_before = memory_kib();
    let mut bystander = connect(endpoint);
    let get_lock = Request::GetLock { name: SHARED_LOCK };
    let mut readers: Vec<Connection> = (0..READERS).map(|_| connect(endpoint)).collect();
    for reader in &mut readers {
        for _ in 0..READS {
            reader.send(&get_lock).expect("send failed");
        }
    }
    let start = Instant::now();
    while start.elapsed() < flood_duration() {
        let sent_at = Instant::now();
        assert_eq!(bystander.call(&get_lock).expect("no reply from the leader").reply().status(), Status::Ok);
        assert!(
            sent_at.elapsed() < latency_limit(Duration::from_millis(500)),
            "{:?} for one view",
            sent_at.elapsed()
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    let grown = memory_kib().saturating_sub(memory_before);
    assert!(grown < 64 * 1024, "{grown} KiB");
    let reader = &mut readers[0];
    reader.stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    for read in 0..READS {
        let response = reader.receive().unwrap_or_else(|error| panic!("view {read}: {error}"));
        assert_eq!(response.reply().status(), Status::Ok);
    }
    let after = cluster.node_status(leader_index, CELL).expect("no reply");
    assert_eq!((after.role, after.term), (ReplicaRole::Leader, before.term));
}

/// The flood is several times what the receive buffers hold, and what a barrier would wait for.
fn lock_passes_on_during_a_flood(backend: &str, entry: Entry) {
    let nodes = if entry == Entry::Leader { 1 } else { 3 };
    let mut cluster = Cluster::format(nodes, SINGLE_CELL, &format!("io = \"{backend}\"\n{SLOW_ELECTIONS}"));
    cluster.start_all();
    let endpoint = cluster.endpoints()[entry.node(cluster.leader(CELL))];
    let mut client = connect(endpoint);
    client.stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    let mut flooders: Vec<_> = (0..300).map(|_| connect(endpoint)).collect();
    let [_, waiting] = [(1, 1_000), (2, 60_000)].map(|(number, ttl_ms)| {
        let open = Request::OpenSession { client_id: "quiet", ttl_ms, nonce: Nonce([number; 16]) };
        let opened = client.call(&open).expect("no reply from the leader");
        let Reply::Opened { session, .. } = opened.reply() else { panic!("{:?}", opened.reply()) };
        let mutation = Mutation { session, request_id: RequestId(1), seen: Rows::Slice(&[]) };
        let acquire = Acquire { wait_ms: 60_000, ..Acquire::exclusive(mutation, "/ls/quiet/job") };
        client.send(&Request::Acquire(acquire)).expect("send failed")
    });
    let mut request = Vec::new();
    Request::Unwatch { watch: waiting }.encode(CELL, waiting, &mut request);
    let burst = request.repeat(3_000);
    std::thread::sleep(Duration::from_millis(900));
    flooders.iter_mut().for_each(|flooder| flooder.stream.write_all(&burst).expect("send failed"));
    assert_eq!(client.receive_final(waiting).expect("the holder expires").reply().status(), Status::Ok);
    for flooder in &mut flooders {
        flooder.stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
        flooder.receive().expect("every connection gets a turn");
        flooder.stream.set_nonblocking(true).expect("the mode can be set");
        let end = flooder.stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert_eq!(end, Err(ErrorKind::WouldBlock), "a throttled connection stays open");
    }
}

#[test]
fn lock_passes_on_during_a_flood_on_io_uring() {
    lockstep_local::skip_unless!(lockstep_io::probe::io_uring(1 << 20));
    lock_passes_on_during_a_flood("uring", Entry::Leader);
    lock_passes_on_during_a_flood("uring", Entry::Follower);
}

#[test]
fn lock_passes_on_during_a_flood_on_epoll() {
    lock_passes_on_during_a_flood("epoll", Entry::Leader);
    lock_passes_on_during_a_flood("epoll", Entry::Follower);
}
