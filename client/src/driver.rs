//! The task that drives one cell's core: it carries bytes, time and commands in, and outcomes out.
//!
//! Invariant: what a session may believe is stored where guards look before anything that rests on it is delivered; when the last
//! handle is gone, what gives its locks back has left this process. Deliberately absent: decisions; those are the core's.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use lockstep_wire::Nonce;
use lockstep_wire::reply::EndReason;
use tokio::sync::{mpsc, oneshot, watch};

use crate::core::{
    AcquireOptions, Action, CallId, ClientConfig, ClientCore, Condition, ConnectionId, Event, Failure, Loss,
    Outcome, Question, SessionKey, Time,
};
use crate::error::Error;
use crate::hold::Hold;
use crate::host::Host;
use crate::session::{Session, SessionState};
use crate::socket::{News, Socket};

/// The longest sleep: timers stand still while the machine is suspended, the deadlines do not.
const SLEEP_MAX: Duration = Duration::from_millis(500);
/// The longest sleep of a driver that has nothing to do.
const IDLE_MAX: Duration = Duration::from_secs(3_600);
/// One read, in bytes.
const READ_BYTES: usize = 64 * 1024;
/// Commands that are taken together, so that their requests leave together.
const COMMANDS_MAX: usize = 256;
/// How long the last handle waits for the kernel to take what gives its locks back.
const GOODBYE_MAX: Duration = Duration::from_millis(100);
/// How long a driver that nobody needs any more goes on with its last releases.
const LINGER: Duration = Duration::from_secs(2);

/// How an answer gets back.
pub(crate) type Answer<T> = oneshot::Sender<Result<T, Error>>;

/// What the front end asks for. The channel has no bound of its own: each command stands for a future or a guard of the
/// user's, and the core refuses more than it can keep.
pub(crate) enum Command {
    Open {
        ttl_ms: u32,
        nonce: Nonce,
        answer: Answer<Session>,
    },
    Acquire {
        session: Session,
        options: AcquireOptions,
        ticket: u64,
        /// Set when the cell says that the acquire stands in line.
        is_queued: Arc<AtomicBool>,
        answer: Answer<Hold>,
    },
    /// The future of the acquire with this ticket was dropped.
    Withdraw {
        ticket: u64,
    },
    Release {
        call: CallId,
        answer: Option<Answer<Outcome>>,
        what: String,
    },
    /// The hold of this acquire is to show something else.
    Show {
        call: CallId,
        data: Vec<u8>,
        answer: Answer<Outcome>,
        what: String,
    },
    Close {
        session: SessionKey,
        answer: Option<Answer<Outcome>>,
    },
    Ask {
        question: Question,
        answer: Answer<Outcome>,
        what: String,
    },
    /// What does this session of the client's hold and wait for?
    Look {
        session: SessionKey,
        answer: Answer<Outcome>,
        what: String,
    },
    /// Closes every session, and opens no more. Answers with the outcomes to wait for.
    CloseAll {
        answer: Answer<Vec<oneshot::Receiver<Result<Outcome, Error>>>>,
    },
    /// Says when the earlier commands have been sent, as far as there is a connection.
    Flush {
        done: SyncSender<()>,
    },
    /// No command will come after this one; says when all that was asked for has left this process.
    Goodbye {
        gone: SyncSender<()>,
    },
}

/// How commands get to a driver.
#[derive(Clone, Debug)]
pub(crate) struct Handle(Arc<Line>);

/// The last handle ends the line.
#[derive(Debug)]
pub(crate) struct Line {
    host: Arc<dyn Host>,
    commands: mpsc::UnboundedSender<Command>,
    /// The process that connected; a fork of it has no session.
    pid: u32,
    /// How many cells the cluster has; 0 where that does not matter.
    cells: u16,
    roster: Roster,
}

impl Drop for Line {
    /// A program may end as soon as its last lock is dropped, and its threads with it: what gives the lock back must be gone by then.
    fn drop(&mut self) {
        let (gone, is_gone) = sync_channel(1);
        if self.host.runs_elsewhere() && self.commands.send(Command::Goodbye { gone }).is_ok() {
            let _ = is_gone.recv_timeout(GOODBYE_MAX);
        }
    }
}

