//! Handles client core events and checks that no hold is lost while its session is safe.
//!
//! `observation` checks the replies themselves.

use lockstep_client_core::{CallId, Condition, Event, LossReason, Outcome, SessionKey};
use lockstep_wire::reply::{EndReason, Grant};

use super::client::{Client, ClientEnv};
use super::schedule::{MS, SimTime};
use super::trace::hash_debug;
use super::workload::{State, TaskHold};
use crate::mark::Mark;
use crate::oracle::expiry::{self, Lease};
use crate::oracle::promise::Granted;
use crate::oracle::violated;

const HOLD_LASTS: &str = "a hold lasts as long as its session (guarantee 1)";

impl Client {
    /// Drains the core's events. `leases` is the client's view before they occurred.
    pub(super) fn handle_events(&mut self, leases: &[(SessionKey, Lease)], env: &mut ClientEnv<'_>) {
        while let Some(event) = self.core.poll_event() {
            let now = env.fabric.now();
            let words = [30, self.index as u64, self.incarnation, hash_debug(&event)];
            env.fabric.trace.record(now, &words, || format!("client {}: {event:?}", self.index));
            let local = self.local_time(now);
            if let Some(worker) = &mut self.worker {
                self.driver.holds_changed |= worker.on_event(&event, &mut self.core, local);
            }
            match event {
                Event::Queued { .. } | Event::Confirmed { .. } => {}
                Event::ReleaseRequested { acquire, .. } => {
                    env.checkers.hit(Mark::SessionAskedToRelease);
                    self.driver.asked_to_release.insert(acquire);
                }
                Event::Finished { call, outcome } => self.on_finished(call, outcome, env),
                Event::SessionChanged { session, condition } => {
                    self.on_condition(session, condition, leases, env);
                }
                Event::HoldLost { session, acquire, reason } => {
                    self.on_lost(session, acquire, reason, env);
                    // The application drops its guard, which lets the core close an abandoned session.
                    self.core.release(acquire, local);
                }
            }
        }
    }

    fn on_condition(
        &mut self,
        key: SessionKey,
        condition: Condition,
        leases: &[(SessionKey, Lease)],
        env: &mut ClientEnv<'_>,
    ) {
        let now = env.fabric.now();
        self.driver.holds_changed = true;
        let Some(index) = self.driver.slots.iter().position(|slot| slot.session == Some(key)) else { return };
        let was_in_jeopardy =
            std::mem::replace(&mut self.driver.slots[index].is_in_jeopardy, condition == Condition::Jeopardy);
        if was_in_jeopardy && condition == Condition::Safe {
            env.checkers.hit(Mark::JeopardyPassed);
        }
        let Condition::Ended(loss) = condition else { return };
        if loss == LossReason::Unconfirmed {
            env.checkers.hit(Mark::SessionAbandoned);
        }
        let lease = leases.iter().find(|(lease_key, _)| *lease_key == key);
        if let (Some((_, lease)), LossReason::Ended(_) | LossReason::Unknown) = (lease, loss)
            && !env.checkers.cell(self.cell).acknowledgements.is_from_old_epoch(lease.session)
            && !env.checkers.cell(self.cell).revoked.has_session(lease.session)
        {
            env.checkers.record(expiry::on_ended(*lease, 0, "was reported ended"));
        }
        let pause = self.driver.rng.exponential(self.driver.workload.think_mean);
        let slot = &mut self.driver.slots[index];
        slot.session = None;
        slot.opening = None;
        slot.reopen_at = now + pause;
        for task in 0..self.driver.tasks.len() {
            // Pending calls get their own outcome. Only holds end without one.
            if self.driver.tasks[task].slot == index
                && matches!(self.driver.tasks[task].state, State::Holding(_))
            {
                self.driver.set_idle(task, now);
            }
        }
    }

    /// Whether the session's lease is valid.
    fn relies_on(&self, key: SessionKey, now: SimTime) -> bool {
        self.core.session_safe_until(key).is_some_and(|until| self.local_time(now) < until)
    }

    /// Whether the hold's session is still the task's session and its lease is valid.
    fn relies_on_hold(&self, index: usize, hold: &TaskHold, now: SimTime) -> bool {
        let key = self.driver.slots[self.driver.tasks[index].slot].session;
        key.is_some_and(|key| self.core.session_id(key) == Some(hold.session) && self.relies_on(key, now))
    }

    fn on_lost(&mut self, key: SessionKey, acquire: CallId, reason: LossReason, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        let is_safe = self.relies_on(key, now);
        let Some(index) = self.driver.task_of(acquire) else { return };
        if let State::Holding(hold) = &self.driver.tasks[index].state {
            let is_max_hold = hold.has_max_hold && reason == LossReason::Ended(EndReason::MaxHold);
            if is_safe && !is_max_hold && !env.checkers.is_revoked(self.cell, hold.session, hold.token) {
                env.checkers.record(violated(
                    HOLD_LASTS,
                    format!(
                        "client {} lost {} (token {}), {reason}, while its session is safe",
                        self.index, hold.name, hold.token
                    ),
                ));
            }
            self.driver.set_idle(index, now);
        }
    }

