//! An ordered map keyed by lock name: a B+ tree whose nodes store their names contiguously.
//!
//! A search within a node compares the eight bytes after the node's common prefix as an integer, and compares
//! full names only on a tie. A map of boxed strings would take a cache miss on every comparison, which is
//! slow with a million names.
//!
//! All leaves have the same depth, only the root may be empty, and the names in a node are sorted.

mod rows;

use std::hint::black_box;

use rows::Rows;

/// A node with more rows is split.
const ROWS_MAX: usize = 64;
/// A node with fewer rows merges with a sibling, if that leaves at least this many rows free.
const ROWS_MIN: usize = ROWS_MAX / 4;

/// Maximum batch size of [`NameMap::prefetch`].
pub(crate) const PREFETCH_NAMES_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct NameMap<V> {
    root: Node<V>,
    len: usize,
}

#[derive(Clone, Debug)]
enum Node<V> {
    Leaf(Rows<V>),
    /// Each child's key is at most its first name, and greater than all names in the previous child.
    Inner(Rows<Box<Node<V>>>),
}

impl<V> NameMap<V> {
    pub(crate) fn new() -> NameMap<V> {
        NameMap { root: Node::Leaf(Rows::new()), len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, name: &str) -> Option<&V> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(rows) => return rows.find(name).ok().map(|index| rows.value(index)),
                Node::Inner(rows) => node = rows.value(child_index(rows, name)),
            }
        }
    }

    /// Loads the search paths of up to [`PREFETCH_NAMES_MAX`] names into the CPU cache. The searches descend
    /// level by level so that their cache misses overlap.
    pub(crate) fn prefetch(&self, names: &[&str]) {
        let mut nodes = [&self.root; PREFETCH_NAMES_MAX];
        let nodes = &mut nodes[..names.len()];
        let mut is_at_leaves = false;
        while !is_at_leaves {
            is_at_leaves = true;
            for (node, name) in nodes.iter_mut().zip(names) {
                if let Node::Inner(rows) = *node {
                    *node = rows.value(child_index(rows, name));
                    is_at_leaves = false;
                }
            }
        }
        let leaves = nodes.iter().filter_map(|node| match node {
            Node::Leaf(rows) => Some(rows),
            Node::Inner(_) => None,
        });
        black_box(leaves.clone().fold(0, |sink, rows| sink ^ rows.touch()));
        black_box(
            leaves
                .zip(names)
                .fold(0, |sink, (rows, name)| sink ^ rows.find(name).unwrap_or_else(|index| index)),
        );
    }

    /// Inserts a name. Panics if it is already present.
    pub(crate) fn insert(&mut self, name: &str, value: V) {
        let find = |rows: &Rows<V>| rows.find(name).expect_err("duplicate name");
        self.insert_with(name, value, &find, &|rows| child_index(rows, name));
    }

    /// Appends a name without searching. It must be greater than all existing names.
    pub(crate) fn push(&mut self, name: &str, value: V) {
        self.insert_with(name, value, &Rows::len, &|rows| rows.len() - 1);
    }

    fn insert_with(
        &mut self,
        name: &str,
        value: V,
        find: &impl Fn(&Rows<V>) -> usize,
        descend: &impl Fn(&Rows<Box<Node<V>>>) -> usize,
    ) {
        self.len += 1;
        if let Some((first, right)) = self.root.insert(name, value, find, descend) {
            let left = std::mem::replace(&mut self.root, Node::Inner(Rows::new()));
            let Node::Inner(rows) = &mut self.root else {
                unreachable!("the root was just set to an inner node")
            };
            rows.insert(0, &left.first_name(), Box::new(left));
            rows.insert(1, &first, right);
        }
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<V> {
        let value = self.root.remove(&|rows| rows.find(name).ok(), &|rows| child_index(rows, name))?;
        self.on_removed();
        Some(value)
    }

    pub(crate) fn first(&self) -> Option<(&str, &V)> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(rows) => return (rows.len() > 0).then(|| (rows.name(0), rows.value(0))),
                Node::Inner(rows) => node = rows.value(0),
            }
        }
    }

    pub(crate) fn remove_first(&mut self) -> Option<V> {
        let value = self.root.remove(&|rows| (rows.len() > 0).then_some(0), &|_| 0)?;
        self.on_removed();
        Some(value)
    }

    fn on_removed(&mut self) {
        self.len -= 1;
        while let Node::Inner(rows) = &mut self.root
            && rows.len() == 1
        {
            self.root = *rows.remove(0);
        }
    }

    /// Iterates in order over the entries with a key `>= name`.
    pub(crate) fn iter_from(&self, name: &str) -> Iter<'_, V> {
        let mut path = Vec::new();
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(rows) => {
                    let index = rows.find(name).unwrap_or_else(|index| index);
                    return Iter { path, leaf: rows, index };
                }
                Node::Inner(rows) => {
                    let index = child_index(rows, name);
                    path.push((rows, index));
                    node = rows.value(index);
                }
            }
        }
    }

    /// Frees the last leaf. Returns `true` if more remains. A partly freed map may only be freed further or
    /// dropped.
    pub(crate) fn free_slice(&mut self) -> bool {
        let has_more = self.root.free_last_leaf();
        if !has_more {
            *self = NameMap::new();
        }
        has_more
    }
}

