//! Sessions of one's own, under the locks of [`Client::lock`](crate::Client::lock).
//!
//! A client opens and shares sessions by itself. Who wants one with a TTL of its own, or wants to see what a session holds, opens it with
//! [`Client::open_session`](crate::Client::open_session).
//!
//! Invariant: a session is closed when its last handle is gone; a guard is such a handle. An acquire whose future is dropped
//! is withdrawn.

use std::future::IntoFuture;
use std::num::NonZeroU16;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use lockstep_wire::limit::WAIT_MS_MAX;
use lockstep_wire::request::Mode;
use lockstep_wire::{CellId, FencingToken, Name, SessionId, SessionName};
use tokio::sync::watch;

use crate::core::{AcquireOptions, Condition, Failure, Loss, Outcome, SessionInfo, SessionKey, Time};
use crate::driver::{Command, Handle};
use crate::error::Error;
pub use crate::hold::Hold;

/// Acquires that a shared session has under way before another one is opened; the cell's window has room for more.
const ACQUIRES_MAX: usize = 32;
/// Likewise its holds; the cell allows twice as many.
const HOLDS_MAX: usize = 512;

/// Numbers acquires, so that one can be withdrawn before the driver has seen it.
static TICKETS: AtomicU64 = AtomicU64::new(1);

/// What the driver knows of a session, where guards can see it.
#[derive(Debug)]
pub(crate) struct SessionState {
    key: SessionKey,
    cell: CellId,
    id: AtomicU64,
    ttl_ms: AtomicU32,
    /// Until when it may be believed in, in ns of the clock; 0 when it may not be.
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

    /// Stores what the core says now.
    pub(crate) fn believe(&self, safe_until: Option<Time>, id: Option<SessionId>) {
        self.safe_until.store(safe_until.unwrap_or_default().0, Ordering::Release);
        if let Some(id) = id {
            self.id.store(id.0, Ordering::Relaxed);
        }
    }

    pub(crate) fn set_ttl(&self, ttl_ms: u32) {
        self.ttl_ms.store(ttl_ms, Ordering::Relaxed);
    }

    pub(crate) fn change(&self, condition: Condition) {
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

/// The last one closes the session.
#[derive(Debug)]
struct Inner {
    state: Arc<SessionState>,
    /// Acquires that have no outcome yet.
    acquires: AtomicUsize,
    /// Values of [`Hold`] that exist.
    holds: AtomicUsize,
    handle: Handle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.handle.tell(Command::Close { session: self.state.key, answer: None });
    }
}

/// A session: what holds locks, and lives as long as its client is heard of. Clones are the same session; it is closed
/// when the last of them and the last guard are dropped.
#[derive(Clone, Debug)]
pub struct Session(Arc<Inner>);

/// What became of a session that was closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closed {
    /// How many holds it had.
    pub released_total: u32,
    /// The names of some of them.
    pub released: Vec<String>,
}

/// What a cell knows of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checked {
    /// Whether it names a live hold.
    pub is_current: bool,
    /// The newest token of the name; 0 when nobody holds it.
    pub latest_token: FencingToken,
    /// What every token granted so far is at most, and every later one is above; 0 while somebody holds it.
    pub fence_floor: FencingToken,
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

    /// What it is called: its cell, and its id there.
    pub fn id(&self) -> SessionName {
        SessionName { cell: self.cell(), id: SessionId(self.0.state.id.load(Ordering::Relaxed)) }
    }

    /// The cell that has it.
    pub fn cell(&self) -> CellId {
        self.0.state.cell
    }

    /// The TTL that the cell gave it.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(u64::from(self.0.state.ttl_ms.load(Ordering::Relaxed)))
    }

    /// Until when it may be believed in if nothing else is heard, on [`clock::now`](crate::clock::now)'s clock; 0 when it is over.
    pub fn safe_until(&self) -> Time {
        Time(if self.handle().is_forked() { 0 } else { self.0.state.safe_until.load(Ordering::Acquire) })
    }

    /// Whether the cell's promise covers this moment. Asks the clock itself.
    pub fn is_safe(&self) -> bool {
        self.safe_until() > self.handle().host().now()
    }

    /// What may be believed of it.
    pub fn condition(&self) -> Condition {
        self.0.state.condition()
    }

    /// Whether another acquire stays well within the cell's limits for one session.
    pub(crate) fn has_room(&self) -> bool {
        self.0.acquires.load(Ordering::Relaxed) < ACQUIRES_MAX
            && self.holds().load(Ordering::Relaxed) < HOLDS_MAX
    }

    pub(crate) fn holds(&self) -> &AtomicUsize {
        &self.0.holds
    }

    /// Whether nobody has this session but for whoever asks.
    pub(crate) fn is_unused(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    /// A stream of its conditions: safe, in jeopardy, safe again, ended.
    pub fn conditions(&self) -> watch::Receiver<Condition> {
        self.0.state.condition.subscribe()
    }

    /// Asks for a lock; to be awaited. Waits in line for a day at most unless told otherwise.
    pub fn acquire(&self, name: &str) -> Acquire {
        let options = AcquireOptions {
            name: name.to_owned(),
            mode: Mode::Exclusive,
            wait_ms: WAIT_MS_MAX,
            data: Vec::new(),
        };
        Acquire { session: self.clone(), options, is_queued: Arc::default() }
    }

    /// What the cell says that it holds and waits for.
    pub async fn view(&self) -> Result<SessionInfo, Error> {
        let what = "looking at the session";
        let session = self.key();
        let asked =
            self.0.handle.ask(what, |answer| Command::Look { session, answer, what: what.to_owned() });
        match asked.await? {
            Outcome::Session(view) => Ok(view),
            other => Err(odd(what, &other)),
        }
    }

    /// Ends it, and frees all that it holds.
    pub async fn close(self) -> Result<Closed, Error> {
        let (what, session) = ("closing the session", self.key());
        let answer =
            self.0.handle.ask(what, |answer| Command::Close { session, answer: Some(answer) }).await?;
        match answer {
            Outcome::Closed { released_total, released } => Ok(Closed { released_total, released }),
            other => Err(odd(what, &other)),
        }
    }
}

