//! A single-member cell whose disk confirms writes immediately and stores nothing.
//!
//! Tests change locks only through requests that a real client or operator could send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::{Duration, SystemTime};

pub use lockstep_core::ConnectionId;
use lockstep_core::hello::{self, Identity};
use lockstep_core::table::{Limits, Table};
use lockstep_core::{
    APPLY_PER_ITERATION, Cell, CellConfig, Effect, Effects, Input, Member, Restore, SNAPSHOT_SLICE_BYTES,
    Span, Time, WriteBacklog,
};
use lockstep_wire::frame::Frame;
use lockstep_wire::hello::{Hello, Role, Timing};
use lockstep_wire::lease::HoldId;
use lockstep_wire::limit::{TTL_MS_MAX, WAIT_MS_MAX};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::request::{Acquire, Mutation, Request, kind};
use lockstep_wire::transport::Transport;
use lockstep_wire::{
    BootstrapId, CellId, ClusterId, Correlation, Epoch, Incarnation, Levels, LogIndex, NodeId, Nonce,
    RequestId, Rows, SessionId, Status,
};

pub const CLUSTER: ClusterId = ClusterId([1; 16]);
pub const ENDPOINT: &str = "memory:7400";

const IDENTITY: Identity = Identity {
    cluster: CLUSTER,
    node: NodeId(1),
    incarnation: Incarnation([2; 16]),
    cells: 1,
    placement: lockstep_wire::Placement::new(1, 1),
    timing: Timing { heartbeat_ms: 100, election_ms_min: 500, election_ms_max: 1_000 },
};
/// Carries the test's own requests. Replies are discarded.
const TEST_CONNECTION: ConnectionId = ConnectionId(0);
/// For sessions created by `occupy`.
const KEEP_ALIVE_INTERVAL: Span = Span::from_ms(5_000);

/// Output for one connection.
pub enum Output {
    Frame(Vec<u8>),
    /// Call [`Replica::on_writable`] once the preceding frames are sent.
    AwaitWritable,
}

struct Connection {
    client_id: String,
    send: Box<dyn Fn(Output) + Send>,
}

pub struct Replica {
    cell: Cell,
    backlog: WriteBacklog,
    /// When the replica started serving.
    origin: Time,
    now: Time,
    connections: BTreeMap<ConnectionId, Connection>,
    /// Ids of partitioned clients.
    partitioned: BTreeSet<String>,
    occupants: BTreeSet<SessionId>,
    next_keep_alive: Time,
    /// Source of connection ids, nonces and correlation ids.
    serial: u64,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("applied", &self.applied()).finish_non_exhaustive()
    }
}

impl Replica {
    /// Creates a replica that is already the leader, without advancing the test's clock.
    pub fn serving() -> Replica {
        let mut replica = Replica {
            cell: Cell::new(config(), Restore::new(), Time(0)),
            backlog: WriteBacklog::default(),
            origin: Time(0),
            now: Time(0),
            connections: BTreeMap::new(),
            partitioned: BTreeSet::new(),
            occupants: BTreeSet::new(),
            next_keep_alive: Time(0),
            serial: 0,
        };
        // As in a shard, the clock comes before the election, which sets the token floor.
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        replica.step(Input::WallClock { ms: u64::try_from(wall.as_millis()).unwrap_or(0) });
        while !replica.cell.raft().is_serving() {
            replica.now = replica.now.max(replica.cell.deadline());
            replica.step(Input::Tick);
        }
        replica.origin = replica.now;
        replica
    }

    /// Advances the clock to `ns` after `origin`.
    pub fn set_elapsed(&mut self, ns: u64) {
        self.now = self.now.max(self.origin + Span(ns));
    }

    pub fn applied(&self) -> LogIndex {
        self.cell.applied()
    }

    pub fn until_next_tick(&self) -> Duration {
        Duration::from_nanos(self.cell.deadline().min(self.next_keep_alive).0.saturating_sub(self.now.0))
    }

