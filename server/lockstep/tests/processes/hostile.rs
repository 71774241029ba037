//! Hostile input on both ports is rejected, is logged at a limited rate, and does not affect other clients.

mod requests;

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockstep_local::latency::{checks_latency, latency_limit};
use lockstep_wire::frame::{self, HEADER_BYTES, Header};
use lockstep_wire::hello::{HelloReply, PeerIdentity, Role, Timing};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, FIRST_FRAME_BYTES_MAX, PEER_FRAME_BYTES_MAX};
use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::peer::{PeerMessage, VoteKind, kind as peer_kind};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, AdminRequest, Mutation, Request, SessionProof, kind};
use lockstep_wire::rng::Rng;
use lockstep_wire::{
    CellId, ClusterId, Correlation, FencingToken, Incarnation, LogIndex, NodeId, Nonce, RequestId, Rows,
    SessionId, SnapshotId, Status, Term,
};
use socket2::{Domain, Socket, Type};

use crate::cli::await_stderr;
use crate::cluster::Cluster;
use crate::connection::{Connection, NodeStatus, Response, hello, leader, read_frame};
use crate::process::{SINGLE_CELL, layout, run};
use crate::support::reserve_files;
use crate::{WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);
/// The server's 5 s handshake timeout, plus slack for a busy machine.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5 + 3);
/// Latency limit for a well-behaved client.
const LATENCY_MAX: Duration = Duration::from_secs(1);
const PROTOCOL_ERROR: &str = "closed connection: protocol error";
/// Prevents spurious elections, so that any state change is due to the bad input.
const SLOW_ELECTIONS: &str =
    "timing.election_ms_min = 5000\ntiming.election_ms_max = 6000\ntiming.rebalance_delay_ms = 0\n";

fn stable_cluster() -> (Cluster, usize) {
    let mut cluster = Cluster::format(3, SINGLE_CELL, SLOW_ELECTIONS);
    cluster.start_all();
    // A leader that serves reads has committed its no-op entry.
    drop(leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT));
    let leader_index = cluster.leader(CELL);
    (cluster, leader_index)
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect_timeout(&address, WAIT_TIMEOUT).expect("connect failed");
    stream.set_nodelay(true).expect("an option can be set");
    stream
}

/// Connects from `127.0.0.host`.
fn connect_as_host(host: u8, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from(([127, 0, 0, host], 0)).into())?;
    socket.connect_timeout(&address.into(), WAIT_TIMEOUT)?;
    Ok(socket.into())
}

/// Reads until the peer closes the connection. Returns `None` on timeout.
fn time_until_closed(stream: &mut TcpStream, timeout: Duration) -> Option<Duration> {
    let start = Instant::now();
    let mut sink = [0; 4096];
    loop {
        let left = timeout.checked_sub(start.elapsed()).filter(|left| !left.is_zero())?;
        stream.set_read_timeout(Some(left)).expect("a timeout can be set");
        match stream.read(&mut sink) {
            Ok(0) => return Some(start.elapsed()),
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => return None,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => return Some(start.elapsed()),
        }
    }
}

fn framed(kind: u16, cell: CellId, correlation: u64, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let head = Header { kind, cell, correlation: Correlation(correlation) };
    frame::encode(&mut bytes, head, |out| out.extend_from_slice(body));
    bytes
}

fn length(counted: usize) -> Vec<u8> {
    u32::try_from(counted).expect("a length").to_le_bytes().to_vec()
}

