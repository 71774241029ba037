//! Explicit sessions, the layer below [`Client::lock`](crate::Client::lock).
//!
//! The client normally manages sessions itself. Use [`Client::open_session`](crate::Client::open_session) to
//! choose a TTL per lock or to read lease deadlines. Unlike a [`LockGuard`](crate::LockGuard), a [`Hold`]
//! becomes valid again if its session recovers from jeopardy.
//!
//! A session closes when its last clone and last [`Hold`] are dropped. Dropping an acquire's future cancels
//! the acquire.
//!
//! A session stays in its cell. If a namespace is moved, its acquires fail with [`Error::WrongCell`], and the
//! caller must open a new session.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use lockstep_client_core::{AcquireOptions, Failure, LossReason, Outcome, SessionKey};
pub use lockstep_client_core::{ClaimInfo, Condition, SessionInfo, Time};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::WAIT_MS_MAX;
use lockstep_wire::request::Mode;
use lockstep_wire::{CellId, SessionId, SessionName};
use tokio::sync::watch;

use crate::api::driver::{Command, Handle};
use crate::api::exit;
pub use crate::api::hold::Hold;
use crate::api::hold::HoldState;
use crate::api::listener::AcquireTimer;
use crate::api::operation::Operation;
use crate::error::Error;

/// Pending acquires per shared session before another is opened. Below the cell's request window.
const ACQUIRES_MAX: usize = 32;
/// Holds per shared session before another is opened. Half of the cell's limit.
const HOLDS_MAX: usize = 512;

/// Identifies acquires, so that one can be cancelled before the driver has assigned a `CallId`.
pub(crate) static TICKETS: AtomicU64 = AtomicU64::new(1);

/// Session state that the driver publishes to guards.
#[derive(Debug)]
pub(crate) struct SessionState {
    key: SessionKey,
    cell: CellId,
    id: AtomicU64,
    ttl_ms: AtomicU32,
    /// Lease deadline in nanoseconds, or 0 if there is no lease.
    safe_until: AtomicU64,
    condition: watch::Sender<Condition>,
}

impl SessionState {
    pub(crate) fn new(key: SessionKey, cell: CellId) -> SessionState {
        SessionState {
            key,
            cell,
            id: AtomicU64::new(0),
            ttl_ms: AtomicU32::new(0),
            safe_until: AtomicU64::new(0),
            condition: watch::Sender::new(Condition::Opening),
        }
    }

    pub(crate) fn publish_lease(&self, safe_until: Option<Time>, id: Option<SessionId>) {
        self.safe_until.store(safe_until.unwrap_or_default().0, Ordering::Release);
        if let Some(id) = id {
            self.id.store(id.0, Ordering::Relaxed);
        }
    }

    pub(crate) fn set_ttl(&self, ttl_ms: u32) {
        self.ttl_ms.store(ttl_ms, Ordering::Relaxed);
    }

    pub(crate) fn set_condition(&self, condition: Condition) {
        if matches!(condition, Condition::Ended(_)) {
            self.safe_until.store(0, Ordering::Release);
        }
        self.condition.send_replace(condition);
    }

    pub(crate) fn key(&self) -> SessionKey {
        self.key
    }

    pub(crate) fn condition(&self) -> Condition {
        *self.condition.borrow()
    }
}

/// Closes the session on drop.
#[derive(Debug)]
struct Inner {
    state: Arc<SessionState>,
    /// Number of pending acquires.
    acquires: AtomicUsize,
    /// Number of live [`Hold`] values.
    holds: AtomicUsize,
    handle: Handle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        let (host, state) = (self.handle.host(), &self.state);
        let name = SessionName { cell: state.cell, id: SessionId(state.id.load(Ordering::Relaxed)) };
        let delays_exit =
            host.runs_on_other_thread() && Time(state.safe_until.load(Ordering::Acquire)) > host.now();
        let reply = delays_exit.then(|| exit::track_close(format!("closing session {name}"))).flatten();
        self.handle.notify(Command::Close { session: state.key, reply });
    }
}

/// A session, which holds locks and is kept alive in the background. It closes when its last clone and last
/// [`Hold`] are dropped.
#[derive(Clone, Debug)]
pub struct Session(Arc<Inner>);

/// The result of closing a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedSessionInfo {
    /// Number of holds released.
    pub released_total: u32,
    /// Names of the released locks; may be truncated.
    pub released: Vec<String>,
}

impl Session {
    pub(crate) fn new(state: Arc<SessionState>, handle: Handle) -> Session {
        Session(Arc::new(Inner { state, acquires: AtomicUsize::new(0), holds: AtomicUsize::new(0), handle }))
    }

    pub(crate) fn key(&self) -> SessionKey {
        self.0.state.key
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.0.handle
    }

    /// Returns the session's cluster-wide name: its cell and id.
    pub fn id(&self) -> SessionName {
        SessionName { cell: self.0.state.cell, id: SessionId(self.0.state.id.load(Ordering::Relaxed)) }
    }

