//! The commands that a driver accepts, and the handle that sends them.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use lockstep_client_core::{AcquireOptions, CallId, LeaseCall, Outcome, Query, SessionKey, Time, WatchId};
use lockstep_wire::Nonce;
use lockstep_wire::policy::BearerToken;
use tokio::sync::{mpsc, oneshot};

use crate::api::hold::{Hold, HoldState};
use crate::api::listener::Reporter;
use crate::api::operation::Operation;
use crate::api::route::SharedRoutes;
use crate::api::session::Session;
use crate::api::watch::WatchCommand;
use crate::error::Error;
use crate::runtime::host::{Host, Stream};
use crate::runtime::process::Process;

/// How long a drop blocks until pending releases are written to the socket.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) type ReplySender<T> = oneshot::Sender<Result<T, Error>>;

/// An established connection that passes between two drivers of one cell, which saves a handshake.
pub(crate) struct Spare {
    pub(super) endpoint: String,
    pub(super) stream: Box<dyn Stream>,
    /// The token that authenticated it.
    pub(super) token: Option<BearerToken>,
    pub(super) expires_at: Time,
}

/// A request to the driver. The channel is unbounded, because each command corresponds to a user's future or
/// guard, and the core limits its own backlog.
pub(crate) enum Command {
    Open {
        ttl_ms: u32,
        nonce: Nonce,
        reply: ReplySender<Session>,
    },
    Acquire {
        session: Session,
        options: AcquireOptions,
        ticket: u64,
        state: Arc<HoldState>,
        reply: ReplySender<Hold>,
    },
    Lease {
        call: Box<LeaseCall>,
        ticket: u64,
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
    /// Closes all sessions and watches, and rejects new ones. Replies with one receiver per session.
    CloseAll {
        reply: ReplySender<Vec<oneshot::Receiver<Result<Outcome, Error>>>>,
    },
    /// A guard saw its lease deadline pass, so its lock is lost even if the session recovers.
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
