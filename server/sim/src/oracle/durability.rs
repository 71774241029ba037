//! Checks that nothing acknowledged is lost (guarantees 1, 5, 6 and 8).
//!
//! Every reply must match the outcome of an already committed entry. `committed_log` checks that those
//! entries never change, `majority` that they are durable, and the liveness phase that every replica has
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_core::table::{Outcome, Response};
use lockstep_wire::reply::EndReason;
use lockstep_wire::{Epoch, FencingToken, LogIndex, SessionId};

use super::once::{RequestKey, is_equivalent};
use super::{Violation, violated};

const RULE: &str = "nothing acknowledged is lost (guarantee 8)";

/// The outcomes of one cell's committed entries.
#[derive(Debug, Default)]
pub struct Acknowledgements {
    applied: LogIndex,
    opened: BTreeMap<SessionId, LogIndex>,
    ended: BTreeMap<SessionId, EndedSession>,
    /// Keyed by acquire.
    ended_holds: BTreeMap<RequestKey, EndedHold>,
    /// Each distinct reply, with the first entry that produced it.
    responses: BTreeMap<RequestKey, Vec<(LogIndex, Response)>>,
    epoch: Epoch,
    epoch_start: LogIndex,
}

#[derive(Debug)]
struct EndedSession {
    index: LogIndex,
    reason: EndReason,
    released_total: u32,
    released: Vec<Arc<str>>,
}

#[derive(Debug)]
struct EndedHold {
    index: LogIndex,
    name: Arc<str>,
    token: FencingToken,
    reason: EndReason,
}

/// The index of the entry that a reply is based on.
pub type Origin = Result<LogIndex, Violation>;

impl Acknowledgements {
    /// Records the outcomes of a committed entry.
    pub fn on_entry(&mut self, index: LogIndex, outcomes: &[Outcome]) {
        self.applied = index;
        for outcome in outcomes {
            match outcome {
                Outcome::Opened { session, .. } => {
                    self.opened.entry(*session).or_insert(index);
                }
                Outcome::SessionEnded { session, reason, released_total, released } => {
                    self.ended.entry(*session).or_insert_with(|| EndedSession {
                        index,
                        reason: *reason,
                        released_total: *released_total,
                        released: released.clone(),
                    });
                }
                Outcome::HoldEnded { session, acquire_id, name, token, reason, .. } => {
                    let hold = EndedHold { index, name: Arc::clone(name), token: *token, reason: *reason };
                    self.ended_holds.insert((*session, *acquire_id), hold);
                }
                Outcome::Reply { session, request_id, response } => {
                    let known = self.responses.entry((*session, *request_id)).or_default();
                    if !known.iter().any(|(_, known)| is_equivalent(known, response)) {
                        known.push((index, *response));
                    }
                }
                Outcome::OpenRejected { .. }
                | Outcome::UpdateReply { .. }
                | Outcome::LeaseReply { .. }
                | Outcome::QueuedLeaseReply { .. }
                | Outcome::ReleaseRequested { .. }
                | Outcome::Done
                | Outcome::WaitEnded { .. }
                | Outcome::ValueChanged { .. }
                | Outcome::HoldNotFound
                | Outcome::TooManyGraceExceptions
                | Outcome::ReapNeeded => {}
            }
        }
    }

    /// Starts a new epoch after a restore from a backup that ends at `through`. All older sessions have
    /// ended.
    pub fn on_restored(&mut self, epoch: Epoch, through: LogIndex) {
        *self =
            Acknowledgements { applied: through, epoch, epoch_start: through, ..Acknowledgements::default() };
    }

    /// Whether `session` predates the last restore.
    pub fn is_from_old_epoch(&self, session: SessionId) -> bool {
        session.0 < self.epoch.with_index(LogIndex(0)) && session.0 << 16 != 0
    }

    /// Checks a session renewal.
    ///
    /// # Errors
    ///
    /// Fails if the session predates the last restore.
    pub fn on_kept_alive(&self, session: SessionId) -> super::Verdict {
        if self.is_from_old_epoch(session) {
            violated(
                "no session survives a restore (guarantee 2)",
                format!("session {session} is confirmed in epoch {}", self.epoch),
            )
        } else {
            Ok(())
        }
    }

    /// The highest index known to be committed.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Checks a reply to an open and returns the entry that opened the session.
    ///
    /// # Errors
    ///
    /// Fails if there is no such committed entry.
    pub fn on_opened(&self, session: SessionId) -> Origin {
        match self.opened.get(&session) {
            Some(index) => Ok(*index),
            None => violated(
                RULE,
                format!("a client received session {session}, which no committed entry opened"),
            ),
        }
    }

