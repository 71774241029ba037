//! The sans-io state of a watch: builds requests and assembles replies into batches.
//!
//! Each batch is delivered complete and exactly once, even across failovers.

use std::collections::BTreeMap;

use lockstep_wire::mutant;
use lockstep_wire::proxy::{Identity, Proxied};
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Mode, Request};
use lockstep_wire::watch::{self, Changes};
use lockstep_wire::{
    CellId, FencingToken, Name, Nonce, RequestId, Revision, SessionId, SessionName, routing_name,
};

use crate::outcome::Failure;

/// The caller on whose behalf a proxy watches.
pub trait ProxiedCaller: std::fmt::Debug + Send + Sync {
    /// Returns the credentials that the cell checks.
    fn identity(&self) -> Identity<'_>;
}

/// A hold, as reported by a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HoldInfo {
    /// The lock.
    pub name: String,
    /// The session.
    pub session: SessionName,
    /// Request id of the acquire, or [`RequestId::LEASE`]. Together with the session, it identifies the hold.
    pub acquire_id: RequestId,
    /// The lock mode.
    pub mode: Mode,
    /// Semaphore slot, or 0 for other locks.
    pub slot: u16,
    /// The token of the hold.
    pub token: FencingToken,
    /// The hold's fence. In a leader election, it serves as the term.
    pub fence: FencingToken,
    /// Grant time in Unix milliseconds, from the granting leader's clock. Accurate to about 1 s; 0 if
    /// unknown.
    pub since_ms: u64,
    /// Human-readable client name.
    pub client_id: String,
    /// The hold's value.
    pub value: Vec<u8>,
}

/// A change to a hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A hold was granted, or its value changed.
    Held(HoldInfo),
    /// A hold ended.
    #[non_exhaustive]
    Ended {
        /// The lock.
        name: String,
        /// The session.
        session: SessionName,
        /// Request id of the acquire.
        acquire_id: RequestId,
        /// Token of the ended hold. Holds that were granted together can share a token.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
        /// How long its lock-delay or min-hold still blocks grants, or 0.
        delay_ms: u32,
    },
}

impl Change {
    #[doc(hidden)]
    pub fn ended(
        name: String,
        session: SessionName,
        acquire_id: RequestId,
        token: FencingToken,
        reason: EndReason,
        delay_ms: u32,
    ) -> Change {
        Change::Ended { name, session, acquire_id, token, reason, delay_ms }
    }

    /// Returns the lock's name.
    pub fn name(&self) -> &str {
        match self {
            Change::Held(HoldInfo { name, .. }) | Change::Ended { name, .. } => name,
        }
    }
}

/// A group of changes up to one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    /// The revision that the watcher has reached after applying this batch.
    pub revision: Revision,
    /// The batch is the full state and replaces everything received earlier. Set on the first batch and after
    /// a gap.
    pub is_initial_state: bool,
    /// The changes, oldest first. An initial state has one [`Change::Held`] per hold, by name and token.
    pub changes: Vec<Change>,
}

impl Batch {
    /// Returns the approximate memory use.
    #[doc(hidden)]
    pub fn size_bytes(&self) -> usize {
        size_of::<Batch>() + changes_bytes(&self.changes)
    }
}

fn changes_bytes(changes: &[Change]) -> usize {
    let heap_bytes = |change: &Change| match change {
        Change::Held(hold) => hold.name.len() + hold.client_id.len() + hold.value.len(),
        Change::Ended { name, .. } => name.len(),
    };
    size_of_val(changes) + changes.iter().map(heap_bytes).sum::<usize>()
}

/// A set of holds, ordered by lock name and token.
#[derive(Debug, Default)]
pub struct HoldSet(BTreeMap<(String, FencingToken, SessionId, RequestId), HoldInfo>);

impl HoldSet {
    /// Applies a change, which may be repeated or may end an unknown hold.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Held(hold) => {
                self.0.insert((hold.name.clone(), hold.token, hold.session.id, hold.acquire_id), hold)
            }
            Change::Ended { name, token, session, acquire_id, .. } => {
                self.0.remove(&(name, token, session.id, acquire_id))
            }
        };
    }

    pub(crate) fn of_lock(&self, name: &str) -> impl Iterator<Item = &HoldInfo> {
        self.0.values().filter(move |hold| hold.name == name)
    }

    /// Returns the oldest hold of the first lock.
    pub fn first(&self) -> Option<&HoldInfo> {
        self.0.values().next()
    }
}

