//! A single-node shard on an in-memory host, with one connection at a time.

use lockstep_core::hello::{Identity, Port};
use lockstep_core::{Cell, CellConfig, ConnectionId, Directory, Member, Span, Time};
use lockstep_shard::{
    ClientBudget, DialTarget, Disk, Event, Host, LogEvent, Network, Observer, ReadMode, Recovery, Shard,
    ShardConfig,
};
use lockstep_wal::disk::{DiskOp, ShardId};
use lockstep_wal::memory::MemoryDisk;
use lockstep_wal::{Log, Superblock};
use lockstep_wire::hello::Timing;
use lockstep_wire::request::Request;
use lockstep_wire::rng::Rng;
use lockstep_wire::{BootstrapId, CellId, ClusterId, Epoch, Incarnation, Levels, NodeId};

/// What the shard did with a connection.
#[derive(Debug, Default)]
pub struct Trace {
    id: Option<ConnectionId>,
    is_sending: bool,
    pub output: Vec<u8>,
    /// The shard read from it after its first frame, or showed it to a cell.
    pub is_past_hello: bool,
    pub is_closed: bool,
}

#[derive(Default)]
struct MemoryHost {
    disk: MemoryDisk,
    trace: Trace,
    directory: Directory,
}

pub struct Node {
    shard: Shard<()>,
    host: MemoryHost,
    now: Time,
}

impl Node {
    /// Starts a node with the cluster id and cell that the frames in `wire/golden.txt` use.
    pub fn start(admins: &[&str]) -> Node {
        let cluster = ClusterId(*b"a lockstep test ");
        let node = NodeId(2);
        let incarnation = Incarnation([2; 16]);
        let cells = 4;
        let shards = 1;
        let segment_bytes = lockstep_wal::layout::SEGMENT_BYTES_MIN;
        let hosted = lockstep_wire::CellSet::all(cells);
        let superblock = Superblock { cluster, node, incarnation, shards, cells, hosted, segment_bytes };
        let cell_config = |cell| CellConfig {
            cell: CellId(cell),
            cells,
            shard: superblock.placement().shard(0),
            node,
            members: vec![Member { node, client_address: "a:1".to_owned(), peer_address: "a:2".to_owned() }],
            is_joining: false,
            admins: admins.iter().map(|admin| admin.parse().unwrap()).collect(),
            io_backend: "simulated",
            incarnation,
            bootstrap_id: BootstrapId([3; 16]),
            epoch: Epoch(0),
            levels: Levels::RELEASED,
            limits: Default::default(),
            watch_limits: Default::default(),
            heartbeat: Span::from_ms(50),
            election_min: Span::from_ms(500),
            election_max: Span::from_ms(1_000),
            round_interval: Span::from_ms(3),
            rebalance_delay: Span::from_ms(0),
leader_priority: 1,
has_tls: false,
backup_interval: None,
            cache_bytes_max: lockstep_core::CACHE_BYTES_MAX,
            apply_per_iteration: lockstep_core::APPLY_PER_ITERATION,
            state_bytes_max: lockstep_core::STATE_BYTES_MAX,
            snapshot_slice_bytes: lockstep_core::SNAPSHOT_SLICE_BYTES,
            seed: 1,
        };
        let configs: Vec<_> = (0..cells).map(cell_config).collect();
        let mut host = MemoryHost::default();
        let disk = &mut host.disk;
        lockstep_wal::format(disk, &superblock).unwrap();
        let mut recovery = Recovery::new(&configs, disk).unwrap();
        let (mut log, _) = recovery.read_log(disk, &superblock, ShardId(0), 7, &mut |_| {}).unwrap();
        let (restores, _) =
            recovery.finish(disk, &superblock, ShardId(0), &mut log, Default::default()).unwrap();
        let config = ShardConfig {
            shard: 0,
            identity: Identity {
                cluster,
                node,
                incarnation,
                cells,
                placement: superblock.placement(),
                timing: Timing::default(),
            },
            peer_address: "a:2".to_owned(),
            connections_max: 1,
            budget: ClientBudget::per_shard(shards),
            uncovered_entries_max: 1_000,
        };
        let now = Time(1_000_000_000);
        host.directory = Directory::new(hosted);
        let shard = Shard::new(config, log, restores, configs, &mut host.directory, now);
        let mut node = Node { shard, host, now };
        node.settle();
        node
    }

