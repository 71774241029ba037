//! Checks that reads are linearizable (guarantee 4).
//!
//! A read must return the exact state after one entry: the one at its revision, if it has one. It must
//! reflect every write or read acknowledged before it was sent. The `floor` arguments are [`Reads::floor`] at
//! send time.
//!
//! Session lists and node status are not checked.

use std::collections::BTreeMap;

use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, LogIndex, RequestId, SessionId};

use super::{Verdict, violated};

const RULE: &str = "reads are linearizable (guarantee 4)";

/// A holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The session.
    pub session: SessionId,
    /// The acquire that created the hold.
    pub acquire_id: RequestId,
    /// Its token.
    pub token: FencingToken,
    /// Its fence.
    pub fence: FencingToken,
    /// The semaphore slot.
    pub slot: u16,
    /// The hold's value.
    pub value: Vec<u8>,
}

/// The session, acquire id and mode of a waiter.
pub type Waiter = (SessionId, RequestId, Mode);

/// The visible state of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lock {
    /// In grant order.
    pub holders: Vec<Holder>,
    /// In queue order.
    pub waiters: Vec<Waiter>,
    /// The holds that left a delay, in grant order.
    pub delays: Vec<(SessionId, RequestId)>,
}

/// A row of a lock list: name, holder and waiter counts, and the session and token of the oldest hold.
pub type ListedLock = (String, (usize, usize), (SessionId, FencingToken));

/// A session's claims: acquire id, mode, token, fence and name. Token and fence are 0 for a wait.
pub type Claims = Vec<(RequestId, Mode, FencingToken, FencingToken, String)>;

/// A `CheckToken` request and its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenCheck {
    /// The token.
    pub token: FencingToken,
    /// The expected owner, or 0 for any.
    pub session: SessionId,
    /// Whether the token belongs to a live hold.
    pub is_current: bool,
    /// The highest token of a live hold, or 0 if there is none.
    pub latest: FencingToken,
    /// The fence floor, or 0 while the lock is held.
    pub fence_floor: FencingToken,
}

/// The version history of the locks and sessions of one cell.
#[derive(Debug, Default)]
pub struct Reads {
    locks: BTreeMap<String, Vec<(LogIndex, Lock)>>,
    sessions: BTreeMap<SessionId, Vec<(LogIndex, Claims)>>,
    /// The highest index that any client has observed.
    acknowledged: LogIndex,
    applied: LogIndex,
}