    /// Checks a reply and returns the first entry that produced it.
    ///
    /// # Errors
    ///
    /// Fails if there is no such committed entry.
    pub fn on_reply(&self, request: RequestKey, response: &Response) -> Origin {
        let known = self.responses.get(&request).map_or(&[][..], Vec::as_slice);
        match known.iter().find(|(_, known)| is_equivalent(known, response)) {
            Some((index, _)) => Ok(*index),
            None => violated(
                RULE,
                format!(
                    "a client received {response:?} for {request:?}; committed through {}: {known:?}",
                    self.applied
                ),
            ),
        }
    }

    /// Checks a `SESSION_UNKNOWN` reply.
    ///
    /// # Errors
    ///
    /// Fails if a committed entry opened the session, or it predates the last restore.
    pub fn on_session_unknown(&self, session: SessionId) -> super::Verdict {
        match self.opened.get(&session) {
            None if self.is_from_old_epoch(session) => violated(
                RULE,
                format!(
                    "session {session} was reported unknown, but the restore at {} ended it",
                    self.epoch_start
                ),
            ),
            Some(index) => {
                violated(RULE, format!("session {session} was reported unknown, but entry {index} opened it"))
            }
            None => Ok(()),
        }
    }

    /// Checks a reported session end and returns the entry that ended the session.
    ///
    /// # Errors
    ///
    /// Fails if there is no such committed entry or the reason differs.
    pub fn on_session_ended(&self, session: SessionId, reason: Option<EndReason>) -> Origin {
        match self.ended.get(&session) {
            None if self.is_from_old_epoch(session) => Ok(self.epoch_start),
            Some(known) if reason.is_none_or(|reason| reason == known.reason) => Ok(known.index),
            known => violated(
                RULE,
                format!("session {session} was reported ended ({reason:?}); committed: {known:?}"),
            ),
        }
    }
}

