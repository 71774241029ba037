//! The task that connects one cell's core to sockets, a clock and the public API.
//!
//! Local deadlines are published before any event that depends on them is delivered. Dropping the last handle
//! waits briefly until pending releases have been written to the socket.

mod batching;
mod ending;
pub(crate) mod exit;
pub(crate) mod handle;
mod kept;
mod lost;
pub(crate) mod operation;
pub(crate) mod publisher;
pub(crate) mod state;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Weak};
use std::time::Duration;

use lockstep_client_core::link::AddressBook;
use lockstep_client_core::{
    Action, CallId, ClientConfig, ClientCore, Condition, ConnectionId, Event, Failure, IdMap, LossReason,
    Outcome, SessionKey, Time,
};
use lockstep_wire::Status;
use lockstep_wire::reply::EndReason;
use tokio::sync::mpsc;
use tracing::field::{debug, display};

use crate::driver::batching::Batching;
use crate::driver::handle::{Command, Granted, Handle, HandleInner, OpenSession, Spare};
use crate::driver::kept::Kept;
use crate::driver::lost::Lost;
use crate::driver::operation::{Operation, ReplySender};
use crate::driver::publisher::Publishers;
use crate::driver::state::{HoldState, LossNotifier, SessionState, SharedRoutes};
use crate::error::Error;
use crate::listener::Reporter;
use crate::runtime::credentials::Credentials;
use crate::runtime::foreign;
use crate::runtime::host::{Connecting, Host};
use crate::runtime::log::log;
use crate::runtime::socket::{SocketEvent, Sockets};
use crate::runtime::token_source::TokenSource;

/// Bounds each sleep, because tokio timers stop during suspend while local deadlines do not.
const SLEEP_MAX: Duration = Duration::from_millis(500);
/// Sleep duration when the core has no deadline.
const IDLE_MAX: Duration = Duration::from_secs(3_600);
const READ_BYTES: usize = 64 * 1024;
/// Maximum commands handled per iteration. Their requests are sent together.
const COMMANDS_MAX: usize = 256;
/// How long the driver keeps retrying releases after the last handle is dropped.
const LINGER: Duration = exit::STALL_TIMEOUT;
/// How long the connection of a discovery waits for a first call to its cell.
const SPARE_MS: u64 = 1_000;
/// How often a connected driver reads its token file.
const TOKEN_RELOAD_MS: u64 = 1_000;
const CLOSED: LossReason = LossReason::Ended(EndReason::Closed);

/// Spawns one driver per configuration. Each runs until its handles are dropped.
pub(crate) fn start(
    host: &Arc<dyn Host>,
    configs: Vec<ClientConfig>,
    routes: Option<&SharedRoutes>,
    credentials: &Credentials,
    reporter: Option<&Reporter>,
) -> Vec<Handle> {
    let spawn = |config| {
        let (commands, inbox) = mpsc::unbounded_channel();
        let handle = Handle::new(Arc::clone(host), commands, routes.cloned(), reporter.cloned());
        let config = ClientConfig { token: credentials.shared_token(), ..config };
        let driver = Driver::new(config, inbox, &handle.0, credentials.clone());
        host.runtime().spawn(driver.run());
        handle
    };
    configs.into_iter().map(spawn).collect()
}

/// Where to deliver a call's outcome.
enum PendingCall {
    Open { state: Arc<SessionState>, reply: ReplySender<Arc<OpenSession>> },
    Acquire { acquire: PendingAcquire, ticket: u64, reply: ReplySender<Granted> },
    Lease { ticket: u64, is_queued: Option<Arc<AtomicBool>>, reply: ReplySender<Outcome> },
    Simple { reply: ReplySender<Outcome>, operation: Operation },
}

struct PendingAcquire {
    session: Arc<OpenSession>,
    state: Arc<HoldState>,
    wait_ms: u32,
}

/// See [`Command::AwaitReleases`].
struct ReleaseWaiter {
    calls: Vec<CallId>,
    _reply: ReplySender<()>,
}

