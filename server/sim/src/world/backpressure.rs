//! Small buffers and budgets, and the clients that exhaust them (`docs/design/shard.md`).
//!
//! A *flooder* opens a session through any member, and sends a burst of `Status` requests shortly before the
//! session would expire. It may put a keep-alive behind the burst, stop reading its replies, or close at
//! once.

use lockstep_shard::ClientBudget;
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Correlation, Nonce, Rows, SessionId};

use super::World;
use super::adversary::encode_hello;
use super::client::{ClientArrival, ClientEnv};
use super::fault::Fault;
use super::network::{End, Fabric, Listener, Site, WireId};
use super::plan::Plan;
use super::schedule::{Event, MS, SimTime};
use crate::random::{Purpose, SimRng};

/// The client id of a flooder's sessions.
pub(super) const FLOODER_ID: &str = "flooder";
const TTL_MS: u32 = 1_000;
/// How long a flooder waits for its session.
const OPEN_TIMEOUT: SimTime = 2_000 * MS;

/// The limits of each node's I/O.
#[derive(Clone, Copy, Debug)]
pub struct Backpressure {
    /// The bytes that a socket may have in flight. A longer send completes in parts.
    pub send_buffer_bytes: usize,
    /// The largest result of a read.
    pub receive_buffer_bytes: usize,
    /// Replaces a shard's budget.
    pub budget: Option<ClientBudget>,
    /// The CPU time of a `Status` request, in ns. A high cost makes a long backlog cheap to simulate.
    pub status_cost: u64,
}

impl Backpressure {
    pub(super) const NONE: Backpressure = Backpressure {
        send_buffer_bytes: usize::MAX,
        receive_buffer_bytes: usize::MAX,
        budget: None,
        status_cost: 0,
    };
}

impl Plan {
    pub(super) fn draw_backpressure(&mut self) {
        let mut rng = SimRng::new(self.seed, Purpose::Backpressure, u64::MAX);
        if !rng.percent(20) {
            return;
        }
        let budget = ClientBudget {
            input_per_iteration: rng.one_of(&[1, 2, 2]),
            buffer_bytes: rng.one_of(&[48 << 10, 256 << 10, 64 << 20]),
        };
        self.backpressure = Backpressure {
            send_buffer_bytes: rng.one_of(&[1 << 10, 4 << 10, 64 << 10]),
            receive_buffer_bytes: rng.one_of(&[512, 4_096]),
            budget: Some(budget),
            status_cost: MS,
        };
        self.flooders = rng.index(4);
        // An iteration now takes milliseconds, so a few arrivals per iteration would starve the peers.
        self.arrivals_max = u64::MAX;
    }
}

#[derive(Debug)]
struct Connection {
    wire: WireId,
    replies: Assembler,
    /// Set from the opening of the session until the burst.
    session: Option<SessionId>,
    has_flooded: bool,
    is_reading: bool,
}

#[derive(Debug)]
pub(super) struct Flooder {
    index: usize,
    cell: CellId,
    rng: SimRng,
    connection: Option<Connection>,
    wake_at: SimTime,
}

impl Flooder {
    pub(super) fn new(plan: &Plan, number: usize, fabric: &mut Fabric) -> Flooder {
        let mut flooder = Flooder {
            index: plan.flooder_index(number),
            cell: plan.cell_of(number),
            rng: SimRng::new(plan.seed, Purpose::Backpressure, number as u64),
            connection: None,
            wake_at: 0,
        };
        flooder.disconnect(fabric);
        flooder
    }

