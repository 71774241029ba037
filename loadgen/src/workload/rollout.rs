//! A rolling deploy of idle clients that hold locks.
//!
//! Each client is replaced once, on a fixed schedule. Its new process opens a session and queues for the
//! client's first lock. The old process then closes its session, which hands that lock over and frees any
//! others. A native connection stays open, as a proxy's would. Over HTTP, each process has its own.

use std::collections::{HashMap, VecDeque};

use lockstep_client_core::{CallId, Condition, Event, LossReason, Outcome, SessionKey, Time};
use lockstep_local::cleanup::is_interrupted;
use lockstep_wire::FencingToken;
use lockstep_wire::reply::EndReason;

use super::connection::{Connection, STARTING_MAX, SessionChange};
use super::{Sessions, Workload, exclusive};
use crate::measure::{ClientIndex, Lease, NameIndex, Operation};

/// Acquire timeout. Longer than the old session can survive if its close fails.
const WAIT_MS: u32 = 90_000;
/// A connection's clients are replaced in batches, this far apart. The connections take turns.
const BATCH_MS: u64 = 50;
/// Through a proxy, an old process exits this long after its successor has requested its lock.
const EXIT_DELAY_MS: u64 = 100;

/// The parameters of a rollout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rollout {
    /// Lock `n` belongs to client `n % clients`.
    pub(crate) locks: u32,
    /// Offset from the start of the measurement.
    pub(crate) after_ms: u64,
    pub(crate) duration_ms: u64,
}

/// One version of a client.
struct Process {
    session: SessionKey,
    holds: Vec<Hold>,
}

struct Hold {
    name: NameIndex,
    acquire: CallId,
    lease: Lease,
}

/// A client whose new process does not have all its locks yet.
struct Replacement {
    due: Time,
    /// `None` once it has exited or lost its session.
    old: Option<Process>,
}

/// The clients of one connection.
pub(super) struct RollingClients {
    connection: Connection,
    rollout: Rollout,
    /// The newest process of each client that has a session.
    processes: HashMap<u32, Process>,
    /// By client.
    replacements: HashMap<u32, Replacement>,
    /// The next client to replace.
    next: u32,
    /// The client of each pending acquire.
    acquires: HashMap<CallId, u32>,
    /// The send time of each pending close.
    closes: HashMap<CallId, Time>,
    /// When each client's old process exits, in order, if no event says that its successor is queued.
    exits: VecDeque<(Time, u32)>,
}

impl RollingClients {
    pub(super) fn new(mut connection: Connection, rollout: Rollout, now: Time) -> RollingClients {
        connection.stagger_opens(now);
        RollingClients {
            next: connection.clients.start,
            connection,
            rollout,
            processes: HashMap::new(),
            replacements: HashMap::new(),
            acquires: HashMap::new(),
            closes: HashMap::new(),
            exits: VecDeque::new(),
        }
    }

    fn locks_of(&self, client: u32) -> impl Iterator<Item = NameIndex> + use<> {
        (client..self.rollout.locks).step_by(self.connection.group.clients as usize).map(NameIndex)
    }

    /// Returns the scheduled time of the next replacement, unless it must wait. Waiting counts towards its
    /// latency.
    fn next_due(&self) -> Option<Time> {
        let Connection { clients, group, recorder, is_closing, .. } = &self.connection;
        let is_running = self.connection.client_of(self.processes.get(&self.next)?.session).is_some();
        if !is_running || *is_closing || self.replacements.len() >= STARTING_MAX {
            return None;
        }
        let even_ms = self.rollout.duration_ms * u64::from(self.next - clients.start) / clients.len() as u64;
        let batch_ms = even_ms - even_ms % BATCH_MS;
        // A process with its own connections has nobody to share a batch with.
        let round_ms = if clients.len() == 1 { self.rollout.duration_ms } else { BATCH_MS };
        let turn_ms = round_ms * u64::from(clients.start) / u64::from(group.clients);
        Some(recorder.monitor.started_at().plus_ms(self.rollout.after_ms + batch_ms + turn_ms))
    }

    fn replace_next(&mut self, due: Time, core: &impl Sessions, now: Time) {
        let old = self.processes.remove(&self.next).expect("only a running client is due");
        // The checker must know that these holds are still valid, to detect an early grant to the new
        // process.
        for Hold { name, acquire, lease } in &old.holds {
            let until = core.safe_until(*acquire).unwrap_or(now);
            self.connection.group.checker.on_renewed(*name, Lease { until, ..*lease });
        }
        self.connection.open_successor(old.session);
        self.replacements.insert(self.next, Replacement { due, old: Some(old) });
        self.next += 1;
    }

    /// Closes the session of a client's old process, if it has one.
    fn exit_old(&mut self, client: u32, core: &mut impl Sessions, now: Time) {
        let Some(old) = self.replacements.get_mut(&client).and_then(|it| it.old.take()) else { return };
        self.forget_holds(&old);
        self.connection.recorder.on_sessions_dropped(1);
        self.closes.insert(core.close_session(old.session, now), now);
    }