/// Returns inputs that are not a prefix of any valid Hello.
fn invalid_hellos() -> Vec<(&'static str, Vec<u8>)> {
    let good = hello(CELL, ClusterId::default(), Role::Client);
    let mut tls = vec![0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03];
    tls.resize(517, 0x2a);
    let mut rng = Rng::new(1);
    let random = std::iter::repeat_with(|| rng.next_u64().to_le_bytes()).flatten();
    let mut status = Vec::new();
    Request::Status.encode(CELL, Correlation(1), &mut status);
    let mut garbled = good.clone();
    garbled[30] ^= 1;
    let body = &good[HEADER_BYTES..];
    let mut trailing = body.to_vec();
    trailing.push(0);
    vec![
        ("an HTTP request", b"GET / HTTP/1.1\r\nHost: lockstep\r\n\r\n".to_vec()),
        ("a TLS hello", tls),
        ("random bytes", random.take(3_000).collect()),
        ("a length of 0", length(0)),
        ("a length below a head", length(15)),
        ("a length of limit + 1", length(FIRST_FRAME_BYTES_MAX + 1)),
        ("a length of 0xFFFFFFFF", vec![0xff; 4]),
        ("a request before Hello", status),
        ("an unknown kind before Hello", framed(0x7777, CELL, 1, b"what")),
        ("a Hello with a wrong checksum", garbled),
        ("a Hello that ends early", framed(kind::HELLO, CELL, 1, &body[..body.len() - 1])),
        ("a Hello with something behind it", framed(kind::HELLO, CELL, 1, &trailing)),
        ("an empty Hello", framed(kind::HELLO, CELL, 1, b"")),
    ]
}

/// Reads a lock over a new connection. A [`Connection`] would give up before the latency limit.
fn read_lock(endpoint: SocketAddr) -> io::Result<Response> {
    let mut stream = connect(endpoint);
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(&hello(CELL, ClusterId::default(), Role::Client))?;
    read_frame(&mut stream)?;
    let mut request = Vec::new();
    Request::GetLock { name: "/ls/good/client" }.encode(CELL, Correlation(1), &mut request);
    stream.write_all(&request)?;
    read_frame(&mut stream)
}