impl Acknowledgements {
    /// Checks a reply to a close and returns the entry that closed the session.
    ///
    /// # Errors
    ///
    /// Fails if there is no such committed entry or the released locks differ.
    pub fn on_closed<'a>(
        &self,
        session: SessionId,
        released_total: u32,
        released: impl Iterator<Item = &'a str>,
    ) -> Origin {
        let index = self.on_session_ended(session, None)?;
        let reported: Vec<&str> = released.collect();
        match self.ended.get(&session) {
            Some(known)
                if known.released_total == released_total
                    && known.released.iter().map(|name| &**name).eq(reported.iter().copied()) =>
            {
                Ok(index)
            }
            known => violated(
                RULE,
                format!(
                    "session {session} was reported to release {released_total} locks, {reported:?}; \
                     committed: {known:?}"
                ),
            ),
        }
    }

    /// Checks a reply to a revoke and returns the entry that revoked the hold.
    ///
    /// # Errors
    ///
    /// Fails if there is no such committed entry.
    pub fn on_revoked(&self, acquire: RequestKey) -> Origin {
        match self.ended_holds.get(&acquire) {
            Some(known) if known.reason == EndReason::Revoked => Ok(known.index),
            known => violated(RULE, format!("{acquire:?} was reported revoked; committed: {known:?}")),
        }
    }

    /// Checks a `HoldEnded` event and returns the entry that ended the hold.
    ///
    /// # Errors
    ///
    /// Fails if there is no such committed entry, or the name, token or reason differs.
    pub fn on_hold_ended(
        &self,
        acquire: RequestKey,
        name: &str,
        token: FencingToken,
        reason: EndReason,
    ) -> Origin {
        match self.ended_holds.get(&acquire) {
            Some(known) if (&*known.name, known.token, known.reason) == (name, token, reason) => {
                Ok(known.index)
            }
            known => violated(
                RULE,
                format!(
                    "{acquire:?} was reported to have lost {name}, token {token}, {reason:?}; \
                     committed: {known:?}"
                ),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::Grant;
    use lockstep_wire::{FencingToken, RequestId};

    use super::*;

    #[test]
    fn detects_reply_without_committed_entry() {
        let mut acks = Acknowledgements::default();
        acks.on_entry(LogIndex(1), &[Outcome::Opened { session: SessionId(1), ttl_ms: 1, is_new: true }]);
        assert!(acks.on_opened(SessionId(1)).is_ok());
        assert!(acks.on_opened(SessionId(2)).is_err());
        assert!(acks.on_reply((SessionId(1), RequestId(1)), &Response::Done).is_err());
        assert!(acks.on_session_ended(SessionId(1), None).is_err());
        assert!(acks.on_session_unknown(SessionId(1)).is_err());
        assert!(acks.on_session_unknown(SessionId(2)).is_ok());
    }

    #[test]
    fn restore_invalidates_earlier_outcomes() {
        let old = SessionId(1);
        let unknown = SessionId(1 << 40);
        let mut acks = Acknowledgements::default();
        acks.on_entry(LogIndex(1), &[Outcome::Opened { session: old, ttl_ms: 1, is_new: true }]);
        let request = (old, RequestId(1));
        let reply = Outcome::Reply { session: old, request_id: request.1, response: Response::Done };
        acks.on_entry(LogIndex(9), &[reply]);
        assert!(acks.on_kept_alive(old).is_ok());
        acks.on_restored(Epoch(1), LogIndex(5));
        assert!(acks.on_opened(old).is_err() && acks.on_reply(request, &Response::Done).is_err());
        assert!(acks.on_kept_alive(old).is_err());
        for session in [old, unknown] {
            assert_eq!(acks.on_session_ended(session, None), Ok(LogIndex(5)));
            assert!(acks.on_session_unknown(session).is_err());
        }
        let new = SessionId(Epoch(1).with_index(LogIndex(6)));
        assert!(acks.on_session_ended(new, None).is_err() && acks.on_kept_alive(new).is_ok());
    }

    #[test]
    fn reply_must_match_committed_outcome() {
        let token = FencingToken(2);
        let grant =
            Grant { token, fence: token, slot: 0, hold_left_ms: 0, holders: 1, is_release_requested: false };
        let request = (SessionId(1), RequestId(1));
        let mut acks = Acknowledgements::default();
        let response = Response::Granted(grant);
        let reply = Outcome::Reply { session: request.0, request_id: request.1, response };
        acks.on_entry(LogIndex(2), &[reply]);
        let again = Response::Granted(Grant { holders: 7, ..grant });
        assert_eq!(acks.on_reply(request, &again), Ok(LogIndex(2)));
        let other = Response::Granted(Grant { token: FencingToken(3), ..grant });
        assert!(acks.on_reply(request, &other).is_err());
    }

    #[test]
    fn end_reason_must_match_committed_outcome() {
        let mut acks = Acknowledgements::default();
        let ended = Outcome::SessionEnded {
            session: SessionId(1),
            reason: EndReason::Expired,
            released_total: 0,
            released: Vec::new(),
        };
        acks.on_entry(LogIndex(4), &[ended]);
        assert_eq!(acks.on_session_ended(SessionId(1), None), Ok(LogIndex(4)));
        assert!(acks.on_session_ended(SessionId(1), Some(EndReason::Closed)).is_err());
    }

    #[test]
    fn released_locks_must_match_committed_outcome() {
        let mut acks = Acknowledgements::default();
        let ended = Outcome::SessionEnded {
            session: SessionId(1),
            reason: EndReason::Closed,
            released_total: 2,
            released: vec!["one".into(), "two".into()],
        };
        acks.on_entry(LogIndex(4), &[ended]);
        assert_eq!(acks.on_closed(SessionId(1), 2, ["one", "two"].into_iter()), Ok(LogIndex(4)));
        assert!(acks.on_closed(SessionId(1), 2, ["one"].into_iter()).is_err());
        assert!(acks.on_closed(SessionId(1), 1, ["one", "two"].into_iter()).is_err());
        assert!(acks.on_closed(SessionId(2), 0, [].into_iter()).is_err());
    }

    #[test]
    fn hold_end_must_match_committed_outcome() {
        let mut acks = Acknowledgements::default();
        let token = FencingToken(2);
        let reason = EndReason::MaxHold;
        let acquire = (SessionId(1), RequestId(3));
        let ended = Outcome::HoldEnded {
            session: acquire.0,
            acquire_id: acquire.1,
            name: "n".into(),
            token,
            since_ms: 0,
            delay_ms: 0,
            reason,
        };
        acks.on_entry(LogIndex(4), &[ended]);
        assert_eq!(acks.on_hold_ended(acquire, "n", token, reason), Ok(LogIndex(4)));
        assert!(acks.on_hold_ended(acquire, "m", token, reason).is_err());
        assert!(acks.on_hold_ended(acquire, "n", FencingToken(3), reason).is_err());
        assert!(acks.on_hold_ended(acquire, "n", token, EndReason::Revoked).is_err());
        assert!(acks.on_hold_ended((SessionId(2), RequestId(3)), "n", token, reason).is_err());
    }
}
