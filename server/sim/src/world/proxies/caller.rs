//! An application that follows the rules for callers of a proxy (`docs/design/proxy.md`), and sometimes dies.
//!
//! It repeats one operation until that has a result, and sends keep-alives independently.

use lockstep_relay::{Acquired, Error, LockRequest, Operation, Response, SessionHandle, Validity};
use lockstep_wire::lease::{HoldOptions, LeaseKey};
use lockstep_wire::reply::Grant;
use lockstep_wire::request::Mode;
use lockstep_wire::{CellId, Nonce, RequestId, SessionId, Status};

use crate::mark::Mark;
use crate::oracle::exclusion::ClientHold;
use crate::oracle::expiry::{self, Lease};
use crate::oracle::{Verdict, violated};
use crate::random::{Purpose, SimRng};
use crate::world::checker::Checkers;
use crate::world::client::ClientEnv;
use crate::world::plan::{Names, Plan, Workload};
use crate::world::schedule::{MS, SimTime};

/// One send of an operation.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) application: usize,
    pub(super) operation: Operation,
    sent_at: SimTime,
    intent: Intent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Intent {
    /// The task with this number.
    Task(u64),
    KeepAlive,
    /// Sent with a wrong secret.
    Forgery,
}

#[derive(Debug)]
struct Session {
    handle: SessionHandle,
    safe_until: SimTime,
    keep_alive_at: SimTime,
}

#[derive(Debug)]
struct Hold {
    acquire: Operation,
    /// The number of the acquire's task.
    number: u64,
    session: SessionId,
    grant: Grant,
    /// The end of a lease or max-hold.
    valid_until: SimTime,
}

#[derive(Debug)]
pub(super) struct Application {
    number: usize,
    /// Distinguishes it from the clients.
    index: usize,
    pub(super) cell: CellId,
    names: Names,
    workload: Workload,
    rng: SimRng,
    session: Option<Session>,
    hold: Option<Hold>,
    task: Option<Operation>,
    /// Counts the tasks, which also numbers acquires and values.
    tasks: u64,
    was_queued: bool,
    /// When to repeat the task, or to start the next one.
    due: SimTime,
    is_winding_down: bool,
}

impl Application {
    pub(super) fn new(plan: &Plan, number: usize) -> Application {
        Application {
            number,
            index: plan.proxies_index() + number,
            cell: plan.cell_of(number),
            names: plan.names(plan.cell_of(number)),
            workload: plan.workload.clone(),
            rng: SimRng::new(plan.seed, Purpose::Proxies, number as u64 + 1),
            session: None,
            hold: None,
            task: None,
            tasks: 0,
            was_queued: false,
            due: 0,
            is_winding_down: false,
        }
    }

    pub(super) fn wind_down(&mut self) {
        self.session = None;
        self.hold = None;
        self.is_winding_down = true;
        self.start(Operation::GetLock { name: self.names.name(0) }, 0);
    }

    pub(super) fn is_done(&self) -> bool {
        self.is_winding_down && self.task.is_none()
    }

    pub(super) fn deadline(&self) -> SimTime {
        let keep_alive_at = self.session.as_ref().map_or(SimTime::MAX, |session| session.keep_alive_at);
        if self.is_done() { SimTime::MAX } else { self.due.min(keep_alive_at) }
    }

    pub(super) fn valid_hold(&self, checkers: &Checkers, now: SimTime) -> Option<ClientHold> {
        let Hold { acquire, number, session, grant, valid_until } = self.hold.as_ref()?;
        let (lock, valid_until) = match acquire {
            Operation::Acquire { lock, .. } => (lock, self.session.as_ref()?.safe_until.min(*valid_until)),
            Operation::AcquireLease { lock, .. } => (lock, *valid_until),
            _ => unreachable!("only an acquire is granted"),
        };
        (now < valid_until && !checkers.is_revoked(self.cell, *session, grant.token)).then(|| ClientHold {
            resource: (self.cell, lock.name.clone()),
            holder: (self.index, 0, *number),
            mode: lock.mode,
            token: grant.token,
            fence: grant.fence,
            slot: grant.slot,
        })
    }

    pub(super) fn on_session_ended(&self, session: SessionId, now: SimTime, margin: SimTime) -> Verdict {
        self.session.iter().filter(|it| it.handle.id() == session).try_for_each(|it| {
            let lease = Lease { session, client: self.index, safe_until: it.safe_until, now };
            expiry::on_ended(lease, margin, "ends")
        })
    }

