//! A client that probes a cell after it has settled.
//!
//! The probe opens a session, then acquires, releases and reads each lock in turn, and closes. Leftover state
//! from other clients makes it fail. `liveness` checks that it finishes.

use std::collections::VecDeque;

use lockstep_client_core::{AcquireOptions, Outcome, Query, SessionKey};
use lockstep_wire::CellId;
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::request::Mode;

use super::client::Client;
use super::clock::Clock;
use super::plan::{Plan, Workload};
use super::schedule::{MS, SimTime};
use super::workload::{NEVER, State};
use crate::oracle::{Verdict, violated};

#[derive(Debug)]
pub(super) struct Probe {
    /// Locks still to be acquired.
    names: VecDeque<String>,
    /// The lock to read next.
    released: Option<String>,
    is_done: bool,
}

impl Probe {
    fn new(plan: &Plan, cell: CellId) -> Probe {
        let names = plan.names(cell);
        let names = (0..plan.workload.names).map(|number| names.name(number)).collect();
        Probe { names, released: None, is_done: false }
    }

    pub(super) fn is_done(&self) -> bool {
        self.is_done
    }
}

/// A placeholder for a probe that has not started.
pub(super) fn inactive_client(plan: &Plan, cell: CellId) -> Client {
    let mut client = new_client(plan, cell, plan.endpoints(), 0);
    client.is_running = false;
    client
}

pub(super) fn new_client(plan: &Plan, cell: CellId, endpoints: Vec<String>, now: SimTime) -> Client {
    let index = plan.workload.clients + usize::from(cell.0);
    let workload = Workload {
        tasks: 1,
        sessions: 1,
        think_mean: MS,
        hold_mean: MS,
        drop_percent: 0,
        ..plan.workload.clone()
    };
    let plan = Plan { workload, partitions: 0, ..plan.clone() };
    let probe = Probe::new(&plan, cell);
    let mut client = Client::new(&plan, index, cell, endpoints, 0, Clock::new(1_000_000_000, 0), now);
    client.driver.probe = Some(probe);
    client
}

impl Client {
    /// Starts the probe's next operation.
    pub(super) fn advance_probe(&mut self, index: usize, key: SessionKey, now: SimTime) {
        let local = self.local_time(now);
        let Some(probe) = &mut self.driver.probe else { return };
        let state = if let Some(name) = &probe.released {
            let call = self.core.query(Query::Lock { name: name.to_owned() }, local);
            State::Reading { call, name: None }
        } else if let Some(name) = probe.names.front().cloned() {
            let mode = Mode::Exclusive;
            let options = AcquireOptions {
                name: name.clone(),
                mode,
                wait_ms: 0,
                value: Vec::new(),
                timing: HoldOptions::NONE,
            };
            let call = self.core.acquire(key, options, local);
            State::Acquiring {
                call,
                name,
                mode,
                timing: HoldOptions::NONE,
                requested_at: now,
                cancel_at: None,
            }
        } else {
            self.driver.wind_down();
            State::Closing { call: self.core.close_session(key, local) }
        };
        self.driver.tasks[index].state = state;
        self.driver.tasks[index].due = NEVER;
    }

    /// Checks the outcome of a probe operation. Failed calls are retried.
    pub(super) fn check_probe(&mut self, index: usize, outcome: &Outcome) -> Verdict {
        let Some(probe) = &mut self.driver.probe else { return Ok(()) };
        let is_expected = match (&self.driver.tasks[index].state, outcome) {
            (State::Closing { .. }, outcome) => {
                probe.is_done = true;
                matches!(outcome, Outcome::Closed { .. })
            }
            (_, Outcome::Failed(_)) => true,
            (State::Acquiring { .. }, outcome) => matches!(outcome, Outcome::Granted(_)),
            (State::Releasing { .. }, Outcome::Released) => {
                probe.released = probe.names.pop_front();
                true
            }
            (State::Reading { .. }, Outcome::Lock(view)) => {
                probe.released = None;
                view.holders.is_empty() && view.waiters.is_empty()
            }
            (_, _) => false,
        };
        if is_expected {
            return Ok(());
        }
        violated(
            "every lock is free after settling (guarantee 4)",
            format!(
                "the probe of cell {} got {outcome:?} in state {:?}",
                self.cell, self.driver.tasks[index].state
            ),
        )
    }
}