struct Driver {
    host: Arc<dyn Host>,
    credentials: Credentials,
    token_reloaded_at: Time,
    reporter: Option<Reporter>,
    core: ClientCore,
    book: AddressBook,
    cell: lockstep_wire::CellId,
    inbox: mpsc::UnboundedReceiver<Command>,
    /// Weak, so that the driver stops once all handles, sessions and holds are dropped.
    inner: Weak<HandleInner>,
    sockets: Sockets,
    spare: Option<Spare>,
    /// See [`Command::AwaitDisconnect`].
    disconnected: Option<ReplySender<()>>,
    watches: Publishers,
    buffer: Vec<u8>,
    /// Completion signal of a pending `Shutdown`.
    flushed: Option<SyncSender<()>>,
    is_closed: bool,
    /// Dropped when no lease call remains. Closing a session does not end a cancelled lease acquire.
    closers: Vec<ReplySender<Outcome>>,
    kept: Kept,
    lost: Lost,
    release_waiters: Vec<ReleaseWaiter>,
    pending: IdMap<CallId, PendingCall>,
    tickets: IdMap<u64, CallId>,
    sessions: BTreeMap<SessionKey, Arc<SessionState>>,
    holds: IdMap<CallId, LossNotifier>,
}

impl Driver {
    fn new(
        config: ClientConfig,
        inbox: mpsc::UnboundedReceiver<Command>,
        inner: &Arc<HandleInner>,
        credentials: Credentials,
    ) -> Driver {
        Driver {
            cell: config.cell,
            book: config.book.clone(),
            host: Arc::clone(&inner.host),
            credentials,
            token_reloaded_at: inner.host.now(),
            reporter: inner.reporter.clone(),
            core: ClientCore::new(config, inner.host.now()),
            inbox,
            inner: Arc::downgrade(inner),
            sockets: Sockets::default(),
            spare: None,
            disconnected: None,
            watches: Publishers::default(),
            buffer: vec![0; READ_BYTES],
            flushed: None,
            is_closed: false,
            closers: Vec::new(),
            kept: Kept::default(),
            lost: Lost::default(),
            release_waiters: Vec::new(),
            pending: IdMap::default(),
            tickets: IdMap::default(),
            sessions: BTreeMap::new(),
            holds: IdMap::default(),
        }
    }

    async fn run(mut self) {
        let mut ends_at = None;
        let mut sleep = Box::pin(tokio::time::sleep(IDLE_MAX));
        let mut sleeps_until = Time::NEVER;
        let mut batching = Batching::new();
        loop {
            // Guards keep this driver running, and the application may keep them long after the close.
            if self.is_closed {
                self.core.disconnect_if_idle();
            }
            self.poll_core();
            if self.is_closed {
                self.poll_close();
            }
            self.release_waiters.retain(|waiter| waiter.calls.iter().any(|call| self.core.is_pending(*call)));
            if self.flushed.is_some() && self.is_flushed() {
                // The receiver may have timed out.
                let _ = self.flushed.take().map(|flushed| flushed.try_send(()));
            }
            // Keep a timer that fires too early: one spurious wake-up is cheaper than resetting it on every
            // reply.
            let now = self.host.now();
            let spare_deadline = self.spare.as_ref().map_or(Time::NEVER, |spare| spare.expires_at);
            let own_deadline = spare_deadline.min(self.next_token_reload()).min(self.lost.next_warning());
            let deadline = self.core.deadline().unwrap_or(Time::NEVER).min(own_deadline);
            if deadline < sleeps_until || sleeps_until <= now {
                let length =
                    self.host.until(deadline).min(if deadline == Time::NEVER { IDLE_MAX } else { SLEEP_MAX });
                sleeps_until = now.plus_ns(u64::try_from(length.as_nanos()).unwrap_or(u64::MAX));
                sleep.as_mut().reset(tokio::time::Instant::now() + length);
            }
            tokio::select! {
                command = self.inbox.recv(), if ends_at.is_none() && !batching.is_paused() => match command {
                    Some(command) => {
                        batching.on_batch();
                        self.on_command(command);
                        for _ in 1..COMMANDS_MAX {
                            let Ok(command) = self.inbox.try_recv() else { break };
                            self.on_command(command);
                        }
                    }
                    None => ends_at = Some(tokio::time::Instant::now() + LINGER),
                },
                () = batching.pause_ended(), if batching.is_paused() => batching.resume(),
                (connection, event) = self.sockets.next(&mut self.buffer) => {
                    batching.resume();
                    on_socket_event(&mut self.core, connection, event, &self.buffer, self.host.now());
                }
                () = sleep.as_mut() => {
                    sleeps_until = Time(0);
                    self.on_timer().await;
                }
            }
            let has_holds = self.core.has_sessions() || self.core.has_lease_calls();
            if ends_at.is_some_and(|at| !has_holds || tokio::time::Instant::now() >= at) {
                return self.poll_core();
            }
        }
    }