    fn exit_all_old(&mut self, core: &mut impl Sessions, now: Time) {
        for client in Vec::from_iter(self.replacements.keys().copied()) {
            self.exit_old(client, core, now);
        }
    }

    fn forget_holds(&self, process: &Process) {
        for Hold { name, lease, .. } in &process.holds {
            self.connection.group.checker.on_released(*name, lease.client, lease.token);
        }
    }

    /// Acquires the client's next lock, or marks the client as ready if it has them all.
    fn advance<C: Sessions>(&mut self, client: u32, core: &mut C, now: Time) {
        let Process { session, holds } = &self.processes[&client];
        if let Some(lock) = self.locks_of(client).nth(holds.len()) {
            let name = self.connection.lock_name(format_args!("held-{}", lock.0));
            self.acquires.insert(core.acquire(*session, exclusive(name, WAIT_MS), now), client);
            if !C::REPORTS_QUEUING && self.replacements.contains_key(&client) {
                self.exits.push_back((now.plus_ms(EXIT_DELAY_MS), client));
            }
            return;
        }
        self.connection.on_ready(*session);
        // A client without locks never queues.
        self.exit_old(client, core, now);
        if let Some(Replacement { due, .. }) = self.replacements.remove(&client) {
            for _ in self.locks_of(client) {
                self.connection.recorder.on_scheduled_success(Operation::Takeover, due, now);
            }
        }
    }

    fn on_opened(&mut self, client: u32, session: SessionKey, core: &mut impl Sessions, now: Time) {
        if let Some(replacement) = self.replacements.get(&client) {
            self.connection.recorder.on_scheduled_success(Operation::Open, replacement.due, now);
        }
        self.processes.insert(client, Process { session, holds: Vec::new() });
        self.advance(client, core, now);
    }

    fn on_granted(
        &mut self,
        client: u32,
        acquire: CallId,
        fence: FencingToken,
        core: &impl Sessions,
        now: Time,
    ) {
        let mut locks = self.locks_of(client);
        let holds = &mut self.processes.get_mut(&client).expect("an acquire has a process").holds;
        let name = locks.nth(holds.len()).expect("the acquire was for this lock");
        // The old and the new process are different holders.
        let holder = ClientIndex(2 * client + u32::from(client < self.next));
        let lease = Lease { client: holder, token: fence, until: core.safe_until(acquire).unwrap_or(now) };
        holds.push(Hold { name, acquire, lease });
        self.connection.group.checker.on_granted(name, lease, now);
        self.connection.recorder.on_lock_held(self.rollout.locks);
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut impl Sessions, now: Time) {
        if let Some(client) = self.acquires.remove(&call) {
            if let Outcome::Granted(grant) = outcome {
                self.on_granted(client, call, grant.fence, core, now);
                self.advance(client, core, now);
            } else {
                self.connection.on_start_failed(self.processes[&client].session, outcome, core, now);
            }
        } else if let Some(sent_at) = self.closes.remove(&call) {
            if let Outcome::Closed { .. } = outcome {
                self.connection.recorder.on_scheduled_success(Operation::Close, sent_at, now);
            } else {
                self.connection.on_failed(outcome, now);
            }
        }
    }

    /// Counts the loss of an old process's session, which the connection no longer tracks.
    fn on_session_ended(&mut self, session: SessionKey) {
        let mut replacements = self.replacements.values_mut();
        if let Some(old) = replacements.find_map(|it| it.old.take_if(|old| old.session == session)) {
            self.forget_holds(&old);
            self.connection.recorder.on_session_lost();
        }
    }
}

impl<C: Sessions> Workload<C> for RollingClients {
    fn on_event(&mut self, event: Event, core: &mut C, now: Time) {
        if self.connection.is_closing {
            return;
        }
        if let Some(SessionChange::Opened { client, session }) = self.connection.on_event(&event, core, now) {
            return self.on_opened(client, session, core, now);
        }
        let recorder = &self.connection.recorder;
        match event {
            Event::Queued { call, .. } => {
                if let Some(client) = self.acquires.get(&call) {
                    self.exit_old(*client, core, now);
                }
            }
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::Confirmed { sessions, sent_at } => recorder.on_keep_alive(sessions, sent_at, now),
            Event::SessionChanged { session, condition: Condition::Ended(_) } => {
                self.on_session_ended(session)
            }
            Event::SessionChanged { condition: Condition::Jeopardy, .. } => {
                let detail = "no keep-alive was acknowledged within the TTL";
                recorder.on_scheduled_failure(Operation::Heartbeat, "JEOPARDY", detail, now);
            }
            Event::HoldLost { reason, .. } if reason != LossReason::Ended(EndReason::Closed) => {
                recorder.on_error("HOLD_LOST", "", now);
            }
            Event::HoldLost { .. } | Event::SessionChanged { .. } | Event::ReleaseRequested { .. } => {}
        }
    }

