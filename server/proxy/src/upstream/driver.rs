//! The task that drives a [`Relay`], and the futures that wait for it.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use futures_util::Stream;
use lockstep_client::Credentials;
use lockstep_client::internal::{Host, SocketEvent, Sockets, foreign};
use lockstep_client_core::{Action, CallId, ConnectionId, IdMap, Time};
use lockstep_relay::{Caller, Delivery, Error, Operation, Relay, Response, Stats, WatchUpdate};
use tokio::sync::{mpsc, oneshot};

const READ_BYTES: usize = 64 * 1024;
/// Maximum number of commands that share one flush.
const COMMANDS_MAX: usize = 1_024;
/// How long a leader may be unreachable before the first warning, and between later ones.
const WARNING_MS: (u64, u64) = (3_000, 30_000);

#[allow(clippy::large_enum_variant, reason = "most commands are submissions")]
pub(super) enum Command {
    Submit { id: CallId, caller: Caller, operation: Operation, delivery: Delivery, sink: Sink },
    Abandon(CallId),
    Consumed(CallId, usize),
    Ping,
    ShutDown,
}

/// Where a call's results go.
pub(super) enum Sink {
    Once(oneshot::Sender<Result<Response, Error>>),
    Stream(Publisher),
}

/// Abandons its call when dropped.
#[derive(Debug)]
pub(super) struct Ticket {
    pub(super) id: CallId,
    pub(super) commands: mpsc::UnboundedSender<Command>,
    pub(super) is_finished: bool,
}

impl Ticket {
    fn finish(mut self) {
        self.is_finished = true;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.is_finished {
            let _ = self.commands.send(Command::Abandon(self.id));
        }
    }
}

/// The result of a call. Dropping it stops the retries, but does not undo the call.
#[derive(Debug)]
#[must_use = "dropping this abandons the call"]
pub struct Pending<T> {
    pub(super) ticket: Option<Ticket>,
    pub(super) receiver: oneshot::Receiver<Result<Response, Error>>,
    pub(super) extract: fn(Response) -> Option<T>,
}

impl<T> Pending<T> {
    pub(super) fn failed(error: Error) -> Pending<T> {
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(Err(error));
        Pending { ticket: None, receiver, extract: |_| None }
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T, Error>> {
        let result = ready!(Pin::new(&mut self.receiver).poll(cx)).unwrap_or_else(|_| Err(Error::stopping()));
        if let Some(ticket) = self.ticket.take() {
            ticket.finish();
        }
        Poll::Ready(result.map(|response| (self.extract)(response).expect("the response matches its call")))
    }
}

/// The unread batches of a watch. Unlike a channel, the driver can free them while the reader is stalled.
#[derive(Debug, Default)]
pub(super) struct WatchQueue {
    updates: VecDeque<WatchUpdate>,
    end: Option<Error>,
    reader: Option<Waker>,
}

pub(super) struct Publisher(pub(super) Arc<Mutex<WatchQueue>>);

impl Publisher {
    fn publish(&self, result: Result<WatchUpdate, Error>) {
        let mut queue = lock(&self.0);
        match result {
            Ok(update) => queue.updates.push_back(update),
            // The reader resumes from the last batch that it took.
            Err(error) => {
                queue.updates = VecDeque::new();
                queue.end = queue.end.take().or(Some(error));
            }
        }
        queue.reader.take().into_iter().for_each(Waker::wake);
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.publish(Err(Error::stopping()));
    }
}

/// The batches of a watch. It ends after an error. A slow reader pauses only its own watch.
#[derive(Debug)]
#[must_use = "dropping this ends the watch"]
pub struct WatchStream {
    pub(super) ticket: Option<Ticket>,
    pub(super) queue: Arc<Mutex<WatchQueue>>,
}

impl WatchStream {
    /// Waits for the next item. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<WatchUpdate, Error>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchUpdate, Error>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let WatchStream { ticket, queue } = self.get_mut();
        let Some(Ticket { id, commands, .. }) = ticket else { return Poll::Ready(None) };
        let mut queue = lock(queue);
        if let Some(update) = queue.updates.pop_front() {
            let _ = commands.send(Command::Consumed(*id, update.batch.size_bytes()));
            return Poll::Ready(Some(Ok(update)));
        }
        if let Some(error) = queue.end.take() {
            *ticket = None;
            return Poll::Ready(Some(Err(error)));
        }
        queue.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) struct Driver {
    host: Arc<dyn Host>,
    credentials: Credentials,
    core: Relay,
    stats: Arc<Mutex<Stats>>,
    sockets: Sockets,
    sinks: IdMap<CallId, Sink>,
    /// Set while a leader is not connected.
    warn_at: Option<Time>,
}

impl Driver {
    pub(super) fn new(
        host: Arc<dyn Host>,
        credentials: Credentials,
        core: Relay,
        stats: Arc<Mutex<Stats>>,
    ) -> Driver {
        Driver {
            host,
            credentials,
            core,
            stats,
            sockets: Sockets::default(),
            sinks: IdMap::default(),
            warn_at: None,
        }
    }