/// Connects and reads in a loop until stopped, recording the worst latency.
fn good_client(endpoint: SocketAddr, stop: &AtomicBool, slowest: &Mutex<Duration>) {
    while !stop.load(Ordering::Relaxed) {
        let start = Instant::now();
        let response = read_lock(endpoint).expect("a good client is served");
        assert!(matches!(response.reply(), Reply::Lock(_)), "{:?}", response.reply());
        let mut slowest = slowest.lock().expect("mutex poisoned");
        *slowest = slowest.max(start.elapsed());
        drop(slowest);
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Runs `work` and asserts that the leader keeps serving a well-behaved client promptly.
fn with_good_client(cluster: &Cluster, leader: usize, work: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    let slowest = Mutex::new(Duration::ZERO);
    let endpoint = cluster.nodes[leader].client;
    std::thread::scope(|scope| {
        let good = scope.spawn(|| good_client(endpoint, &stop, &slowest));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        stop.store(true, Ordering::Relaxed);
        good.join().expect("a good client is served");
        if let Err(panic) = outcome {
            std::panic::resume_unwind(panic);
        }
    });
    let slowest = slowest.into_inner().expect("mutex poisoned");
    println!("a good client was served within {slowest:.1?} at the longest");
    assert!(slowest < latency_limit(LATENCY_MAX), "a good client had to wait for {slowest:?}");
}

/// The part of a node's state that stays constant while its cell is idle.
#[derive(Debug, PartialEq)]
pub(crate) struct NodeState {
    term: u64,
    leader: u16,
    sessions: u64,
    locks: u64,
    /// The WAL entries, without the ticks that an idle leader writes.
    entries: Vec<String>,
}

pub(crate) fn node_state(cluster: &Cluster, index: usize) -> NodeState {
    // The followers can commit an entry before the leader's own write has ended.
    let is_stored = |status: &NodeStatus| status.committed > 0 && status.durable >= status.committed;
    let NodeStatus { term, leader, sessions, locks, .. } =
        wait_until("the node has stored its committed entries", WAIT_TIMEOUT, || {
            cluster.node_status(index, CELL).filter(is_stored)
        });
    let data = cluster.nodes[index].data.display().to_string();
    let (status, stdout, stderr) = run(["wal", "inspect", &data, "--entries"]);
    assert!(status.success() && stdout.contains("noop"), "{stdout}{stderr}");
    let entries = stdout.lines().filter(|line| !line.contains("  tick  ")).map(str::to_owned).collect();
    NodeState { term, leader, sessions, locks, entries }
}

fn bad_lines(stderr: &str) -> usize {
    stderr.lines().filter(|line| line.contains(PROTOCOL_ERROR)).count()
}

/// Time allowed for closing a connection that sent bad input. It is shorter than the handshake timeout, which
/// would close the connection even if the input were ignored.
fn rejection_limit() -> Duration {
    Duration::from_secs(if checks_latency() { 2 } else { 4 })
}

#[test]
fn invalid_hello_closes_only_that_connection() {
    let (mut cluster, leader) = stable_cluster();
    let before = node_state(&cluster, leader);
    let ports: Vec<SocketAddr> = cluster.nodes.iter().flat_map(|spec| [spec.client, spec.peer]).collect();
    let start = Instant::now();
    with_good_client(&cluster, leader, || {
        let half = hello(CELL, ClusterId::default(), Role::Client);
        let slow: [(&str, &[u8]); 3] =
            [("silence", b""), ("one byte", &half[..1]), ("half a frame", &half[..30])];
        let mut slow: Vec<(String, TcpStream)> = ports
            .iter()
            .flat_map(|port| slow.map(|(case, bytes)| (format!("{case} on {port}"), *port, bytes)))
            .map(|(case, port, bytes)| {
                let mut stream = connect(port);
                stream.write_all(bytes).expect("send failed");
                (case, stream)
            })
            .collect();
        for port in &ports {
            for (case, bytes) in invalid_hellos() {
                let mut stream = connect(*port);
                // The other side may have closed before the last byte.
                let _ = stream.write_all(&bytes);
                let closed = time_until_closed(&mut stream, rejection_limit());
                assert!(closed.is_some(), "{case} on {port} was not rejected");
            }
        }
        for (case, stream) in &mut slow {
            let left = latency_limit(HANDSHAKE_TIMEOUT).saturating_sub(start.elapsed());
            assert!(time_until_closed(stream, left).is_some(), "{case} is not closed in time");
        }
    });
    assert!(start.elapsed() >= Duration::from_secs(4), "idle connections were closed too early");
    assert_eq!(node_state(&cluster, leader), before, "bad input changed the state");
    let seconds = usize::try_from(start.elapsed().as_secs()).expect("seconds fit in usize");
    for at in 0..3 {
        assert!(cluster.process(at).is_running());
        let stderr = await_stderr(cluster.process(at), PROTOCOL_ERROR);
        let lines = bad_lines(&stderr);
        assert!((1..=seconds + 2).contains(&lines), "{lines} lines in {seconds} s:\n{stderr}");
    }
}

#[test]
fn bad_input_logging_is_rate_limited() {
    let (mut cluster, leader) = stable_cluster();
    let port = cluster.nodes[leader].client;
    let start = Instant::now();
    with_good_client(&cluster, leader, || {
        for _ in 0..500 {
            let mut stream = connect(port);
            let _ = stream.write_all(b"GET / HTTP/1.1\r\n\r\n");
            assert!(time_until_closed(&mut stream, rejection_limit()).is_some());
        }
    });
    let seconds = usize::try_from(start.elapsed().as_secs()).expect("seconds fit in usize");
    let stderr = await_stderr(cluster.process(leader), PROTOCOL_ERROR);
    let lines = bad_lines(&stderr);
    assert!((1..=seconds + 2).contains(&lines), "{lines} lines in {seconds} s:\n{stderr}");
    assert!(stderr.contains("127.0.0.1:"), "the log must name the sender: {stderr}");
}

/// The connection count is capped by the open-file limit.
#[test]
fn idle_connections_use_little_memory_and_block_no_client() {
    let (mut cluster, leader) = stable_cluster();
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(4_096);
    let count = usize::try_from(files.saturating_sub(400) / 2).unwrap_or(usize::MAX).min(3_000);
    let client = cluster.nodes[leader].client;
    let peer = cluster.nodes[leader].peer;
    let before = node_state(&cluster, leader);
    let memory = cluster.process(leader).memory_kib();
    let mut grown = 0;
    let process = cluster.processes[leader].take().expect("the node runs");
    // A full port evicts a client of the flooding host that stalls between its connect and its Hello.
    let host = if checks_latency() { 1 } else { 2 };
    with_good_client(&cluster, leader, || {
        let ports = (0..count).map(|at| if at % 8 == 0 { peer } else { client });
        let mut silent: Vec<TcpStream> =
            ports.map(|port| connect_as_host(host, port).expect("connect failed")).collect();
        grown = process.memory_kib().saturating_sub(memory);
        let start = Instant::now();
        for stream in &mut silent {
            // The timeout starts when the node accepts a connection, which can be late on a busy machine.
            let left = latency_limit(HANDSHAKE_TIMEOUT.saturating_sub(start.elapsed()));
            assert!(
                time_until_closed(stream, left).is_some(),
                "silent for {:?} and not closed",
                start.elapsed()
            );
        }
    });
    cluster.processes[leader] = Some(process);
    println!("{count} silent connections: {grown} KiB");
    assert!(grown < 16 * 1024, "{count} silent connections cost {grown} KiB");
    assert_eq!(node_state(&cluster, leader), before);
    let stderr = await_stderr(cluster.process(leader), "timed out waiting for Hello");
    let lines = stderr.lines().filter(|line| line.contains("timed out waiting for Hello")).count();
    assert!((1..=20).contains(&lines), "{lines} lines:\n{stderr}");
}

/// Opens up to `count` connections, stopping at the first failure.
fn fill(client: SocketAddr, count: usize) -> Vec<Connection> {
    (0..count).map_while(|_| Connection::open(client, CELL).ok()).collect()
}

/// Connects from `127.0.0.host`. Returns `None` unless the Hello is accepted.
fn connect_from(host: u8, client: SocketAddr) -> Option<TcpStream> {
    let mut stream = connect_as_host(host, client).ok()?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).ok()?;
    stream.write_all(&hello(CELL, ClusterId::default(), Role::Client)).ok()?;
    let status = HelloReply::decode(&read_frame(&mut stream).ok()?.body).ok()?.status;
    (status == Status::Ok).then_some(stream)
}

#[test]
fn client_connections_cannot_lock_out_peers() {
    let Some(_files) = reserve_files() else { return };
    let mut cluster = Cluster::format(3, SINGLE_CELL, SLOW_ELECTIONS);
    for at in 0..3 {
        cluster.start_limited(at, "-n 1100");
    }
    drop(leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT));
    let leader_index = cluster.leader(CELL);
    // One host leaves a ninth of the slots, so it takes several to fill the node.
    let client = cluster.nodes[leader_index].client;
    let clients: Vec<_> =
        (2..8).flat_map(|host| (0..1_300).map_while(move |_| connect_from(host, client))).collect();
    println!("{} clients fill a node that may have 1,100 files open", clients.len());
    assert!((700..1_100).contains(&clients.len()), "{} clients were let in", clients.len());
    let follower = (leader_index + 1) % 3;
    cluster.kill(follower);
    cluster.start_node(follower);
    let address = cluster.nodes[follower].client;
    wait_until("the follower learns the leader", WAIT_TIMEOUT, || {
        Connection::open(address, CELL)
            .ok()
            .filter(|connection| usize::from(connection.leader.0) == leader_index + 1)
    });
    let stderr = await_stderr(cluster.process(leader_index), "too many connections");
    let lines = stderr.lines().filter(|line| line.contains("too many connections")).count();
    assert!((1..=20).contains(&lines), "{lines} lines:\n{stderr}");
    // Freed capacity is reused.
    drop(clients);
    wait_until("connections are accepted again", WAIT_TIMEOUT, || {
        Connection::open(cluster.nodes[leader_index].client, CELL).ok()
    });
}

