//! A raw client that records what was acknowledged, to verify it after a crash.
//!
//! An operation is recorded only after its reply arrives. An interrupted request is resent with the same id
//! and content. The TTL is long, so local deadlines are not tracked.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mutation, Request, SessionProof};
use lockstep_wire::{
    CellId, FencingToken, Nonce, RequestId, Retry, Rows, SessionId, Status, namespace_in_cell,
};

use super::cluster::Cluster;
use super::connection::{Connection, Response, leader};
use super::nodes::connect;
use super::{WAIT_TIMEOUT, wait_until};

/// Longer than any pause in a test.
const TTL_MS: u32 = 60_000;
/// Above this many holds, every step also releases one.
const HOLDS_MAX: usize = 24;
/// Number of released holds remembered for verification.
const RELEASED_MAX: usize = 8;

/// A hold that was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hold {
    pub(crate) name: String,
    pub(crate) acquire_id: RequestId,
    pub(crate) token: FencingToken,
}

/// An unacknowledged request, with everything needed to resend it.
#[derive(Clone, Debug)]
struct Pending {
    id: RequestId,
    seen: Vec<RequestId>,
    operation: Operation,
}

#[derive(Clone, Debug)]
enum Operation {
    Acquire(String),
    Release(Hold),
}

/// A client with one session.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) cell: CellId,
    /// Prefix of all its lock names.
    prefix: String,
    nonce: Nonce,
    pub(crate) session: Option<SessionId>,
    last_request_id: u64,
    name_counter: u64,
    seen: Vec<RequestId>,
    pending: Option<Pending>,
    pub(crate) holds: Vec<Hold>,
    released: Vec<Hold>,
    /// Shared, so that other threads can observe progress.
    pub(crate) ack_count: Arc<AtomicU64>,
    /// The greatest token granted so far.
    pub(crate) token_max: FencingToken,
}

impl Worker {
    /// Creates a worker. `prefix` must be unique within the cluster.
    pub(crate) fn new(cell: CellId, prefix: &str) -> Worker {
        // Unique among the workers of one cluster; secrecy does not matter here.
        let mut nonce = [0x5a_u8; 16];
        for (at, byte) in prefix.bytes().enumerate() {
            nonce[at % 16] = nonce[at % 16].wrapping_mul(31).wrapping_add(byte);
        }
        Worker {
            cell,
            prefix: prefix.to_owned(),
            nonce: Nonce(nonce),
            session: None,
            last_request_id: 0,
            name_counter: 0,
            seen: Vec::new(),
            pending: None,
            holds: Vec::new(),
            released: Vec::new(),
            ack_count: Arc::default(),
            token_max: FencingToken(0),
        }
    }

    /// Opens a session and takes `steps` steps. Use it once per cell.
    #[track_caller]
    pub(crate) fn start(cluster: &Cluster, cell: CellId, steps: usize) -> Worker {
        let namespace = namespace_in_cell("jobs", cell, cluster.layout.cells);
        let mut worker = Worker::new(cell, &format!("/ls/{namespace}/worker"));
        worker.work(&mut connect(cluster, cell), steps);
        worker
    }

    /// Opens or attaches the session and takes `steps` steps, all of which must succeed.
    #[track_caller]
    pub(crate) fn work(&mut self, connection: &mut Connection, steps: usize) {
        let last = self.name_counter + steps as u64;
        follow_leader(connection, self.cell, |connection| {
            self.open_or_attach(connection)?;
            (self.name_counter..last).try_for_each(|_| self.step(connection))
        });
    }

