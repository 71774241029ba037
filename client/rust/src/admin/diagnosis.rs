//! Reads for diagnosing contention: a lock's past holders, the oldest waits, and a summary of a cell.

use lockstep_client_core::Diagnosis;
use lockstep_wire::diagnosis::{Findings, Topic};
use lockstep_wire::reply::EndReason;
use lockstep_wire::{CellId, FencingToken, RequestId, SessionName};

use crate::admin::{Listing, PageRows, Pages};
use crate::api::client::Client;
use crate::error::Error;

/// A hold that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PastHold {
    /// The holder's session, or the id of its lease.
    pub session: SessionName,
    /// Request id of the acquire, or [`RequestId::LEASE`].
    pub acquire_id: RequestId,
    /// The hold's token.
    pub token: FencingToken,
    /// The holder's client name. Empty if its session is gone and the grant is older than the history.
    pub client_id: String,
    /// Grant time in Unix milliseconds, or 0 if unknown.
    pub since_ms: u64,
    /// End time in Unix milliseconds, or 0 if unknown.
    pub ended_ms: u64,
    /// Why the hold ended.
    pub reason: EndReason,
}

/// The recently ended holds of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockHistory {
    /// The most recently ended hold comes first.
    pub holds: Vec<PastHold>,
    /// The cell's history is complete after this time, in Unix milliseconds. 0 if unknown.
    pub start_ms: u64,
    /// Whether the limit left out older holds.
    pub is_truncated: bool,
}

impl Pages {
    /// Like [`Pages::next`], for a [`Listing::Diagnosis`].
    ///
    /// # Errors
    /// See [`Pages::next`].
    #[doc(hidden)]
    pub async fn next_diagnosis(&mut self) -> Result<Option<Diagnosis>, Error> {
        Ok(self.next().await?.and_then(|page| match page.rows {
            PageRows::Diagnosis(diagnosis) => Some(diagnosis),
            _ => None,
        }))
    }
}

impl Client {
    /// Starts a diagnostic list of one cell.
    #[doc(hidden)]
    pub fn diagnose(&self, cell: CellId, topic: Topic<String>) -> Pages {
        self.list(cell, Listing::Diagnosis(topic))
    }

    /// Returns up to `limit` ended holds of a lock, from the leader's in-memory watch history.
    ///
    /// # Errors
    /// Fails if the name is invalid or not readable, or the cell is unavailable.
    pub async fn history(&self, name: &str, limit: usize) -> Result<LockHistory, Error> {
        let mut pages = self.diagnose(self.cell(name).await?, Topic::History { name: name.to_owned() });
        let mut history = LockHistory::default();
        // The indexes of the holds whose name must come from their grant.
        let mut unnamed: Vec<usize> = Vec::new();
        while let Some(page) = pages.next_diagnosis().await? {
            let Findings::History { start_ms, rows } = page.findings() else { break };
            // The list follows a namespace that was moved.
            let cell = self.cell(name).await?;
            history.start_ms = history.start_ms.max(start_ms);
            for row in rows.iter() {
                let acquire_id = row.acquire_id;
                let token = row.token;
                let since_ms = row.since_ms;
                let session = SessionName { cell, id: row.session };
                match row.end {
                    Some(_) if history.holds.len() == limit => history.is_truncated = true,
                    Some((reason, ended_ms)) => {
                        if row.client_id.is_empty() {
                            unnamed.push(history.holds.len());
                        }
                        let client_id = row.client_id.to_owned();
                        let hold =
                            PastHold { session, acquire_id, token, client_id, since_ms, ended_ms, reason };
                        history.holds.push(hold);
                    }
                    None => unnamed.retain(|index| {
                        let hold = &mut history.holds[*index];
                        let is_same = (hold.session, hold.acquire_id) == (session, acquire_id);
                        if is_same {
                            row.client_id.clone_into(&mut hold.client_id);
                        }
                        !is_same
                    }),
                }
            }
            if history.is_truncated && unnamed.is_empty() {
                break;
            }
        }
        Ok(history)
    }
}
