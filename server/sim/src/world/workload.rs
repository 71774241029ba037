//! The client workload: tasks that acquire, write, release, cancel, read and close sessions.
//!
//! Each task has at most one operation that it waits for. Ordinary and unusual operations use separate RNG
//! streams. Rates are in `plan`, and `client_events` handles the outcomes.

use std::collections::BTreeSet;

use lockstep_client_core::{AcquireOptions, CallId, LeaseCall, Listing, LockInfo, Query, SessionKey};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::limit::{VALUE_BYTES_MAX, WAIT_MS_MAX};
use lockstep_wire::request::Mode;
use lockstep_wire::{CellId, FencingToken, Nonce, RequestId, SessionId};

use super::client::{Client, ClientEnv};
use super::plan::{Names, Plan, Workload};
use super::probe::Probe;
use super::schedule::{Event as Scheduled, MS, SimTime};
use super::timed::LeaseTask;
use crate::oracle::exclusion::Write;
use crate::oracle::promise::{Ending, Granted};
use crate::random::{Purpose, SimRng};

/// A hold owned by a task.
#[derive(Clone, Debug)]
pub(super) struct TaskHold {
    /// The acquire call.
    pub(super) call: CallId,
    pub(super) name: String,
    pub(super) mode: Mode,
    pub(super) token: FencingToken,
    pub(super) fence: FencingToken,
    pub(super) slot: u16,
    pub(super) session: SessionId,
    pub(super) acquire_id: RequestId,
    /// The hold may end while its session is safe. `oracle::timer` checks when.
    pub(super) has_max_hold: bool,
    pub(super) release_at: SimTime,
    pub(super) granted: Granted,
}