impl Reads {
    /// Every name that was ever requested.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.locks.keys().map(String::as_str)
    }

    /// Advances to `index`. Call this before recording the entry's changes.
    pub fn on_entry(&mut self, index: LogIndex) {
        self.applied = index;
    }

    /// Clears the history after a restore from a backup that ends at `through`.
    pub fn on_restored(&mut self, through: LogIndex) {
        *self = Reads { acknowledged: through, applied: through, ..Reads::default() };
    }

    /// Records the state of a lock after the current entry.
    pub fn on_lock(&mut self, name: &str, lock: Lock) {
        let changes = self.locks.entry(name.to_owned()).or_default();
        if changes.last().map_or(lock != Lock::default(), |(_, last)| *last != lock) {
            changes.push((self.applied, lock));
        }
    }

    /// Records the claims of a live session after the current entry.
    pub fn on_session(&mut self, session: SessionId, claims: Claims) {
        let changes = self.sessions.entry(session).or_default();
        if changes.last().is_none_or(|(_, last)| *last != claims) {
            changes.push((self.applied, claims));
        }
    }

    /// Records that a client observed the effect of entry `index`.
    pub fn on_acknowledged(&mut self, index: LogIndex) {
        self.acknowledged = self.acknowledged.max(index);
    }

    /// The lowest revision that a read sent now may return.
    pub fn floor(&self) -> LogIndex {
        self.acknowledged
    }

    /// Checks a read of a lock.
    ///
    /// # Errors
    ///
    /// Fails if the result differs from the state at its revision, or the revision is stale or uncommitted.
    pub fn on_lock_read(
        &mut self,
        name: &str,
        revision: LogIndex,
        fence_floor: FencingToken,
        actual: &Lock,
        floor: LogIndex,
    ) -> Verdict {
        self.check_revision(name, revision, floor)?;
        let expected = state_at(self.locks.get(name), revision);
        if expected.unwrap_or(&Lock::default()) != actual {
            return violated(
                RULE,
                format!("read of {name} at {revision} returned {actual:?}, expected {expected:?}"),
            );
        }
        let is_floor_valid =
            if actual.holders.is_empty() { fence_floor.index() == revision } else { fence_floor.0 == 0 };
        if !is_floor_valid {
            return violated(
                RULE,
                format!("read of {name} at {revision} returned wrong fence floor {fence_floor}"),
            );
        }
        self.on_acknowledged(revision);
        Ok(())
    }

    /// Checks a read of a lock's holders.
    ///
    /// # Errors
    ///
    /// Fails if the result differs from the state at its revision, or the revision is stale or uncommitted.
    pub fn on_holders_read(
        &mut self,
        name: &str,
        revision: LogIndex,
        actual: &[(SessionId, RequestId, FencingToken)],
        floor: LogIndex,
    ) -> Verdict {
        self.check_revision(name, revision, floor)?;
        let expected =
            state_at(self.locks.get(name), revision).map_or(&[][..], |lock| lock.holders.as_slice());
        let holders = expected.iter().map(|holder| (holder.session, holder.acquire_id, holder.token));
        if !holders.eq(actual.iter().copied()) {
            return violated(
                RULE,
                format!("read of {name} at {revision} returned {actual:?}, expected {expected:?}"),
            );
        }
        self.on_acknowledged(revision);
        Ok(())
    }

    /// Checks a read of a lock's waiters.
    ///
    /// # Errors
    ///
    /// Fails if the result differs from the state at its revision, or the revision is stale or uncommitted.
    pub fn on_waiters_read(
        &mut self,
        name: &str,
        revision: LogIndex,
        actual: &[Waiter],
        floor: LogIndex,
    ) -> Verdict {
        self.check_revision(name, revision, floor)?;
        let expected =
            state_at(self.locks.get(name), revision).map_or(&[][..], |lock| lock.waiters.as_slice());
        if expected != actual {
            return violated(
                RULE,
                format!("list of {name} at {revision} returned {actual:?}, expected {expected:?}"),
            );
        }
        self.on_acknowledged(revision);
        Ok(())
    }

    /// Checks a list of the locks at and below `path`.
    ///
    /// # Errors
    ///
    /// Fails if the result differs from the state at its revision, or the revision is stale or uncommitted.
    pub fn on_locks_read(
        &mut self,
        path: &str,
        revision: LogIndex,
        actual: &[ListedLock],
        floor: LogIndex,
    ) -> Verdict {
        self.check_revision("a list", revision, floor)?;
        let is_below = |name: &str| {
            path.is_empty()
                || name.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let expected: Vec<ListedLock> = self
            .locks
            .iter()
            .filter(|(name, _)| is_below(name))
            .filter_map(|(name, changes)| Some((name, state_at(Some(changes), revision)?)))
            .filter(|(_, lock)| **lock != Lock::default())
            .map(|(name, lock)| {
                let oldest = lock.holders.first().map(|holder| (holder.session, holder.token));
                (name.clone(), (lock.holders.len(), lock.waiters.len()), oldest.unwrap_or_default())
            })
            .collect();
        if expected != actual {
            return violated(
                RULE,
                format!("list of {path:?} at {revision} returned {actual:?}, expected {expected:?}"),
            );
        }
        self.on_acknowledged(revision);
        Ok(())
    }

    /// Checks a reply to `CheckToken`.
    ///
    /// # Errors
    ///
    /// Fails if the reply matches no state at or after `floor`.
    pub fn on_token_read(&mut self, name: &str, token_check: TokenCheck, floor: LogIndex) -> Verdict {
        let empty = Lock::default();
        let at = if token_check.fence_floor.0 == 0 {
            // The reply has no revision, so use the first matching state at or after the floor.
            let later = self.locks.get(name).map_or(&[][..], Vec::as_slice);
            let first = (floor, state_at(self.locks.get(name), floor).unwrap_or(&empty));
            let later = later.iter().filter(|(index, _)| *index > floor).map(|(index, lock)| (*index, lock));
            let mut states = std::iter::once(first).chain(later);
            states
                .find(|(_, lock)| !lock.holders.is_empty() && is_consistent(lock, token_check))
                .map(|(index, _)| index)
        } else {
            let revision = token_check.fence_floor.index();
            self.check_revision(name, revision, floor)?;
            let expected = state_at(self.locks.get(name), revision).unwrap_or(&empty);
            (expected.holders.is_empty() && is_consistent(expected, token_check)).then_some(revision)
        };
        let Some(at) = at else {
            return violated(RULE, format!("{token_check:?} matches no state of {name} at or after {floor}"));
        };
        self.on_acknowledged(at);
        Ok(())
    }

    /// Checks a read of a session.
    ///
    /// # Errors
    ///
    /// Fails if the result differs from the state at its revision, or the revision is stale or uncommitted.
    pub fn on_session_read(
        &mut self,
        session: SessionId,
        revision: LogIndex,
        actual: &Claims,
        floor: LogIndex,
    ) -> Verdict {
        self.check_revision("a session", revision, floor)?;
        let expected = state_at(self.sessions.get(&session), revision);
        if expected != Some(actual) {
            return violated(
                RULE,
                format!("read of session {session} at {revision} returned {actual:?}, expected {expected:?}"),
            );
        }
        self.on_acknowledged(revision);
        Ok(())
    }

    fn check_revision(&self, what: &str, revision: LogIndex, floor: LogIndex) -> Verdict {
        if revision < floor {
            return violated(
                RULE,
                format!("read of {what} returned revision {revision}, but {floor} was already acknowledged"),
            );
        }
        if revision > self.applied {
            return violated(
                RULE,
                format!(
                    "read of {what} returned revision {revision}, but the commit index is {}",
                    self.applied
                ),
            );
        }
        Ok(())
    }
}