#[test]
fn established_clients_do_not_evict_slow_handshake() {
    let Some(_files) = reserve_files() else { return };
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    cluster.start_limited(0, "-n 2000");
    drop(leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT));
    let client = cluster.nodes[0].client;
    let established = fill(client, 1_100);
    assert_eq!(established.len(), 1_100);
    let mut slow = connect(client);
    // Outlast the grace time, after which a full port would evict it for the next client.
    std::thread::sleep(Duration::from_millis(450));
    assert_eq!(fill(client, 3).len(), 3);
    slow.write_all(&hello(CELL, ClusterId::default(), Role::Client)).expect("it is still connected");
    slow.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    read_frame(&mut slow).expect("handshake failed");
}

#[test]
fn connection_flood_leaves_time_for_handshake() {
    let Some(_files) = reserve_files() else { return };
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    // This leaves about 1,000 descriptors for clients.
    cluster.start_limited(0, "-n 1400");
    drop(leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT));
    let client = cluster.nodes[0].client;
    // On a busy machine the flood, or the node's read, can outlast the grace time. That attempt is inconclusive, so retry.
    let grace = Duration::from_millis(200);
    for _ in 0..20 {
        let start = Instant::now();
        let mut slow = connect(client);
        let crowd: Vec<TcpStream> = (0..1_200).map(|_| connect(client)).collect();
        // Give the node time to accept them all.
        std::thread::sleep(Duration::from_millis(20));
        let sent = slow.write_all(&hello(CELL, ClusterId::default(), Role::Client));
        slow.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
        match sent.and_then(|()| read_frame(&mut slow)) {
            Ok(_) => return,
            Err(error) => {
                let is_evicted = error.kind() != ErrorKind::WouldBlock;
                assert!(is_evicted && start.elapsed() >= grace, "handshake failed: {error}");
            }
        }
        drop(crowd);
    }
    println!("inconclusive: 1,200 connections take longer than {grace:?} here");
}

