//! Checks the upper bound on expiry (guarantee 2).
//!
//! A session must expire within `TTL + min(TTL/10, 1 s) + 250 ms` of its last contact, which is the last
//! renewal that a leader received or acknowledged, whether or not the reply arrived. The bound is extended by:
//!
//! - Leaderless time, as defined in `leadership`.
//! - `TTL/2 + min(TTL/4, 2 s)` per leader change.
//! - Slow commits that delay the renewal or the expiry.
//! - 0.1% for clock drift.

use std::collections::BTreeMap;

use lockstep_wire::SessionId;

use super::leadership::Leadership;
use super::{Verdict, expiry, violated};

const RULE: &str = "expiry delay is bounded (guarantee 2)";
const MS: u64 = 1_000_000;
/// Allowed delay without a failover, in ns.
const LATE_MAX: u64 = 250 * MS;
/// An expiry waits for the previous entry and for its own.
const COMMITS_PER_EXPIRY: u64 = 2;
/// A renewal waits for the current round, the next round and, for an attach, an entry. A round is no slower
/// than a commit.
const COMMITS_PER_RENEWAL: u64 = 3;

#[derive(Clone, Copy, Debug)]
struct LastContact {
    ttl_ms: u32,
    /// In ns.
    at: u64,
}

/// Tracks the last contact of each session of one cell.
#[derive(Debug, Default)]
pub struct Lateness {
    sessions: BTreeMap<SessionId, LastContact>,
}

impl Lateness {
    /// Starts tracking a session.
    pub fn on_opened(&mut self, session: SessionId, ttl_ms: u32, leadership: &Leadership) {
        self.sessions.insert(session, LastContact { ttl_ms, at: leadership.now() });
    }

    /// Records that a leader received or acknowledged a renewal.
    pub fn on_contact(&mut self, session: SessionId, at: u64) {
        if let Some(contact) = self.sessions.get_mut(&session) {
            contact.at = at;
        }
    }

    /// The TTL of a tracked session.
    pub fn ttl_ms(&self, session: SessionId) -> Option<u32> {
        self.sessions.get(&session).map(|contact| contact.ttl_ms)
    }

