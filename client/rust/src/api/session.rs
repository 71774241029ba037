//! An open session.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockstep_client_core::{Condition, Outcome, SessionInfo, SessionKey, Time};
use lockstep_wire::SessionName;
use tokio::sync::watch;

use crate::driver::handle::{Command, Handle, OpenSession};
use crate::error::{Error, unexpected_outcome};

/// Pending acquires per shared session before another is opened. Below the cell's request window.
const ACQUIRES_MAX: usize = 32;
/// Holds per shared session before another is opened. Half of the cell's limit.
const HOLDS_MAX: usize = 512;

/// A session, which holds locks and is kept alive in the background. It closes when its last clone and last
/// [`Hold`](crate::session::Hold) are dropped.
#[derive(Clone, Debug)]
pub struct Session(pub(super) Arc<OpenSession>);

/// The result of closing a session.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClosedSessionInfo {
    /// Number of holds released.
    pub released_total: u32,
    /// Names of the released locks; may be truncated.
    pub released: Vec<String>,
}

impl Session {
    pub(crate) fn key(&self) -> SessionKey {
        self.0.state.key()
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.0.handle
    }

    /// Returns the session's cluster-wide name: its cell and id.
    pub fn id(&self) -> SessionName {
        self.0.state.name()
    }

    /// Returns the TTL granted by the cell.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(u64::from(self.0.state.ttl_ms.load(Ordering::Relaxed)))
    }

    /// Returns the local deadline on the [`clock::now`](crate::clock::now) clock, or 0 if the session has
    /// ended.
    pub fn safe_until(&self) -> Time {
        self.0.safe_until()
    }

    /// Returns the session's current condition.
    pub fn condition(&self) -> Condition {
        self.0.state.condition()
    }

    /// Whether another acquire stays well within the cell's limits for one session.
    pub(crate) fn has_capacity(&self) -> bool {
        self.0.acquires.load(Ordering::Relaxed) < ACQUIRES_MAX
            && self.0.holds.load(Ordering::Relaxed) < HOLDS_MAX
    }

    /// Whether this is the only reference to the session.
    pub(crate) fn is_unused(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    /// Subscribes to changes of the session's condition.
    pub(crate) fn conditions(&self) -> watch::Receiver<Condition> {
        self.0.state.condition.subscribe()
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

    /// Has the cell end the session as expired, unless that could start a lock-delay. This frees its locks, so
    /// their work must have ended. Nothing reports the result.
    #[doc(hidden)]
    pub fn report_loss(&self) {
        self.0.handle.notify(Command::ReportLoss { session: self.key() });
    }

    /// Closes the session and releases its locks.
    ///
    /// # Errors
    ///
    /// Fails if the cell does not confirm in time. The close is then retried in the background.
    pub async fn close(self) -> Result<ClosedSessionInfo, Error> {
        let operation = "closing the session";
        let session = self.key();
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