    /// Fires timers and returns the time until the next tick.
    pub fn on_tick(&mut self) -> Duration {
        if self.next_keep_alive <= self.now {
            self.next_keep_alive = self.now + KEEP_ALIVE_INTERVAL;
            for session in self.occupants.clone() {
                self.submit(Request::KeepAlive(Rows::Slice(&[session])));
            }
        }
        self.step(Input::Tick);
        self.until_next_tick()
    }

    /// Accepts a connection, unless the client is partitioned.
    pub fn accept(
        &mut self,
        client_id: String,
        send: impl Fn(Output) + Send + 'static,
    ) -> Option<ConnectionId> {
        if self.partitioned.contains(&client_id) {
            return None;
        }
        let id = ConnectionId(self.next_serial());
        self.connections.insert(id, Connection { client_id, send: Box::new(send) });
        Some(id)
    }

    pub fn on_frame(&mut self, connection: ConnectionId, frame: &Frame<'_>) {
        if !self.connections.contains_key(&connection) {
            return;
        }
        if frame.header.kind == kind::HELLO {
            if Hello::decode(frame.body).is_ok_and(|hello| hello.role == Role::Proxy) {
                let caller =
                    self.cell.authenticate_proxy(&Transport::default()).expect("a local proxy is accepted");
                self.step(Input::Connected { connection, caller: &caller });
            }
            let mut reply = Vec::new();
            let hosting = hello::Hosting {
                hosted: IDENTITY.placement.cells,
                replica: Some(&self.cell),
                ..Default::default()
            };
            hello::encode_reply(&IDENTITY, hosting, frame.header, Status::Ok, "", &mut reply);
            return self.send(connection, Output::Frame(reply));
        }
        self.step(match Request::decode(frame) {
            Ok(request) => Input::Request { connection, correlation: frame.header.correlation, request },
            Err(error) => Input::Malformed { connection, head: frame.header, error: Some(error) },
        });
    }

    pub fn on_writable(&mut self, connection: ConnectionId) {
        if self.connections.contains_key(&connection) {
            self.step(Input::Writable { connection });
        }
    }

    pub fn disconnect(&mut self, connection: ConnectionId) {
        if self.connections.remove(&connection).is_some() {
            self.step(Input::Disconnected { connection });
        }
    }

