//! Shard tests against a mock host.

mod budget;
mod cells;
mod groups;
mod peers;
mod streams;
mod tenants;

use lockstep_core::hello::{Identity, Port};
use lockstep_core::table::Limits;
use lockstep_core::{
    APPLY_PER_ITERATION, CACHE_BYTES_MAX, CellConfig, ConnectionId, Directory, Member, SNAPSHOT_SLICE_BYTES,
    Span, Time,
};
use lockstep_wal::disk::{DiskOp, ShardId};
use lockstep_wal::layout::SEGMENT_BYTES_MIN;
use lockstep_wal::memory::MemoryDisk;
use lockstep_wal::{Log, Superblock, format};
use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{Hello, HelloReply, PROTOCOL, Role, Timing};
use lockstep_wire::limit::CLIENT_FRAME_BYTES_MAX;
use lockstep_wire::request::{Request, kind};
use lockstep_wire::rng::Rng;
use lockstep_wire::transport::Transport;
use lockstep_wire::{
    BootstrapId, CellId, CellSet, ClusterId, Correlation, Epoch, Incarnation, Levels, NodeId, Status,
};

use crate::{
    DialTarget, Disk, Event, Host, LogEvent, Network, Observer, ReadMode, Recovery, Shard, ShardConfig,
};

/// Records the shard's calls. Sockets are numbered from 0.
#[derive(Debug, Default)]
pub(crate) struct MockHost {
    pub(crate) disk: MemoryDisk,
    pub(crate) free_bytes: Option<u64>,
    ids: Vec<ConnectionId>,
    sent: Vec<(usize, Vec<u8>)>,
    reads: Vec<(usize, ReadMode)>,
    steps: usize,
    stopped_reads: Vec<usize>,
    is_disk_paused: bool,
    /// Sockets that always have unread data, and those of them that hold back the barrier.
    unread: Vec<usize>,
    behind_barrier: Vec<usize>,
    /// The stream position of those sockets. Their unread data fits in one read.
    reads_delivered: u64,
    closed: Vec<usize>,
    logged: Vec<String>,
    is_accepting: bool,
    other_connections: usize,
    directory: Directory,
}

impl Network for MockHost {
    type Socket = usize;

    fn dial(&mut self, id: ConnectionId, target: DialTarget<'_>) -> Result<(usize, String), String> {
        self.ids.push(id);
        Ok((self.ids.len() - 1, target.address.to_owned()))
    }

    fn read(&mut self, id: ConnectionId, socket: usize, mode: ReadMode) {
        self.reads.push((socket, mode));
        if self.ids.len() == socket {
            self.ids.push(id);
        }
    }

    fn stop_reading(&mut self, socket: usize) {
        self.stopped_reads.push(socket);
    }

    fn send(&mut self, _: ConnectionId, socket: usize, bytes: Vec<u8>) {
        self.sent.push((socket, bytes));
    }

    fn shutdown_write(&mut self, _: usize) {}

    fn close(&mut self, _: ConnectionId, socket: usize) {
        self.closed.push(socket);
    }

    fn accept(&mut self, _: Port) {
        self.is_accepting = true;
    }

    fn stop_accepting(&mut self, _: Port) {
        self.is_accepting = false;
    }

    fn set_receive_barrier(&mut self) -> bool {
        self.behind_barrier.clone_from(&self.unread);
        true
    }

    fn exempt_from_barrier(&mut self, socket: usize) -> Option<u64> {
        self.behind_barrier.extract_if(.., |other| *other == socket).last().map(|_| self.reads_delivered + 1)
    }

    fn received_bytes(&mut self, socket: usize) -> u64 {
        assert!(!self.closed.contains(&socket), "socket {socket} is closed");
        self.reads_delivered + u64::from(!self.unread.contains(&socket))
    }

    fn is_receive_barrier_reached(&mut self) -> bool {
        self.behind_barrier.is_empty()
    }
}

impl Disk for MockHost {
    fn start_disk_op(&mut self, op: DiskOp, log: &mut Log) {
        self.disk.submit(log, op);
    }

    fn free_bytes(&mut self) -> Option<u64> {
        self.free_bytes
    }
}

impl Host for MockHost {
    fn relay(&mut self, _: CellId, _: &[u8]) {}

    fn wall_clock_ms(&mut self) -> u64 {
        1_000_000
    }

    fn other_connections(&self) -> usize {
        self.other_connections
    }

    fn directory(&mut self) -> impl std::ops::DerefMut<Target = Directory> {
        &mut self.directory
    }

    fn save_directory(&mut self) {}
}

impl Observer<usize> for MockHost {
    fn log(&mut self, event: LogEvent<'_, usize>) {
        self.logged.push(format!("{event:?}"));
    }

    fn on_stepped(&mut self, _: &lockstep_core::Cell, _: CellId, _: lockstep_wire::LogIndex) {
        self.steps += 1;
    }
}

/// A single-node shard and its host.
struct Harness {
    shard: Shard<usize>,
    host: MockHost,
    now: Time,
    accepted: usize,
}