impl Handle {
    pub(crate) fn new(
        host: Arc<dyn Host>,
        commands: mpsc::UnboundedSender<Command>,
        pid: u32,
        cells: u16,
        roster: Roster,
    ) -> Handle {
        Handle(Arc::new(Line { host, commands, pid, cells, roster }))
    }

    /// Where the members serve; empty until a member has answered.
    pub(crate) fn members(&self) -> Vec<String> {
        self.0.roster.borrow().clone()
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.0.host
    }

    /// How many cells the cluster has; 0 where that does not matter.
    pub(crate) fn cells(&self) -> u16 {
        self.0.cells
    }

    pub(crate) fn is_forked(&self) -> bool {
        std::process::id() != self.0.pid
    }

    /// Sends a command and waits for its answer.
    pub(crate) async fn ask<T>(
        &self,
        what: &str,
        command: impl FnOnce(Answer<T>) -> Command,
    ) -> Result<T, Error> {
        let reply = self.send(what, command)?;
        reply.await.map_err(|_| Error::Stopped { what: what.to_owned() })?
    }

    /// Asks the cell something, and waits for the answer.
    pub(crate) async fn question(&self, question: Question, what: &str) -> Result<Outcome, Error> {
        self.ask(what, |answer| Command::Ask { question, answer, what: what.to_owned() }).await
    }

    /// Sends a command at once; its answer may be waited for later. It never comes if the driver is gone.
    pub(crate) fn send<T>(
        &self,
        what: &str,
        command: impl FnOnce(Answer<T>) -> Command,
    ) -> Result<oneshot::Receiver<Result<T, Error>>, Error> {
        if self.is_forked() {
            return Err(Error::Forked { what: what.to_owned() });
        }
        let (answer, reply) = oneshot::channel();
        let sent = self.0.commands.send(command(answer));
        sent.map_err(|_| Error::Stopped { what: what.to_owned() })?;
        Ok(reply)
    }

    /// A program ends with its main thread, whatever handles other threads still have. So that thread waits until what it has
    /// told has left the process.
    pub(crate) fn flush_on_main_thread(&self) {
        if std::thread::current().name() == Some("main") && self.host().runs_elsewhere() {
            let (done, is_done) = sync_channel(1);
            self.tell(Command::Flush { done });
            let _ = is_done.recv_timeout(GOODBYE_MAX);
        }
    }

    /// Sends a command that nobody waits for.
    pub(crate) fn tell(&self, command: Command) {
        if !self.is_forked() {
            // A driver that is gone has no sessions left to do it in.
            let _ = self.0.commands.send(command);
        }
    }
}

/// Where the members serve, as any of a client's cells was told last.
pub(crate) type Roster = watch::Sender<Vec<String>>;

/// Drives a core for each configuration until its handles are gone.
pub(crate) fn start(host: &Arc<dyn Host>, configs: Vec<ClientConfig>, cells: u16) -> Vec<Handle> {
    let roster = watch::Sender::new(Vec::new());
    let begin = |config| {
        let (commands, inbox) = mpsc::unbounded_channel();
        let handle = Handle::new(Arc::clone(host), commands, std::process::id(), cells, roster.clone());
        let driver = Driver::new(config, inbox, &handle.0);
        host.runtime().spawn(driver.run());
        handle
    };
    configs.into_iter().map(begin).collect()
}

/// Whoever waits for a call.
enum Waiting {
    Open {
        state: Arc<SessionState>,
        answer: Answer<Session>,
    },
    Acquire {
        session: Session,
        name: String,
        wait_ms: u32,
        ticket: u64,
        is_queued: Arc<AtomicBool>,
        answer: Answer<Hold>,
    },
    Plain {
        answer: Answer<Outcome>,
        what: String,
    },
}