    /// Returns the number of acknowledged requests.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.ack_count.load(Ordering::Relaxed)
    }

    /// Acquires and releases locks until `stop` is set or a request fails.
    pub(crate) fn run(&mut self, mut connection: Connection, stop: &AtomicBool) {
        // Errors are expected, because the tests kill the server.
        let mut outcome = self.open_or_attach(&mut connection);
        while !stop.load(Ordering::Relaxed) && outcome.is_ok() {
            outcome = self.step(&mut connection);
        }
    }

    /// Opens or attaches the session, then resends any pending request. An interrupted open is deduplicated
    /// by its nonce.
    fn open_or_attach(&mut self, connection: &mut Connection) -> io::Result<()> {
        match self.session {
            Some(session) => self.attach(connection, session)?,
            None => {
                let request =
                    Request::OpenSession { client_id: &self.prefix, ttl_ms: TTL_MS, nonce: self.nonce };
                let response = call(connection, &request)?;
                match response.reply() {
                    Reply::Opened { session, .. } => self.session = Some(session),
                    Reply::Rejected(rejection) => return Err(io::Error::other(rejection.status.name())),
                    other => panic!("opening a session: {other:?}"),
                }
            }
        }
        self.send_pending(connection)
    }

    /// Acquires a new lock and sometimes releases one.
    pub(crate) fn step(&mut self, connection: &mut Connection) -> io::Result<()> {
        self.name_counter += 1;
        let name = format!("{}/{}", self.prefix, self.name_counter);
        self.submit(connection, Operation::Acquire(name))?;
        if self.holds.len() > HOLDS_MAX || self.name_counter.is_multiple_of(3) {
            // Alternate between the oldest and the newest hold.
            let at = if self.name_counter.is_multiple_of(2) { 0 } else { self.holds.len() - 1 };
            let hold = self.holds.remove(at);
            self.submit(connection, Operation::Release(hold))?;
        }
        Ok(())
    }

    /// Attaches the session, which must exist and reflect every acknowledged request.
    fn attach(&mut self, connection: &mut Connection, session: SessionId) -> io::Result<()> {
        let proofs = [SessionProof { session, nonce: self.nonce }];
        let response = call(connection, &Request::AttachSessions(Rows::Slice(&proofs)))?;
        match response.reply() {
            Reply::Attached(rows) => {
                let row = rows.iter().next().expect("one session was attached");
                assert_eq!(row.status, Status::Ok, "session {session} of {} is lost", self.prefix);
                let next = row.next_request_id.0;
                let acknowledged = self.last_request_id - u64::from(self.pending.is_some());
                assert!(
                    next > acknowledged && next <= self.last_request_id + 1,
                    "session {session} expects request {next}; {acknowledged} were acknowledged, {} sent",
                    self.last_request_id
                );
                Ok(())
            }
            Reply::Rejected(rejection) => Err(io::Error::other(rejection.status.name())),
            other => panic!("attaching: {other:?}"),
        }
    }

    fn submit(&mut self, connection: &mut Connection, operation: Operation) -> io::Result<()> {
        self.last_request_id += 1;
        self.pending =
            Some(Pending { id: RequestId(self.last_request_id), seen: self.seen.clone(), operation });
        self.send_pending(connection)
    }

    /// Sends or resends the pending request and records its result.
    fn send_pending(&mut self, connection: &mut Connection) -> io::Result<()> {
        let (Some(pending), Some(session)) = (self.pending.clone(), self.session) else { return Ok(()) };
        let mutation = Mutation { session, request_id: pending.id, seen: Rows::Slice(&pending.seen) };
        let request = match &pending.operation {
            Operation::Acquire(name) => Request::Acquire(Acquire::exclusive(mutation, name)),
            Operation::Release(hold) => Request::Release {
                mutation,
                acquire_id: hold.acquire_id,
                name: &hold.name,
                token: hold.token,
            },
        };
        let response = call(connection, &request)?;
        match (&pending.operation, response.reply()) {
            (Operation::Acquire(name), Reply::Granted(grant)) => {
                assert!(
                    grant.token > self.token_max,
                    "{name} was granted with token {} after {}",
                    grant.token,
                    self.token_max
                );
                self.token_max = grant.token;
                self.holds.push(Hold { name: name.clone(), acquire_id: pending.id, token: grant.token });
            }
            (Operation::Release(hold), Reply::Done) => {
                self.released.push(hold.clone());
                let excess = self.released.len().saturating_sub(RELEASED_MAX);
                self.released.drain(..excess);
            }
            (_, Reply::Rejected(rejection)) if rejection.status.retry() != Retry::Never => {
                return Err(io::Error::other(rejection.status.name()));
            }
            (operation, other) => panic!("{operation:?} of {} was answered {other:?}", self.prefix),
        }
        self.pending = None;
        self.ack_count.fetch_add(1, Ordering::Relaxed);
        self.seen.push(pending.id);
        // The cell has now recorded this request's `seen` list.
        self.seen.retain(|id| !pending.seen.contains(id));
        Ok(())
    }

    /// Reattaches after a crash, completes the pending request, and checks all records against the cell.
    pub(crate) fn verify(&mut self, connection: &mut Connection) {
        follow_leader(connection, self.cell, |connection| self.try_verify(connection));
    }

    fn try_verify(&mut self, connection: &mut Connection) -> io::Result<()> {
        let Some(session) = self.session else { return Ok(()) };
        self.open_or_attach(connection)?;
        self.verify_session(connection, session)?;
        for hold in &self.holds {
            let request = Request::CheckToken { name: &hold.name, token: hold.token, session };
            let checked = call(connection, &request)?;
            let is_current = matches!(checked.reply(), Reply::Checked { is_current: true, .. });
            assert!(is_current, "{hold:?} of session {session} is lost: {:?}", checked.reply());
            let response = call(connection, &Request::GetLock { name: &hold.name })?;
            let Reply::Lock(lock) = response.reply() else { panic!("a read was answered {response:?}") };
            let holders: Vec<_> =
                lock.holders.iter().map(|holder| (holder.session, holder.acquire_id, holder.token)).collect();
            assert_eq!(holders, [(session, hold.acquire_id, hold.token)], "the holders of {}", hold.name);
        }
        for hold in &self.released {
            let request = Request::CheckToken { name: &hold.name, token: hold.token, session };
            let checked = call(connection, &request)?;
            let is_over = matches!(checked.reply(), Reply::Checked { is_current: false, .. });
            assert!(is_over, "{hold:?} of session {session} was released and is back: {:?}", checked.reply());
        }
        Ok(())
    }

    /// Asserts that the session has exactly the recorded holds.
    fn verify_session(&self, connection: &mut Connection, session: SessionId) -> io::Result<()> {
        let response = call(connection, &Request::GetSession { session })?;
        let Reply::Session(view) = response.reply() else {
            panic!("session {session}: {:?}", response.reply())
        };
        assert_eq!((view.client_id, view.ttl_ms), (self.prefix.as_str(), TTL_MS));
        let mut claims: Vec<Hold> = view
            .claims
            .iter()
            .map(|claim| Hold {
                name: claim.name.to_owned(),
                acquire_id: claim.acquire_id,
                token: claim.token,
            })
            .collect();
        claims.sort_by_key(|claim| claim.acquire_id);
        let mut holds = self.holds.clone();
        holds.sort_by_key(|hold| hold.acquire_id);
        assert_eq!(claims, holds, "holds of session {session}");
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the leader has changed")]
struct LeaderChanged;

fn call(connection: &mut Connection, request: &Request<'_>) -> io::Result<Response> {
    let response = connection.call(request)?;
    match response.reply().status() {
        Status::NotLeader | Status::NoQuorum | Status::OutcomeUnknown => Err(io::Error::other(LeaderChanged)),
        _ => Ok(response),
    }
}

/// Repeats `attempt` on the new leader after an election, which a busy machine can cause at any time. Any
/// other error fails the test.
#[track_caller]
fn follow_leader(
    connection: &mut Connection,
    cell: CellId,
    mut attempt: impl FnMut(&mut Connection) -> io::Result<()>,
) {
    wait_until("a leader completes the worker's requests", 2 * WAIT_TIMEOUT, || {
        let Err(error) = attempt(connection) else { return Some(()) };
        error.downcast::<LeaderChanged>().expect("the request succeeds");
        let members: Vec<_> = connection.members.iter().map(|it| it.parse().expect("an address")).collect();
        *connection = leader(&members, cell, WAIT_TIMEOUT);
        None
    });
}