pub(crate) fn superblock() -> Superblock {
    Superblock {
        cluster: ClusterId([1; 16]),
        node: NodeId(1),
        incarnation: Incarnation([2; 16]),
        shards: 1,
        cells: 1,
        hosted: CellSet::all(1),
        segment_bytes: SEGMENT_BYTES_MIN,
    }
}

impl Harness {
    fn new() -> Harness {
        Harness::with_cells(1)
    }

    fn with_cells(cells: u16) -> Harness {
        let mut harness = Harness::unstarted(cells);
        harness.advance(3_000);
        harness
    }

    fn unstarted(cells: u16) -> Harness {
        Harness::hosting(cells, CellSet::all(cells))
    }

    fn hosting(cells: u16, hosted: CellSet) -> Harness {
        let mut disk = MemoryDisk::default();
        format(&mut disk, &Superblock { cells, hosted, ..superblock() }).unwrap();
        Harness::recover(disk)
    }

    fn recover(disk: MemoryDisk) -> Harness {
        let shard = ShardId(0);
        let mut host = MockHost { disk, ..MockHost::default() };
        let disk = &mut host.disk;
        let superblock @ Superblock { cells, hosted, .. } = Superblock::load(disk).unwrap();
        host.directory = Directory::new(hosted);
        let cell_config = |cell| CellConfig {
            cell,
            cells,
            shard: superblock.placement().shard(0),
            node: NodeId(1),
            members: vec![Member {
                node: NodeId(1),
                client_address: "a:1".to_owned(),
                peer_address: "a:2".to_owned(),
            }],
            is_joining: false,
            admins: Vec::new(),
            io_backend: "simulated",
            incarnation: superblock.incarnation,
            bootstrap_id: BootstrapId([3; 16]),
            epoch: Epoch(0),
            levels: Levels::RELEASED,
            limits: Limits::default(),
            watch_limits: lockstep_core::WatchLimits::default(),
            heartbeat: Span::from_ms(50),
            election_min: Span::from_ms(500),
            election_max: Span::from_ms(1_000),
            round_interval: Span::from_ms(3),
            rebalance_delay: Span::from_ms(0),
            leader_priority: 1,
            has_tls: false,
            backup_interval: None,
            cache_bytes_max: CACHE_BYTES_MAX,
            apply_per_iteration: APPLY_PER_ITERATION,
            state_bytes_max: lockstep_core::STATE_BYTES_MAX,
            snapshot_slice_bytes: SNAPSHOT_SLICE_BYTES,
            seed: 1,
        };
        let cells: Vec<_> = hosted.iter().map(cell_config).collect();
        let mut recovery = Recovery::new(&cells, disk).unwrap();
        let (mut log, _) = recovery.read_log(disk, &superblock, shard, 7, &mut |_| {}).unwrap();
        let (restores, _) = recovery.finish(disk, &superblock, shard, &mut log, Default::default()).unwrap();
        let config = ShardConfig {
            shard: 0,
            identity: Identity {
                cluster: superblock.cluster,
                node: superblock.node,
                incarnation: superblock.incarnation,
                cells: superblock.cells,
                placement: superblock.placement(),
                timing: Timing { heartbeat_ms: 50, election_ms_min: 500, election_ms_max: 1_000 },
            },
            peer_address: "a:2".to_owned(),
            connections_max: 3,
            budget: crate::ClientBudget::per_shard(1),
            uncovered_entries_max: 1_000,
        };
        let now = Time(1_000_000_000);
        let shard = Shard::new(config, log, restores, cells, &mut host.directory, now);
        shard.start_accepting(&mut host);
        Harness { shard, host, now, accepted: 0 }
    }

    /// Runs one iteration. Returns whether the shard has shut down.
    fn iterate(&mut self, events: Vec<Event<'_, usize>>) -> bool {
        self.shard.begin_iteration(self.now);
        for event in events {
            self.shard.on_event(event, &mut self.host).unwrap();
        }
        let mut rng = Rng::new(1);
        let pending: Vec<_> = self.host.disk.pending().collect();
        for (ticket, _) in pending.into_iter().filter(|_| !self.host.is_disk_paused) {
            let completion = self.host.disk.complete(ticket, &mut rng);
            self.shard.on_disk_done(completion.done());
        }
        self.shard.end_iteration(&mut self.host).unwrap()
    }

    /// Advances time, running an iteration at each deadline.
    fn advance(&mut self, ms: u64) {
        let end = self.now + Span::from_ms(ms);
        while self.now < end {
            let next = self.shard.deadline().max(self.now + Span::from_ms(1));
            self.now = next.min(end);
            self.iterate(Vec::new());
        }
    }

    /// Opens a connection and returns its socket.
    fn connect(&mut self, port: Port) -> usize {
        self.connect_from(port, Transport::default())
    }

