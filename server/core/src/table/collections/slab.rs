//! A paged slab allocator with typed keys.
//!
//! A slot refers to the same record from `insert` to `remove`, and freed slots are reused first. Growth adds
//! a page without moving records, so insert latency is independent of size. Replicated behaviour must not
//! depend on slot order.

use std::cell::Cell;
use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

const PAGE_SLOTS: usize = 1024;

/// A typed slab key.
pub(crate) trait Slot: Copy + Eq {
    fn new(number: u32) -> Self;
    fn number(self) -> u32;
}

#[derive(Clone, Debug)]
enum Entry<T> {
    Occupied(T),
    Free { next: Option<u32> },
}

#[derive(Clone, Debug)]
pub(crate) struct Slab<K, T> {
    pages: Vec<Vec<Entry<T>>>,
    free: Option<u32>,
    len: usize,
    /// Records visited by scans, for work accounting.
    scanned: Cell<usize>,
    kind: PhantomData<K>,
}

impl<K: Slot, T> Slab<K, T> {
    pub(crate) fn new() -> Slab<K, T> {
        Slab { pages: Vec::new(), free: None, len: 0, scanned: Cell::new(0), kind: PhantomData }
    }

    /// Memory used per slot.
    #[cfg(test)]
    pub(crate) fn slot_bytes() -> usize {
        size_of::<Entry<T>>()
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn count_scan(&self) {
        self.scanned.set(self.scanned.get() + 1);
    }

    pub(crate) fn scanned(&self) -> usize {
        self.scanned.get()
    }

    /// Returns one past the highest slot ever used.
    pub(crate) fn slots_end(&self) -> u32 {
        let full = self.pages.len().saturating_sub(1) * PAGE_SLOTS;
        let slots = full + self.pages.last().map_or(0, Vec::len);
        u32::try_from(slots).expect("slot numbers fit in u32")
    }

    pub(crate) fn insert(&mut self, record: T) -> K {
        self.len += 1;
        if let Some(number) = self.free {
            let entry = self.entry_mut(number);
            let Entry::Free { next } = *entry else { panic!("occupied slot {number} is in the free list") };
            *entry = Entry::Occupied(record);
            self.free = next;
            return K::new(number);
        }
        let number = self.slots_end();
        if self.pages.last().is_none_or(|page| page.len() == PAGE_SLOTS) {
            self.pages.push(Vec::with_capacity(PAGE_SLOTS));
        }
        let page = self.pages.last_mut().expect("the last page has free capacity");
        page.push(Entry::Occupied(record));
        K::new(number)
    }

    /// Removes a record. Panics if the slot is free.
    pub(crate) fn remove(&mut self, slot: K) -> T {
        let number = slot.number();
        let next = self.free;
        let entry = std::mem::replace(self.entry_mut(number), Entry::Free { next });
        let Entry::Occupied(record) = entry else { panic!("slot {number} was free") };
        self.free = Some(number);
        self.len -= 1;
        record
    }

    /// Drops the last page and returns whether there was one. Afterwards the slab may only be freed further
    /// or dropped.
    pub(crate) fn free_page(&mut self) -> bool {
        self.pages.pop().is_some()
    }

    pub(crate) fn get(&self, slot: K) -> Option<&T> {
        let number = slot.number() as usize;
        match self.pages.get(number / PAGE_SLOTS)?.get(number % PAGE_SLOTS)? {
            Entry::Occupied(record) => Some(record),
            Entry::Free { .. } => None,
        }
    }

    /// Iterates over the occupied slots in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        (0..self.slots_end()).map(K::new).filter_map(|slot| self.get(slot).map(|record| (slot, record)))
    }

    fn entry_mut(&mut self, number: u32) -> &mut Entry<T> {
        let number = number as usize;
        &mut self.pages[number / PAGE_SLOTS][number % PAGE_SLOTS]
    }
}

impl<K: Slot, T> Index<K> for Slab<K, T> {
    type Output = T;

    fn index(&self, slot: K) -> &T {
        self.get(slot).expect("dangling slab key")
    }
}

impl<K: Slot, T> IndexMut<K> for Slab<K, T> {
    fn index_mut(&mut self, slot: K) -> &mut T {
        match self.entry_mut(slot.number()) {
            Entry::Occupied(record) => record,
            Entry::Free { .. } => panic!("dangling slab key"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::SessionSlot;

    #[test]
    fn slots_are_stable_and_reused() {
        let mut slab: Slab<SessionSlot, u64> = Slab::new();
        let slots: Vec<SessionSlot> = (0..3000).map(|n| slab.insert(n)).collect();
        assert_eq!(slab.slots_end(), 3000);
        assert_eq!(slab.remove(slots[7]), 7);
        assert_eq!(slab.remove(slots[2900]), 2900);
        assert_eq!((slab.get(slots[7]), slab.len()), (None, 2998));
        assert_eq!(slab.insert(1), slots[2900]);
        assert_eq!(slab.insert(2), slots[7]);
        assert_eq!(slab.insert(3).number(), 3000);
        assert_eq!(slab[slots[1500]], 1500);
        assert_eq!(slab.iter().count(), 3001);
    }
}