    fn on_tick(&mut self, core: &mut C, now: Time) {
        while let Some(due) = self.next_due().filter(|due| *due <= now) {
            self.replace_next(due, core, now);
        }
        while let Some(&(_, client)) = self.exits.front().filter(|(at, _)| *at <= now) {
            self.exits.pop_front();
            self.exit_old(client, core, now);
        }
        self.connection.open_sessions(core, now);
    }

    fn deadline(&self) -> Option<Time> {
        let next_exit = self.exits.front().map(|(at, _)| *at);
        [self.connection.deadline(), self.next_due(), next_exit].into_iter().flatten().min()
    }

    fn on_moved(&mut self, core: &mut C, now: Time) {
        self.exit_all_old(core, now);
        self.connection.close_sessions(core, now);
        self.processes.clear();
        self.acquires.clear();
        self.closes.clear();
    }

    fn close(&mut self, core: &mut C, now: Time) {
        self.exit_all_old(core, now);
        self.connection.close(core, now);
        let recorder = &self.connection.recorder;
        if !is_interrupted() && recorder.monitor.started_at() <= now {
            let unfinished = self.replacements.keys().copied().chain(self.next..self.connection.clients.end);
            for _ in unfinished.flat_map(|client| self.locks_of(client)) {
                recorder.on_scheduled_failure(Operation::Takeover, "UNANSWERED", "", now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client_core::ClientCore;

    use super::*;
    use crate::workload::connection::testing::{START, connection, core, expired, finish_opens, granted};

    /// One client, whose old process has fence 5 and whose new process has requested the lock.
    struct Takeover {
        clients: RollingClients,
        core: ClientCore,
    }

    const DUE: Time = Time(START.0 + 1_000_000_000);

    impl Takeover {
        fn start() -> Takeover {
            let rollout = Rollout { locks: 1, after_ms: 1_000, duration_ms: 1_000 };
            let mut takeover =
                Takeover { clients: RollingClients::new(connection(1), rollout, START), core: core() };
            takeover.open(START);
            takeover.grant(5, START);
            assert_eq!(Workload::<ClientCore>::deadline(&takeover.clients), Some(DUE));
            takeover.open(DUE);
            // The core has seen no grant, so it knows no deadline.
            let Hold { name, lease, .. } = takeover.old().holds[0];
            takeover.clients.connection.group.checker.on_renewed(name, Lease { until: Time::NEVER, ..lease });
            takeover
        }

        fn old(&self) -> &Process {
            self.clients.replacements[&0].old.as_ref().expect("the old process is running")
        }

        fn open(&mut self, now: Time) {
            self.clients.on_tick(&mut self.core, now);
            let opened =
                finish_opens(&self.clients.connection, &Outcome::Opened { ttl_ms: 10_000 }).remove(0);
            self.clients.on_event(opened, &mut self.core, now);
        }

        fn acquire(&self) -> CallId {
            *self.clients.acquires.keys().next().expect("an acquire is pending")
        }

        fn queue(&mut self) {
            self.clients.on_event(Event::Queued { call: self.acquire(), position: 1 }, &mut self.core, DUE);
        }

        fn grant(&mut self, fence: u64, now: Time) {
            let event = Event::Finished { call: self.acquire(), outcome: granted(fence) };
            self.clients.on_event(event, &mut self.core, now);
        }

        fn violations(&self) -> String {
            self.clients.connection.group.checker.safety().violations.concat()
        }
    }

    #[test]
    fn old_process_exits_once_the_new_one_is_queued() {
        let mut takeover = Takeover::start();
        assert!(takeover.clients.closes.is_empty());
        takeover.queue();
        assert_eq!(takeover.clients.closes.len(), 1);
        takeover.grant(6, DUE.plus_ms(2));
        assert_eq!(takeover.violations(), "");
        assert_eq!(
            takeover.clients.connection.recorder.tally.borrow().histogram(Operation::Takeover).max(),
            2_000
        );
        assert_eq!(Workload::<ClientCore>::deadline(&takeover.clients), None);
    }

    #[test]
    fn grant_before_the_old_process_exits_is_a_violation() {
        let mut takeover = Takeover::start();
        takeover.grant(6, DUE);
        assert!(takeover.violations().contains("while client 0 held it"));
    }

    #[test]
    fn repeated_fence_is_a_violation() {
        let mut takeover = Takeover::start();
        takeover.queue();
        takeover.grant(5, DUE);
        assert!(takeover.violations().contains("not greater"));
    }

    #[test]
    fn expired_old_session_and_unfinished_takeover_are_reported() {
        let mut takeover = Takeover::start();
        takeover.clients.on_event(expired(takeover.old().session), &mut takeover.core, DUE);
        takeover.clients.close(&mut takeover.core, DUE);
        let recorder = &takeover.clients.connection.recorder;
        assert_eq!((recorder.tally.borrow().sessions_lost, recorder.errors("UNANSWERED")), (1, 1));
    }
}
