//! Intrusive doubly linked lists over slab records, with O(1) append and removal.
//!
//! A record is in at most one list.

use super::slab::{Slab, Slot};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Links<K> {
    prev: Option<K>,
    next: Option<K>,
}

impl<K> Links<K> {
    pub(crate) fn unlinked() -> Links<K> {
        Links { prev: None, next: None }
    }
}

impl<K: Copy> Links<K> {
    pub(crate) fn prev(&self) -> Option<K> {
        self.prev
    }

    pub(crate) fn next(&self) -> Option<K> {
        self.next
    }
}

/// A record that can be linked into a [`List`].
pub(crate) trait Linked<K> {
    fn links(&self) -> &Links<K>;
    fn links_mut(&mut self) -> &mut Links<K>;
}

/// A list of slots in insertion order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct List<K> {
    first: Option<K>,
    last: Option<K>,
    len: u32,
}

impl<K: Slot> List<K> {
    pub(crate) fn new() -> List<K> {
        List { first: None, last: None, len: 0 }
    }

    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn first(&self) -> Option<K> {
        self.first
    }

    pub(crate) fn push<T: Linked<K>>(&mut self, slab: &mut Slab<K, T>, slot: K) {
        *slab[slot].links_mut() = Links { prev: self.last, next: None };
        match self.last {
            Some(last) => slab[last].links_mut().next = Some(slot),
            None => self.first = Some(slot),
        }
        self.last = Some(slot);
        self.len += 1;
    }

    pub(crate) fn unlink<T: Linked<K>>(&mut self, slab: &mut Slab<K, T>, slot: K) {
        let Links { prev, next } = *slab[slot].links();
        match prev {
            Some(prev) => slab[prev].links_mut().next = next,
            None => self.first = next,
        }
        match next {
            Some(next) => slab[next].links_mut().prev = prev,
            None => self.last = prev,
        }
        *slab[slot].links_mut() = Links::unlinked();
        self.len -= 1;
    }

    pub(crate) fn iter<'a, T: Linked<K>>(&self, slab: &'a Slab<K, T>) -> ListIter<'a, K, T> {
        ListIter { slab, next: self.first }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ListIter<'a, K, T> {
    slab: &'a Slab<K, T>,
    next: Option<K>,
}

impl<'a, K: Slot, T: Linked<K>> Iterator for ListIter<'a, K, T> {
    type Item = (K, &'a T);

    fn next(&mut self) -> Option<(K, &'a T)> {
        let slot = self.next?;
        self.slab.count_scan();
        let record = &self.slab[slot];
        self.next = record.links().next;
        Some((slot, record))
    }
}