    async fn on_timer(&mut self) {
        let handle =
            |id, event, bytes: &[u8]| on_socket_event(&mut self.core, id, event, bytes, self.host.now());
        self.sockets.catch_up(&mut self.buffer, handle).await;
        let now = self.host.now();
        self.spare.take_if(|spare| spare.expires_at <= now);
        if self.next_token_reload() <= now {
            self.token_reloaded_at = now;
            self.credentials.reload_token();
        }
        self.lost.log_overdue(now);
        self.core.on_tick(now);
        self.host.prefetch(&self.book);
    }

    /// A connection keeps the token that it started with. The core must already know the new one when the
    /// old one is denied, or it reports the denial instead of reconnecting.
    fn next_token_reload(&self) -> Time {
        let has_file = self.credentials.token.as_ref().is_some_and(|token| token.file.is_some());
        if has_file && !self.sockets.is_empty() {
            self.token_reloaded_at.plus_ms(TOKEN_RELOAD_MS)
        } else {
            Time::NEVER
        }
    }

    fn take_connection(&mut self, now: Time) -> Option<Spare> {
        let token = self.credentials.token.as_ref().map(TokenSource::current);
        let connection = self.core.idle_connection()?;
        let endpoint = self.core.member_endpoint()?.to_owned();
        self.core.on_disconnected(connection, "handed over", now);
        let stream = self.sockets.take(connection)?;
        Some(Spare { endpoint, stream, token, expires_at: now.plus_ms(SPARE_MS) })
    }

    fn connect(&mut self, endpoint: String) -> Connecting {
        let token = self.credentials.token.as_ref().map(TokenSource::current);
        match self.spare.take_if(|spare| spare.endpoint == endpoint && spare.token == token) {
            Some(spare) => Box::pin(std::future::ready(Ok(spare.stream))),
            None => self.host.connect(endpoint, &self.credentials),
        }
    }

    /// Whether no release remains to be written.
    fn is_flushed(&self) -> bool {
        !self.core.has_lease_calls()
            && (!self.core.has_sessions() || (self.core.is_connected() && self.sockets.is_flushed()))
    }

