//! Checks that there are no orphaned holds or waits (guarantees 3 and 5; `docs/design/lock-table.md`).
//!
//! Once a client learns that an acquire is finished (cancelled, released or denied), it must never hold or
//! wait again. At the end of a run, every claim must be known to a live client.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::table::{Outcome, Response};
use lockstep_wire::SessionId;
use lockstep_wire::entry::Command;

use super::once::RequestKey;
use super::{Verdict, Violation, violated};

/// The rule that this oracle checks.
pub const RULE: &str = "no orphan holder or waiter (guarantee 3)";

/// Tracks the claims and finished acquires of one cell.
#[derive(Debug, Default)]
pub struct Orphans {
    live: BTreeSet<SessionId>,
    /// The lock name of every admitted acquire.
    names: BTreeMap<RequestKey, String>,
    /// The lock name of every current hold and wait.
    claims: BTreeMap<RequestKey, String>,
    finished: BTreeSet<RequestKey>,
}

impl Orphans {
    /// Sessions that have not ended.
    pub fn live_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.live.iter().copied()
    }

    /// The holds and waits of live sessions, with their lock names.
    pub fn claims(&self) -> impl Iterator<Item = (RequestKey, &str)> {
        self.claims.iter().map(|(request, name)| (*request, name.as_str()))
    }

    /// Clears all sessions and claims after a restore from backup.
    pub fn on_restored(&mut self) {
        self.live.clear();
        self.claims.clear();
    }

    /// Builds the violation for a claim that no client knows about.
    pub fn orphan(request: RequestKey, name: &str) -> Violation {
        let (session, acquire_id) = request;
        let detail =
            format!("acquire {acquire_id} of session {session} claims {name}, but no client knows about it");
        Violation { rule: RULE, detail }
    }

    /// Checks a committed entry and its outcomes.
    ///
    /// # Errors
    ///
    /// Fails if a finished acquire holds or waits again.
    pub fn on_entry(&mut self, command: &Command<'_>, outcomes: &[Outcome]) -> Verdict {
        let mut own = None;
        let mut undone = None;
        match command {
            Command::Acquire(acquire) => {
                own = Some(((acquire.mutation.session, acquire.mutation.request_id), acquire.name));
            }
            Command::Cancel { mutation, acquire_id } | Command::Release { mutation, acquire_id, .. } => {
                undone = Some(((mutation.session, mutation.request_id), *acquire_id));
            }
            _ => {}
        }
        for outcome in outcomes {
            match outcome {
                Outcome::Opened { session, is_new: true, .. } => {
                    self.live.insert(*session);
                }
                Outcome::Reply { session, request_id, response } => {
                    let request = (*session, *request_id);
                    if let Some((_, name)) = own.filter(|(own, _)| *own == request)
                        && matches!(response, Response::Granted(_) | Response::Queued { .. })
                    {
                        self.names.entry(request).or_insert_with(|| name.to_owned());
                    }
                    match (response, undone) {
                        (Response::Granted(_) | Response::Queued { .. }, _) => self.claim(request)?,
                        (Response::Done, Some((by, acquire_id))) if by == request => {
                            self.claims.remove(&(*session, acquire_id));
                        }
                        (_, _) => {}
                    }
                }
                Outcome::WaitEnded { session, acquire_id }
                | Outcome::HoldEnded { session, acquire_id, .. } => {
                    self.claims.remove(&(*session, *acquire_id));
                }
                Outcome::SessionEnded { session, .. } => {
                    self.live.remove(session);
                    self.claims.retain(|(owner, _), _| owner != session);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn claim(&mut self, request: RequestKey) -> Verdict {
        if self.finished.contains(&request) {
            return violated(RULE, format!("{request:?} holds or waits after it was reported finished"));
        }
        if let Some(name) = self.names.get(&request) {
            self.claims.insert(request, name.clone());
        }
        Ok(())
    }

    /// Records that a client learned that an acquire is finished.
    ///
    /// # Errors
    ///
    /// Fails if the acquire still holds or waits.
    pub fn on_finished(&mut self, request: RequestKey) -> Verdict {
        self.finished.insert(request);
        match self.claims.get(&request) {
            Some(name) => {
                violated(RULE, format!("{request:?} was reported finished but still claims {name}"))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::entry::TimeCommand;
    use lockstep_wire::reply::EndReason;
    use lockstep_wire::request::{Acquire, Mutation};
    use lockstep_wire::{RequestId, Rows};

    use super::*;

    const SESSION: SessionId = SessionId(1);

    fn acquire(request_id: u64, name: &str) -> Command<'_> {
        let mutation =
            Mutation { session: SESSION, request_id: RequestId(request_id), seen: Rows::Slice(&[]) };
        Command::Acquire(Acquire { wait_ms: 1, ..Acquire::exclusive(mutation, name) })
    }

    fn queued(request_id: u64) -> Outcome {
        let response = Response::Queued { position: 1 };
        Outcome::Reply { session: SESSION, request_id: RequestId(request_id), response }
    }

    #[test]
    fn detects_waiter_after_acknowledged_cancel() {
        let mut orphans = Orphans::default();
        orphans.on_entry(&acquire(1, "n"), &[queued(1)]).unwrap();
        assert!(orphans.on_finished((SESSION, RequestId(1))).is_err());
    }

    #[test]
    fn detects_acquire_after_acknowledged_cancel() {
        let mut orphans = Orphans::default();
        assert!(orphans.on_finished((SESSION, RequestId(1))).is_ok());
        assert!(orphans.on_entry(&acquire(1, "n"), &[queued(1)]).is_err());
    }

    #[test]
    fn ended_waits_and_sessions_leave_no_claims() {
        let mut orphans = Orphans::default();
        orphans.on_entry(&acquire(1, "n"), &[queued(1)]).unwrap();
        orphans.on_entry(&acquire(2, "m"), &[queued(2)]).unwrap();
        let ended = Outcome::WaitEnded { session: SESSION, acquire_id: RequestId(1) };
        orphans.on_entry(&Command::Time(TimeCommand::Reap { budget: 4_096 }), &[ended]).unwrap();
        assert_eq!(orphans.claims().collect::<Vec<_>>(), [((SESSION, RequestId(2)), "m")]);
        let ended = Outcome::SessionEnded {
            session: SESSION,
            reason: EndReason::Expired,
            released_total: 0,
            released: Vec::new(),
        };
        orphans.on_entry(&Command::Time(TimeCommand::Reap { budget: 4_096 }), &[ended]).unwrap();
        assert_eq!(orphans.claims().count(), 0);
    }
}
