//! Reports what a client tells its application to `oracle::promise`, and makes the application give up lost
//! holds.

use lockstep_client_core::{SessionKey, Time};
use lockstep_wire::lease::HoldOptions;

use super::checker::CellCheckers;
use super::client::{Client, ClientEnv};
use super::fault::Fault;
use super::schedule::{Event, MS};
use super::workload::{NEVER, State, TaskHold};
use crate::mark::Mark;
use crate::oracle::promise::{Ending, Granted, at_least};

impl Client {
    pub(super) fn report_grant(&self, name: &str, hold: &Granted, env: &mut ClientEnv<'_>) {
        let CellCheckers { promises, revoked, .. } = env.checkers.cell(self.cell);
        let is_revoked =
            |&Granted { id: (session, _), token, .. }: &Granted| revoked.has_hold(session, token);
        let verdict = promises.on_granted(name, hold, is_revoked);
        env.checkers.record(verdict);
    }

    pub(super) fn report_deadline(
        &self,
        name: &str,
        hold: &Granted,
        deadline: Time,
        env: &mut ClientEnv<'_>,
    ) {
        let now = env.fabric.now();
        let Some(left @ 1..) = deadline.0.checked_sub(self.local_time(now).0) else { return };
        let valid_until = now + at_least(left);
        let CellCheckers { promises, timers, leadership, .. } = env.checkers.cell(self.cell);
        promises.on_valid(name, hold, valid_until);
        let verdict = hold.check_max_hold(valid_until, timers.uncounted_since(hold.reported_at, leadership));
        env.checkers.record(verdict);
    }

    /// Reports the deadlines of the session holds that have options. `oracle::exclusion` covers the others.
    pub(super) fn report_deadlines(&self, env: &mut ClientEnv<'_>) {
        for hold in self.driver.holds().filter(|hold| hold.granted.options != HoldOptions::NONE) {
            if let Some(deadline) = self.core.safe_until(hold.call) {
                self.report_deadline(&hold.name, &hold.granted, deadline, env);
            }
        }
    }

    /// Call this before the client core learns of the end. A release after the local deadline waives nothing.
    pub(super) fn report_end(&self, hold: &TaskHold, ending: Ending, env: &mut ClientEnv<'_>) {
        if ending != Ending::Released || self.core.is_held(hold.call, self.local_time(env.fabric.now())) {
            env.checkers.cell(self.cell).promises.on_ended(&hold.name, &hold.granted, ending);
        }
    }

    pub(super) fn close_session(&mut self, key: SessionKey, env: &mut ClientEnv<'_>) -> State {
        for hold in self.driver.holds().filter(|hold| self.core.session_id(key) == Some(hold.session)) {
            self.report_end(hold, Ending::Released, env);
        }
        State::Closing { call: self.core.close_session(key, self.local_time(env.fabric.now())) }
    }

    /// Sometimes pauses the process until a new hold with a lock-delay is lost, but its session has not yet
    /// expired.
    pub(super) fn pause_past_deadline(&mut self, hold: &TaskHold, env: &mut ClientEnv<'_>) {
        if hold.granted.options.lock_delay_ms > 0
            && self.driver.timed_rng.percent(10)
            && let Some(deadline) = self.core.safe_until(hold.call).and_then(|at| self.clock.time_of(at.0))
            && deadline < self.driver.pauses_until
        {
            env.fabric.schedule.after(0, Event::Fault(Fault::ClientPause(self.index)));
            env.fabric.schedule.at(deadline + MS, Event::Fault(Fault::ClientResume(self.index)));
        }
    }

    /// Gives up a hold with a lock-delay: usually once it is lost, and sometimes before. Returns whether it
    /// did.
    pub(super) fn give_up(&mut self, index: usize, hold: &TaskHold, env: &mut ClientEnv<'_>) -> bool {
        let now = env.fabric.now();
        let local = self.local_time(now);
        let is_lost = !self.core.is_held(hold.call, local);
        let percent = if is_lost { 80 } else { 5 };
        if hold.granted.options.lock_delay_ms == 0 || !self.driver.timed_rng.percent(percent) {
            return false;
        }
        if is_lost {
            env.checkers.hit(Mark::LostHoldGivenUp);
        }
        let session = self.driver.slots[self.driver.tasks[index].slot].session.filter(|_| is_lost);
        self.driver.tasks[index].state = match (session, self.driver.timed_rng.below(4)) {
            (Some(key), 0) => self.close_session(key, env),
            (Some(_), 1 | 2) => {
                State::Releasing { call: self.core.release(hold.call, local), hold: hold.clone() }
            }
            (_, _) => {
                self.report_end(hold, Ending::Abandoned(now), env);
                self.core.abandon(hold.call, local);
                self.driver.set_idle(index, now);
                return true;
            }
        };
        self.driver.tasks[index].due = NEVER;
        true
    }
}