/// Returns the child that would contain `name`. Names below all keys map to the first child.
fn child_index<V>(rows: &Rows<Box<Node<V>>>, name: &str) -> usize {
    rows.find(name).unwrap_or_else(|index| index.saturating_sub(1))
}

impl<V> Node<V> {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(rows) => rows.len(),
            Node::Inner(rows) => rows.len(),
        }
    }

    fn first_name(&self) -> String {
        match self {
            Node::Leaf(rows) => rows.name(0).to_owned(),
            Node::Inner(rows) => rows.name(0).to_owned(),
        }
    }

    /// Inserts a row. `descend` selects the child at each level and `find` the position in the leaf. If this
    /// node splits, returns the right half and its first name.
    fn insert(
        &mut self,
        name: &str,
        value: V,
        find: &impl Fn(&Rows<V>) -> usize,
        descend: &impl Fn(&Rows<Box<Node<V>>>) -> usize,
    ) -> Option<(String, Box<Node<V>>)> {
        match self {
            Node::Leaf(rows) => {
                let index = find(rows);
                rows.insert(index, name, value);
                let rows = rows.split_if_over(ROWS_MAX, index)?;
                Some((rows.name(0).to_owned(), Box::new(Node::Leaf(rows))))
            }
            Node::Inner(rows) => {
                let index = descend(rows);
                if index == 0 && name < rows.name(0) {
                    rows.rename_first(name);
                }
                let (first, right) = rows.value_mut(index).insert(name, value, find, descend)?;
                rows.insert(index + 1, &first, right);
                let rows = rows.split_if_over(ROWS_MAX, index + 1)?;
                Some((rows.name(0).to_owned(), Box::new(Node::Inner(rows))))
            }
        }
    }

    /// Removes a row. `descend` selects the child at each level and `find` the row in the leaf.
    fn remove(
        &mut self,
        find: &impl Fn(&Rows<V>) -> Option<usize>,
        descend: &impl Fn(&Rows<Box<Node<V>>>) -> usize,
    ) -> Option<V> {
        match self {
            Node::Leaf(rows) => find(rows).map(|index| rows.remove(index)),
            Node::Inner(rows) => {
                let index = descend(rows);
                let child = rows.value_mut(index);
                let value = child.remove(find, descend)?;
                if child.len() < ROWS_MIN {
                    merge_with_sibling(rows, index);
                }
                Some(value)
            }
        }
    }

    /// Returns `true` if the node is still non-empty.
    fn free_last_leaf(&mut self) -> bool {
        match self {
            Node::Leaf(rows) => *rows = Rows::new(),
            Node::Inner(rows) => {
                let last = rows.len() - 1;
                if !rows.value_mut(last).free_last_leaf() {
                    rows.remove(last);
                }
            }
        }
        self.len() > 0
    }

    /// Appends the rows of the right sibling.
    fn append(&mut self, right: Node<V>) {
        match (self, right) {
            (Node::Leaf(left), Node::Leaf(right)) => left.append(right),
            (Node::Inner(left), Node::Inner(right)) => left.append(right),
            (Node::Leaf(_), Node::Inner(_)) | (Node::Inner(_), Node::Leaf(_)) => {
                unreachable!("siblings have the same depth")
            }
        }
    }
}

/// Merges an underfull child with a sibling if they fit in one node, or removes it if empty.
fn merge_with_sibling<V>(rows: &mut Rows<Box<Node<V>>>, index: usize) {
    if rows.value(index).len() == 0 {
        rows.remove(index);
        return;
    }
    let can_merge = |rows: &Rows<Box<Node<V>>>, left: usize| {
        rows.value(left).len() + rows.value(left + 1).len() <= ROWS_MAX - ROWS_MIN
    };
    let left = match index {
        _ if index + 1 < rows.len() && can_merge(rows, index) => index,
        1.. if can_merge(rows, index - 1) => index - 1,
        _ => return,
    };
    let right = rows.remove(left + 1);
    rows.value_mut(left).append(*right);
}

/// In-order iterator over a [`NameMap`].
#[derive(Clone, Debug)]
pub(crate) struct Iter<'a, V> {
    /// The ancestors of `leaf`, each with the index of the child taken.
    path: Vec<(&'a Rows<Box<Node<V>>>, usize)>,
    leaf: &'a Rows<V>,
    index: usize,
}

impl<'a, V> Iter<'a, V> {
    /// Advances to the next leaf, if any.
    fn next_leaf(&mut self) -> Option<()> {
        loop {
            let (rows, index) = self.path.last_mut()?;
            *index += 1;
            if *index < rows.len() {
                break;
            }
            self.path.pop();
        }
        let (rows, index) = self.path.last().copied().expect("an ancestor has an unvisited child");
        let mut node: &'a Node<V> = rows.value(index);
        loop {
            match node {
                Node::Leaf(rows) => {
                    self.leaf = rows;
                    self.index = 0;
                    return Some(());
                }
                Node::Inner(rows) => {
                    self.path.push((rows, 0));
                    node = rows.value(0);
                }
            }
        }
    }
}

impl<'a, V> Iterator for Iter<'a, V> {
    type Item = (&'a str, &'a V);

    fn next(&mut self) -> Option<(&'a str, &'a V)> {
        while self.index == self.leaf.len() {
            self.next_leaf()?;
        }
        let index = self.index;
        self.index += 1;
        Some((self.leaf.name(index), self.leaf.value(index)))
    }
}

#[cfg(test)]
mod tests;