struct Driver {
    host: Arc<dyn Host>,
    core: ClientCore,
    cell: lockstep_wire::CellId,
    /// Shared, so that a cell that is used for the first time after years finds the members as well.
    roster: Roster,
    news_of_members: watch::Receiver<Vec<String>>,
    inbox: mpsc::UnboundedReceiver<Command>,
    /// Weak, so that the line ends when the last handle, session and hold are gone.
    line: Weak<Line>,
    socket: Socket,
    buffer: Vec<u8>,
    /// Who waits for the end of the line.
    gone: Option<SyncSender<()>>,
    is_closed: bool,
    waiting: BTreeMap<CallId, Waiting>,
    tickets: BTreeMap<u64, CallId>,
    sessions: BTreeMap<SessionKey, Arc<SessionState>>,
    holds: BTreeMap<CallId, watch::Sender<Option<Loss>>>,
}

impl Driver {
    fn new(config: ClientConfig, inbox: mpsc::UnboundedReceiver<Command>, line: &Arc<Line>) -> Driver {
        Driver {
            cell: config.cell,
            host: Arc::clone(&line.host),
            core: ClientCore::new(config, line.host.now()),
            news_of_members: line.roster.subscribe(),
            roster: line.roster.clone(),
            inbox,
            line: Arc::downgrade(line),
            socket: Socket::new(),
            buffer: vec![0; READ_BYTES],
            gone: None,
            is_closed: false,
            waiting: BTreeMap::new(),
            tickets: BTreeMap::new(),
            sessions: BTreeMap::new(),
            holds: BTreeMap::new(),
        }
    }

    async fn run(mut self) {
        let mut ends_at = None;
        let mut sleep = Box::pin(tokio::time::sleep(IDLE_MAX));
        let mut sleeps_until = Time::NEVER;
        loop {
            self.settle();
            if self.gone.is_some() && self.has_said_all() {
                // Who does not wait any more has gone itself.
                let _ = self.gone.take().map(|gone| gone.try_send(()));
            }
            // A sleep that would end early is left as it is: waking once for nothing costs less than moving it with every answer.
            let (now, deadline) = (self.host.now(), self.core.deadline().unwrap_or(Time::NEVER));
            if deadline < sleeps_until || sleeps_until <= now {
                let length =
                    self.host.until(deadline).min(if deadline == Time::NEVER { IDLE_MAX } else { SLEEP_MAX });
                sleeps_until = now.plus_ns(u64::try_from(length.as_nanos()).unwrap_or(u64::MAX));
                sleep.as_mut().reset(tokio::time::Instant::now() + length);
            }
            tokio::select! {
                command = self.inbox.recv(), if ends_at.is_none() => match command {
                    Some(command) => {
                        self.on_command(command);
                        for _ in 1..COMMANDS_MAX {
                            let Ok(command) = self.inbox.try_recv() else { break };
                            self.on_command(command);
                        }
                    }
                    None => ends_at = Some(tokio::time::Instant::now() + LINGER),
                },
                (connection, news) = self.socket.next(&mut self.buffer) => self.on_news(connection, news),
                Ok(()) = self.news_of_members.changed() => self.learn_members(),
                () = sleep.as_mut() => {
                    sleeps_until = Time(0);
                    self.core.on_tick(self.host.now());
                }
            }
            if ends_at.is_some_and(|at| self.core.is_idle() || tokio::time::Instant::now() >= at) {
                return self.settle();
            }
        }
    }

    /// Whether nothing is left here that would give a lock back.
    fn has_said_all(&self) -> bool {
        !self.core.has_sessions() || (self.core.is_connected() && self.socket.has_sent())
    }

    fn on_news(&mut self, connection: ConnectionId, news: News) {
        let now = self.host.now();
        match news {
            News::Connected => self.core.on_connected(connection, now),
            News::Bytes(count) => self.core.on_bytes(connection, &self.buffer[..count], now),
            News::Gone(trouble) => self.core.on_disconnected(connection, &trouble, now),
        }
    }

    fn learn_members(&mut self) {
        self.core.learn_members(self.news_of_members.borrow_and_update().iter().map(String::as_str));
    }

