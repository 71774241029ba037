//! The locks that a client holds through guards, by name.
//!
//! Leases and explicit sessions are not listed, because one client may use them on behalf of many callers.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use lockstep_wire::request::Mode;

use crate::api::hold::Hold;

#[derive(Clone, Debug, Default)]
pub(crate) struct OwnHolds(Arc<Mutex<Index>>);

#[derive(Debug, Default)]
struct Index {
    entries: BTreeMap<Key, Entry>,
    next_sequence: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// A copy of the name would cost each acquire an allocation.
    name_hash: u64,
    sequence: u64,
}

#[derive(Debug)]
struct Entry {
    hold: Weak<Hold>,
    mode: Mode,
}

/// Keeps a hold listed until it is dropped.
#[derive(Debug)]
pub(crate) struct Listed {
    holds: OwnHolds,
    key: Key,
}

impl OwnHolds {
    pub(crate) fn insert(&self, hold: &Arc<Hold>, mode: Mode) -> Listed {
        let mut index = self.index();
        let key = Key { name_hash: hash(hold.name()), sequence: index.next_sequence };
        index.next_sequence += 1;
        index.entries.insert(key, Entry { hold: Arc::downgrade(hold), mode });
        Listed { holds: self.clone(), key }
    }

    /// Returns the oldest valid hold of a lock, in any mode unless one is given.
    pub(crate) fn find(&self, name: &str, mode: Option<Mode>) -> Option<Arc<Hold>> {
        let first = Key { name_hash: hash(name), sequence: 0 };
        let last = Key { sequence: u64::MAX, ..first };
        self.index()
            .entries
            .range(first..=last)
            .filter(|(_, entry)| mode.is_none_or(|mode| mode == entry.mode))
            .filter_map(|(_, entry)| entry.hold.upgrade())
            .find(|hold| hold.name() == name && hold.is_held())
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.holds.index().entries.remove(&self.key);
    }
}

fn hash(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    hasher.finish()
}