/// The core never gives such an outcome; if it did, nothing would be known.
pub(crate) fn odd(what: &str, outcome: &Outcome) -> Error {
    let trouble = format!("an answer of the wrong shape: {outcome:?}");
    Error::from_failure(what, Failure::OutcomeUnknown { trouble })
}

/// An acquire that is being put together; awaiting it gives the [`Hold`].
#[must_use = "an acquire does nothing until it is awaited"]
pub struct Acquire {
    session: Session,
    options: AcquireOptions,
    is_queued: Arc<AtomicBool>,
}

impl Acquire {
    pub(crate) fn mode(mut self, mode: Mode) -> Acquire {
        self.options.mode = mode;
        self
    }

    /// Becomes true when the cell says that the acquire stands in line.
    pub(crate) fn is_queued(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_queued)
    }

    /// Holds it together with others who hold it shared.
    pub fn shared(mut self) -> Acquire {
        self.options.mode = Mode::Shared;
        self
    }

    /// Holds it as one of so many at once: a semaphore. One holds it alone.
    pub fn permits(mut self, permits: NonZeroU16) -> Acquire {
        self.options.mode = Mode::of_permits(permits.get());
        self
    }

    /// Stands in line for so long, a day at most.
    pub fn wait(mut self, wait: Duration) -> Acquire {
        self.options.wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX).min(WAIT_MS_MAX);
        self
    }

    /// Does not stand in line: [`Error::Held`] when it is not free.
    pub fn try_once(mut self) -> Acquire {
        self.options.wait_ms = 0;
        self
    }

    /// Shows this to whoever looks at the lock; 1 KiB at most.
    pub fn data(mut self, data: impl Into<Vec<u8>>) -> Acquire {
        self.options.data = data.into();
        self
    }

    async fn run(self) -> Result<Hold, Error> {
        let session = self.session;
        let name = &self.options.name;
        let what = format!("acquiring {name}");
        if Name::parse(name).is_ok_and(|name| name.home(session.handle().cells()) != session.cell()) {
            return Err(Error::OtherCell { name: name.clone() });
        }
        if let Condition::Ended(reason) = session.condition() {
            return Err(Error::SessionEnded { what, reason });
        }
        let ticket = TICKETS.fetch_add(1, Ordering::Relaxed);
        let mut withdrawal = Withdrawal::new(session.clone(), ticket);
        let (handle, options, is_queued) = (session.handle().clone(), self.options, self.is_queued);
        let hold = handle
            .ask(&what, |answer| Command::Acquire { session, options, ticket, is_queued, answer })
            .await;
        withdrawal.ticket = None;
        hold
    }
}

impl IntoFuture for Acquire {
    type Output = Result<Hold, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// Withdraws the acquire when its future is dropped.
struct Withdrawal {
    session: Session,
    ticket: Option<u64>,
}

impl Withdrawal {
    fn new(session: Session, ticket: u64) -> Withdrawal {
        session.0.acquires.fetch_add(1, Ordering::Relaxed);
        Withdrawal { session, ticket: Some(ticket) }
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        self.session.0.acquires.fetch_sub(1, Ordering::Relaxed);
        if let Some(ticket) = self.ticket {
            self.session.handle().tell(Command::Withdraw { ticket });
        }
    }
}

/// Why a hold of a session is over when nothing more was said than that the session is.
pub(crate) fn loss_of(condition: Condition) -> Option<Loss> {
    match condition {
        Condition::Ended(loss) => Some(loss),
        Condition::Opening | Condition::Safe | Condition::Jeopardy => None,
    }
}