    fn on_command(&mut self, command: Command) {
        if self.news_of_members.has_changed().unwrap_or(false) {
            self.learn_members();
        }
        let now = self.host.now();
        match command {
            Command::Open { answer, .. } if self.is_closed => {
                let _ = answer.send(Err(Error::Closed { what: "opening a session".to_owned() }));
            }
            Command::Open { ttl_ms, nonce, answer } => {
                let (key, call) = self.core.open_session(ttl_ms, nonce, now);
                let state = Arc::new(SessionState::new(key, self.cell));
                self.sessions.insert(key, Arc::clone(&state));
                self.waiting.insert(call, Waiting::Open { state, answer });
            }
            Command::Acquire { session, options, ticket, is_queued, answer } => {
                let (name, wait_ms) = (options.name.clone(), options.wait_ms);
                let call = self.core.acquire(session.key(), options, now);
                self.tickets.insert(ticket, call);
                self.waiting
                    .insert(call, Waiting::Acquire { session, name, wait_ms, ticket, is_queued, answer });
            }
            Command::Withdraw { ticket } => {
                if let Some(call) = self.tickets.remove(&ticket) {
                    self.waiting.remove(&call);
                    self.core.cancel(call, now);
                }
            }
            Command::Release { call, answer, what } => {
                self.holds.remove(&call);
                let release = self.core.release(call, now);
                self.wait_plain(release, answer, what);
            }
            Command::Show { call, data, answer, what } => {
                let call = self.core.set_data(call, data, now);
                self.wait_plain(call, Some(answer), what);
            }
            Command::Close { session, answer } => self.close(session, answer),
            Command::CloseAll { answer } => {
                self.is_closed = true;
                let mut outcomes = Vec::new();
                for session in self.sessions.keys().copied().collect::<Vec<_>>() {
                    let (answer, outcome) = oneshot::channel();
                    self.close(session, Some(answer));
                    outcomes.push(outcome);
                }
                let _ = answer.send(Ok(outcomes));
            }
            Command::Ask { question, answer, what } => {
                let call = self.core.ask(question, now);
                self.wait_plain(call, Some(answer), what);
            }
            Command::Look { session, answer, what } => {
                let call = self.core.get_session(session, now);
                self.wait_plain(call, Some(answer), what);
            }
            Command::Flush { done } => {
                self.settle();
                let _ = done.try_send(());
            }
            Command::Goodbye { gone } => self.gone = Some(gone),
        }
    }

    fn close(&mut self, session: SessionKey, answer: Option<Answer<Outcome>>) {
        // Guards stop believing before the cell can give their locks to others.
        if let Some(state) = self.sessions.get(&session) {
            state.believe(None, None);
        }
        let call = self.core.close_session(session, self.host.now());
        self.wait_plain(call, answer, "closing the session".to_owned());
    }

    fn wait_plain(&mut self, call: CallId, answer: Option<Answer<Outcome>>, what: String) {
        if let Some(answer) = answer {
            self.waiting.insert(call, Waiting::Plain { answer, what });
        }
    }

