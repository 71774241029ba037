//! A closed-loop io_uring client that drives either a cell or the I/O baseline.
//!
//! Each connection opens a session and keeps `depth` uncontended acquire/release pairs in flight. Any
//! unexpected reply fails the run, so rejections never count as throughput. There are no retries or
//! redirects: the caller must find the leader first.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hdrhistogram::Histogram;
use lockstep_io::{Ring, RingConfig, SocketIo};
use lockstep_wire::frame::Frame;
use lockstep_wire::limit::{REPLY_FRAME_BYTES_MAX, TTL_MS_MAX};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mutation, Request, kind};
use lockstep_wire::{Correlation, FencingToken, RequestId, Rows, SessionId, Status};

use crate::connections::{Connections, Handler, ReceiveConfig};
use crate::setup::{CELL, SESSION_CORRELATION, check_hello_reply, open_session_request, put_hello};

const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// Timeout for opening or closing all sessions.
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Upper bound of the latency histogram.
const LATENCY_NS_MAX: u64 = 60_000_000_000;
const RING: RingConfig = RingConfig { submission_entries: 1_024, completion_entries: 8_192 };

/// Load parameters.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Number of connections, each with one session.
    pub connections: usize,
    /// Concurrent acquire/release pairs per connection.
    pub depth: usize,
    /// Time before measurement starts.
    pub warm_up: Duration,
    /// Duration of the measurement.
    pub measured: Duration,
}

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Measurement {
    /// Acquires and releases completed during the measurement. Each is one durable write.
    pub writes: u64,
    /// Duration of the measurement.
    pub elapsed: Duration,
    /// Acquire latency in nanoseconds, from encoding to grant.
    pub acquire: Histogram<u64>,
}

impl Measurement {
    /// Returns the throughput in durable writes per second.
    #[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
    pub fn writes_per_second(&self) -> f64 {
        self.writes as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the acquire latency at `quantile`, in microseconds.
    #[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
    pub fn acquire_us(&self, quantile: f64) -> f64 {
        self.acquire.value_at_quantile(quantile) as f64 / 1_000.0
    }
}

/// Runs `load` against `server` on the calling thread.
///
/// # Errors
///
/// Fails on an I/O error, an unexpected reply or a timeout.
pub fn drive(server: SocketAddr, load: &Load) -> anyhow::Result<Measurement> {
    assert!(load.connections > 0 && load.depth > 0, "connections and depth must be positive");
    let ring = Ring::new(RING).context("failed to set up io_uring")?;
    let group = ring.add_buffer_group(256, 16 * 1024).context("failed to register receive buffers")?;
    let receive_config = ReceiveConfig { group, frame_bytes_max: REPLY_FRAME_BYTES_MAX };
    Driver::new(&ring, receive_config, server, load)?.run()
}

/// An acquire/release loop on one lock.
struct Pair {
    name: String,
    /// Request id of the pair's latest request.
    acquire_id: RequestId,
    sent_at: Instant,
    state: PairState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PairState {
    Idle,
    Acquiring,
    Releasing,
}

/// Per-connection state.
struct Client {
    session: SessionId,
    last_request: RequestId,
    /// Outcomes to acknowledge in the next request.
    seen: Vec<RequestId>,
    pairs: Vec<Pair>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Opening,
    Running,
    /// In-flight pairs finish, and no new ones start.
    Finishing,
    Closing,
}

struct Driver<'r> {
    connections: Connections<'r>,
    load: Load,
    clients: Vec<Client>,
    phase: Phase,
    /// Opens, pairs or closes outstanding in the current phase.
    pending: usize,
    measure_from: Instant,
    measure_until: Instant,
    next_keep_alive: Instant,
    measurement: Measurement,
}

impl<'r> Driver<'r> {
    fn new(
        ring: &'r Ring,
        receive_config: ReceiveConfig,
        server: SocketAddr,
        load: &Load,
    ) -> anyhow::Result<Driver<'r>> {
        let now = Instant::now();
        let mut connections = Connections::new(ring);
        let mut clients = Vec::new();
        for index in 0..load.connections {
            connections.dial(server, receive_config)?;
            let pair = |number| Pair {
                name: format!("/ls/quick/job-{index:04}-{number:03}"),
                acquire_id: RequestId(0),
                sent_at: now,
                state: PairState::Idle,
            };
            clients.push(Client {
                session: SessionId(0),
                last_request: RequestId(0),
                seen: Vec::new(),
                pairs: (0..load.depth).map(pair).collect(),
            });
        }
        let acquire = Histogram::new_with_max(LATENCY_NS_MAX, 3)?;
        Ok(Driver {
            connections,
            load: *load,
            pending: clients.len(),
            clients,
            phase: Phase::Opening,
            measure_from: now,
            measure_until: now,
            next_keep_alive: now + Duration::from_millis(u64::from(TTL_MS_MAX) / 3),
            measurement: Measurement { writes: 0, elapsed: load.measured, acquire },
        })
    }

    fn run(mut self) -> anyhow::Result<Measurement> {
        let mut phase_started = Instant::now();
        loop {
            let now = self.poll(POLL_TIMEOUT)?;
            let before = self.phase;
            match self.phase {
                Phase::Opening if self.pending == 0 => self.begin(now),
                Phase::Running if now >= self.measure_until => self.phase = Phase::Finishing,
                Phase::Finishing if self.pending == 0 => self.close_sessions(),
                Phase::Closing if self.pending == 0 => return Ok(self.measurement),
                Phase::Opening | Phase::Running | Phase::Finishing | Phase::Closing => {}
            }
            if self.phase != before {
                phase_started = now;
            }
            let is_stuck = self.phase != Phase::Running && now > phase_started + SETUP_TIMEOUT;
            ensure!(!is_stuck, "{} replies still missing after {SETUP_TIMEOUT:?}", self.pending);
            if now >= self.next_keep_alive {
                self.keep_alive(now);
            }
            self.connections.flush();
        }
    }

