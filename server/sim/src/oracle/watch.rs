//! Checks every field of every watch batch against the committed log (`docs/reference/semantics.md`, section
//! 11).
//!
//! The expected initial state is derived from the changes, not from the table, so old and new watchers must
//! agree at every revision.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client_core::{Batch, Change, HoldInfo};
use lockstep_core::table::{Outcome, Response, Table};
use lockstep_wire::{CellId, Epoch, FencingToken, Revision, SessionName};

use super::lease::Leases;
use super::{Verdict, violated};

const RULE: &str = "a watcher receives every change once and in order (guarantee 7)";
/// An older cursor may come from a lost history.
pub const FLOOR: &str = "a watcher reloads when the token floor rises (semantics.md, section 11)";

/// The history of one cell's holds.
#[derive(Debug)]
pub struct Changes {
    cell: CellId,
    /// In log order. A restore starts a new epoch without holds, while old batches may still be in flight.
    epochs: BTreeMap<Epoch, Vec<(Revision, Change)>>,
    /// The revisions of the ticks that raised the token floor.
    floors: BTreeSet<Revision>,
}

impl Changes {
    /// Creates an empty history.
    pub fn new(cell: CellId) -> Changes {
        Changes { cell, epochs: BTreeMap::new(), floors: BTreeSet::new() }
    }

    /// Records that the tick with this revision raised the token floor.
    pub fn on_floor_raised(&mut self, revision: Revision) {
        self.floors.insert(revision);
    }

    /// Records a committed entry. `table` is the state after applying it.
    pub fn on_entry(&mut self, outcomes: &[Outcome], table: &Table, leases: &Leases) {
        let cell = self.cell;
        let revision = table.revision();
        let held = |id, acquire_id| {
            let hold = leases.key(id).map_or_else(|| table.held(id, acquire_id), |key| table.leased(key));
            let hold = hold.expect("a new or updated hold exists");
            let mut info = HoldInfo::default();
            info.name = hold.name.to_string();
            info.session = SessionName { cell, id };
            info.acquire_id = acquire_id;
            info.mode = hold.mode;
            info.slot = hold.slot;
            info.token = hold.token;
            info.fence = hold.fence;
            info.since_ms = hold.since_ms;
            info.client_id = hold.client_id.to_owned();
            info.value = hold.value.to_vec();
            Change::Held(info)
        };
        for outcome in outcomes {
            let change = match *outcome {
                Outcome::Reply { session, request_id, response: Response::Granted(grant) }
                    if grant.token.0 == revision.0 =>
                {
                    held(session, request_id)
                }
                Outcome::ValueChanged { session, acquire_id } => held(session, acquire_id),
                Outcome::HoldEnded { session: id, acquire_id, ref name, token, reason, delay_ms, .. } => {
                    let session = SessionName { cell, id };
                    Change::ended(name.to_string(), session, acquire_id, token, reason, delay_ms)
                }
                _ => continue,
            };
            self.epochs.entry(table.epoch()).or_default().push((revision, change));
        }
    }

    /// Checks a batch of a watch whose previous batch had revision `since`.
    ///
    /// # Errors
    ///
    /// Fails if the batch differs from the committed history.
    pub fn on_batch(&self, path: &str, is_prefix: bool, since: Revision, batch: &Batch) -> Verdict {
        let through = batch.revision;
        let epoch = FencingToken(batch.revision.0).epoch();
        if through < since || (!batch.is_initial_state && FencingToken(since.0).epoch() != epoch) {
            return violated(RULE, format!("{path}: a batch at {through} cannot follow one at {since}"));
        }
        if let Some(floor) = self.floors.range(..=through).next_back()
            && since < *floor
            && !batch.is_initial_state
        {
            return violated(FLOOR, format!("{path}: a batch from {since} to {through} crosses {floor}"));
        }
        let after = if batch.is_initial_state { Revision(0) } else { since };
        let history = self.epochs.get(&epoch).map_or(&[][..], Vec::as_slice);
        let end_of = |last| history.partition_point(|(revision, _)| *revision <= last);
        let below = format!("{path}/");
        let changes =
            history[end_of(after)..end_of(through)].iter().map(|(_, change)| change).filter(|change| {
                let (Change::Held(HoldInfo { name, .. }) | Change::Ended { name, .. }) = change;
                name == path || (is_prefix && name.starts_with(&below))
            });
        let expected = if batch.is_initial_state { remaining_holds(changes) } else { changes.collect() };
        if batch.changes.iter().eq(expected.iter().copied()) {
            return Ok(());
        }
        violated(RULE, format!("{path} after {since}: expected {expected:?}, received {batch:?}"))
    }
}

/// The holds that remain after `changes`, in the order of an initial state.
fn remaining_holds<'a>(changes: impl Iterator<Item = &'a Change>) -> Vec<&'a Change> {
    let mut holds = BTreeMap::new();
    for change in changes {
        let (Change::Held(HoldInfo { name, token, session, acquire_id, .. })
        | Change::Ended { name, token, session, acquire_id, .. }) = change;
        holds.insert((name, token, session.id, acquire_id), change);
    }
    holds.into_values().filter(|change| matches!(change, Change::Held(_))).collect()
}