    /// Lets elections and writes finish. Time stands still otherwise, so that inputs are independent.
    pub fn settle(&mut self) {
        for _ in 0..300 {
            self.now = self.now + Span::from_ms(10);
            self.iterate(None);
        }
    }

    /// Runs one event-loop iteration.
    pub fn iterate(&mut self, event: Option<Event<'_, ()>>) {
        self.shard.begin_iteration(self.now);
        if let Some(event) = event {
            self.shard.on_event(event, &mut self.host).unwrap();
        }
        for (ticket, _) in self.host.disk.pending().collect::<Vec<_>>() {
            self.shard.on_disk_done(self.host.disk.complete(ticket, &mut Rng::new(1)).done());
        }
        self.shard.end_iteration(&mut self.host).unwrap();
    }

    /// Delivers input, even if the shard has not asked for it.
    pub fn receive(&mut self, bytes: &[u8]) {
        self.iterate(self.host.trace.id.map(|id| Event::Received { id, bytes, is_still_reading: true }));
    }

    /// Completes the connection's sends and removes it.
    pub fn disconnect(&mut self) -> Trace {
        let id = self.host.trace.id.expect("the shard has ignored a connection");
        while std::mem::take(&mut self.host.trace.is_sending) {
            self.iterate(Some(Event::Sent { id, buffer: Vec::new(), is_complete: true }));
        }
        let is_closed = self.host.trace.is_closed;
        self.iterate(Some(Event::Disconnected { id }));
        self.iterate(Some(Event::Closed { id }));
        Trace { is_closed, ..std::mem::take(&mut self.host.trace) }
    }
}

impl Network for MemoryHost {
    type Socket = ();

    fn dial(&mut self, _: ConnectionId, target: DialTarget<'_>) -> Result<((), String), String> {
        panic!("a single node dialed {target:?}")
    }

    fn read(&mut self, id: ConnectionId, (): (), _: ReadMode) {
        self.trace.id = Some(id);
        self.trace.is_past_hello = true;
    }

    fn send(&mut self, id: ConnectionId, (): (), bytes: Vec<u8>) {
        self.trace.id = Some(id);
        self.trace.is_sending = true;
        self.trace.output.extend(bytes);
    }

    fn close(&mut self, id: ConnectionId, (): ()) {
        self.trace.id = Some(id);
        self.trace.is_closed = true;
    }

    fn stop_reading(&mut self, (): ()) {}

    fn shutdown_write(&mut self, (): ()) {}

    fn accept(&mut self, _: Port) {}

    fn stop_accepting(&mut self, _: Port) {}

    fn set_receive_barrier(&mut self) -> bool {
        true
    }

    fn is_receive_barrier_reached(&mut self) -> bool {
        true
    }

    fn exempt_from_barrier(&mut self, (): ()) -> Option<u64> {
        None
    }

    fn received_bytes(&mut self, (): ()) -> u64 {
        0
    }
}

impl Disk for MemoryHost {
    fn start_disk_op(&mut self, op: DiskOp, log: &mut Log) {
        self.disk.submit(log, op);
    }

    fn free_bytes(&mut self) -> Option<u64> {
        None
    }
}

impl Host for MemoryHost {
    fn relay(&mut self, _: CellId, _: &[u8]) {}

    fn wall_clock_ms(&mut self) -> u64 {
        1_000_000
    }

    fn other_connections(&self) -> usize {
        0
    }

    fn directory(&mut self) -> impl std::ops::DerefMut<Target = Directory> {
        &mut self.directory
    }

    fn save_directory(&mut self) {}
}

impl Observer<()> for MemoryHost {
    fn log(&mut self, _: LogEvent<'_, ()>) {}

    fn on_client(&mut self, _: CellId, (): ()) {
        self.trace.is_past_hello = true;
    }

    fn on_request(&mut self, _: &Cell, _: CellId, _: ConnectionId, _: &Request<'_>) {
        self.trace.is_past_hello = true;
    }
}
