//! A client that watches all locks of a cell and keeps switching members. Every batch is checked against the
//! committed log.

use lockstep_client::core::{WatchState, WatchStep};
use lockstep_wire::frame::{self, Assembler, Frame, Header};
use lockstep_wire::hello::{Hello, HelloReply, PROTOCOL, Role};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, ClusterId, Correlation, FencingToken, Revision, Status};

use super::client::{ClientArrival, ClientEnv};
use super::network::{End, Listener, Site, WireId};
use super::plan::Plan;
use super::schedule::{MS, SimTime};
use crate::mark::Mark;
use crate::random::{Purpose, RngStream};

const CONNECTION_TIME_MEAN: SimTime = 3_000 * MS;
/// Longer than the interval between messages from a member that knows a leader.
const CONNECTION_TIME_MAX: SimTime = 8_000 * MS;

#[derive(Debug)]
pub(super) struct Watcher {
    index: usize,
    cell: CellId,
    cluster: ClusterId,
    nodes: usize,
    path: String,
    rng: RngStream,
    watch: WatchState,
    connection: Option<(WireId, Assembler)>,
    reconnect_at: SimTime,
    is_done: bool,
    pub(super) next_wake: Option<SimTime>,
}

impl Watcher {
    /// `index` is the client index on the network.
    pub(super) fn new(plan: &Plan, number: usize, index: usize) -> Watcher {
        let cell = plan.cell_of(number);
        let path = format!("/ls/{}", plan.names(cell).namespace);
        Watcher {
            index,
            cell,
            cluster: plan.cluster(),
            nodes: plan.nodes_total(),
            rng: RngStream::new(plan.seed, Purpose::Watching, number as u64),
            watch: WatchState::new(cell, &path, true, Revision(0)),
            path,
            connection: None,
            reconnect_at: 0,
            is_done: false,
            next_wake: None,
        }
    }

    pub(super) fn stop(&mut self, env: &mut ClientEnv<'_>) {
        self.is_done = true;
        self.disconnect(env);
    }

    pub(super) fn next_deadline(&self, now: SimTime) -> Option<SimTime> {
        (!self.is_done).then(|| self.reconnect_at.max(now + MS))
    }

    pub(super) fn poll(&mut self, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        if self.is_done || now < self.reconnect_at {
            return;
        }
        self.disconnect(env);
        let node = self.rng.index(self.nodes);
        let wire = env.fabric.dial(Site::Client(self.index), node, Listener::Client);
        self.connection = Some((wire, Assembler::default()));
        self.reconnect_at = now + self.rng.exponential(CONNECTION_TIME_MEAN).min(CONNECTION_TIME_MAX);
    }

    fn disconnect(&mut self, env: &mut ClientEnv<'_>) {
        if let Some((wire, _)) = self.connection.take() {
            env.fabric.close(wire, End::Dialer);
        }
    }

    pub(super) fn on_arrival(&mut self, arrival: ClientArrival, env: &mut ClientEnv<'_>) {
        match arrival {
            ClientArrival::Connected(wire) if self.is_current(wire) => self.send_hello(wire, env),
            ClientArrival::Bytes(wire, bytes) if self.is_current(wire) => self.on_bytes(wire, &bytes, env),
            ClientArrival::Refused(wire) | ClientArrival::Closed(wire) if self.is_current(wire) => {
                self.connection = None;
                self.reconnect_at = env.fabric.now() + self.rng.exponential(100 * MS);
            }
            _ => {}
        }
    }

    fn is_current(&self, wire: WireId) -> bool {
        self.connection.as_ref().is_some_and(|(current, _)| *current == wire)
    }

    fn send_hello(&mut self, wire: WireId, env: &mut ClientEnv<'_>) {
        let (protocol_min, protocol_max) = PROTOCOL;
        let cluster = self.cluster;
        let hello = Hello {
            protocol_min,
            protocol_max,
            cluster,
            role: Role::Client,
            peer_address: "",
            credentials: b"",
        };
        let mut bytes = Vec::new();
        let head = Header { kind: kind::HELLO, cell: self.cell, correlation: Correlation(0) };
        frame::encode(&mut bytes, head, |out| hello.put(out));
        env.fabric.write(wire, End::Dialer, bytes);
    }

    fn on_bytes(&mut self, wire: WireId, mut bytes: &[u8], env: &mut ClientEnv<'_>) {
        while let Some((_, assembler)) = self.connection.as_mut().filter(|(current, _)| *current == wire) {
            let mut assembler = std::mem::take(assembler);
            let frame = assembler.next(&mut bytes, REPLY_FRAME_BYTES_MAX).expect("a server sends frames");
            let Some(frame) = frame else {
                self.connection = Some((wire, assembler));
                return;
            };
            self.on_frame(wire, &frame, env);
            if let Some((_, slot)) = self.connection.as_mut().filter(|(current, _)| *current == wire) {
                *slot = assembler;
            }
        }
    }

    fn on_frame(&mut self, wire: WireId, frame: &Frame<'_>, env: &mut ClientEnv<'_>) {
        if frame.header.kind == kind::EVENT {
            return;
        }
        if frame.header.kind == kind::HELLO | kind::REPLY {
            let hello = HelloReply::decode(frame.body).expect("valid Hello reply");
            if hello.status != Status::Ok {
                self.reconnect_at = env.fabric.now() + self.rng.exponential(100 * MS);
                return;
            }
            let mut out = Vec::new();
            self.watch.encode_request(&mut out);
            env.fabric.write(wire, End::Dialer, out);
            return;
        }
        let reply = Reply::decode(frame).expect("valid reply");
        let since = FencingToken(self.watch.since().0).index();
        match self.watch.on_reply(&reply) {
            WatchStep::Idle => {}
            WatchStep::Batch(batch) => {
                let mark = if batch.is_initial_state { Mark::StateWatched } else { Mark::ChangesWatched };
                env.checkers.hit(mark);
                let verdict = env.checkers.cell(self.cell).changes.on_batch(&self.path, since, &batch);
                env.checkers.record(verdict);
            }
            WatchStep::FailOver(_) | WatchStep::Rejected(..) => {
                self.reconnect_at = env.fabric.now() + self.rng.exponential(100 * MS);
            }
        }
    }
}
