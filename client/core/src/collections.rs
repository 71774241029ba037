//! Collections for per-call state. They keep their capacity, so a steady load does not allocate.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hash, Hasher};

/// A hash map for ids that the client assigns. It never exposes the hash order, which keeps the core
/// deterministic across platforms.
#[derive(Debug)]
pub struct IdMap<K, V>(HashMap<K, V, BuildHasherDefault<IdHasher>>);

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        IdMap(HashMap::default())
    }
}

impl<K: Copy + Ord + Hash, V> IdMap<K, V> {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `key` has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key)
    }

    /// Returns the value of `key` for modification.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.get_mut(key)
    }

    /// Sets or replaces the value of `key`.
    pub fn insert(&mut self, key: K, value: V) {
        self.0.insert(key, value);
    }

    /// Removes and returns the value of `key`.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.0.remove(key)
    }

    /// Returns all keys in ascending order.
    pub fn sorted_keys(&self) -> Vec<K> {
        let mut keys: Vec<K> = self.0.keys().copied().collect();
        keys.sort_unstable();
        keys
    }

    /// Removes all entries and frees the table.
    pub(crate) fn take_sorted(&mut self) -> Vec<(K, V)> {
        let mut entries = Vec::from_iter(std::mem::take(&mut self.0));
        entries.sort_unstable_by_key(|(key, _)| *key);
        entries
    }
}

/// Fibonacci hashing. It is not collision resistant, so a peer must not choose the inserted keys.
#[derive(Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0 ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        // The low bits select the bucket, but the high bits are better mixed.
        self.0 ^ (self.0 >> 32)
    }
}

/// An ordered map for keys that are mostly inserted and removed in ascending order. An update moves the
/// entries between the key and the nearer end.
#[derive(Debug)]
pub(super) struct SortedMap<K, V>(VecDeque<(K, V)>);

impl<K: Copy + Ord, V> SortedMap<K, V> {
    pub(super) fn new() -> Self {
        SortedMap(VecDeque::new())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        Some(&self.0[self.search(key).ok()?].1)
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        match self.search(&key) {
            Ok(index) => self.0[index].1 = value,
            Err(index) if index == self.0.len() => self.0.push_back((key, value)),
            Err(index) => self.0.insert(index, (key, value)),
        }
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        let entry = match self.search(key).ok()? {
            0 => self.0.pop_front(),
            index => self.0.remove(index),
        };
        entry.map(|(_, value)| value)
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.iter().map(|(key, _)| key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.0.iter_mut().map(|(key, value)| (&*key, value))
    }

    fn search(&self, key: &K) -> Result<usize, usize> {
        self.0.binary_search_by_key(key, |(key, _)| *key)
    }
}

/// A [`SortedMap`] without values.
#[derive(Debug)]
pub(super) struct SortedSet<K>(SortedMap<K, ()>);

impl<K: Copy + Ord> SortedSet<K> {
    pub(super) fn new() -> Self {
        SortedSet(SortedMap::new())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, key: K) {
        self.0.insert(key, ());
    }

    pub(super) fn remove(&mut self, key: &K) {
        self.0.remove(key);
    }

    pub(super) fn pop_first(&mut self) -> Option<K> {
        self.0.0.pop_front().map(|(key, ())| key)
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lockstep_wire::rng::Rng;

    use super::*;

    #[test]
    fn maps_match_a_btree() {
        let mut rng = Rng::new(1);
        let mut model = BTreeMap::new();
        let mut sorted = SortedMap::new();
        let mut hashed = IdMap::default();
        for step in 0..5_000 {
            let key = rng.below(20);
            if rng.below(2) == 0 {
                model.insert(key, step);
                sorted.insert(key, step);
                hashed.insert(key, step);
            } else {
                let removed = model.remove(&key);
                assert_eq!((sorted.remove(&key), hashed.remove(&key)), (removed, removed));
            }
            assert!(sorted.iter().eq(&model) && hashed.sorted_keys().iter().eq(model.keys()));
        }
        assert_eq!(hashed.take_sorted(), Vec::from_iter(model));
    }
}