    pub fn partition(&mut self, client_id: &str) {
        self.partitioned.insert(client_id.to_owned());
        let matching = self.connections.iter().filter(|(_, connection)| connection.client_id == client_id);
        for id in matching.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.disconnect(id);
        }
    }

    pub fn heal(&mut self, client_id: &str) {
        self.partitioned.remove(client_id);
    }

    pub fn table(&self) -> &Table {
        self.cell.table()
    }

    pub fn is_held(&self, name: &str) -> bool {
        self.table().lock(name).holders_total() > 0
    }

    /// Revokes all current holds of a lock.
    pub fn revoke(&mut self, name: &str) {
        let holds = self.table().lock(name).holders().map(|holder| (holder.session, holder.acquire_id));
        for (session, acquire_id) in holds.collect::<Vec<_>>() {
            self.submit(Request::Revoke { name, session, acquire_id });
        }
    }

    pub fn request_release(&mut self, name: &str) {
        let holds = self.table().lock(name).holders().map(|holder| (holder.session, holder.acquire_id));
        for (session, acquire_id) in holds.collect::<Vec<_>>() {
            self.submit(Request::RequestRelease(HoldId { name, session, acquire_id }));
        }
    }

    fn clear_delays(&mut self, name: &str) {
        let delays = self.table().lock(name).delays().map(|delay| (delay.session, delay.acquire_id));
        for (session, acquire_id) in delays.collect::<Vec<_>>() {
            self.submit(Request::ClearDelay(HoldId { name, session, acquire_id }));
        }
    }

    /// Queues a new session for the lock and revokes every claim ahead of it.
    pub fn occupy(&mut self, name: &str) -> SessionId {
        let nonce = Nonce(u128::from(self.next_serial()).to_le_bytes());
        self.submit(Request::OpenSession { client_id: "occupant", ttl_ms: TTL_MS_MAX, nonce });
        let session = self
            .cell
            .table()
            .session_by_nonce(&nonce.hashed(PrincipalId::ANONYMOUS))
            .expect("session limit not reached")
            .id();
        self.occupants.insert(session);
        let mutation = Mutation { session, request_id: RequestId(1), seen: Rows::Slice(&[]) };
        self.submit(Request::Acquire(Acquire { wait_ms: WAIT_MS_MAX, ..Acquire::exclusive(mutation, name) }));
        self.clear_delays(name);
        while self.is_held(name) && self.table().held(session, mutation.request_id).is_none() {
            self.revoke(name);
            self.clear_delays(name);
        }
        session
    }

    pub fn vacate(&mut self, session: SessionId) {
        self.occupants.remove(&session);
        self.submit(Request::EndSession { session });
    }

    fn submit(&mut self, request: Request<'_>) {
        let correlation = Correlation(self.next_serial());
        self.step(Input::Request { connection: TEST_CONNECTION, correlation, request });
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn send(&self, connection: ConnectionId, output: Output) {
        if let Some(connection) = self.connections.get(&connection) {
            (connection.send)(output);
        }
    }

    /// Feeds `input` to the cell, followed by all inputs that its effects produce.
    fn step(&mut self, input: Input<'_>) {
        let mut inputs = VecDeque::from([input]);
        let mut effects = Effects::new();
        while let Some(input) = inputs.pop_front() {
            effects.clear();
            self.cell.step(&mut self.backlog, self.now, input, &mut effects);
            inputs.extend(effects.list().iter().filter_map(|effect| self.execute(effect, effects.bytes())));
            if inputs.is_empty() && !matches!(input, Input::EndOfIteration) {
                inputs.push_back(Input::EndOfIteration);
            }
        }
    }

    /// Executes an effect and returns its completion, if any.
    fn execute<'a>(&self, effect: &Effect, bytes: &[u8]) -> Option<Input<'a>> {
        match effect {
            Effect::Append { append, .. } => return Some(Input::Durable(*append)),
            Effect::Barrier(barrier) => {
                return Some(Input::BarrierReached { barrier: *barrier, skipped: &[] });
            }
            Effect::Reply { connection, frame, .. } => {
                self.send(*connection, Output::Frame(bytes[frame.clone()].to_vec()));
            }
            Effect::AwaitWritable { connection } => self.send(*connection, Output::AwaitWritable),
            // The cluster has one cell, so there is no other cell to relay a step to.
            Effect::PeersChanged | Effect::Report(_) | Effect::Relay { .. } => {}
            Effect::Send { .. }
            | Effect::Heartbeat { .. }
            | Effect::AwaitSkipped { .. }
            | Effect::ReadLog { .. }
            | Effect::StageSnapshot { .. }
            | Effect::DropSnapshot
            | Effect::ReadSnapshot { .. }
            | Effect::Removed
            | Effect::Stopped
            | Effect::Halt(_) => {
                unreachable!("unexpected effect from a single member without snapshots: {effect:?}")
            }
        }
        None
    }
}

fn config() -> CellConfig {
    let Identity { node, incarnation, cells, placement, timing, .. } = IDENTITY;
    CellConfig {
        cell: CellId(0),
        cells,
        shard: placement.shard(0),
        node,
        members: vec![Member {
            node,
            client_address: ENDPOINT.to_owned(),
            peer_address: "memory:7401".to_owned(),
        }],
        is_joining: false,
        admins: Vec::new(),
        io_backend: "simulated",
        incarnation,
        bootstrap_id: BootstrapId([3; 16]),
        epoch: Epoch(0),
        levels: Levels::RELEASED,
        limits: Limits::default(),
        watch_limits: lockstep_core::WatchLimits::default(),
        heartbeat: Span::from_ms(timing.heartbeat_ms.into()),
        election_min: Span::from_ms(timing.election_ms_min.into()),
        election_max: Span::from_ms(timing.election_ms_max.into()),
        round_interval: Span(0),
        rebalance_delay: Span(0),
        leader_priority: 1,
        has_tls: false,
        backup_interval: None,
        cache_bytes_max: 0,
        apply_per_iteration: APPLY_PER_ITERATION,
        state_bytes_max: lockstep_core::STATE_BYTES_MAX,
        snapshot_slice_bytes: SNAPSHOT_SLICE_BYTES,
        seed: 1,
    }
}
