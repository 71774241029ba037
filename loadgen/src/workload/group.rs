//! A group of clients that run the same workload.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, RwLock};

use lockstep_client_core::Time;

use super::Storm;
use crate::measure::{GrantChecker, Phase, ScheduledPhase};

/// How many connections of a group can await their first session at once. Without a limit, handshakes can
/// saturate an executor. Its clients then take the delay for a silent node, and start even more handshakes.
pub(super) const CONNECTING_MAX: usize = 128;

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
    pub(crate) checker: GrantChecker,
    /// The numbers of the connections that await their first session.
    pub(crate) connecting: Mutex<HashSet<usize>>,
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

    /// Returns whether connection `number` may open its first session now. If so, it counts against
    /// [`CONNECTING_MAX`] until [`Group::finish_connecting`].
    pub(super) fn try_start_connecting(&self, number: usize) -> bool {
        let mut connecting = self.connecting.lock().expect("lock poisoned");
        if connecting.len() >= CONNECTING_MAX {
            return false;
        }
        connecting.insert(number);
        true
    }

    pub(super) fn finish_connecting(&self, number: usize) {
        self.connecting.lock().expect("lock poisoned").remove(&number);
    }

    pub(super) fn phase(&self, index: usize) -> Option<Arc<ScheduledPhase>> {
        self.phases.read().expect("lock poisoned").get(index).cloned()
    }
}