    /// Stops tracking a session.
    ///
    /// # Errors
    ///
    /// Fails if the session expired too late.
    pub fn on_ended(&mut self, session: SessionId, is_expired: bool, leadership: &Leadership) -> Verdict {
        match self.sessions.remove(&session) {
            Some(contact) if is_expired => check(session, contact, "ended", leadership),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks all live sessions.
    ///
    /// # Errors
    ///
    /// Fails if a session should already have expired.
    pub fn check_all(&self, leadership: &Leadership) -> Verdict {
        self.sessions
            .iter()
            .try_for_each(|(session, contact)| check(*session, *contact, "is alive", leadership))
    }

    /// The live sessions.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.keys().copied()
    }
}

fn check(session: SessionId, contact: LastContact, how: &str, leadership: &Leadership) -> Verdict {
    let ttl = u64::from(contact.ttl_ms) * MS;
    let step = (ttl / 4).min(2_000 * MS);
    let elapsed = leadership.now().saturating_sub(contact.at);
    let lifetime = ttl + expiry::margin(contact.ttl_ms);
    if elapsed <= lifetime + LATE_MAX {
        return Ok(());
    }
    let leaderless = leadership.leaderless_since(contact.at);
    let changes = leadership.changes_since(contact.at);
    let due = lifetime + lifetime / 1_000 + leaderless + changes * (ttl / 2 + step);
    let renewal_delay = COMMITS_PER_RENEWAL * leadership.wait_max_since(contact.at);
    let expiry_delay = COMMITS_PER_EXPIRY * leadership.wait_max_since(contact.at + due);
    let allowed = due + LATE_MAX + renewal_delay + expiry_delay;
    if elapsed <= allowed {
        return Ok(());
    }
    violated(
        RULE,
        format!(
            "session {session} (TTL {} ms) {how} {} ms after its last contact ({} ms leaderless, \
             {changes} leader changes, {} ms for slow commits): {} ms too late",
            contact.ttl_ms,
            elapsed / MS,
            leaderless / MS,
            (renewal_delay + expiry_delay) / MS,
            (elapsed - allowed) / MS
        ),
    )
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{LogIndex, NodeId, RoundId, Term};

    use super::super::leadership::Serving;
    use super::*;

    const ONE: SessionId = SessionId(1);

    fn serving(term: u64, applied: u64, last: u64) -> Option<Serving> {
        Some(Serving {
            node: NodeId(1),
            term: Term(term),
            applied: LogIndex(applied),
            last: LogIndex(last),
            confirmed: RoundId(0),
            round: RoundId(0),
            can_act: true,
        })
    }

    /// A session with a 4 s TTL and so a margin of 400 ms, opened at 1 s in term 1.
    fn opened() -> (Lateness, Leadership) {
        let mut leadership = Leadership::default();
        leadership.observe(1_000 * MS, serving(1, 5, 5));
        let mut lateness = Lateness::default();
        lateness.on_opened(ONE, 4_000, &leadership);
        (lateness, leadership)
    }

    #[test]
    fn detects_session_outliving_its_ttl() {
        let (mut lateness, mut leadership) = opened();
        leadership.observe(5_650 * MS, serving(1, 9, 9));
        assert_eq!(lateness.check_all(&leadership), Ok(()));
        leadership.observe(5_660 * MS, serving(1, 9, 9));
        assert!(lateness.check_all(&leadership).is_err());
        assert!(lateness.on_ended(ONE, true, &leadership).is_err());
        assert_eq!(lateness.check_all(&leadership), Ok(()), "the session has ended");
    }

    #[test]
    fn bound_starts_at_last_contact_and_ignores_closed_sessions() {
        let (mut lateness, mut leadership) = opened();
        leadership.observe(4_000 * MS, serving(1, 5, 5));
        lateness.on_contact(ONE, 4_000 * MS);
        leadership.observe(8_650 * MS, serving(1, 5, 5));
        assert_eq!(lateness.check_all(&leadership), Ok(()));
        leadership.observe(60_000 * MS, serving(1, 5, 5));
        assert_eq!(lateness.on_ended(ONE, false, &leadership), Ok(()));
    }

    #[test]
    fn leader_change_adds_half_a_ttl_and_one_step() {
        let (lateness, mut leadership) = opened();
        leadership.observe(2_000 * MS, serving(2, 5, 5));
        leadership.observe(8_650 * MS, serving(2, 5, 5));
        assert_eq!(lateness.check_all(&leadership), Ok(()));
        leadership.observe(8_660 * MS, serving(2, 5, 5));
        assert!(lateness.check_all(&leadership).is_err());
    }

    #[test]
    fn leaderless_time_extends_the_bound() {
        let (lateness, mut leadership) = opened();
        leadership.observe(2_000 * MS, None);
        leadership.observe(9_000 * MS, serving(1, 5, 5));
        leadership.observe(12_650 * MS, serving(1, 5, 5));
        assert_eq!(lateness.check_all(&leadership), Ok(()));
        leadership.observe(12_660 * MS, serving(1, 5, 5));
        assert!(lateness.check_all(&leadership).is_err());
    }

    #[test]
    fn slow_commits_extend_the_bound_by_a_fixed_multiple() {
        let (lateness, mut leadership) = opened();
        for step in 0..20 {
            leadership.observe((1_100 + 50 * step) * MS, serving(1, 5 + step, 6 + step));
        }
        leadership.observe(2_100 * MS, serving(1, 25, 25));
        leadership.observe(5_800 * MS, serving(1, 25, 25));
        assert_eq!(lateness.check_all(&leadership), Ok(()), "50 ms, three times");
        leadership.observe(5_810 * MS, serving(1, 25, 25));
        assert!(lateness.check_all(&leadership).is_err(), "consecutive waits do not add up");
    }
}
