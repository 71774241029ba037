//! A group of clients that run the same workload.

use std::ops::Range;
use std::sync::{Arc, RwLock};

use lockstep_client_core::Time;

use super::Storm;
use crate::measure::{GrantChecker, Phase, ScheduledPhase};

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
