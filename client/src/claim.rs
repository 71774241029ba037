//! Who keeps a hold: one guard, or all guards of a reentrant owner.
//!
//! Invariant: a hold is given back with the last reference to its [`Claim`]. A reentrant acquire joins only a hold that is
//! granted, safe and not being given back. Deliberately absent: the cell, which knows one acquire for a hold and no owners.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use lockstep_wire::request::Mode;

use crate::error::Error;
use crate::hold::Hold;

/// An owner, and the name of a lock.
type Key = (String, String);

/// What the reentrant owners of one client hold and wait for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owners(Arc<Mutex<BTreeMap<Key, Weak<Claim>>>>);

/// One acquire, from its place in line to its release.
#[derive(Debug)]
pub(crate) struct Claim {
    mode: Mode,
    /// Empty until the lock is granted.
    pub(crate) hold: OnceLock<Arc<Hold>>,
    /// Where further acquires of the owner find this one.
    listed: Option<(Owners, Key)>,
}

impl Claim {
    /// A claim that no other acquire can join.
    pub(crate) fn new(mode: Mode) -> Arc<Claim> {
        Arc::new(Claim { mode, hold: OnceLock::new(), listed: None })
    }
}

impl Owners {
    /// The granted claim that the owner has on a lock, or a new one without a hold.
    pub(crate) fn claim(&self, owner: &str, name: &str, mode: Mode) -> Result<Arc<Claim>, Error> {
        let key = (owner.to_owned(), name.to_owned());
        let mut claims = self.claims();
        let Some(first) = claims.get(&key).and_then(Weak::upgrade) else {
            let listed = Some((self.clone(), key.clone()));
            let claim = Arc::new(Claim { mode, hold: OnceLock::new(), listed });
            claims.insert(key, Arc::downgrade(&claim));
            return Ok(claim);
        };
        // `first` may be the last reference by now, and its drop takes the mutex.
        drop(claims);
        let (owner, name) = key;
        let is_covered = first.mode == mode || (first.mode, mode) == (Mode::Exclusive, Mode::Shared);
        match first.hold.get() {
            None => Err(Error::OwnerWaits { name, owner }),
            Some(hold) if !hold.is_held() => Err(Error::NotHeld { name }),
            Some(_) if is_covered => Ok(first),
            Some(_) => Err(Error::Invalid {
                what: format!("acquiring {name} again"),
                detail: format!(
                    "the owner {owner:?} holds the lock in another mode ({}); release that hold first",
                    first.mode.name()
                ),
            }),
        }
    }

    fn claims(&self) -> MutexGuard<'_, BTreeMap<Key, Weak<Claim>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(hold) = self.hold.get() {
            hold.let_go();
        }
        if let Some((owners, key)) = &self.listed {
            let mut claims = owners.claims();
            // The owner may have a newer claim already.
            if claims.get(key).is_some_and(|claim| claim.strong_count() == 0) {
                claims.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_without_claims_takes_no_memory() {
        let owners = Owners::default();
        let claim = owners.claim("request 1", "/ls/a/b", Mode::Exclusive).unwrap();
        assert_eq!(owners.claims().len(), 1);
        drop(claim);
        assert!(owners.claims().is_empty());
    }
}