#[test]
fn one_shard_can_use_all_client_descriptors_but_no_reserved_ones() {
    let Some(_files) = reserve_files() else { return };
    let mut cluster = Cluster::format(1, layout(2, 2), "");
    cluster.start_limited(0, "-n 1100");
    let other = CellId(1);
    drop(leader(&cluster.endpoints(), other, WAIT_TIMEOUT));
    let try_connect = |_| Connection::open(cluster.nodes[0].client, other).ok();
    let clients: Vec<Connection> = (0..800).map_while(try_connect).collect();
    // The limit leaves 638 descriptors for clients, of which one host gets 8/9.
    assert!((550..590).contains(&clients.len()), "{} clients were let in", clients.len());
}

#[test]
fn node_raises_soft_open_file_limit() {
    let Some(_files) = reserve_files() else { return };
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    cluster.start_limited(0, "-S -n 900");
    drop(leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT));
    let clients = fill(cluster.nodes[0].client, 1_500);
    assert_eq!(clients.len(), 1_500, "{}", cluster.process(0).stderr());
}

#[test]
fn bad_frames_after_hello_close_the_connection() {
    let (mut cluster, leader) = stable_cluster();
    let before = node_state(&cluster, leader);
    let mut status = Vec::new();
    Request::Status.encode(CELL, Correlation(1), &mut status);
    status[20] ^= 0x10;
    let bad = [
        ("a length of 0", length(0)),
        ("a length of limit + 1", length(CLIENT_FRAME_BYTES_MAX + 1)),
        ("a length of 0xFFFFFFFF", vec![0xff; 4]),
        ("a wrong checksum", status),
        ("an HTTP request", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
    ];
    for spec in &cluster.nodes {
        for (case, bytes) in &bad {
            let mut connection = Connection::open(spec.client, CELL).expect("handshake failed");
            connection.stream.write_all(bytes).expect("send failed");
            let closed = time_until_closed(&mut connection.stream, rejection_limit());
            assert!(closed.is_some(), "{case} was not rejected");
        }
    }
    assert_eq!(node_state(&cluster, leader), before);
    assert!((0..3).all(|at| cluster.process(at).is_running()));
}

fn connect_as_peer(cluster: &Cluster, to: usize, node: u16) -> TcpStream {
    let mut id = [0; 16];
    for (byte, pair) in id.iter_mut().zip(cluster.id.as_bytes().chunks_exact(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).expect("digits"), 16).expect("digits");
    }
    let identity = PeerIdentity {
        epoch: lockstep_wire::Epoch(0),
        node: NodeId(node),
        to: NodeId(cluster.nodes[to].id),
        shard: 0,
        incarnation: Incarnation([3; 16]),
        cells: cluster.layout.cells,
        timing: Timing::default(),
    };
    let mut stream = connect(cluster.nodes[to].peer);
    stream.write_all(&hello(CELL, ClusterId(id), Role::PeerControl(identity))).expect("send failed");
    stream.set_read_timeout(Some(latency_limit(Duration::from_secs(5)))).expect("a timeout can be set");
    let response = read_frame(&mut stream).expect("a Hello is answered");
    assert_eq!(response.body[0], Status::Ok as u8, "peer handshake failed");
    stream
}

