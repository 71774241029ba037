//! A priority queue whose items belong to groups, so that one group's backlog does not hide the others.

use std::collections::{BTreeMap, BTreeSet};

/// Items by group and key. `K::default()` must be the lowest key. Lookups and changes are O(log n).
#[derive(Clone, Debug)]
pub(crate) struct GroupedQueue<G, K, V> {
    items: BTreeMap<(G, K), V>,
    /// The lowest key of each group that is not hidden.
    heads: BTreeSet<(K, G)>,
}

impl<G, K, V> Default for GroupedQueue<G, K, V> {
    fn default() -> Self {
        GroupedQueue { items: BTreeMap::new(), heads: BTreeSet::new() }
    }
}

impl<G: Copy + Ord, K: Copy + Ord + Default, V> GroupedQueue<G, K, V> {
    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The lowest key of each group, and the group, in key order.
    pub(crate) fn heads(&self) -> impl Iterator<Item = (K, G)> {
        self.heads.iter().copied()
    }

    /// Sets whether [`GroupedQueue::heads`] omits a group. Call it again after each change to a hidden group.
    pub(crate) fn set_hidden(&mut self, group: G, is_hidden: bool) {
        let Some(head) = self.head(group) else { return };
        if is_hidden {
            self.heads.remove(&(head, group));
        } else {
            self.heads.insert((head, group));
        }
    }

    /// All groups, including hidden ones. This is O(n).
    pub(crate) fn groups(&self) -> Vec<G> {
        let mut groups: Vec<G> = self.items.keys().map(|(group, _)| *group).collect();
        groups.dedup();
        groups
    }

    /// The items of one group, in key order.
    pub(crate) fn group(&self, group: G) -> impl Iterator<Item = (K, &V)> {
        let items = self.items.range((group, K::default())..);
        items.map_while(move |((owner, key), value)| (*owner == group).then_some((*key, value)))
    }

    /// All items, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.items.iter().map(|((_, key), value)| (*key, value))
    }

    pub(crate) fn get_mut(&mut self, group: G, key: K) -> Option<&mut V> {
        self.items.get_mut(&(group, key))
    }

    /// The item with the lowest key in a group.
    pub(crate) fn first(&self, group: G) -> Option<(K, &V)> {
        self.group(group).next()
    }

    fn head(&self, group: G) -> Option<K> {
        self.first(group).map(|(key, _)| key)
    }

    /// Inserts an item, or replaces the one with the same group and key.
    pub(crate) fn insert(&mut self, group: G, key: K, value: V) {
        let head = self.head(group);
        if head.is_none_or(|head| key < head) {
            if let Some(head) = head {
                self.heads.remove(&(head, group));
            }
            self.heads.insert((key, group));
        }
        self.items.insert((group, key), value);
    }

    pub(crate) fn remove(&mut self, group: G, key: K) -> Option<V> {
        let value = self.items.remove(&(group, key))?;
        if self.heads.remove(&(key, group)) {
            self.heads.extend(self.head(group).map(|head| (head, group)));
        }
        Some(value)
    }

    /// Frees one item of a discarded queue. Returns whether there was one.
    pub(crate) fn free_one(&mut self) -> bool {
        self.heads.pop_first();
        self.items.pop_first().is_some()
    }
}

/// Selects as many backlogs as `budget` can give `share_min` each, but at least one, and returns their share.
/// Returns `None` if there is no backlog or no budget.
pub(crate) fn plan_round<T>(
    backlogs: impl Iterator<Item = T>,
    budget: u32,
    share_min: u32,
) -> Option<(Vec<T>, u32)> {
    let round: Vec<T> = backlogs.take((budget / share_min).max(1) as usize).collect();
    let share = budget.checked_div(u32::try_from(round.len()).expect("at most `budget` are selected"))?;
    (share > 0).then_some((round, share))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_follow_insertions_and_removals() {
        let mut queue = GroupedQueue::default();
        for (group, key) in [('a', 5), ('a', 7), ('b', 4), ('a', 3), ('a', 3)] {
            queue.insert(group, key, ());
        }
        assert_eq!((queue.len(), queue.heads().collect()), (4, vec![(3, 'a'), (4, 'b')]));
        assert_eq!(queue.group('a').map(|(key, ())| key).collect::<Vec<_>>(), [3, 5, 7]);
        assert!(queue.remove('b', 3).is_none());
        for (group, key, heads) in
            [('a', 5, vec![(3, 'a'), (4, 'b')]), ('a', 3, vec![(4, 'b'), (7, 'a')]), ('b', 4, vec![(7, 'a')])]
        {
            assert!(queue.remove(group, key).is_some());
            assert_eq!(queue.heads().collect::<Vec<_>>(), heads);
        }
    }
}