    fn on_finished(&mut self, call: CallId, outcome: Outcome, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        if let Some(index) = self.driver.slots.iter().position(|slot| slot.opening == Some(call)) {
            return self.on_open_finished(index, &outcome, now);
        }
        let Some(index) = self.driver.task_of(call) else { return };
        env.checkers.record(self.check_probe(index, &outcome));
        match (self.driver.tasks[index].state.clone(), outcome) {
            (State::Acquiring { .. }, Outcome::Granted(grant)) => self.on_granted(index, call, grant, env),
            (State::Leasing(lease), outcome) => self.on_lease_finished(index, *lease, &outcome, env),
            (State::Releasing { hold, .. }, Outcome::StaleToken) => {
                self.on_stale_release(index, &hold, env);
            }
            (State::Acquiring { name, .. }, Outcome::Lost { token, reason }) => {
                let key = self.driver.slots[self.driver.tasks[index].slot].session;
                if !matches!(reason, EndReason::Revoked | EndReason::MaxHold)
                    && key.is_some_and(|key| self.relies_on(key, now))
                {
                    env.checkers.record(violated(
                        HOLD_LASTS,
                        format!(
                            "client {} requested {name} and lost token {token}, {reason:?}, while its \
                             session is safe",
                            self.index
                        ),
                    ));
                }
                self.driver.set_idle(index, now);
            }
            (State::Reading { name: Some(name), .. }, Outcome::Lock(info)) => {
                match self.driver.draw_revocation(&name, &info) {
                    Some(query) => {
                        let call = self.core.query(query, self.local_time(now));
                        self.driver.tasks[index].state = State::Reading { call, name: None };
                    }
                    None => self.driver.set_idle(index, now),
                }
            }
            // The acquire has already completed.
            (State::Holding(_), _) => {}
            (_, _) => self.driver.set_idle(index, now),
        }
    }

    fn on_open_finished(&mut self, index: usize, outcome: &Outcome, now: SimTime) {
        let slot = &mut self.driver.slots[index];
        slot.opening = None;
        if !matches!(outcome, Outcome::Opened { .. }) {
            slot.session = None;
            slot.reopen_at = now + 100 * MS;
        }
    }

    fn on_granted(&mut self, index: usize, call: CallId, grant: Grant, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        let key = self.driver.slots[self.driver.tasks[index].slot].session;
        let session = key.and_then(|key| self.core.session_id(key));
        let State::Acquiring { name, mode, timing, requested_at, .. } =
            self.driver.tasks[index].state.clone()
        else {
            return;
        };
        let (Some(session), Some(acquire_id)) = (session, self.core.acquire_id(call)) else {
            // The hold is already lost, and its event follows.
            return self.driver.set_idle(index, now);
        };
        self.driver.last_token = grant.token;
        let release_at = now + self.driver.rng.exponential(self.driver.workload.hold_mean);
        let Grant { token, fence, slot, .. } = grant;
        let has_max_hold = env.checkers.cell(self.cell).timers.has_timer((session, acquire_id));
        let id = (session, acquire_id);
        let granted = Granted { id, token, mode, slot, options: timing, requested_at, reported_at: now };
        self.report_grant(&name, &granted, env);
        let hold = TaskHold {
            call,
            name,
            mode,
            token,
            fence,
            slot,
            session,
            acquire_id,
            has_max_hold,
            release_at,
            granted,
        };
        self.pause_past_deadline(&hold, env);
        self.driver.holds_changed = true;
        self.driver.tasks[index].state = State::Holding(hold);
        self.driver.tasks[index].due = now;
    }

    /// Unless revoked or limited by a max-hold, a hold must still exist while its session is safe.
    fn on_stale_release(&mut self, index: usize, hold: &TaskHold, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        let is_revoked = env.checkers.is_revoked(self.cell, hold.session, hold.token);
        if !is_revoked && !hold.has_max_hold && self.relies_on_hold(index, hold, now) {
            env.checkers.record(violated(
                HOLD_LASTS,
                format!(
                    "client {} released {} (token {}), but the hold was already gone",
                    self.index, hold.name, hold.token
                ),
            ));
        }
        self.driver.set_idle(index, now);
    }
}

pub(super) fn describe_end(reason: EndReason) -> &'static str {
    match reason {
        EndReason::Expired => "expires",
        EndReason::Closed => "is closed",
        EndReason::Released | EndReason::Cancelled | EndReason::Revoked | EndReason::MaxHold => "ends",
    }
}