#[test]
fn bad_peer_frames_close_connection_and_non_members_are_ignored() {
    let (mut cluster, leader) = stable_cluster();
    let before = node_state(&cluster, leader);
    let mut bad = vec![
        ("a length of limit + 1".to_owned(), length(PEER_FRAME_BYTES_MAX + 1)),
        ("a length of 0".to_owned(), length(0)),
        ("a client's request".to_owned(), framed(kind::STATUS, CELL, 1, b"")),
        ("an unknown kind".to_owned(), framed(0x7777, CELL, 1, b"")),
    ];
    let kinds = [
        peer_kind::CELL_HELLO,
        peer_kind::REJECTED,
        peer_kind::MANIFEST,
        peer_kind::MANIFEST_STORED,
        peer_kind::BOOTSTRAPPED,
        peer_kind::VOTE,
        peer_kind::VOTE_REPLY,
        peer_kind::TIMEOUT_NOW,
        peer_kind::TRANSFER,
        peer_kind::TRANSFER_REPLY,
        peer_kind::APPEND,
        peer_kind::APPEND_REPLY,
        peer_kind::HEARTBEATS,
        peer_kind::DIGEST,
        peer_kind::DIGEST_MISMATCH,
    ];
    for kind in kinds {
        bad.push((format!("{kind:#06x} cut short"), framed(kind, CELL, 0, &[0xff])));
        bad.push((format!("{kind:#06x} garbled"), framed(kind, CELL, 0, &[0xff; 300])));
    }
    for to in 0..3 {
        for (case, bytes) in &bad {
            let mut stream = connect_as_peer(&cluster, to, 9);
            stream.write_all(bytes).expect("send failed");
            assert!(time_until_closed(&mut stream, rejection_limit()).is_some(), "{case} was not rejected");
        }
        // Well-formed messages from a non-member are read and ignored.
        let mut stream = connect_as_peer(&cluster, to, 9);
        let last_index = LogIndex(1 << 40);
        let last_term = Term(1 << 40);
        for message in [
            PeerMessage::Vote { vote_kind: VoteKind::Vote, term: Term(1 << 40), last_index, last_term },
            PeerMessage::TimeoutNow { term: Term(before.term) },
        ] {
            for cell in [CELL, CellId(63)] {
                let mut bytes = Vec::new();
                message.encode(cell, &mut bytes);
                stream.write_all(&bytes).expect("send failed");
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(node_state(&cluster, leader), before, "a non-member changed the state");
    assert!((0..3).all(|at| cluster.process(at).is_running()));
}
