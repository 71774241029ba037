//! The sans-io state of a watch: builds requests and assembles replies into batches.
//!
//! Each batch is delivered complete and exactly once, even across failovers.

use lockstep_wire::reply::{EndReason, Reply};
use lockstep_wire::request::{Mode, Request};
use lockstep_wire::watch::{self, Changes};
use lockstep_wire::{CellId, Correlation, FencingToken, Retry, Revision, SessionName, Status};

/// Correlation id of the connection's only watch.
const WATCH: Correlation = Correlation(1);

/// A hold, as reported by a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldInfo {
    /// The lock.
    pub name: String,
    /// The session.
    pub session: SessionName,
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
    Ended {
        /// The lock.
        name: String,
        /// Token of the ended hold.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    },
}

/// A group of changes up to one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The revision that the watcher has reached after applying this batch.
    pub revision: Revision,
    /// The batch is the full state and replaces everything received earlier. Set on the first batch and after
    /// a gap.
    pub is_initial_state: bool,
    /// The changes, oldest first.
    pub changes: Vec<Change>,
}

/// The result of handling a watch reply.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchStep {
    /// A complete batch to deliver.
    Batch(Batch),
    /// A partial batch or a progress notification; nothing to deliver.
    Idle,
    /// This member cannot continue the watch. Try another.
    FailOver(String),
    /// The watch was rejected permanently.
    Rejected(Status, String),
}

/// Tracks the progress of one watch across connections.
#[derive(Debug)]
pub struct WatchState {
    cell: CellId,
    path: String,
    is_prefix: bool,
    since: Revision,
    at_least: Revision,
    partial: Vec<Change>,
}

impl WatchState {
    /// Creates a watch on a lock or prefix. Its initial state is no older than `at_least`.
    pub fn new(cell: CellId, path: &str, is_prefix: bool, at_least: Revision) -> WatchState {
        WatchState {
            cell,
            path: path.to_owned(),
            is_prefix,
            since: Revision(0),
            at_least,
            partial: Vec::new(),
        }
    }

    /// Returns the watched cell.
    pub fn cell(&self) -> CellId {
        self.cell
    }

    /// Returns the last delivered revision, or 0 if there is none.
    pub fn since(&self) -> Revision {
        self.since
    }

    /// Encodes the request that starts or resumes the watch on a new connection.
    pub fn encode_request(&mut self, out: &mut Vec<u8>) {
        // The member resends an interrupted batch in full.
        self.partial.clear();
        let WatchState { path, is_prefix, since, at_least, .. } = self;
        let watch = watch::Watch { path, is_prefix: *is_prefix, since: *since, at_least: *at_least };
        Request::Watch(watch).encode(self.cell, WATCH, out);
    }

    /// Handles a reply to the watch request.
    pub fn on_reply(&mut self, reply: &Reply<'_>) -> WatchStep {
        match reply {
            Reply::Changes(changes) => self.on_changes(changes),
            Reply::Compacted => {
                self.since = Revision(0);
                WatchStep::FailOver("the requested revision was compacted".to_owned())
            }
            Reply::Rejected(rejection) if rejection.status.retry() == Retry::Never => {
                WatchStep::Rejected(rejection.status, rejection.detail.to_owned())
            }
            Reply::Rejected(rejection) => WatchStep::FailOver(rejection.status.name().to_owned()),
            other => WatchStep::FailOver(format!("unexpected reply: {other:?}")),
        }
    }

    fn on_changes(&mut self, changes: &Changes<'_>) -> WatchStep {
        let cell = self.cell;
        self.partial.extend(changes.rows.iter().map(|change| to_owned_change(cell, &change)));
        if !changes.is_complete {
            return WatchStep::Idle;
        }
        let all = std::mem::take(&mut self.partial);
        (self.since, self.at_least) = (changes.revision, changes.revision);
        if all.is_empty() && !changes.is_initial_state {
            return WatchStep::Idle;
        }
        WatchStep::Batch(Batch {
            revision: changes.revision,
            is_initial_state: changes.is_initial_state,
            changes: all,
        })
    }
}

fn to_owned_change(cell: CellId, change: &watch::Change<'_>) -> Change {
    match *change {
        watch::Change::Held {
            name, session, mode, slot, token, fence, since_ms, client_id, value, ..
        } => Change::Held(HoldInfo {
            name: name.to_owned(),
            session: SessionName { cell, id: session },
            mode,
            slot,
            token,
            fence,
            since_ms,
            client_id: client_id.to_owned(),
            value: value.to_vec(),
        }),
        watch::Change::Ended { name, token, reason, .. } => {
            Change::Ended { name: name.to_owned(), token, reason }
        }
    }
}