    fn connect_from(&mut self, port: Port, transport: Transport) -> usize {
        let socket = self.accepted;
        self.accepted += 1;
        self.iterate(vec![Event::Accepted { port, socket, transport, bytes: &[] }]);
        socket
    }

    fn send(&mut self, socket: usize, bytes: &[u8]) {
        let id = self.host.ids[socket];
        self.iterate(vec![Event::Received { id, bytes, is_still_reading: true }]);
    }

    /// Returns the bytes sent on `socket` since the last call, and completes those sends.
    fn take_sent(&mut self, socket: usize) -> Vec<u8> {
        let (sent, rest) = std::mem::take(&mut self.host.sent).into_iter().partition(|(to, _)| *to == socket);
        self.host.sent = rest;
        let sent: Vec<(usize, Vec<u8>)> = sent;
        let id = self.host.ids[socket];
        for _ in &sent {
            self.iterate(vec![Event::Sent { id, buffer: Vec::new(), is_complete: true }]);
        }
        sent.into_iter().flat_map(|(_, bytes)| bytes).collect()
    }

    fn client(&mut self) -> usize {
        let client = self.connect(Port::Client);
        self.send(client, &hello(superblock().cluster));
        assert_eq!(hello_status(&self.take_sent(client)), Status::Ok);
        client
    }
}

fn hello(cluster: ClusterId) -> Vec<u8> {
    let hello = Hello {
        protocol_min: PROTOCOL.0,
        protocol_max: PROTOCOL.1,
        cluster,
        role: Role::Client,
        namespace: None,
        peer_address: "",
        credentials: b"",
    };
    let mut bytes = Vec::new();
    let head = Header { kind: kind::HELLO, cell: CellId(0), correlation: Correlation(0) };
    frame::encode(&mut bytes, head, |out| hello.put(out));
    bytes
}

fn hello_status(bytes: &[u8]) -> Status {
    let mut rest = bytes;
    let mut assembler = Assembler::default();
    let frame = assembler.next(&mut rest, CLIENT_FRAME_BYTES_MAX).unwrap().expect("a complete reply");
    HelloReply::decode(frame.body).unwrap().status
}

fn status_request() -> Vec<u8> {
    let mut bytes = Vec::new();
    Request::Status.encode(CellId(0), Correlation(1), &mut bytes);
    bytes
}

#[test]
fn frame_timeout_applies_per_frame() {
    let mut harness = Harness::new();
    let [stuck, slow] = [harness.client(), harness.client()];
    let frame = status_request();
    let (head, tail) = frame.split_at(frame.len() / 2);
    harness.send(stuck, head);
    harness.send(slow, head);
    // The slow client always has a partial frame, but finishes each one in time.
    for _ in 0..5 {
        harness.advance(6_000);
        harness.send(slow, &[tail, head].concat());
        assert!(!harness.take_sent(slow).is_empty());
    }
    assert_eq!(harness.host.closed, [stuck]);
    assert!(
        harness.host.logged.iter().any(|event| event.contains("the rest of a frame")),
        "{:?}",
        harness.host.logged
    );
}

#[test]
fn rejection_is_sent_before_close() {
    let mut harness = Harness::new();
    let foreign = harness.connect(Port::Client);
    harness.send(foreign, &hello(ClusterId([9; 16])));
    assert_eq!(harness.host.closed, [0; 0]);
    assert_eq!(hello_status(&harness.take_sent(foreign)), Status::Denied);
    assert_eq!(harness.host.closed, [foreign]);
}

#[test]
fn peers_can_connect_at_client_limit() {
    let mut harness = Harness::new();
    let clients: Vec<usize> = (0..4).map(|_| harness.connect(Port::Client)).collect();
    harness.connect(Port::Peer);
    assert_eq!(harness.host.closed, [clients[3]]);
}

#[test]
fn shards_share_the_connection_limit() {
    let mut harness = Harness::new();
    harness.host.other_connections = 2;
    let [_, refused] = [(); 2].map(|()| harness.connect(Port::Client));
    harness.connect(Port::Peer);
    assert_eq!(harness.host.closed, [refused]);
}

#[test]
fn shutdown_flushes_replies_and_stops_accepting() {
    let mut harness = Harness::new();
    let client = harness.client();
    let mut bytes = Vec::new();
    Request::GetLock { name: "/ls/a/b" }.encode(CellId(0), Correlation(1), &mut bytes);
    harness.send(client, &bytes);
    harness.advance(10);
    assert!(!harness.take_sent(client).is_empty() && harness.host.is_accepting);
    harness.shard.begin_iteration(harness.now);
    harness.shard.stop(&mut harness.host).unwrap();
    assert!(
        !harness.iterate(Vec::new()) && !harness.host.is_accepting,
        "a single node stops without a leadership transfer"
    );
    assert!(!harness.take_sent(client).is_empty(), "the client is notified of the shutdown");
    harness.now = harness.now + Span::from_ms(99);
    assert!(!harness.iterate(Vec::new()));
    harness.now = harness.now + Span::from_ms(1);
    assert!(harness.iterate(Vec::new()));
}