    /// Returns the requests to send.
    pub(super) fn poll(&mut self, now: SimTime) -> Vec<Attempt> {
        let mut sends = Vec::new();
        if let Some(session) = self.session.as_mut().filter(|session| session.keep_alive_at <= now) {
            let ttl = u64::from(self.workload.ttl_ms.0) * MS;
            session.keep_alive_at = now
                + match self.rng.below(100) {
                    // Long enough for the leader to log silence, or to expire the session.
                    0..5 => self.rng.between(ttl / 2, ttl * 5 / 4),
                    5..40 => self.rng.exponential(3 * MS),
                    _ => ttl / 4,
                };
            sends.push((Intent::KeepAlive, Operation::KeepAlive(session.handle.clone())));
            if self.rng.percent(3) {
                let operations = [Operation::KeepAlive, Operation::GetSession, Operation::CloseSession];
                let forge = self.rng.one_of(&operations);
                sends.push((Intent::Forgery, forge(with_wrong_secret(&session.handle))));
            }
        }
        if self.due <= now && !self.is_done() {
            let next = match self.task.clone() {
                None => Some(self.next_task()),
                Some(task) if self.rng.percent(self.workload.cancel_percent) => undo(&task),
                Some(_) => None,
            };
            next.into_iter().for_each(|task| self.start(task, now));
            self.due = now + self.rng.exponential_one_of(&[5 * MS, 500 * MS, 500 * MS, 500 * MS]);
            sends.extend(self.task.clone().map(|task| (Intent::Task(self.tasks), task)));
        }
        let attempt =
            |(intent, operation)| Attempt { application: self.number, operation, sent_at: now, intent };
        sends.into_iter().map(attempt).collect()
    }

    fn start(&mut self, task: Operation, now: SimTime) {
        self.task = Some(task);
        self.tasks += 1;
        self.was_queued = false;
        self.due = now;
    }

    fn next_task(&mut self) -> Operation {
        if self.rng.percent(2) {
            self.session = None;
            self.hold = None;
        }
        if let Some(hold) = self.hold.take() {
            return self.next_for(hold);
        }
        let Some(session) = self.session.as_ref().map(|session| session.handle.clone()) else {
            let namespace = self.names.namespace.clone();
            let ttl_ms = self.workload.ttl_ms.0;
            return Operation::OpenSession {
                namespace,
                client_id: "c".to_owned(),
                ttl_ms,
                nonce: Nonce::default(),
            };
        };
        let name = self.names.name(self.rng.index(self.workload.names));
        let max_hold_ms = if self.rng.percent(self.workload.option_percent) { 1_000 } else { 0 };
        let lock = LockRequest {
            name: name.clone(),
            mode: if self.rng.percent(self.workload.shared_percent) { Mode::Shared } else { Mode::Exclusive },
            wait_ms: self.rng.one_of(&[0, 200, 5_000, 5_000]),
            options: HoldOptions { max_hold_ms, ..HoldOptions::NONE },
            value: Vec::new(),
        };
        match self.rng.below(100) {
            0..3 => {
                self.session = None;
                Operation::CloseSession(session)
            }
            3..8 => Operation::GetSession(session),
            8..13 => Operation::GetLock { name },
            _ if self.rng.percent(self.workload.lease_percent) => {
                let key = format!("{:032x}", self.rng.next_u64()).parse().expect("the key is long enough");
                Operation::AcquireLease { key, owner: "c".to_owned(), ttl_ms: 1_000, lock }
            }
            _ => Operation::Acquire { session, request_id: RequestId(self.tasks + 1), lock },
        }
    }

    /// Changes the hold's value, or ends the hold.
    fn next_for(&mut self, hold: Hold) -> Operation {
        match (hold.acquire.clone(), self.rng.below(10)) {
            (Operation::Acquire { session, request_id: acquire_id, .. }, 0..4) => {
                self.hold = Some(hold);
                let value = self.tasks.to_le_bytes()[..1].to_vec();
                Operation::SetValue { session, acquire_id, version: self.tasks, value }
            }
            (Operation::Acquire { session, request_id, lock }, 4..9) => {
                let acquire_id = self.rng.percent(50).then_some(request_id);
                Operation::Release { session, name: lock.name, token: hold.grant.token, acquire_id }
            }
            (acquire, _) => undo(&acquire).expect("only an acquire is granted"),
        }
    }