    /// Carries out what the core wants and delivers what it says.
    fn settle(&mut self) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    tracing::debug!(%endpoint, "connecting");
                    self.socket.connect(connection, self.host.connect(endpoint));
                }
                Action::Send { connection, bytes } => self.socket.send(connection, &bytes),
                Action::Disconnect { connection } => {
                    tracing::debug!(trouble = self.core.trouble(), "leaving a member");
                    self.socket.disconnect(connection);
                }
            }
        }
        let mut is_stored = false;
        while let Some(event) = self.core.poll_event() {
            // Nothing else moves a deadline, so a grant costs the same however many sessions there are.
            if !is_stored && matches!(event, Event::Confirmed { .. } | Event::SessionChanged { .. }) {
                is_stored = true;
                for (key, state) in &self.sessions {
                    state.believe(self.core.session_safe_until(*key), self.core.session_id(*key));
                }
            }
            self.deliver(event);
        }
    }

    fn deliver(&mut self, event: Event) {
        match event {
            Event::Queued { call, position } => {
                tracing::debug!(call = call.0, position, "standing in line");
                if let Some(Waiting::Acquire { is_queued, .. }) = self.waiting.get(&call) {
                    is_queued.store(true, Ordering::Relaxed);
                }
            }
            Event::SessionChanged { session, condition } => {
                if let Some(state) = self.sessions.get(&session) {
                    self.tell(state, condition);
                    state.change(condition);
                }
                if matches!(condition, Condition::Ended(_)) {
                    self.sessions.remove(&session);
                }
            }
            Event::Confirmed { .. } => {}
            Event::MembersLearned { members } => {
                tracing::debug!(?members, "learned who the members are");
                self.roster.send_replace(members);
            }
            Event::HoldLost { acquire, reason, .. } => {
                if let Some(lost) = self.holds.remove(&acquire) {
                    lost.send_replace(Some(reason));
                }
            }
            Event::Finished { call, outcome } => self.finish(call, outcome),
        }
    }

    /// People find in their log when locks were at risk, and when they were lost.
    fn tell(&self, state: &SessionState, condition: Condition) {
        let (cell, trouble) = (self.cell, self.core.trouble());
        match (state.condition(), condition) {
            (_, Condition::Jeopardy) => {
                tracing::warn!(%cell, trouble, "the cell does not answer; locks may not be relied on until it does");
            }
            (Condition::Jeopardy, Condition::Safe) => {
                tracing::info!(%cell, "the cell answers again; locks are held")
            }
            (_, Condition::Ended(loss)) if loss != Loss::Ended(EndReason::Closed) => {
                tracing::warn!(%cell, %loss, "the session has ended, and its locks are lost");
            }
            (_, _) => tracing::debug!(%cell, ?condition, "a session has changed"),
        }
    }

    fn finish(&mut self, call: CallId, outcome: Outcome) {
        // A user that does not wait any more has dropped the receiver, and then nobody is told. What was made for it is
        // dropped, and gives itself back.
        match self.waiting.remove(&call) {
            None => {}
            Some(Waiting::Plain { answer, what }) => {
                let _ = answer.send(match outcome {
                    Outcome::Failed(failure) => Err(Error::from_failure(&what, failure)),
                    outcome => Ok(outcome),
                });
            }
            Some(Waiting::Open { state, answer }) => {
                let key = state.key();
                let what = "opening a session";
                let opened = match (outcome, self.line.upgrade()) {
                    (Outcome::Opened { ttl_ms }, Some(line)) => {
                        state.set_ttl(ttl_ms);
                        Ok(Session::new(state, Handle(line)))
                    }
                    (Outcome::Failed(failure), _) => Err(Error::from_failure(what, failure)),
                    (_, _) => Err(Error::Stopped { what: what.to_owned() }),
                };
                if opened.is_err() {
                    self.sessions.remove(&key);
                }
                let _ = answer.send(opened);
            }
            Some(Waiting::Acquire { session, name, wait_ms, ticket, answer, .. }) => {
                self.tickets.remove(&ticket);
                let _ = answer.send(self.acquired(call, session, name, wait_ms, outcome));
            }
        }
    }

    fn acquired(
        &mut self,
        call: CallId,
        session: Session,
        name: String,
        wait_ms: u32,
        outcome: Outcome,
    ) -> Result<Hold, Error> {
        match outcome {
            Outcome::Granted(grant) => {
                let (lost, watcher) = watch::channel(None);
                self.holds.insert(call, lost);
                Ok(Hold::new(session, call, name, grant, watcher))
            }
            Outcome::TimedOut if wait_ms == 0 => Err(Error::Held { name }),
            Outcome::TimedOut => {
                Err(Error::TimedOut { name, waited: Duration::from_millis(u64::from(wait_ms)) })
            }
            Outcome::Lost { token, reason } => Err(Error::Lost { name, token, reason }),
            Outcome::Failed(failure) => Err(Error::from_acquire(&name, failure)),
            _ => {
                let trouble = "the cell gave an answer of the wrong shape".to_owned();
                Err(Error::from_acquire(&name, Failure::OutcomeUnknown { trouble }))
            }
        }
    }
}
