//! Checks that watchers receive every change exactly once and in order (guarantee 7).
//!
//! A batch must contain the committed changes between the watcher's revision and its own. An initial state
//! must contain exactly the holds of live sessions.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::core::{Batch, Change};
use lockstep_core::table::{Outcome, Response, Table};
use lockstep_wire::{FencingToken, LogIndex, SessionId};

use super::once::RequestKey;
use super::{Verdict, violated};

const RULE: &str = "a watcher receives every change once and in order (guarantee 7)";

/// The token of a hold, and whether it has ended.
type HoldChange = (FencingToken, bool);

/// The history of one cell's holds.
#[derive(Debug, Default)]
pub struct Changes {
    /// In log order.
    history: Vec<(LogIndex, String, RequestKey, HoldChange)>,
    /// The index at which each session ended. Its holds may be reaped later.
    session_ends: BTreeMap<SessionId, LogIndex>,
    /// A restore rewrites history, which disables the check.
    is_restored: bool,
}

impl Changes {
    /// Records a committed entry. `table` is the state after applying it.
    pub fn on_entry(&mut self, index: LogIndex, outcomes: &[Outcome], table: &Table) {
        for outcome in outcomes {
            match outcome {
                Outcome::Reply { session, request_id, response: Response::Granted(grant) }
                    if grant.token.index() == index =>
                {
                    let held = table.held(*session, *request_id).expect("a new grant is held");
                    let request = (*session, *request_id);
                    self.history.push((index, held.name.to_string(), request, (grant.token, false)));
                }
                Outcome::ValueChanged { session, acquire_id } => {
                    let held = table.held(*session, *acquire_id).expect("a value change refers to a hold");
                    let request = (*session, *acquire_id);
                    self.history.push((index, held.name.to_string(), request, (held.token, false)));
                }
                Outcome::HoldEnded { session, acquire_id, name, token, .. } => {
                    let request = (*session, *acquire_id);
                    self.history.push((index, name.to_string(), request, (*token, true)));
                }
                Outcome::SessionEnded { session, .. } => drop(self.session_ends.insert(*session, index)),
                _ => {}
            }
        }
    }

    /// Disables the check after a restore from backup.
    pub fn on_restored(&mut self) {
        self.is_restored = true;
    }

    /// Checks a batch for a recursive watch of `path` that was at revision `since`.
    ///
    /// # Errors
    ///
    /// Fails if the batch differs from the committed history.
    pub fn on_batch(&self, path: &str, since: LogIndex, batch: &Batch) -> Verdict {
        if self.is_restored {
            return Ok(());
        }
        let through = FencingToken(batch.revision.0).index();
        let received: Vec<HoldChange> = batch.changes.iter().map(hold_change).collect();
        let below = |name: &str| name.strip_prefix(path).is_some_and(|rest| rest.starts_with('/'));
        let relevant = self.history.iter().filter(|(index, name, ..)| *index <= through && below(name));
        if !batch.is_initial_state {
            let expected: Vec<HoldChange> =
                relevant.filter(|(index, ..)| *index > since).map(|it| it.3).collect();
            return match expected == received {
                true => Ok(()),
                false => violated(
                    RULE,
                    format!(
                        "changes after {since} through {through}: expected {expected:?}, received \
                     {received:?}"
                    ),
                ),
            };
        }
        let mut held = BTreeSet::new();
        for (_, _, request, (token, has_ended)) in relevant {
            let is_live = self.session_ends.get(&request.0).is_none_or(|ended| *ended > through);
            if !*has_ended && is_live {
                held.insert((*token, *request));
            } else {
                held.remove(&(*token, *request));
            }
        }
        let held: Vec<FencingToken> = held.into_iter().map(|(token, _)| token).collect();
        let mut actual: Vec<FencingToken> = received.iter().map(|(token, _)| *token).collect();
        actual.sort_unstable();
        match held == actual {
            true => Ok(()),
            false => {
                violated(RULE, format!("initial state at {through}: expected {held:?}, received {actual:?}"))
            }
        }
    }
}

fn hold_change(change: &Change) -> HoldChange {
    match change {
        Change::Held(holding) => (holding.token, false),
        Change::Ended { token, .. } => (*token, true),
    }
}
