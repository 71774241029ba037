//! Reference-counted holds for reentrant locks.
//!
//! A hold is released when the last reference to its [`Acquisition`] is dropped. A reentrant acquire joins only a
//! hold that is granted, valid and not being released. The server sees a single acquire and knows nothing
//! about owners.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use lockstep_wire::request::Mode;

use crate::api::hold::Hold;
use crate::api::own_holds::{Listed, OwnHolds};
use crate::error::Error;

/// Owner and lock name.
type Key = (String, String);

/// The acquisitions of one client's reentrant owners.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owners(Arc<Mutex<BTreeMap<Key, Weak<Acquisition>>>>);

/// One acquire, from request to release.
#[derive(Debug)]
pub(crate) struct Acquisition {
    mode: Mode,
    /// Empty until the lock is granted.
    pub(crate) hold: OnceLock<Arc<Hold>>,
    listed: OnceLock<Listed>,
    /// The entry through which the owner's later acquires find this acquisition.
    registration: Option<(Owners, Key)>,
}

impl Acquisition {
    /// Creates a non-reentrant acquisition.
    pub(crate) fn new(mode: Mode) -> Arc<Acquisition> {
        Arc::new(Acquisition { mode, hold: OnceLock::new(), listed: OnceLock::new(), registration: None })
    }

    pub(crate) fn on_granted(&self, hold: Hold, own_holds: &OwnHolds) {
        let hold = self.hold.get_or_init(|| Arc::new(hold));
        self.listed.get_or_init(|| own_holds.insert(hold, self.mode));
    }
}

impl Owners {
    /// Returns the owner's granted acquisition on the lock, or registers a new, ungranted one.
    pub(crate) fn acquisition(&self, owner: &str, name: &str, mode: Mode) -> Result<Arc<Acquisition>, Error> {
        let key = (owner.to_owned(), name.to_owned());
        let mut acquisitions = self.acquisitions();
        let Some(existing) = acquisitions.get(&key).and_then(Weak::upgrade) else {
            let registration = Some((self.clone(), key.clone()));
            let acquisition =
                Arc::new(Acquisition { mode, hold: OnceLock::new(), listed: OnceLock::new(), registration });
            acquisitions.insert(key, Arc::downgrade(&acquisition));
            return Ok(acquisition);
        };
        // `existing` may now be the last reference, and dropping it locks the mutex.
        drop(acquisitions);
        let (owner, name) = key;
        let is_covered = existing.mode == mode || (existing.mode, mode) == (Mode::Exclusive, Mode::Shared);
        match existing.hold.get() {
            None => Err(Error::OwnerWaiting { name, owner }),
            Some(hold) if !hold.is_held() => Err(Error::NotHeld { name }),
            Some(_) if is_covered => Ok(existing),
            Some(_) => Err(Error::Invalid {
                operation: format!("acquiring {name} again"),
                detail: format!(
                    "owner {owner:?} holds the lock in another mode ({}); release that hold first",
                    existing.mode.name()
                ),
            }),
        }
    }

    fn acquisitions(&self) -> MutexGuard<'_, BTreeMap<Key, Weak<Acquisition>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Acquisition {
    fn drop(&mut self) {
        if let Some(hold) = self.hold.get() {
            hold.release_in_background();
            if hold.session().handle().is_forked() {
                // A thread of the parent may have held the list's mutex during the fork.
                std::mem::forget(self.listed.take());
            }
        }
        if let Some((owners, key)) = &self.registration {
            let mut acquisitions = owners.acquisitions();
            // The owner may have a newer acquisition already.
            if acquisitions.get(key).is_some_and(|acquisition| acquisition.strong_count() == 0) {
                acquisitions.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_the_last_acquisition_removes_the_owner() {
        let owners = Owners::default();
        let acquisition = owners.acquisition("request 1", "/ls/a/b", Mode::Exclusive).unwrap();
        assert_eq!(owners.acquisitions().len(), 1);
        drop(acquisition);
        assert!(owners.acquisitions().is_empty());
    }
}