/// Tracks the progress of one watch across connections.
#[derive(Debug)]
pub(super) struct WatchState {
    cell: CellId,
    path: String,
    is_prefix: bool,
    /// The last complete revision, or 0 if the watch needs an initial state.
    since: Revision,
    at_least: Revision,
    partial_changes: Vec<Change>,
    /// A member streams a state while the locks keep changing, so later rows correct earlier ones.
    partial_state: HoldSet,
    /// An upper bound on the size of the changes in both.
    pub(super) partial_bytes: usize,
    /// Set if a proxy watches on behalf of a caller.
    caller: Option<Box<dyn ProxiedCaller>>,
    /// Whether the next batch is delivered even if it is empty.
    confirms_start: bool,
}

impl WatchState {
    pub(super) fn new(cell: CellId, path: &str, is_prefix: bool) -> Result<WatchState, Failure> {
        let state = WatchState {
            cell,
            path: path.to_owned(),
            is_prefix,
            since: Revision(0),
            at_least: Revision(0),
            partial_changes: Vec::new(),
            partial_state: HoldSet::default(),
            partial_bytes: 0,
            caller: None,
            confirms_start: false,
        };
        Name::parse(&state.lock_name()).map_err(|error| Failure::Invalid { detail: error.to_string() })?;
        Ok(state)
    }

    /// Returns a lock name in the watched namespace.
    pub(super) fn lock_name(&self) -> String {
        if self.is_prefix { routing_name(&self.path) } else { self.path.clone() }
    }

    /// Sets the oldest acceptable revision of the initial state.
    pub(super) fn start_at(&mut self, revision: Revision) {
        self.at_least = revision;
    }

    /// Makes this a caller's watch that resumes after `since`.
    pub(super) fn relay(&mut self, caller: Box<dyn ProxiedCaller>, since: Revision) {
        self.caller = Some(caller);
        self.since = since;
        self.confirms_start = true;
    }

    /// Passes the request that starts or resumes the watch to `send`.
    pub(super) fn with_request<T>(&self, send: impl FnOnce(&Request<'_>) -> T) -> T {
        let WatchState { is_prefix, since, at_least, .. } = *self;
        let request = Request::Watch(watch::Watch { path: &self.path, is_prefix, since, at_least });
        match &self.caller {
            Some(caller) => {
                send(&Request::Proxied(Proxied::new(caller.identity(), Nonce::default(), &request)))
            }
            None => send(&request),
        }
    }

    /// Discards an interrupted batch, which the next request fetches in full.
    pub(super) fn discard_partial(&mut self) {
        self.partial_changes = Vec::new();
        self.partial_state = HoldSet::default();
        self.partial_bytes = 0;
    }

    pub(super) fn on_compacted(&mut self) {
        self.since = Revision(0);
    }

    /// Adds one part of a batch. Returns the batch once it is complete, unless it only reports progress.
    pub(super) fn on_changes(&mut self, part: &Changes<'_>) -> Option<Batch> {
        let Changes { revision, is_initial_state, is_complete, .. } = *part;
        let known = self.partial_changes.len();
        self.partial_changes.extend(part.rows.iter().map(|row| to_owned_change(self.cell, &row)));
        self.partial_bytes += changes_bytes(&self.partial_changes[known..]);
        if is_initial_state {
            self.partial_changes.drain(..).for_each(|change| self.partial_state.apply(change));
        }
        if !is_complete {
            return None;
        }
        self.since = revision;
        self.at_least = revision;
        self.partial_bytes = 0;
        mutant!(WatchResumesEarly, { self.since = Revision(revision.0 - 1) });
        let mut changes = std::mem::take(&mut self.partial_changes);
        changes.extend(std::mem::take(&mut self.partial_state).0.into_values().map(Change::Held));
        let is_first = std::mem::take(&mut self.confirms_start);
        (is_first || is_initial_state || !changes.is_empty()).then_some(Batch {
            revision,
            is_initial_state,
            changes,
        })
    }
}

fn to_owned_change(cell: CellId, change: &watch::Change<'_>) -> Change {
    match *change {
        watch::Change::Held {
            name,
            session,
            acquire_id,
            mode,
            slot,
            token,
            fence,
            since_ms,
            client_id,
            value,
        } => Change::Held(HoldInfo {
            name: name.to_owned(),
            session: SessionName { cell, id: session },
            acquire_id,
            mode,
            slot,
            token,
            fence,
            since_ms,
            client_id: client_id.to_owned(),
            value: value.to_vec(),
        }),
        watch::Change::Ended { name, session, acquire_id, token, reason, delay_ms } => Change::Ended {
            name: name.to_owned(),
            session: SessionName { cell, id: session },
            acquire_id,
            token,
            reason,
            delay_ms,
        },
    }
}