#[derive(Clone, Debug)]
pub(super) enum State {
    Idle,
    Acquiring {
        call: CallId,
        name: String,
        mode: Mode,
        timing: HoldOptions,
        requested_at: SimTime,
        cancel_at: Option<SimTime>,
    },
    Holding(TaskHold),
    Leasing(Box<LeaseTask>),
    Releasing {
        call: CallId,
        hold: TaskHold,
    },
    /// `name` is set if the read may lead to a revocation on that lock.
    Reading {
        call: CallId,
        name: Option<String>,
    },
    Closing {
        call: CallId,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Task {
    /// Index into the client's session slots.
    pub(super) slot: usize,
    pub(super) state: State,
    pub(super) due: SimTime,
}

#[derive(Clone, Debug)]
pub(super) struct SessionSlot {
    pub(super) session: Option<SessionKey>,
    pub(super) opening: Option<CallId>,
    pub(super) is_in_jeopardy: bool,
    /// When to open a session if there is none.
    pub(super) reopen_at: SimTime,
}

/// The workload state of one client.
#[derive(Debug)]
pub(super) struct Driver {
    pub(super) workload: Workload,
    pub(super) names: Names,
    pub(super) rng: SimRng,
    pub(super) variety_rng: SimRng,
    /// Decides lists and revocations.
    pub(super) admin_rng: SimRng,
    /// Decides leases and hold options.
    pub(super) timed_rng: SimRng,
    /// Requests to send again as delayed duplicates.
    pub(super) finished_leases: Vec<LeaseCall>,
    /// The acquires for which a release request has arrived.
    pub(super) asked_to_release: BTreeSet<CallId>,
    pub(super) slots: Vec<SessionSlot>,
    pub(super) tasks: Vec<Task>,
    /// The most recent token granted to any task.
    pub(super) last_token: FencingToken,
    /// Until when the process may be paused.
    pub(super) pauses_until: SimTime,
    /// No new operations start.
    is_winding_down: bool,
    /// A hold may have become valid since the last exclusion check.
    pub(super) holds_changed: bool,
    /// If set, the client runs only this probe.
    pub(super) probe: Option<Probe>,
}

pub(super) const NEVER: SimTime = SimTime::MAX;

impl Driver {
    pub(super) fn new(plan: &Plan, index: usize, cell: CellId, incarnation: u64, now: SimTime) -> Driver {
        let number = (index as u64) << 32 | incarnation;
        let mut rng = SimRng::new(plan.seed, Purpose::Workload, number);
        let slot = |rng: &mut SimRng| SessionSlot {
            session: None,
            opening: None,
            is_in_jeopardy: false,
            reopen_at: now + rng.exponential(100 * MS),
        };
        let slots: Vec<SessionSlot> = (0..plan.workload.sessions).map(|_| slot(&mut rng)).collect();
        let task = |number: usize, rng: &mut SimRng| Task {
            slot: number % plan.workload.sessions,
            state: State::Idle,
            due: now + rng.exponential(plan.workload.think_mean),
        };
        let tasks = (0..plan.workload.tasks).map(|number| task(number, &mut rng)).collect();
        Driver {
            workload: plan.workload.clone(),
            names: plan.names(cell),
            rng,
            variety_rng: SimRng::new(plan.seed, Purpose::Variety, number + 1),
            admin_rng: SimRng::new(plan.seed, Purpose::Admin, number),
            timed_rng: SimRng::new(plan.seed, Purpose::Timed, number),
            finished_leases: Vec::new(),
            asked_to_release: BTreeSet::new(),
            slots,
            tasks,
            last_token: FencingToken(0),
            pauses_until: if plan.faults.client_pauses { plan.fault_duration } else { 0 },
            is_winding_down: false,
            holds_changed: false,
            probe: None,
        }
    }

    pub(super) fn wind_down(&mut self) {
        self.is_winding_down = true;
    }

    pub(super) fn take_holds_changed(&mut self) -> bool {
        std::mem::take(&mut self.holds_changed)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.tasks.iter().all(|task| matches!(task.state, State::Idle))
            && self.slots.iter().all(|slot| slot.opening.is_none())
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = SessionKey> {
        self.slots.iter().filter_map(|slot| slot.session)
    }

    pub(super) fn holds(&self) -> impl Iterator<Item = &TaskHold> {
        self.tasks.iter().filter_map(|task| match &task.state {
            State::Holding(hold) => Some(hold),
            State::Idle
            | State::Leasing(_)
            | State::Acquiring { .. }
            | State::Releasing { .. }
            | State::Reading { .. }
            | State::Closing { .. } => None,
        })
    }

    /// Describes the busy tasks for a failure message.
    pub(super) fn describe_tasks(&self) -> String {
        let busy = self.tasks.iter().filter(|task| !matches!(task.state, State::Idle));
        busy.map(|task| format!("{:?}", task.state)).collect::<Vec<_>>().join("; ")
    }

    pub(super) fn next_deadline(&self) -> Option<SimTime> {
        let tasks = self.tasks.iter().map(|task| match &task.state {
            State::Acquiring { cancel_at, .. } => cancel_at.unwrap_or(NEVER),
            _ => task.due,
        });
        let slots = self.slots.iter().filter(|slot| slot.session.is_none()).map(|slot| slot.reopen_at);
        tasks.chain(slots).min().filter(|due| *due < NEVER)
    }

    pub(super) fn task_of(&self, call: CallId) -> Option<usize> {
        self.tasks.iter().position(|task| match &task.state {
            State::Acquiring { call: own, .. }
            | State::Releasing { call: own, .. }
            | State::Reading { call: own, .. }
            | State::Closing { call: own } => *own == call,
            State::Holding(hold) => hold.call == call,
            State::Leasing(lease) => lease.call == Some(call),
            State::Idle => false,
        })
    }

    /// Picks a lock read or a list.
    fn draw_read(&mut self, name: String, session: Option<SessionId>) -> Query {
        if !self.admin_rng.percent(30) {
            return Query::Lock { name };
        }
        let listing = match (self.admin_rng.below(5), session) {
            (0, _) => Listing::Locks { path: String::new() },
            (1, _) => Listing::Holders { name },
            (2, _) => Listing::Waiters { name },
            (3, Some(owner)) => Listing::Claims { session: owner },
            (_, _) => Listing::Sessions,
        };
        Query::List { listing, after: Vec::new() }
    }

    /// Sometimes revokes the hold or session of the lock's first holder.
    pub(super) fn draw_revocation(&mut self, name: &str, info: &LockInfo) -> Option<Query> {
        let revokes = self.workload.revokes && !self.is_winding_down && self.probe.is_none();
        if revokes && let Some(query) = self.draw_timed_admin(name, info) {
            return Some(query);
        }
        let holder = info.holders.first().filter(|_| revokes)?;
        let owner = holder.session.id;
        match self.admin_rng.below(100) {
            0..4 => {
                Some(Query::Revoke { name: name.to_owned(), session: owner, acquire_id: holder.acquire_id })
            }
            4..6 if holder.acquire_id != RequestId::LEASE => Some(Query::EndSession { session: owner }),
            _ => None,
        }
    }

    pub(super) fn set_idle(&mut self, index: usize, now: SimTime) {
        let pause = self.rng.exponential(self.workload.think_mean);
        let due = if self.is_winding_down { NEVER } else { now + pause };
        self.tasks[index] = Task { state: State::Idle, due, ..self.tasks[index].clone() };
    }
}

impl Client {
    /// Identifies the protected resource by the owning cell, regardless of which cell granted the lock.
    pub(super) fn resource(&self, name: &str) -> (CellId, String) {
        (self.driver.names.cell_of(name), name.to_owned())
    }

    pub(super) fn run_due_tasks(&mut self, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        self.open_due(now);
        for index in 0..self.driver.tasks.len() {
            let task = self.driver.tasks[index].clone();
            match task.state {
                State::Idle if task.due <= now => self.start_operation(index, env),
                State::Acquiring { call, cancel_at: Some(due), .. } if due <= now => {
                    let local = self.local_time(now);
                    self.core.cancel(call, local);
                    self.driver.set_idle(index, now);
                }
                State::Leasing(lease) if task.due <= now => self.advance_lease(index, *lease, env),
                State::Holding(hold) if task.due <= now => self.use_hold(index, &hold, env),
                State::Idle
                | State::Leasing(_)
                | State::Acquiring { .. }
                | State::Holding(_)
                | State::Releasing { .. }
                | State::Reading { .. }
                | State::Closing { .. } => {}
            }
        }
    }

    fn open_due(&mut self, now: SimTime) {
        let local = self.local_time(now);
        let (low, high) = self.driver.workload.ttl_ms;
        let is_winding_down = self.driver.is_winding_down;
        for slot in &mut self.driver.slots {
            if slot.session.is_some() || slot.reopen_at > now {
                continue;
            }
            if is_winding_down {
                slot.reopen_at = NEVER;
                continue;
            }
            let ttl_ms = self.driver.rng.between(u64::from(low), u64::from(high));
            let ttl_ms = u32::try_from(ttl_ms).expect("TTL fits in u32");
            let (key, call) = self.core.open_session(ttl_ms, Nonce(self.driver.rng.bytes_16()), local);
            slot.session = Some(key);
            slot.opening = Some(call);
        }
    }

    fn start_operation(&mut self, index: usize, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        let slot = self.driver.slots[self.driver.tasks[index].slot].clone();
        let is_open = slot.opening.is_none();
        let (Some(key), true, false) = (slot.session, is_open, self.driver.is_winding_down) else {
            return self.driver.set_idle(index, now);
        };
        if self.driver.probe.is_some() {
            return self.advance_probe(index, key, now);
        }
        let local = self.local_time(now);
        let workload = self.driver.workload.clone();
        let is_edge_case = self.driver.variety_rng.percent(workload.edge_case_percent);
        let rng = &mut self.driver.rng;
        let name = self.driver.names.name(rng.index(workload.names));
        let draw = rng.below(100);
        let state = if is_edge_case {
            self.start_edge_case(key, &name, now)
        } else if draw < workload.read_percent {
            let query = self.driver.draw_read(name.clone(), self.core.session_id(key));
            State::Reading { call: self.core.query(query, local), name: Some(name) }
        } else if draw < workload.read_percent + workload.close_percent {
            self.close_session(key, env)
        } else {
            let variety_rng = &mut self.driver.variety_rng;
            let mode = if rng.percent(workload.shared_percent) {
                Mode::Shared
            } else if workload.permits_percent > 0 && variety_rng.percent(workload.permits_percent) {
                Mode::from_permits(variety_rng.one_of(&[2, 2, 3, 4]))
            } else {
                Mode::Exclusive
            };
            if self.driver.timed_rng.percent(workload.lease_percent) {
                return self.start_lease(index, name, mode, now);
            }
            let wait_ms = rng.one_of(&[0, 50, 500, 5_000, 20_000]);
            let cancels = rng.percent(workload.cancel_percent);
            let cancel_at = cancels.then(|| now + rng.exponential(50 * MS));
            let timing = self.driver.draw_options();
            let options = AcquireOptions { name: name.clone(), mode, wait_ms, value: Vec::new(), timing };
            let call = self.core.acquire(key, options, local);
            State::Acquiring { call, name, mode, timing, requested_at: now, cancel_at }
        };
        self.driver.tasks[index].state = state;
        self.driver.tasks[index].due = NEVER;
    }

    /// Starts an uncommon query, an acquire at the limits, or an invalid request.
    fn start_edge_case(&mut self, key: SessionKey, name: &str, now: SimTime) -> State {
        let local = self.local_time(now);
        let held = self.driver.holds().next().map(|hold| (hold.name.clone(), hold.token, hold.session));
        let last = self.driver.last_token;
        let mut options = AcquireOptions {
            name: name.to_owned(),
            mode: Mode::Exclusive,
            wait_ms: WAIT_MS_MAX,
            value: vec![b'd'; VALUE_BYTES_MAX],
            timing: self.driver.draw_options(),
        };
        let variety_rng = &mut self.driver.variety_rng;
        let mut draw = variety_rng.below(10);
        // Use a name that another cell owns and may have granted.
        if draw == 6
            && let Some(foreign) = self.driver.names.foreign(variety_rng.index(2))
        {
            if variety_rng.percent(50) {
                return State::Reading {
                    call: self.core.query(Query::Lock { name: foreign.to_owned() }, local),
                    name: None,
                };
            }
            options.name = foreign;
            draw = 9;
        }
        let call = match draw {
            0 | 1 => match held {
                Some((name, token, session)) => {
                    let owner = if variety_rng.percent(50) { session } else { SessionId(0) };
                    self.core.query(Query::Token { name, token, session: owner }, local)
                }
                None => self
                    .core
                    .query(Query::Token { name: name.to_owned(), token: last, session: SessionId(0) }, local),
            },
            2 => self
                .core
                .query(Query::Token { name: name.to_owned(), token: last, session: SessionId(0) }, local),
            3 => self.core.query(
                Query::Token {
                    name: format!("/ls/{}/nobody", self.driver.names.namespace),
                    token: last,
                    session: SessionId(0),
                },
                local,
            ),
            4 => self.core.get_session(key, local),
            5 => self.core.query(Query::Status, local),
            6 => self.core.query(Query::Members, local),
            7 => {
                match variety_rng.below(3) {
                    0 => options.name = format!("/ls/{}/{}", self.driver.names.namespace, "n".repeat(513)),
                    1 => options.wait_ms += 1,
                    _ => options.value.push(b'd'),
                }
                self.core.acquire(key, options, local)
            }
            draw => {
                let cancel_at = variety_rng.percent(50).then(|| now + variety_rng.exponential(500 * MS));
                if draw == 8 {
                    options.wait_ms = 1_000;
                }
                let AcquireOptions { name, mode, timing, .. } = options.clone();
                let call = self.core.acquire(key, options, local);
                return State::Acquiring { call, name, mode, timing, requested_at: now, cancel_at };
            }
        };
        State::Reading { call, name: None }
    }

    pub(super) fn write(&mut self, write: Write, env: &mut ClientEnv<'_>) {
        // Model a pause between the lease check and the write, which fencing must handle.
        let rng = &mut self.driver.rng;
        let delay = if rng.percent(3) { rng.exponential(2_000 * MS) } else { rng.exponential(MS) };
        env.fabric.schedule.after(delay, Scheduled::ResourceWrite(write));
    }

    /// Writes to the resource or releases the lock.
    fn use_hold(&mut self, index: usize, hold: &TaskHold, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        let local = self.local_time(now);
        if hold.has_max_hold
            && let Some(safe_until) = self.core.max_hold_deadline(hold.call)
        {
            self.check_local_deadline((hold.session, hold.acquire_id), safe_until, env);
        }
        if self.give_up(index, hold, env) {
            return;
        }
        if now >= hold.release_at {
            if self.awaits_release_request(hold, env.checkers) {
                self.driver.tasks[index].due = now + 100 * MS;
                return;
            }
            if self.driver.variety_rng.percent(self.driver.workload.drop_percent) {
                self.report_end(hold, Ending::Cancelled, env);
                self.core.cancel(hold.call, local);
                return self.driver.set_idle(index, now);
            }
            self.report_end(hold, Ending::Released, env);
            let call = self.core.release(hold.call, local);
            self.driver.tasks[index].state = State::Releasing { call, hold: hold.clone() };
            self.driver.tasks[index].due = NEVER;
            return;
        }
        if self.driver.variety_rng.percent(self.driver.workload.edge_case_percent / 2) {
            let value = vec![b's'; self.driver.variety_rng.index(4)];
            self.core.set_value(hold.call, value, local);
        }
        if self.core.is_held(hold.call, local) {
            let write = Write {
                resource: self.resource(&hold.name),
                holder: (self.index, self.incarnation, hold.call.0),
                mode: hold.mode,
                fence: hold.fence,
                slot: hold.slot,
            };
            self.write(write, env);
        }
        let pause = self.driver.rng.exponential(self.driver.workload.hold_mean / 3 + MS);
        self.driver.tasks[index].due = (now + pause).min(hold.release_at.max(now + 1));
    }
}