    pub(super) async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Command>) {
        let mut buffer = vec![0; READ_BYTES];
        let mut commands = Vec::new();
        let mut sleep = pin!(tokio::time::sleep(Default::default()));
        let mut sleeps_until = Time::NEVER;
        loop {
            self.flush();
            // Keep a timer that fires too early: one spurious wake-up is cheaper than resetting it for every
            // call.
            if let Some(deadline) = self.core.deadline().filter(|deadline| *deadline < sleeps_until) {
                sleeps_until = deadline;
                sleep.as_mut().reset(tokio::time::Instant::now() + self.host.until(deadline));
            }
            tokio::select! {
                count = inbox.recv_many(&mut commands, COMMANDS_MAX) => {
                    if count == 0 {
                        return;
                    }
                    let now = self.host.now();
                    commands.drain(..).for_each(|command| self.on_command(command, now));
                }
                (connection, event) = self.sockets.next(&mut buffer) => {
                    on_socket_event(&mut self.core, connection, event, &buffer, self.host.now());
                }
                () = sleep.as_mut(), if sleeps_until < Time::NEVER => sleeps_until = Time(0),
            }
            if sleeps_until <= self.host.now() {
                sleeps_until = Time::NEVER;
                let handle = |id, event, bytes: &[u8]| {
                    on_socket_event(&mut self.core, id, event, bytes, self.host.now())
                };
                self.sockets.catch_up(&mut buffer, handle).await;
                self.host.prefetch(self.core.address_book());
            }
        }
    }

    fn on_command(&mut self, command: Command, now: Time) {
        match command {
            Command::Submit { id, caller, operation, delivery, sink } => {
                self.sinks.insert(id, sink);
                self.core.submit(id, caller, operation, delivery, now);
            }
            Command::Abandon(id) => {
                self.sinks.remove(&id);
                self.core.abandon(id);
            }
            Command::Consumed(id, bytes) => self.core.on_consumed(id, bytes),
            Command::Ping => self.core.ping(now),
            Command::ShutDown => self.core.shut_down(),
        }
    }

    /// Executes the core's actions and delivers its results.
    fn flush(&mut self) {
        let now = self.host.now();
        self.core.flush(now);
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    self.sockets.connect(connection, self.host.connect(endpoint, &self.credentials));
                }
                Action::Send { connection, bytes } => self.sockets.send(connection, &bytes),
                Action::Disconnect { connection } => {
                    foreign::report(self.core.address_book());
                    self.sockets.disconnect(connection);
                }
            }
        }
        self.report(now);
        while let Some((id, result)) = self.core.poll_result() {
            match (self.sinks.remove(&id), result) {
                (Some(Sink::Once(sender)), result) => drop(sender.send(result)),
                (Some(Sink::Stream(publisher)), Ok(Response::Watched(update))) => {
                    publisher.publish(Ok(update));
                    self.sinks.insert(id, Sink::Stream(publisher));
                }
                (Some(Sink::Stream(publisher)), Err(error)) => publisher.publish(Err(error)),
                _ => {}
            }
        }
    }

    fn report(&mut self, now: Time) {
        let stats = self.core.stats();
        *lock(&self.stats) = stats;
        if stats.is_ready && stats.cells_connected == stats.cells {
            self.warn_at = None;
        } else if *self.warn_at.get_or_insert(now.plus_ms(WARNING_MS.0)) <= now {
            self.warn_at = Some(now.plus_ms(WARNING_MS.1));
            tracing::warn!(error = self.core.last_error(), "the proxy cannot reach a cell's leader");
        }
    }
}

fn on_socket_event(core: &mut Relay, connection: ConnectionId, event: SocketEvent, buffer: &[u8], now: Time) {
    match event {
        SocketEvent::Connected { is_exposed } => {
            if is_exposed {
                core.on_exposed(connection);
            }
            core.on_connected(connection);
        }
        SocketEvent::Received(count) => core.on_bytes(connection, &buffer[..count], now),
        SocketEvent::TlsFailed { reason, .. } | SocketEvent::Closed(reason) => {
            core.on_disconnected(connection, &reason, now);
        }
    }
}
