//! The commands that a driver accepts, and the handle that sends them.
//!
//! An [`OpenSession`] or [`Granted`] undoes itself on drop, so a reply that is never received leaks nothing.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use lockstep_client_core::{AcquireOptions, CallId, LeaseCall, Outcome, Query, SessionKey, Time, WatchId};
use lockstep_wire::Nonce;
use lockstep_wire::policy::BearerToken;
use lockstep_wire::reply::Grant;
use tokio::sync::{mpsc, oneshot};

use crate::driver::exit;
use crate::driver::operation::{Operation, ReplySender};
use crate::driver::publisher::WatchCommand;
use crate::driver::state::{HoldState, SessionState, SharedRoutes};
use crate::error::Error;
use crate::listener::Reporter;
use crate::runtime::host::{Host, Transport};
use crate::runtime::process::Process;

/// How long a drop blocks until pending releases are written to the socket.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// Identifies acquires, so that one can be cancelled before the driver has assigned a `CallId`.
pub(crate) static TICKETS: AtomicU64 = AtomicU64::new(1);

/// Resolves when the cell has confirmed a release or a close, or there is nothing left to wait for.
pub(crate) type Confirmation = oneshot::Receiver<Result<Outcome, Error>>;

/// The part of a client's close that continues in one cell.
pub(crate) struct PendingClose {
    pub(crate) confirmations: Vec<Confirmation>,
    /// The holds that this close has left to their blocks.
    pub(crate) kept: Vec<Arc<HoldState>>,
}

/// An established connection that passes between two drivers of one cell, which saves a handshake.
pub(crate) struct Spare {
    pub(super) endpoint: String,
    pub(super) stream: Box<dyn Transport>,
    /// The token that authenticated it.
    pub(super) token: Option<BearerToken>,
    pub(super) expires_at: Time,
}

/// What a close does with the locks of running blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseMode {
    /// Keeps each lock until its block has ended.
    AfterBlocks,
    /// Releases them at once, even during a pending close. For a process that exits without its blocks.
    Now,
}

/// A request to the driver. The channel is unbounded, because each command corresponds to a user's future or
/// guard, and the core limits its own backlog.
pub(crate) enum Command {
    Open {
        ttl_ms: u32,
        nonce: Nonce,
        reply: ReplySender<Arc<OpenSession>>,
    },
    Acquire {
        session: Arc<OpenSession>,
        options: AcquireOptions,
        ticket: u64,
        state: Arc<HoldState>,
        reply: ReplySender<Granted>,
    },
    Lease {
        call: Box<LeaseCall>,
        ticket: u64,
        /// Set once an acquire is in the cell's wait queue.
        is_queued: Option<Arc<AtomicBool>>,
        reply: ReplySender<Outcome>,
    },
    /// The future of the call with this ticket was dropped.
    Cancel {
        ticket: u64,
        /// Sent if the call has already finished.
        undo: Option<Box<LeaseCall>>,
    },
    Release {
        call: CallId,
        reply: Option<ReplySender<Outcome>>,
        operation: Operation,
    },
    /// The last block under a hold has ended after the close, or after the loss of that hold.
    EndBlock {
        session: SessionKey,
        call: CallId,
        reply: Option<ReplySender<Outcome>>,
    },
    /// Drops `reply` when the cell has confirmed all earlier cancels and releases of sessions.
    AwaitReleases {
        reply: ReplySender<()>,
    },
    SetValue {
        call: CallId,
        value: Vec<u8>,
        reply: ReplySender<Outcome>,
        operation: String,
    },
    Close {
        session: SessionKey,
        reply: Option<ReplySender<Outcome>>,
    },
    ReportLoss {
        session: SessionKey,
    },
    Query {
        query: Query,
        reply: ReplySender<Outcome>,
        operation: String,
    },
    GetSession {
        session: SessionKey,
        reply: ReplySender<Outcome>,
        operation: String,
    },
    Watch(WatchId, WatchCommand),
    LastError {
        reply: ReplySender<String>,
    },
    #[cfg(feature = "admin")]
    HasFound {
        obstacle: lockstep_client_core::link::Obstacle,
        reply: ReplySender<bool>,
    },
    /// Drops `reply` when a connection or an attempt next ends.
    AwaitDisconnect {
        reply: ReplySender<()>,
    },
    /// Gives up the driver's connection, if it is idle.
    TakeConnection {
        reply: ReplySender<Option<Spare>>,
    },
    /// Offers a connection for the driver's next attempt on the same endpoint.
    UseConnection(Spare),
    /// Closes all sessions and watches, and rejects new ones.
    CloseAll {
        mode: CloseMode,
        reply: ReplySender<PendingClose>,
    },
    /// A guard saw its local deadline pass, so its lock is lost even if the session recovers.
    Expire {
        call: CallId,
    },
    /// The final command. Signals `flushed` once all requests have been written to the socket.
    Shutdown {
        flushed: SyncSender<()>,
    },
}

/// Sends commands to a driver.
#[derive(Clone, Debug)]
pub(crate) struct Handle(pub(super) Arc<HandleInner>);

