//! Checks that a nonce opens one session and authorizes attaching to it (guarantee 5).
//!
//! While a session is live, an open with its nonce must return that session, and only for the same client id.
//! An attach must present the same nonce.

use std::collections::BTreeMap;

use lockstep_core::table::Outcome;
use lockstep_wire::entry::{Command, SessionCommand};
use lockstep_wire::{LogIndex, Nonce, SessionId, Status};

use super::{Verdict, violated};

const RULE: &str = "a nonce identifies exactly one session (guarantee 5)";

/// The client that opens a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opener {
    /// The client's secret.
    pub nonce: Nonce,
    /// The client's self-reported id.
    pub client_id: String,
}

/// Tracks the nonce of each session of one cell.
#[derive(Debug, Default)]
pub struct Nonces {
    openers: BTreeMap<SessionId, Opener>,
    live: BTreeMap<Nonce, SessionId>,
}

impl Nonces {
    /// Returns the live session opened with `nonce`.
    pub fn live(&self, nonce: &Nonce) -> Option<SessionId> {
        self.live.get(nonce).copied()
    }

    /// Ends all sessions after a restore from backup.
    pub fn on_restored(&mut self) {
        self.live.clear();
    }

    /// Checks a committed entry and its outcomes.
    ///
    /// # Errors
    ///
    /// Fails if an open creates a second session for a nonce or returns the wrong one.
    pub fn on_entry(&mut self, index: LogIndex, command: &Command<'_>, outcomes: &[Outcome]) -> Verdict {
        for outcome in outcomes {
            match (command, outcome) {
                (
                    Command::Session(SessionCommand::OpenSession { client_id, nonce, .. }),
                    Outcome::Opened { session, is_new, .. },
                ) => {
                    let opener = Opener { nonce: *nonce, client_id: (*client_id).to_owned() };
                    self.on_opened(index, *session, *is_new, opener)?;
                }
                (_, Outcome::SessionEnded { session, .. }) => {
                    self.live.retain(|_, live| live != session);
                }
                (_, _) => {}
            }
        }
        Ok(())
    }

    fn on_opened(&mut self, index: LogIndex, session: SessionId, is_new: bool, opener: Opener) -> Verdict {
        match (self.live(&opener.nonce), is_new) {
            (None, true) => {
                self.live.insert(opener.nonce, session);
                self.openers.insert(session, opener);
                Ok(())
            }
            (Some(live), false) if live == session && self.openers.get(&session) == Some(&opener) => Ok(()),
            (live, _) => violated(
                RULE,
                format!(
                    "entry {index} opens session {session} (new: {is_new}) for {:?}, \
                     whose nonce has {live:?}",
                    opener.client_id
                ),
            ),
        }
    }

    /// Checks a successful reply to an open.
    ///
    /// # Errors
    ///
    /// Fails if a different client opened the session.
    pub fn on_open_reply(&self, session: SessionId, requester: &Opener) -> Verdict {
        let opener = self.openers.get(&session);
        if opener == Some(requester) {
            return Ok(());
        }
        violated(RULE, format!("{requester:?} received session {session}, which was opened by {opener:?}"))
    }

    /// Checks a reply to an attach.
    ///
    /// # Errors
    ///
    /// Fails if a wrong nonce was accepted or the right one was denied.
    pub fn on_attached(&self, session: SessionId, nonce: &Nonce, status: Status) -> Verdict {
        let nonce_matches = self.openers.get(&session).is_some_and(|opener| opener.nonce == *nonce);
        let is_valid = match status {
            Status::Ok => nonce_matches,
            Status::Denied => !nonce_matches,
            _ => true,
        };
        if is_valid {
            return Ok(());
        }
        violated(
            RULE,
            format!(
                "attach of session {session} (nonce matches: {nonce_matches}) returned {}",
                status.name()
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::EndReason;

    use super::*;

    const ONE: Nonce = Nonce([1; 16]);
    const OTHER: Nonce = Nonce([2; 16]);

    fn created(session: u64) -> Outcome {
        Outcome::Opened { session: SessionId(session), ttl_ms: 1_000, is_new: true }
    }

    fn replayed(session: u64) -> Outcome {
        Outcome::Opened { session: SessionId(session), ttl_ms: 1_000, is_new: false }
    }

    fn open(nonces: &mut Nonces, index: u64, nonce: Nonce, client_id: &str, outcome: Outcome) -> Verdict {
        let command = Command::Session(SessionCommand::OpenSession {
            client_id,
            ttl_ms: 1_000,
            nonce,
            principal: Default::default(),
            is_proxied: false,
        });
        nonces.on_entry(LogIndex(index), &command, &[outcome])
    }

    #[test]
    fn detects_second_live_session_for_one_nonce() {
        let mut nonces = Nonces::default();
        assert!(open(&mut nonces, 3, ONE, "me", created(3)).is_ok());
        assert!(open(&mut nonces, 4, ONE, "me", replayed(3)).is_ok());
        assert!(open(&mut nonces, 5, OTHER, "me", created(5)).is_ok());
        assert!(open(&mut nonces, 6, ONE, "me", created(6)).is_err());
        assert!(open(&mut nonces, 6, ONE, "me", replayed(5)).is_err());
        assert!(open(&mut nonces, 6, ONE, "thief", replayed(3)).is_err());
        let ended = Outcome::SessionEnded {
            session: SessionId(3),
            reason: EndReason::Expired,
            released_total: 0,
            released: Vec::new(),
        };
        assert!(nonces.on_entry(LogIndex(7), &Command::Noop, &[ended]).is_ok());
        assert!(open(&mut nonces, 8, ONE, "me", replayed(3)).is_err());
        assert!(open(&mut nonces, 8, ONE, "me", created(8)).is_ok());
    }

    #[test]
    fn only_opener_may_use_session() {
        let mut nonces = Nonces::default();
        assert!(open(&mut nonces, 3, ONE, "me", created(3)).is_ok());
        let session = SessionId(3);
        let me = Opener { nonce: ONE, client_id: "me".to_owned() };
        assert!(nonces.on_open_reply(session, &me).is_ok());
        assert!(nonces.on_open_reply(SessionId(4), &me).is_err());
        assert!(nonces.on_open_reply(session, &Opener { nonce: OTHER, ..me.clone() }).is_err());
        assert!(nonces.on_open_reply(session, &Opener { client_id: "thief".to_owned(), ..me }).is_err());
        for (nonce, status, is_valid) in [
            (ONE, Status::Ok, true),
            (ONE, Status::Denied, false),
            (OTHER, Status::Ok, false),
            (OTHER, Status::Denied, true),
            (ONE, Status::OutcomeUnknown, true),
        ] {
            assert_eq!(nonces.on_attached(session, &nonce, status).is_ok(), is_valid, "{status:?}");
        }
    }
}