    fn on_command(&mut self, command: Command) {
        let now = self.host.now();
        match command {
            Command::Open { reply, .. } if self.is_closed => {
                let _ = reply.send(Err(Error::Closed { operation: "opening a session".to_owned() }));
            }
            Command::Open { ttl_ms, nonce, reply } => {
                let (key, call) = self.core.open_session(ttl_ms, nonce, now);
                let state = Arc::new(SessionState::new(key, self.cell));
                self.sessions.insert(key, Arc::clone(&state));
                self.pending.insert(call, PendingCall::Open { state, reply });
            }
            Command::Acquire { state, reply, .. } if self.is_closed => {
                let _ = reply.send(Err(Error::Closed { operation: Operation::Acquire(state).to_string() }));
            }
            Command::Acquire { session, options, ticket, state, reply } => {
                let wait_ms = options.wait_ms;
                let call = self.core.acquire(session.state.key(), options, now);
                self.tickets.insert(ticket, call);
                let acquire = PendingAcquire { session, state, wait_ms };
                self.pending.insert(call, PendingCall::Acquire { acquire, ticket, reply });
            }
            Command::Lease { call, ticket, is_queued, reply } => {
                let call = self.core.lease(*call, now);
                self.tickets.insert(ticket, call);
                self.pending.insert(call, PendingCall::Lease { ticket, is_queued, reply });
            }
            Command::Cancel { ticket, undo } => {
                if let Some(call) = self.tickets.remove(&ticket) {
                    self.pending.remove(&call);
                    self.core.cancel(call, now);
                } else if let Some(undo) = undo {
                    self.core.lease(*undo, now);
                }
            }
            // A guard gives up its hold as soon as it is invalid, but the block is still running.
            Command::Expire { call } if self.is_kept(call) => {}
            Command::Release { call, reply, .. } if self.is_kept(call) => confirm_release(reply),
            Command::Release { call, reply, operation } => {
                let release = self.release(call, now);
                self.register_reply(release, reply, operation);
            }
            Command::EndBlock { session, call, reply } => self.end_block(session, call, reply),
            Command::AwaitReleases { reply } => {
                self.release_waiters
                    .push(ReleaseWaiter { calls: self.core.pending_releases(), _reply: reply });
            }
            Command::SetValue { call, value, reply, operation } => {
                let call = self.core.set_value(call, value, now);
                self.register_reply(call, Some(reply), operation);
            }
            Command::Close { session, reply } => self.close(session, reply),
            Command::ReportLoss { session } => self.core.report_loss(session, now),
            Command::Watch(id, command) => self.watches.on_command(id, command, &mut self.core, now),
            Command::LastError { reply } => drop(reply.send(Ok(self.core.last_error()))),
            #[cfg(feature = "admin")]
            Command::HasFound { obstacle, reply } => drop(reply.send(Ok(self.core.has_found(obstacle)))),
            Command::AwaitDisconnect { reply } => self.disconnected = Some(reply),
            Command::TakeConnection { reply } => drop(reply.send(Ok(self.take_connection(now)))),
            Command::UseConnection(spare) => self.spare = Some(spare),
            Command::CloseAll { mode, reply } => drop(reply.send(Ok(self.close_all(mode)))),
            Command::Query { query, reply, operation } => {
                let call = self.core.query(query, now);
                self.register_reply(call, Some(reply), operation);
            }
            Command::GetSession { session, reply, operation } => {
                let call = self.core.get_session(session, now);
                self.register_reply(call, Some(reply), operation);
            }
            Command::Expire { call } => self.expire(call, now),
            Command::Shutdown { flushed } => self.flushed = Some(flushed),
        }
    }

    /// Whether only the end of a block may release this hold.
    fn is_kept(&self, call: CallId) -> bool {
        self.kept.contains(call) || self.lost.contains(call)
    }

    fn release(&mut self, call: CallId, now: Time) -> CallId {
        if self.holds.remove(&call).is_some_and(|hold| hold.keeps_lock_delay()) {
            self.core.abandon(call, now);
        }
        self.core.release(call, now)
    }

    fn close(&mut self, session: SessionKey, reply: Option<ReplySender<Outcome>>) {
        // Invalidate the guards before the cell can grant their locks to other clients.
        if let Some(state) = self.sessions.get(&session) {
            state.publish_lease(None, None);
        }
        self.kept.forget(session);
        let call = if self.is_closed {
            self.core.close_session(session, self.host.now())
        } else {
            self.core.close_session_and_report_loss(session, self.host.now())
        };
        self.register_reply(call, reply, "closing the session");
    }

    fn register_reply(
        &mut self,
        call: CallId,
        reply: Option<ReplySender<Outcome>>,
        operation: impl Into<Operation>,
    ) {
        if let Some(reply) = reply {
            self.pending.insert(call, PendingCall::Simple { reply, operation: operation.into() });
        }
    }

