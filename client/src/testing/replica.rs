//! The server's replica of a cell, as its only member, with a disk that confirms at once and keeps nothing.
//!
//! Invariant: a test changes locks only by requests that an operator or another client could send. Deliberately absent: every
//! rule about locks and sessions; those are the core's.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::{Duration, SystemTime};

use lockstep_core::hello::{self, Identity};
use lockstep_core::table::Limits;
use lockstep_core::{
    APPLY_PER_TURN, Cell, CellConfig, ConnectionId, Effect, Effects, Input, Member, Restore,
    SNAPSHOT_SLICE_BYTES, Span, Time,
};
use lockstep_wire::frame::Frame;
use lockstep_wire::hello::Timing;
use lockstep_wire::limit::{TTL_MS_MAX, WAIT_MS_MAX};
use lockstep_wire::request::{Acquire, Mutation, Request, kind};
use lockstep_wire::{
    BirthId, CellId, ClusterId, Correlation, Epoch, Incarnation, LogIndex, NodeId, Nonce, RequestId, Rows,
    SessionId, Status,
};
use tokio::sync::mpsc;

pub(super) const CLUSTER: ClusterId = ClusterId([1; 16]);
pub(super) const ENDPOINT: &str = "memory:7400";

const IDENTITY: Identity = Identity {
    cluster: CLUSTER,
    node: NodeId(1),
    incarnation: Incarnation([2; 16]),
    cells: 1,
    shards: 1,
    timing: Timing { heartbeat_ms: 100, election_ms_min: 500, election_ms_max: 1_000 },
};
/// The connection on which the test itself asks. Nobody reads its answers.
const TEST: ConnectionId = ConnectionId(0);
/// Between two heartbeats of the sessions that occupy locks.
const BEAT: Span = Span::from_ms(5_000);

/// What the replica wants of a connection.
pub(super) enum Output {
    Frame(Vec<u8>),
    /// Call [`Replica::on_room`] when the frames before have been sent.
    AwaitRoom,
}

struct Connection {
    client_id: String,
    outputs: mpsc::UnboundedSender<Output>,
}

pub(super) struct Replica {
    cell: Cell,
    /// When the replica began to serve.
    origin: Time,
    now: Time,
    connections: BTreeMap<ConnectionId, Connection>,
    /// By their ids.
    cut_off: BTreeSet<String>,
    occupants: BTreeSet<SessionId>,
    beat_at: Time,
    /// Counts connections, nonces and the test's requests.
    serial: u64,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("applied", &self.applied()).finish_non_exhaustive()
    }
}

impl Replica {
    /// A replica that has elected itself, without any of the test's time.
    pub(super) fn serving() -> Replica {
        let mut replica = Replica {
            cell: Cell::new(config(), Restore::new(), Time(0)),
            origin: Time(0),
            now: Time(0),
            connections: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            occupants: BTreeSet::new(),
            beat_at: Time(0),
            serial: 0,
        };
        while !replica.cell.raft().is_serving() {
            replica.now = replica.now.max(replica.cell.deadline());
            replica.turn(Input::Tick);
        }
        replica.origin = replica.now;
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        replica.turn(Input::WallClock { ms: u64::try_from(wall.as_millis()).unwrap_or(0) });
        replica
    }

    /// The replica has served for so long.
    pub(super) fn set_age(&mut self, ns: u64) {
        self.now = self.now.max(self.origin + Span(ns));
    }

    pub(super) fn applied(&self) -> LogIndex {
        self.cell.applied()
    }

    /// How long it is until the next tick.
    pub(super) fn rest(&self) -> Duration {
        Duration::from_nanos(self.cell.deadline().min(self.beat_at).0.saturating_sub(self.now.0))
    }

    /// Says how long it is until the next tick.
    pub(super) fn on_tick(&mut self) -> Duration {
        if self.beat_at <= self.now {
            self.beat_at = self.now + BEAT;
            for session in self.occupants.clone() {
                self.ask(Request::KeepAlive(Rows::Slice(&[session])));
            }
        }
        self.turn(Input::Tick);
        self.rest()
    }

    /// A new connection of this client; none while the client is cut off.
    pub(super) fn accept(
        &mut self,
        client_id: String,
    ) -> Option<(ConnectionId, mpsc::UnboundedReceiver<Output>)> {
        if self.cut_off.contains(&client_id) {
            return None;
        }
        let (id, (outputs, receiver)) = (ConnectionId(self.next_serial()), mpsc::unbounded_channel());
        self.connections.insert(id, Connection { client_id, outputs });
        Some((id, receiver))
    }

    pub(super) fn on_frame(&mut self, connection: ConnectionId, frame: &Frame<'_>) {
        if !self.connections.contains_key(&connection) {
            return;
        }
        if frame.head.kind == kind::HELLO {
            let mut welcome = Vec::new();
            hello::answer(&IDENTITY, Some(&self.cell), frame.head, (Status::Ok, ""), &mut welcome);
            return self.send(connection, Output::Frame(welcome));
        }
        self.turn(match Request::decode(frame) {
            Ok(request) => Input::Request { connection, correlation: frame.head.correlation, request },
            Err(error) => Input::Malformed { connection, head: frame.head, error: Some(error) },
        });
    }