    /// Whether the flooder leaves the replies on `wire` unread.
    pub(super) fn ignores(&self, wire: WireId) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.wire == wire && !connection.is_reading)
    }

    fn sleep(&mut self, span: u64, fabric: &mut Fabric) {
        self.wake_at = fabric.now() + span;
        fabric.schedule.at(self.wake_at, Event::Wake { client: self.index });
    }

    fn disconnect(&mut self, fabric: &mut Fabric) {
        if let Some(connection) = self.connection.take() {
            fabric.close(connection.wire, End::Dialer);
        }
        let pause = self.rng.exponential(2_000 * MS);
        self.sleep(pause, fabric);
    }

    fn encode(&self, request: &Request<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        request.encode(self.cell, Correlation(1), &mut bytes);
        bytes
    }

    fn on_wake(&mut self, plan: &Plan, fabric: &mut Fabric) {
        let Some(connection) = &mut self.connection else {
            let wire = fabric.dial(Site::Client(self.index), self.rng.index(plan.nodes), Listener::Client);
            let replies = Assembler::default();
            self.connection =
                Some(Connection { wire, replies, session: None, has_flooded: false, is_reading: true });
            return self.sleep(OPEN_TIMEOUT, fabric);
        };
        let Some(session) = connection.session.take() else { return self.disconnect(fabric) };
        let wire = connection.wire;
        connection.has_flooded = true;
        connection.is_reading = self.rng.percent(70);
        // The largest burst exceeds a stream's credit and the member's buffer together.
        let count = self.rng.one_of(&[200, 700, 700, 2_500]);
        fabric.write(wire, End::Dialer, self.encode(&Request::Status).repeat(count));
        if self.rng.percent(50) {
            fabric.write(wire, End::Dialer, self.encode(&Request::KeepAlive(Rows::Slice(&[session]))));
        }
        let linger = self.rng.one_of(&[0, 50 * MS, 500 * MS, 3_000 * MS]);
        self.sleep(linger, fabric);
    }

    fn on_arrival(&mut self, arrival: &ClientArrival, plan: &Plan, env: &mut ClientEnv<'_>) {
        let Some(connection) = self.connection.as_mut().filter(|it| !it.has_flooded) else { return };
        match arrival {
            ClientArrival::Connected(wire) => {
                env.fabric.write(*wire, End::Dialer, encode_hello(plan.cluster(), self.cell));
                env.fabric.write(*wire, End::Dialer, self.encode(&Request::OpenStream));
            }
            ClientArrival::Bytes(wire, bytes) => {
                let mut replies = std::mem::take(&mut connection.replies);
                let mut rest = &bytes[..];
                while let Some(frame) = replies.next(&mut rest, REPLY_FRAME_BYTES_MAX).expect("valid frame") {
                    if let Ok(reply) = Reply::decode(&frame) {
                        self.on_reply(*wire, &reply, env);
                    }
                }
                self.connection.as_mut().expect("replies do not disconnect").replies = replies;
            }
            ClientArrival::Refused(_) | ClientArrival::Closed(_) => self.disconnect(env.fabric),
        }
    }

    fn on_reply(&mut self, wire: WireId, reply: &Reply<'_>, env: &mut ClientEnv<'_>) {
        if let Reply::StreamOpened(_) = reply {
            let nonce = Nonce(self.rng.bytes_16());
            let open = self.encode(&Request::OpenSession { client_id: FLOODER_ID, ttl_ms: TTL_MS, nonce });
            // The checkers see only this request, as one with an unknown outcome.
            env.checkers.on_sent(wire, &open);
            env.checkers.on_disconnected(wire);
            env.fabric.write(wire, End::Dialer, open);
        } else if let (Reply::Opened { session, .. }, Some(connection)) = (reply, &mut self.connection) {
            connection.session = Some(*session);
            let ttl = u64::from(TTL_MS) * MS;
            let pause = self.rng.between(ttl / 2, ttl);
            self.sleep(pause, env.fabric);
        }
    }
}

impl World {
    pub(super) fn flooder_number(&self, client: usize) -> Option<usize> {
        client.checked_sub(self.plan.flooder_index(0))
    }

    /// Runs a flooder for an arrival, or for its timer. Floods end with the other faults.
    pub(super) fn poll_flooder(&mut self, number: usize, arrival: Option<&ClientArrival>) {
        let flooder = &mut self.flooders[number];
        if self.faults_stopped {
            if let Some(connection) = flooder.connection.take() {
                self.fabric.close(connection.wire, End::Dialer);
            }
        } else if let Some(arrival) = arrival {
            let mut env = ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers };
            flooder.on_arrival(arrival, &self.plan, &mut env);
        } else if flooder.wake_at == self.fabric.now() {
            self.disturb_trunk(number);
            self.flooders[number].on_wake(&self.plan, &mut self.fabric);
        }
    }

    /// Sometimes resets the trunk of a flooder that is closing, while the leader may still have its backlog.
    fn disturb_trunk(&mut self, number: usize) {
        let leader = self.leader(self.flooders[number].cell);
        let Flooder { connection, rng, .. } = &mut self.flooders[number];
        if self.plan.faults.resets
            && let Some(Connection { wire, has_flooded: true, .. }) = connection
            && let Some((member, _)) = self.fabric.network.site(*wire, End::Acceptor)
            && let Some(leader) = leader.map(Site::Node).filter(|leader| *leader != member)
            && rng.percent(50)
        {
            self.fabric.schedule.after(rng.below(500 * MS), Event::Fault(Fault::Reset(member, leader)));
        }
    }
}