fn state_at<T>(changes: Option<&Vec<(LogIndex, T)>>, index: LogIndex) -> Option<&T> {
    let changes = changes?;
    let count = changes.partition_point(|(changed, _)| *changed <= index);
    changes.get(count.checked_sub(1)?).map(|(_, state)| state)
}

fn is_consistent(lock: &Lock, token_check: TokenCheck) -> bool {
    let is_match = |holder: &Holder| {
        holder.token == token_check.token
            && (token_check.session.0 == 0 || token_check.session == holder.session)
    };
    let latest = lock.holders.iter().map(|holder| holder.token).max().unwrap_or_default();
    latest == token_check.latest && lock.holders.iter().any(is_match) == token_check.is_current
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held() -> Lock {
        let token = FencingToken(3);
        let session = SessionId(1);
        let acquire_id = RequestId(1);
        let holder = Holder { session, acquire_id, token, fence: token, slot: 0, value: Vec::new() };
        Lock { holders: vec![holder], waiters: Vec::new(), delays: Vec::new() }
    }

    /// Nine entries. Lock `n` is acquired at 3 and released at 6.
    fn reads() -> Reads {
        let mut reads = Reads::default();
        for (index, lock) in [(3, held()), (6, Lock::default()), (9, Lock::default())] {
            reads.on_entry(LogIndex(index));
            reads.on_lock("n", lock);
        }
        reads
    }

    fn token_check(is_current: bool, latest: u64, fence_floor: u64) -> TokenCheck {
        TokenCheck {
            token: FencingToken(3),
            session: SessionId(0),
            is_current,
            latest: FencingToken(latest),
            fence_floor: FencingToken(fence_floor),
        }
    }

    #[test]
    fn detects_stale_read() {
        let read = |revision, floor, actual: &Lock, since| {
            reads().on_lock_read("n", LogIndex(revision), FencingToken(floor), actual, LogIndex(since))
        };
        let free = Lock::default();
        assert!(read(2, 2, &free, 0).is_ok());
        assert!(read(2, 2, &free, 3).is_err(), "3 had been acknowledged");
        assert!(read(4, 0, &held(), 3).is_ok());
        assert!(read(4, 4, &free, 3).is_err(), "the lock was held at that index");
        assert!(read(7, 7, &held(), 3).is_err(), "the lock was free at that index");
        assert!(read(10, 10, &free, 3).is_err(), "there is no entry 10");
    }

    #[test]
    fn detects_wrong_holders() {
        let read =
            |revision, actual: &[_]| reads().on_holders_read("n", LogIndex(revision), actual, LogIndex(3));
        let held = [(SessionId(1), RequestId(1), FencingToken(3))];
        assert!(read(4, &held).is_ok());
        assert!(read(4, &[]).is_err());
        assert!(read(7, &held).is_err());
        assert!(read(2, &[]).is_err());
    }

    #[test]
    fn detects_wrong_fence_floor() {
        let free = Lock::default();
        assert!(reads().on_lock_read("n", LogIndex(7), FencingToken(6), &free, LogIndex(0)).is_err());
        assert!(reads().on_lock_read("n", LogIndex(4), FencingToken(4), &held(), LogIndex(0)).is_err());
    }

    #[test]
    fn detects_wrong_token_check() {
        let check = |token_check, since| reads().on_token_read("n", token_check, LogIndex(since));
        assert!(check(token_check(true, 3, 0), 0).is_ok());
        assert!(check(token_check(true, 3, 0), 5).is_ok());
        assert!(check(token_check(true, 3, 0), 6).is_err(), "6 had been acknowledged");
        assert!(check(token_check(false, 3, 0), 0).is_err());
        assert!(check(token_check(false, 4, 0), 0).is_err());
        assert!(check(token_check(false, 0, 7), 6).is_ok());
        assert!(check(token_check(false, 0, 4), 0).is_err(), "the lock was held at that index");
        assert!(check(token_check(true, 0, 7), 0).is_err());
    }

    #[test]
    fn read_raises_floor_for_later_reads() {
        let mut reads = reads();
        reads.on_token_read("n", token_check(false, 0, 7), LogIndex(0)).unwrap();
        assert_eq!(reads.floor(), LogIndex(7));
    }

    #[test]
    fn detects_wrong_session_claims() {
        let token = FencingToken(3);
        let claims = vec![(RequestId(1), Mode::Shared, token, token, "n".to_owned())];
        let mut reads = Reads::default();
        for (index, claims) in [(1, Vec::new()), (3, claims.clone())] {
            reads.on_entry(LogIndex(index));
            reads.on_session(SessionId(1), claims);
        }
        let mut read = |session, revision, actual: &Claims, floor| {
            reads.on_session_read(SessionId(session), LogIndex(revision), actual, LogIndex(floor))
        };
        assert!(read(1, 2, &Vec::new(), 0).is_ok());
        assert!(read(1, 2, &claims, 0).is_err());
        assert!(read(1, 2, &Vec::new(), 3).is_err());
        assert!(read(1, 3, &claims, 3).is_ok());
        assert!(read(2, 3, &claims, 3).is_err());
    }
}
