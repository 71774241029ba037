//! Copy-on-write for single holds and waits, so that changing a lock with a long queue costs O(1).
//!
//! A record is saved before it or its `next` link changes. Following the saved version of each slot, or else
//! the current one, therefore yields a list as it was when the snapshot began. A newer record in a reused
//! slot never replaces a saved one.

use std::collections::BTreeMap;

use super::arena::{CopyArena, CopyRef};
use crate::table::collections::list::{Linked, List};
use crate::table::collections::slab::{Slab, Slot};

/// The saved records of one slab, each with its successor.
#[derive(Clone, Debug)]
pub(super) struct Originals<K, T> {
    saved: BTreeMap<K, (CopyRef, Option<K>)>,
    encode: fn(&T, &mut Vec<u8>),
}

/// The part of a list that remains to be written. Records appended later lie beyond `left`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListCursor<K> {
    next: Option<K>,
    left: u32,
}

impl<K: Slot> ListCursor<K> {
    pub(super) fn new(list: &List<K>) -> ListCursor<K> {
        ListCursor { next: list.first(), left: list.len() }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.left == 0
    }
}

impl<K: Slot + Ord, T: Linked<K>> Originals<K, T> {
    pub(super) fn new(encode: fn(&T, &mut Vec<u8>)) -> Self {
        Originals { saved: BTreeMap::new(), encode }
    }

    /// Saves a record that is about to change or be removed, and its predecessor, whose link may change.
    pub(super) fn save(&mut self, slab: &Slab<K, T>, slot: K, arena: &mut CopyArena) {
        for slot in slab[slot].links().prev().into_iter().chain([slot]) {
            let record = &slab[slot];
            let copy = || (arena.add(|out| (self.encode)(record, out)), record.links().next());
            self.saved.entry(slot).or_insert_with(copy);
        }
    }

    /// Encodes the original record at the cursor, which must not be at its end, and advances it.
    pub(super) fn put_next(
        &mut self,
        slab: &Slab<K, T>,
        cursor: &mut ListCursor<K>,
        arena: &mut CopyArena,
        out: &mut Vec<u8>,
    ) {
        let slot = cursor.next.expect("a list has as many records as its length");
        cursor.left -= 1;
        cursor.next = match self.saved.remove(&slot) {
            Some((copy, next)) => {
                out.extend_from_slice(arena.bytes(copy));
                arena.release(copy);
                next
            }
            None => {
                (self.encode)(&slab[slot], out);
                slab[slot].links().next()
            }
        };
    }

    /// Frees one entry of a retired writer. Returns whether there was one.
    pub(super) fn free_one(&mut self) -> bool {
        self.saved.pop_first().is_some()
    }
}
