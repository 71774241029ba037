//! The contents of one B+ tree node: sorted names, stored contiguously, each with a value.
//!
//! All names have the same first `prefix_len` bytes. A row's `head` is the next eight bytes as a big-endian
//! integer, so heads sort like the names.

#[derive(Clone, Debug)]
pub(super) struct Rows<T> {
    /// Length of a prefix common to all names, not necessarily the longest.
    prefix_len: usize,
    rows: Vec<Row<T>>,
    names: String,
}

#[derive(Clone, Debug)]
struct Row<T> {
    head: u64,
    /// End offset of the name in `names`.
    end: u32,
    value: T,
}

const HEAD_BYTES: usize = size_of::<u64>();

/// Returns the eight bytes after the prefix, padded with zeros.
fn head(name: &[u8], prefix_len: usize) -> u64 {
    let rest = &name[prefix_len..];
    match rest.first_chunk::<HEAD_BYTES>() {
        Some(head) => u64::from_be_bytes(*head),
        None => {
            let mut head = [0; HEAD_BYTES];
            head[..rest.len()].copy_from_slice(rest);
            u64::from_be_bytes(head)
        }
    }
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn offset(index: usize) -> u32 {
    u32::try_from(index).expect("name offsets fit in u32")
}

impl<T> Rows<T> {
    pub(super) fn new() -> Rows<T> {
        Rows { prefix_len: 0, rows: Vec::new(), names: String::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    fn start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |prev| self.rows[prev].end as usize)
    }

    pub(super) fn name(&self, index: usize) -> &str {
        &self.names[self.start(index)..self.rows[index].end as usize]
    }

    pub(super) fn value(&self, index: usize) -> &T {
        &self.rows[index].value
    }

    pub(super) fn value_mut(&mut self, index: usize) -> &mut T {
        &mut self.rows[index].value
    }

    /// Prefetches the rows that a binary search probes first.
    pub(super) fn touch(&self) -> usize {
        let len = self.len();
        [len / 8, len / 4, len / 2, len / 4 * 3]
            .iter()
            .filter_map(|index| self.rows.get(*index))
            .fold(0, |sink, row| sink ^ row.end as usize)
    }

    /// Returns `Ok(index)` if the name is present, or `Err(insertion_index)`.
    pub(super) fn find(&self, name: &str) -> Result<usize, usize> {
        let prefix = &self.names.as_bytes()[..self.prefix_len];
        let name = name.as_bytes();
        if !name.starts_with(prefix) {
            return Err(if name < prefix { 0 } else { self.len() });
        }
        let head = head(name, self.prefix_len);
        let first = self.rows.partition_point(|row| row.head < head);
        let ties = self.rows[first..].iter().take_while(|row| row.head == head).count();
        // Break ties between equal heads by comparing full names.
        let mut low = first;
        let mut high = first + ties;
        while low < high {
            let middle = low.midpoint(high);
            match self.name(middle).as_bytes().cmp(name) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Inserts a row at `index`, which must keep the names sorted.
    pub(super) fn insert(&mut self, index: usize, name: &str, value: T) {
        if self.rows.is_empty() {
            self.prefix_len = name.len();
        } else {
            let common = common_prefix_len(&self.names.as_bytes()[..self.prefix_len], name.as_bytes());
            if common < self.prefix_len {
                self.set_prefix_len(common);
            }
        }
        let start = self.start(index);
        self.names.insert_str(start, name);
        let row =
            Row { head: head(name.as_bytes(), self.prefix_len), end: offset(start + name.len()), value };
        self.rows.insert(index, row);
        let bytes = offset(name.len());
        self.rows[index + 1..].iter_mut().for_each(|row| row.end += bytes);
    }

    pub(super) fn remove(&mut self, index: usize) -> T {
        let start = self.start(index);
        let row = self.rows.remove(index);
        self.names.drain(start..row.end as usize);
        let bytes = row.end - offset(start);
        self.rows[index..].iter_mut().for_each(|row| row.end -= bytes);
        if self.rows.is_empty() {
            self.prefix_len = 0;
        }
        row.value
    }

    /// Replaces the first name with a smaller or equal one.
    pub(super) fn rename_first(&mut self, name: &str) {
        let value = self.remove(0);
        self.insert(0, name, value);
    }

    /// Splits off and returns the upper rows if there are more than `rows_max`.
    ///
    /// `index` is the row just inserted. After an append the split is uneven, so that sorted insertion
    /// produces nearly full nodes.
    pub(super) fn split_if_over(&mut self, rows_max: usize, index: usize) -> Option<Rows<T>> {
        let len = self.len();
        if len <= rows_max {
            return None;
        }
        let middle = if index + 1 == len { len - len / 8 } else { len / 2 };
        let start = self.start(middle);
        let mut names = String::with_capacity(self.names.len());
        names.push_str(&self.names[start..]);
        self.names.truncate(start);
        let mut rows = Vec::with_capacity(rows_max + 1);
        rows.extend(self.rows.drain(middle..));
        let bytes = offset(start);
        rows.iter_mut().for_each(|row| row.end -= bytes);
        let mut right = Rows { prefix_len: 0, rows, names };
        self.recompute_prefix();
        right.recompute_prefix();
        Some(right)
    }

    /// Appends rows that all sort after the existing ones.
    pub(super) fn append(&mut self, right: Rows<T>) {
        let bytes = offset(self.names.len());
        self.names.push_str(&right.names);
        self.rows.extend(right.rows.into_iter().map(|row| Row { end: row.end + bytes, ..row }));
        self.recompute_prefix();
    }

    fn recompute_prefix(&mut self) {
        let common = match self.len() {
            0 => 0,
            // Names are sorted, so a prefix of the first and the last is a prefix of all.
            len => common_prefix_len(self.name(0).as_bytes(), self.name(len - 1).as_bytes()),
        };
        self.set_prefix_len(common);
    }

    fn set_prefix_len(&mut self, prefix_len: usize) {
        self.prefix_len = prefix_len;
        let names = self.names.as_bytes();
        let mut start = 0;
        for row in &mut self.rows {
            let end = row.end as usize;
            row.head = head(&names[start..end], prefix_len);
            start = end;
        }
    }
}