    fn begin(&mut self, now: Instant) {
        self.phase = Phase::Running;
        self.measure_from = now + self.load.warm_up;
        self.measure_until = self.measure_from + self.load.measured;
        self.pending = self.load.connections * self.load.depth;
        for index in 0..self.clients.len() {
            (0..self.load.depth).for_each(|pair| self.acquire(index, pair));
        }
    }

    fn acquire(&mut self, index: usize, number: usize) {
        let client = &mut self.clients[index];
        let mutation = next_mutation(client.session, &mut client.last_request, &client.seen);
        let pair = &mut client.pairs[number];
        pair.acquire_id = mutation.request_id;
        pair.sent_at = Instant::now();
        pair.state = PairState::Acquiring;
        let acquire = Acquire::exclusive(mutation, &pair.name);
        Request::Acquire(acquire).encode(CELL, Correlation(number as u64), self.connections.out(index));
        client.seen.clear();
    }

    fn release(&mut self, index: usize, number: usize, token: FencingToken) {
        let client = &mut self.clients[index];
        let pair = &mut client.pairs[number];
        assert!(pair.state == PairState::Acquiring, "grant without a pending acquire");
        pair.state = PairState::Releasing;
        client.seen.push(pair.acquire_id);
        let mutation = next_mutation(client.session, &mut client.last_request, &client.seen);
        let request = Request::Release { mutation, acquire_id: pair.acquire_id, name: &pair.name, token };
        // Remember the release's id, so that the next request can acknowledge it in `seen`.
        pair.acquire_id = mutation.request_id;
        request.encode(CELL, Correlation(number as u64), self.connections.out(index));
        client.seen.clear();
    }

    fn on_released(&mut self, index: usize, number: usize) {
        let client = &mut self.clients[index];
        let pair = &mut client.pairs[number];
        assert!(pair.state == PairState::Releasing, "reply without a pending release");
        pair.state = PairState::Idle;
        client.seen.push(pair.acquire_id);
        if self.phase == Phase::Running {
            self.acquire(index, number);
        } else {
            self.pending -= 1;
        }
    }

    fn keep_alive(&mut self, now: Instant) {
        self.next_keep_alive = now + Duration::from_millis(u64::from(TTL_MS_MAX) / 3);
        for index in 0..self.clients.len() {
            let sessions = [self.clients[index].session];
            let request = Request::KeepAlive(Rows::Slice(&sessions));
            request.encode(CELL, Correlation(SESSION_CORRELATION), self.connections.out(index));
        }
    }

    fn close_sessions(&mut self) {
        self.phase = Phase::Closing;
        self.pending = self.clients.len();
        for index in 0..self.clients.len() {
            let request = Request::CloseSession { session: self.clients[index].session };
            request.encode(CELL, Correlation(SESSION_CORRELATION), self.connections.out(index));
        }
    }
}

impl<'r> Handler<'r> for Driver<'r> {
    fn connections(&mut self) -> &mut Connections<'r> {
        &mut self.connections
    }

    fn on_connected(&mut self, index: usize) {
        put_hello(self.connections.out(index));
    }

    fn on_frame(&mut self, index: usize, frame: &Frame<'_>, now: Instant) -> anyhow::Result<()> {
        if frame.header.kind == kind::HELLO | kind::REPLY {
            check_hello_reply(frame)?;
            open_session_request(index as u64).encode(
                CELL,
                Correlation(SESSION_CORRELATION),
                self.connections.out(index),
            );
            return Ok(());
        }
        let correlation = frame.header.correlation.0;
        match Reply::decode(frame)? {
            Reply::Opened { session, next_request_id, .. } => {
                self.clients[index].session = session;
                self.clients[index].last_request = RequestId(next_request_id.0 - 1);
                self.pending -= 1;
            }
            Reply::Granted(grant) => {
                if now >= self.measure_from && now < self.measure_until {
                    let pair = usize::try_from(correlation)?;
                    let latency = now.duration_since(self.clients[index].pairs[pair].sent_at);
                    self.measurement.acquire.saturating_record(u64::try_from(latency.as_nanos())?);
                    self.measurement.writes += 1;
                }
                self.release(index, usize::try_from(correlation)?, grant.token);
            }
            Reply::Done => {
                self.measurement.writes += u64::from(now >= self.measure_from && now < self.measure_until);
                self.on_released(index, usize::try_from(correlation)?);
            }
            Reply::KeptAlive(rows) => {
                ensure!(rows.iter().all(|row| row.status == Status::Ok), "session ended: {rows:?}");
            }
            Reply::Closed { .. } => self.pending -= 1,
            other => bail!("unexpected reply to request {correlation}: {other:?}"),
        }
        Ok(())
    }
}

fn next_mutation<'s>(
    session: SessionId,
    last_request: &mut RequestId,
    seen: &'s [RequestId],
) -> Mutation<'s> {
    *last_request = RequestId(last_request.0 + 1);
    Mutation { session, request_id: *last_request, seen: Rows::Slice(seen) }
}