/// Shuts the driver down on drop.
#[derive(Debug)]
pub(crate) struct HandleInner {
    pub(super) host: Arc<dyn Host>,
    commands: mpsc::UnboundedSender<Command>,
    /// The process that connected. A forked child cannot use its sessions.
    process: Process,
    /// `None` for handles that do not route by name.
    routes: Option<SharedRoutes>,
    pub(super) reporter: Option<Reporter>,
}

impl Drop for HandleInner {
    /// Waits for pending releases, because the process may exit right after dropping its last lock.
    fn drop(&mut self) {
        let (flushed, is_flushed) = sync_channel(1);
        if self.host.runs_on_other_thread() && self.commands.send(Command::Shutdown { flushed }).is_ok() {
            let _ = is_flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

impl Handle {
    pub(super) fn new(
        host: Arc<dyn Host>,
        commands: mpsc::UnboundedSender<Command>,
        routes: Option<SharedRoutes>,
        reporter: Option<Reporter>,
    ) -> Handle {
        Handle(Arc::new(HandleInner { host, commands, process: Process::current(), routes, reporter }))
    }

    pub(crate) fn commands(&self) -> mpsc::UnboundedSender<Command> {
        self.0.commands.clone()
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.0.host
    }

    pub(crate) fn routes(&self) -> Option<&SharedRoutes> {
        self.0.routes.as_ref()
    }

    pub(crate) fn reporter(&self) -> Option<&Reporter> {
        self.0.reporter.as_ref()
    }

    pub(crate) fn is_forked(&self) -> bool {
        self.0.process.is_forked()
    }

    /// Sends a command and waits for its reply.
    pub(crate) async fn request<T>(
        &self,
        operation: &(impl Display + ?Sized),
        command: impl FnOnce(ReplySender<T>) -> Command,
    ) -> Result<T, Error> {
        let receiver = self.send(operation, command)?;
        receiver.await.map_err(|_| Error::Stopped { operation: operation.to_string() })?
    }

    pub(crate) async fn query(&self, query: Query, operation: &str) -> Result<Outcome, Error> {
        self.request(operation, |reply| Command::Query { query, reply, operation: operation.to_owned() })
            .await
    }

    /// Sends a command immediately and returns the receiver for its reply, which closes if the driver stops.
    pub(crate) fn send<T>(
        &self,
        operation: &(impl Display + ?Sized),
        command: impl FnOnce(ReplySender<T>) -> Command,
    ) -> Result<oneshot::Receiver<Result<T, Error>>, Error> {
        if self.is_forked() {
            return Err(Error::Forked { operation: operation.to_string() });
        }
        let (reply, receiver) = oneshot::channel();
        let sent = self.0.commands.send(command(reply));
        sent.map_err(|_| Error::Stopped { operation: operation.to_string() })?;
        Ok(receiver)
    }

    /// Sends a command without waiting for a reply.
    pub(crate) fn notify(&self, command: Command) {
        if !self.is_forked() {
            // A stopped driver has no sessions, so the command is moot.
            let _ = self.0.commands.send(command);
        }
    }
}

/// Closes the session on drop.
#[derive(Debug)]
pub(crate) struct OpenSession {
    pub(crate) state: Arc<SessionState>,
    /// Number of pending acquires.
    pub(crate) acquires: AtomicUsize,
    /// Number of live [`Granted`] values.
    pub(crate) holds: AtomicUsize,
    pub(crate) handle: Handle,
}

impl OpenSession {
    pub(super) fn new(state: Arc<SessionState>, handle: Handle) -> Arc<OpenSession> {
        Arc::new(OpenSession { state, acquires: AtomicUsize::new(0), holds: AtomicUsize::new(0), handle })
    }

    pub(crate) fn safe_until(&self) -> Time {
        if self.handle.is_forked() { Time(0) } else { self.state.safe_until() }
    }

    /// Whether the process should wait at its exit for this session's releases.
    fn delays_exit(&self) -> bool {
        let host = self.handle.host();
        host.runs_on_other_thread() && self.safe_until() > host.now()
    }
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        let name = self.state.name();
        let reply =
            self.delays_exit().then(|| exit::track_close(format!("closing session {name}"))).flatten();
        self.handle.notify(Command::Close { session: self.state.key(), reply });
    }
}

/// Releases the hold on drop.
#[derive(Debug)]
pub(crate) struct Granted {
    pub(super) session: Arc<OpenSession>,
    pub(crate) call: CallId,
    pub(crate) state: Arc<HoldState>,
    pub(crate) grant: Grant,
    /// The local max-hold deadline.
    pub(crate) ends_at: Time,
    /// Set when the release starts.
    pub(crate) is_released: AtomicBool,
}

impl Granted {
    /// Ends the hold for the application. Returns `false` if its release had already started.
    pub(crate) fn mark_released(&self) -> bool {
        self.state.end_flags.raise();
        !self.is_released.swap(true, Ordering::AcqRel)
    }

    /// Starts the release, unless it has already started.
    pub(crate) fn release_in_background(&self) {
        if self.mark_released() {
            let operation = Operation::Release(Arc::clone(&self.state));
            let reply = self.session.delays_exit().then(|| exit::track_release(operation.clone())).flatten();
            self.session.handle.notify(Command::Release { call: self.call, reply, operation });
        }
    }
}

impl Drop for Granted {
    fn drop(&mut self) {
        self.release_in_background();
        self.session.holds.fetch_sub(1, Ordering::Relaxed);
    }
}