    pub(super) fn on_room(&mut self, connection: ConnectionId) {
        if self.connections.contains_key(&connection) {
            self.turn(Input::Room { connection });
        }
    }

    pub(super) fn disconnect(&mut self, connection: ConnectionId) {
        if self.connections.remove(&connection).is_some() {
            self.turn(Input::Disconnected { connection });
        }
    }

    pub(super) fn cut_off(&mut self, client_id: &str) {
        self.cut_off.insert(client_id.to_owned());
        let own = self.connections.iter().filter(|(_, connection)| connection.client_id == client_id);
        for id in own.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.disconnect(id);
        }
    }

    pub(super) fn let_in(&mut self, client_id: &str) {
        self.cut_off.remove(client_id);
    }

    pub(super) fn is_held(&self, name: &str) -> bool {
        self.cell.table().lock(name).holders_total() > 0
    }

    /// Ends the present holds of a lock.
    pub(super) fn revoke(&mut self, name: &str) {
        let holds = self.cell.table().lock(name).holders().map(|holder| (holder.session, holder.acquire_id));
        for (session, acquire_id) in holds.collect::<Vec<_>>() {
            self.ask(Request::Revoke { name, session, acquire_id });
        }
    }

    /// A new session lines up for the lock, and everybody ahead is revoked.
    pub(super) fn occupy(&mut self, name: &str) -> SessionId {
        let nonce = Nonce(u128::from(self.next_serial()).to_le_bytes());
        self.ask(Request::OpenSession { client_id: "somebody else", ttl_ms: TTL_MS_MAX, nonce });
        let session =
            self.cell.table().session_by_nonce(&nonce).expect("the cell has room for a session").id();
        self.occupants.insert(session);
        let mutation = Mutation { session, request_id: RequestId(1), seen: Rows::Slice(&[]) };
        self.ask(Request::Acquire(Acquire { wait_ms: WAIT_MS_MAX, ..Acquire::exclusive(mutation, name) }));
        while self.is_held(name) && self.cell.table().held(session, mutation.request_id).is_none() {
            self.revoke(name);
        }
        session
    }

    pub(super) fn vacate(&mut self, session: SessionId) {
        self.occupants.remove(&session);
        self.ask(Request::EndSession { session });
    }

    fn ask(&mut self, request: Request<'_>) {
        let correlation = Correlation(self.next_serial());
        self.turn(Input::Request { connection: TEST, correlation, request });
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn send(&self, connection: ConnectionId, output: Output) {
        if let Some(connection) = self.connections.get(&connection) {
            let _ = connection.outputs.send(output);
        }
    }

    /// Gives the cell an input, and all that follows from it.
    fn turn(&mut self, input: Input<'_>) {
        let (mut inputs, mut effects) = (VecDeque::from([input]), Effects::new());
        while let Some(input) = inputs.pop_front() {
            effects.clear();
            self.cell.step(self.now, input, &mut effects);
            inputs.extend(effects.list().iter().filter_map(|effect| self.carry_out(effect, effects.bytes())));
            if inputs.is_empty() && !matches!(input, Input::EndOfTurn) {
                inputs.push_back(Input::EndOfTurn);
            }
        }
    }

    /// Gives the answer, if the effect has one.
    fn carry_out<'a>(&self, effect: &Effect, bytes: &[u8]) -> Option<Input<'a>> {
        match effect {
            Effect::Append { append, .. } => return Some(Input::Durable(*append)),
            Effect::Drain(drain) => return Some(Input::Drained(*drain)),
            Effect::Reply { connection, frame, .. } => {
                self.send(*connection, Output::Frame(bytes[frame.clone()].to_vec()));
            }
            Effect::AwaitRoom { connection } => self.send(*connection, Output::AwaitRoom),
            Effect::PeersChanged | Effect::Report(_) => {}
            Effect::Send { .. }
            | Effect::Beat { .. }
            | Effect::ReadLog { .. }
            | Effect::StageSnapshot { .. }
            | Effect::DropSnapshot
            | Effect::ReadSnapshot { .. }
            | Effect::Removed
            | Effect::Stopped
            | Effect::Halt(_) => unreachable!("a lone member that takes no snapshots wants {effect:?}"),
        }
        None
    }
}

fn config() -> CellConfig {
    let Identity { node, incarnation, cells, shards, timing, .. } = IDENTITY;
    CellConfig {
        cell: CellId(0),
        cells,
        shards,
        node,
        members: vec![Member {
            node,
            client_address: ENDPOINT.to_owned(),
            peer_address: "memory:7401".to_owned(),
        }],
        is_joining: false,
        incarnation,
        birth_id: BirthId([3; 16]),
        epoch: Epoch(0),
        limits: Limits::default(),
        heartbeat: Span::from_ms(timing.heartbeat_ms.into()),
        election_min: Span::from_ms(timing.election_ms_min.into()),
        election_max: Span::from_ms(timing.election_ms_max.into()),
        round_pace: Span(0),
        preference: Span(0),
        cache_bytes_max: 0,
        apply_per_turn: APPLY_PER_TURN,
        snapshot_slice_bytes: SNAPSHOT_SLICE_BYTES,
        seed: 1,
    }
}