    pub(super) fn on_response(
        &mut self,
        attempt: &Attempt,
        result: Result<Response, Error>,
        env: &mut ClientEnv<'_>,
    ) {
        let now = env.fabric.now();
        match (attempt.intent, &attempt.operation, result) {
            (Intent::Forgery, operation, Ok(response)) => {
                let rule = "a proxied request needs its session's secret (guarantee 9)";
                env.checkers.record(violated(rule, format!("{operation:?} returned {response:?}")));
            }
            (Intent::KeepAlive, Operation::KeepAlive(handle), result) => {
                let session = self.session.as_mut().filter(|session| session.handle == *handle);
                match (session, result) {
                    (Some(session), Ok(Response::Renewed(renewed))) => {
                        session.safe_until = session.safe_until.max(attempt.deadline(renewed.validity));
                        let verdict =
                            env.checkers.cell(self.cell).renewals.on_relayed(handle.id(), attempt.sent_at);
                        env.checkers.record(verdict);
                    }
                    (Some(_), Err(error)) if !error.is_unavailable() => {
                        self.session = None;
                        self.hold.take_if(|hold| matches!(hold.acquire, Operation::Acquire { .. }));
                    }
                    _ => {}
                }
            }
            (Intent::Task(number), _, result) if number == self.tasks && self.task.is_some() => {
                match result {
                    Ok(Response::Acquired(Acquired::Queued { .. })) => {
                        self.due = now + MS;
                        self.was_queued = true;
                    }
                    Ok(response) => self.on_result(attempt, response, env),
                    Err(error) if error.is_unavailable() || error.status == Status::Overloaded => {}
                    // Another attempt may still execute.
                    Err(_) => match undo(&attempt.operation) {
                        Some(undo) => self.start(undo, now),
                        None => {
                            self.task = None;
                            self.due = now + 100 * MS;
                        }
                    },
                }
            }
            _ => {}
        }
    }

    fn on_result(&mut self, attempt: &Attempt, response: Response, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        match response {
            Response::Opened(opened) => {
                let safe_until = attempt.deadline(opened.validity);
                self.session = Some(Session { handle: opened.session, safe_until, keep_alive_at: now });
            }
            Response::Acquired(Acquired::Granted { grant, validity }) => {
                self.on_granted(attempt, grant, validity, env)
            }
            _ => {}
        }
        let mean = if self.hold.is_some() { self.workload.hold_mean } else { self.workload.think_mean };
        self.task = None;
        self.due = now + self.rng.exponential(mean);
    }

    fn on_granted(
        &mut self,
        attempt: &Attempt,
        grant: Grant,
        validity: Option<Validity>,
        env: &mut ClientEnv<'_>,
    ) {
        if self.was_queued {
            env.checkers.hit(Mark::GrantedAfterPolls);
        }
        let valid_until = validity.map_or(SimTime::MAX, |validity| attempt.deadline(validity));
        let session = match &attempt.operation {
            Operation::Acquire { session, .. } => {
                self.session.as_ref().filter(|it| it.handle == *session).map(|_| session.id())
            }
            Operation::AcquireLease { key, lock, .. } => {
                if grant.hold_left_ms == 0 {
                    let rule = "a proxy reports only confirmed leases (guarantee 2)";
                    env.checkers.record(violated(rule, format!("{} was granted with {grant:?}", lock.name)));
                }
                let key = LeaseKey(key.expose().as_bytes()).hash(&lock.name);
                env.checkers.cell(self.cell).leases.id(key, grant.token)
            }
            _ => None,
        };
        let acquire = attempt.operation.clone();
        self.hold = session.map(|session| Hold { acquire, number: self.tasks, session, grant, valid_until });
    }
}

impl Attempt {
    fn deadline(&self, validity: Validity) -> SimTime {
        self.sent_at + validity.since_send_ms() * MS
    }
}

/// The operation that abandons an acquire.
fn undo(acquire: &Operation) -> Option<Operation> {
    match acquire.clone() {
        Operation::Acquire { session, request_id, .. } => {
            Some(Operation::Cancel { session, acquire_id: request_id })
        }
        Operation::AcquireLease { key, lock, .. } => Some(Operation::ReleaseLease { name: lock.name, key }),
        _ => None,
    }
}

/// Overwrites the secret, which follows the prefix and the session id.
fn with_wrong_secret(handle: &SessionHandle) -> SessionHandle {
    let mut text = handle.expose();
    text.replace_range(20..52, &"0".repeat(32));
    text.parse().expect("the handle is still well-formed")
}