    /// Returns the TTL granted by the cell.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(u64::from(self.0.state.ttl_ms.load(Ordering::Relaxed)))
    }

    /// Returns the lease deadline on the [`clock::now`](crate::clock::now) clock, or 0 if the session has
    /// ended.
    pub fn safe_until(&self) -> Time {
        Time(if self.handle().is_forked() { 0 } else { self.0.state.safe_until.load(Ordering::Acquire) })
    }

    /// Reads the clock and returns whether the lease is valid.
    pub(crate) fn is_safe(&self) -> bool {
        self.safe_until() > self.handle().host().now()
    }

    /// Returns the session's current condition.
    pub fn condition(&self) -> Condition {
        self.0.state.condition()
    }

    /// Whether another acquire stays well within the cell's limits for one session.
    pub(crate) fn has_capacity(&self) -> bool {
        self.0.acquires.load(Ordering::Relaxed) < ACQUIRES_MAX
            && self.holds().load(Ordering::Relaxed) < HOLDS_MAX
    }

    pub(crate) fn holds(&self) -> &AtomicUsize {
        &self.0.holds
    }

    /// Whether this is the only reference to the session.
    pub(crate) fn is_unused(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    /// Subscribes to changes of the session's condition.
    pub(crate) fn conditions(&self) -> watch::Receiver<Condition> {
        self.0.state.condition.subscribe()
    }

    /// Acquires an exclusive lock, waiting for up to one day. For other options, use
    /// [`Lock::acquire_in`](crate::Lock::acquire_in).
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid or in another cell, the wait times out, the session ends, or the cell is
    /// unavailable.
    pub async fn acquire(&self, name: &str) -> Result<Hold, Error> {
        let options = AcquireOptions {
            name: name.to_owned(),
            mode: Mode::Exclusive,
            wait_ms: WAIT_MS_MAX,
            value: Vec::new(),
            timing: HoldOptions::NONE,
        };
        self.acquire_here(options).await
    }

    /// Acquires a lock in this session's cell. After a redirect, the client's next session opens in the new one.
    pub(crate) async fn acquire_here(&self, options: AcquireOptions) -> Result<Hold, Error> {
        let state = HoldState::new(&options.name);
        let timer = AcquireTimer::start(self.handle().reporter(), &state.name);
        let result = match (self.acquire_with(options, Arc::clone(&state)).await, self.handle().routes()) {
            (Err(Error::Moved { route, .. }), Some(routes)) => {
                routes.learn(&state.name, route);
                Err(Error::WrongCell { name: state.name.clone() })
            }
            (result, _) => result,
        };
        timer.finish(result).inspect(Hold::start_timer)
    }

    /// Acquires a lock and reports its progress in `state`.
    pub(crate) async fn acquire_with(
        &self,
        options: AcquireOptions,
        state: Arc<HoldState>,
    ) -> Result<Hold, Error> {
        let operation = Operation::Acquire(Arc::clone(&state));

        if let Condition::Ended(reason) = self.condition() {
            return Err(Error::SessionEnded { operation: operation.to_string(), reason });
        }
        let ticket = TICKETS.fetch_add(1, Ordering::Relaxed);
        let mut cancel_on_drop = CancelOnDrop::new(self.clone(), ticket);
        let command = |reply| Command::Acquire { session: self.clone(), options, ticket, state, reply };
        let hold = self.handle().request(&operation, command).await;
        cancel_on_drop.ticket = None;
        hold
    }

    /// Fetches the session's holds and waits from the cell.
    ///
    /// # Errors
    ///
    /// Fails if the session has ended or the cell is unavailable.
    pub async fn info(&self) -> Result<SessionInfo, Error> {
        let operation = "reading the session";
        let session = self.key();
        let request = self.0.handle.request(operation, |reply| Command::GetSession {
            session,
            reply,
            operation: operation.to_owned(),
        });
        match request.await? {
            Outcome::Session(view) => Ok(view),
            other => Err(unexpected_outcome(operation, &other)),
        }
    }

    /// Closes the session and releases its locks.
    ///
    /// # Errors
    ///
    /// Fails if the cell does not confirm in time. The close is then retried in the background.
    pub async fn close(self) -> Result<ClosedSessionInfo, Error> {
        let (operation, session) = ("closing the session", self.key());
        let outcome =
            self.0.handle.request(operation, |reply| Command::Close { session, reply: Some(reply) }).await?;
        match outcome {
            Outcome::Closed { released_total, released } => {
                Ok(ClosedSessionInfo { released_total, released })
            }
            other => Err(unexpected_outcome(operation, &other)),
        }
    }
}

/// Builds the error for an outcome that does not match its call, which the core should never produce.
pub(crate) fn unexpected_outcome(operation: &str, outcome: &Outcome) -> Error {
    let last_error = format!("unexpected outcome: {outcome:?}");
    Error::from_failure(operation, Failure::OutcomeUnknown { last_error })
}

/// Cancels the acquire when its future is dropped.
struct CancelOnDrop {
    session: Session,
    ticket: Option<u64>,
}

impl CancelOnDrop {
    fn new(session: Session, ticket: u64) -> CancelOnDrop {
        session.0.acquires.fetch_add(1, Ordering::Relaxed);
        CancelOnDrop { session, ticket: Some(ticket) }
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.session.0.acquires.fetch_sub(1, Ordering::Relaxed);
        if let Some(ticket) = self.ticket {
            self.session.handle().notify(Command::Cancel { ticket, undo: None });
        }
    }
}

/// Returns why the session ended, if it has.
pub(crate) fn loss_of(condition: Condition) -> Option<LossReason> {
    match condition {
        Condition::Ended(loss) => Some(loss),
        Condition::Opening | Condition::Safe | Condition::Jeopardy => None,
    }
}
