//! A group of clients that run the same workload, and its connections.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, RwLock};

use lockstep_client::core::{CallId, Outcome, SessionKey, Time};
use lockstep_wire::Nonce;
use lockstep_wire::rng::Rng;

use super::{Outage, Sessions, Storm, failure};
use crate::measure::ledger::Ledger;
use crate::measure::phase::{Phase, ScheduledPhase};
use crate::measure::tally::Recorder;

/// The cell and clients of one connection. Clients are numbered from 0 in each group.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    pub(crate) cell: u16,
    pub(crate) clients: Range<u32>,
}

/// The state that the connections of a group share.
#[derive(Debug)]
pub(crate) struct Group {
    /// Random per run. Makes lock names unique.
    pub(crate) run_id: u64,
    /// One namespace for each cell in use.
    pub(crate) namespaces: Vec<String>,
    pub(crate) placements: Vec<Placement>,
    pub(crate) clients: u32,
    pub(crate) ttl_ms: u32,
    pub(crate) storm: Option<Storm>,
    pub(crate) ledger: Ledger,
    /// The schedule of a paced workload, in order. It can grow during the run.
    pub(crate) phases: RwLock<Vec<Arc<ScheduledPhase>>>,
}

impl Group {
    /// Appends a phase, which must start after the previous one ends.
    pub(crate) fn schedule(&self, phase: Phase, from: Time) -> Arc<ScheduledPhase> {
        let scheduled = Arc::new(ScheduledPhase::new(phase, from, self.placements.len()));
        self.phases.write().expect("lock poisoned").push(Arc::clone(&scheduled));
        scheduled
    }

    pub(super) fn phase(&self, index: usize) -> Option<Arc<ScheduledPhase>> {
        self.phases.read().expect("lock poisoned").get(index).cloned()
    }
}

/// What every workload needs to run the clients of one connection.
#[derive(Debug)]
pub(crate) struct Connection {
    /// Unique within the run.
    pub(crate) number: usize,
    pub(crate) rng: Rng,
    pub(crate) recorder: Recorder,
    pub(super) group: Arc<Group>,
    pub(super) clients: Range<u32>,
    name_prefix: String,
}

impl Connection {
    pub(crate) fn new(
        number: usize,
        group: Arc<Group>,
        clients: Range<u32>,
        recorder: Recorder,
    ) -> Connection {
        let rng = Rng::new(group.run_id ^ ((number as u64) << 32));
        let name_prefix =
            format!("/ls/{}/{:016x}", group.namespaces[usize::from(recorder.cell)], group.run_id);
        Connection { number, rng, recorder, group, clients, name_prefix }
    }

    pub(crate) fn cell(&self) -> u16 {
        self.recorder.cell
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.group.namespaces[usize::from(self.cell())]
    }

    /// Returns the full name of a lock in this connection's namespace.
    pub(super) fn lock_name(&self, name: impl fmt::Display) -> String {
        format!("{}/{name}", self.name_prefix)
    }

    pub(super) fn open_session(&mut self, core: &mut impl Sessions, now: Time) -> (SessionKey, CallId) {
        core.open_session(self.group.ttl_ms, Nonce(self.rng.bytes_16()), now)
    }

    /// Records a failed call as an error.
    pub(super) fn on_failed(&self, outcome: &Outcome, now: Time) {
        let (kind, detail) = failure::describe(outcome);
        self.recorder.on_error(kind, &detail, now);
    }

    /// Returns this connection's part in the group's storm.
    pub(super) fn outage(&self) -> Option<Outage> {
        let Storm { after_ms, window_ms, is_restart } = self.group.storm?;
        let from = self.recorder.monitor.started_at().plus_ms(after_ms);
        let down_ms = u64::from(window_ms) * u64::from(self.clients.end) / u64::from(self.group.clients);
        Some(Outage { from, until: from.plus_ms(down_ms), is_restart })
    }
}

/// Workload tests inject events, using a real client core but no server.
#[cfg(test)]
pub(super) mod testing {
    use lockstep_client::core::{ClientConfig, ClientCore};
    use lockstep_wire::reply::Grant;
    use lockstep_wire::{CellId, FencingToken};

    use super::*;

    pub(crate) const START: Time = Time(1_000_000_000);

    /// Returns the only connection of a group. It measures for a minute from [`START`].
    pub(crate) fn connection(clients: u32) -> Connection {
        let group = Group {
            run_id: 7,
            namespaces: vec!["load".to_owned()],
            placements: vec![Placement { cell: 0, clients: 0..clients }],
            clients,
            ttl_ms: 10_000,
            storm: None,
            ledger: Ledger::new(clients + 1),
            phases: RwLock::default(),
        };
        Connection::new(0, Arc::new(group), 0..clients, Recorder::measuring(START, START.plus_ms(60_000)))
    }

    pub(crate) fn core() -> ClientCore {
        ClientCore::new(ClientConfig::new(CellId(0), vec!["127.0.0.1:1".to_owned()], "test", 7), START)
    }

    pub(crate) fn granted(token: u64) -> Outcome {
        let token = FencingToken(token);
        Outcome::Granted(Grant {
            token,
            fence: token,
            slot: 0,
            hold_left_ms: 0,
            holders: 1,
            is_release_requested: false,
        })
    }
}