    /// Executes the core's actions and delivers its events.
    fn poll_core(&mut self) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    log!(DEBUG, endpoint = display(endpoint.clone()); "connecting");
                    let connecting = self.connect(endpoint);
                    self.sockets.connect(connection, connecting);
                }
                Action::Send { connection, bytes } => self.sockets.send(connection, &bytes),
                Action::Disconnect { connection } => {
                    log!(
                        DEBUG, connection = connection.0, last_error = self.core.last_error();
                        "disconnecting from member"
                    );
                    foreign::report(&self.book);
                    self.sockets.disconnect(connection);
                    self.disconnected = None;
                }
            }
        }
        if let Some(last_error) = self.core.poll_retry() {
            log!(WARN, last_error = last_error; "cannot reach the cluster; retrying");
        }
        self.report_retries();
        if self.core.poll_denial() {
            self.credentials.reload_token();
        }
        while let Some(event) = self.core.poll_watch_event() {
            self.watches.deliver(event, self.host.now());
        }
        let mut is_published = false;
        while let Some(event) = self.core.poll_event() {
            // Only these events change deadlines, so the cost of a grant is independent of the session count.
            if !is_published && matches!(event, Event::Confirmed { .. } | Event::SessionChanged { .. }) {
                is_published = true;
                for (key, state) in &self.sessions {
                    state.publish_lease(self.core.session_safe_until(*key), self.core.session_id(*key));
                }
            }
            self.deliver(event);
        }
    }

    fn report_retries(&mut self) {
        let Some(reporter) = &self.reporter else { return };
        let report = |operation: &str, last_error: String| {
            let error = Error::Unavailable { operation: operation.to_owned(), last_error };
            reporter.report(|it| it.on_retry(operation, &error));
        };
        let counts = self.core.take_retry_counts();
        for _ in 0..counts.connects {
            report("connect", self.core.last_error());
        }
        for _ in 0..counts.requests {
            report("request", "the leader asked for a retry".to_owned());
        }
    }

    fn deliver(&mut self, event: Event) {
        match event {
            Event::Queued { call, position } => {
                log!(DEBUG, call = call.0, position = position; "acquire queued");
                let is_queued = match self.pending.get(&call) {
                    Some(PendingCall::Acquire { acquire, .. }) => &acquire.state.is_queued,
                    Some(PendingCall::Lease { is_queued: Some(is_queued), .. }) => is_queued,
                    _ => return,
                };
                is_queued.store(true, Ordering::Relaxed);
            }
            Event::SessionChanged { session, condition } => {
                if let Some(state) = self.sessions.get(&session) {
                    self.log_condition(state, condition);
                    state.set_condition(condition);
                }
                if matches!(condition, Condition::Ended(_)) {
                    self.sessions.remove(&session);
                }
            }
            Event::Confirmed { .. } => {}
            Event::ReleaseRequested { acquire, .. } => {
                if let Some(hold) = self.holds.get(&acquire) {
                    hold.request_release();
                }
            }
            Event::HoldLost { acquire, reason, .. } => self.on_hold_lost(acquire, reason),
            Event::Finished { call, outcome } => self.finish(call, outcome),
        }
    }

    fn log_condition(&self, state: &SessionState, condition: Condition) {
        let cell = display(self.cell);
        match (state.condition(), condition) {
            (_, Condition::Jeopardy) => {
                log!(
                    WARN, cell = cell, last_error = self.core.last_error();
                    "keep-alives are overdue; do not rely on any lock until the cluster responds"
                );
            }
            (Condition::Jeopardy, Condition::Safe) => {
                log!(INFO, cell = cell; "session recovered")
            }
            (_, Condition::Ended(loss)) if loss != LossReason::Ended(EndReason::Closed) => {
                log!(WARN, cell = cell, loss = display(loss); "session ended");
            }
            (_, _) => log!(DEBUG, cell = cell, condition = debug(condition); "session condition changed"),
        }
    }

    fn finish(&mut self, call: CallId, outcome: Outcome) {
        // If the receiver was dropped, the undelivered session or hold is dropped too, which closes or
        // releases it.
        match self.pending.remove(&call) {
            None => {}
            Some(PendingCall::Simple { reply, operation }) => {
                let _ = reply.send(match outcome {
                    Outcome::Failed(failure) => Err(Error::from_failure(&operation.to_string(), failure)),
                    outcome => Ok(outcome),
                });
            }
            Some(PendingCall::Lease { ticket, reply, .. }) => {
                self.tickets.remove(&ticket);
                let _ = reply.send(Ok(outcome));
            }
            Some(PendingCall::Open { state, reply }) => {
                let key = state.key();
                let operation = "opening a session";
                let opened = match (outcome, self.inner.upgrade()) {
                    (Outcome::Opened { ttl_ms }, Some(inner)) => {
                        state.set_ttl(ttl_ms);
                        Ok(OpenSession::new(state, Handle(inner)))
                    }
                    (Outcome::Failed(failure), _) => Err(Error::from_failure(operation, failure)),
                    (_, _) => Err(Error::Stopped { operation: operation.to_owned() }),
                };
                if opened.is_err() {
                    self.sessions.remove(&key);
                    // A watch may keep the driver running, which would keep the session alive.
                    self.close(key, None);
                }
                let _ = reply.send(opened);
            }
            Some(PendingCall::Acquire { acquire, ticket, reply }) => {
                self.tickets.remove(&ticket);
                let _ = reply.send(self.acquired(call, acquire, outcome));
            }
        }
    }

    fn acquired(
        &mut self,
        call: CallId,
        acquire: PendingAcquire,
        outcome: Outcome,
    ) -> Result<Granted, Error> {
        let PendingAcquire { session, state, wait_ms } = acquire;
        if let Outcome::Granted(grant) = outcome {
            let ends_at = match grant.hold_left_ms {
                0 => Time::NEVER,
                _ => self.core.max_hold_deadline(call).unwrap_or_default(),
            };
            let notifier =
                LossNotifier { state: Arc::clone(&state), session: session.state.key(), fence: grant.fence };
            self.holds.insert(call, notifier);
            session.holds.fetch_add(1, Ordering::Relaxed);
            return Ok(Granted { session, call, state, grant, ends_at, is_released: false.into() });
        }
        let name = state.name.clone();
        match outcome {
            Outcome::TimedOut { grace_left_ms } if wait_ms == 0 => {
                Err(Error::Busy { name, grace_left_ms, state: None })
            }
            Outcome::TimedOut { grace_left_ms } => Err(Error::TimedOut {
                name,
                waited: Duration::from_millis(u64::from(wait_ms)),
                grace_left_ms,
                state: None,
            }),
            Outcome::Lost { token, reason } => Err(Error::Lost { name, token, reason }),
            Outcome::Failed(failure) => Err(Error::from_acquire(&name, failure)),
            _ => {
                let last_error = "unexpected reply".to_owned();
                Err(Error::from_acquire(&name, Failure::OutcomeUnknown { last_error }))
            }
        }
    }
}

/// Tells the caller of a release that it has nothing to wait for.
fn confirm_release(reply: Option<ReplySender<Outcome>>) {
    if let Some(reply) = reply {
        let _ = reply.send(Ok(Outcome::Released));
    }
}

fn on_socket_event(
    core: &mut ClientCore,
    connection: ConnectionId,
    event: SocketEvent,
    buffer: &[u8],
    now: Time,
) {
    match event {
        SocketEvent::Connected { .. } => core.on_connected(connection, now),
        SocketEvent::Received(count) => core.on_bytes(connection, &buffer[..count], now),
        SocketEvent::TlsFailed { reason, is_local } => {
            let status = if is_local { Status::Unauthenticated } else { Status::Denied };
            core.on_tls_failed(connection, status, &reason, now);
        }
        SocketEvent::Closed(reason) => core.on_disconnected(connection, &reason, now),
    }
}
