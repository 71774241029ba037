//! Zero-copy lists in messages, encoded as a `u16` count followed by the rows.
//!
//! Decoding validates every row, so iteration cannot fail. Order and uniqueness are not checked.

use std::fmt;

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::field::{Field, Max, arbitrary_count};
use crate::rng::Rng;

/// A borrowed list, in decoded or encoded form.
#[derive(Clone, Copy)]
pub enum Rows<'a, T> {
    /// Rows supplied by the sender.
    Slice(&'a [T]),
    /// A row count and the validated encoding of the rows.
    Encoded(u16, &'a [u8]),
}

impl<'a, T: Field<'a>> Rows<'a, T> {
    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        match self {
            Rows::Slice(rows) => rows.len(),
            Rows::Encoded(count, _) => usize::from(*count),
        }
    }

    /// Returns whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the rows.
    pub fn iter(&self) -> RowsIter<'a, T> {
        match *self {
            Rows::Slice(rows) => RowsIter::Slice(rows.iter()),
            Rows::Encoded(count, bytes) => RowsIter::Encoded(count, Reader::new(bytes)),
        }
    }

    /// Appends the encoding to `out`.
    ///
    /// # Panics
    /// Panics if there are more than `u16::MAX` rows. Callers must enforce the list's limit.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(u16::try_from(self.len()).expect("a list fits its limit"));
        match self {
            Rows::Slice(rows) => rows.iter().for_each(|row| row.put(out)),
            Rows::Encoded(_, bytes) => out.put(bytes),
        }
    }

    /// Decodes and validates a list.
    ///
    /// # Errors
    /// Fails if there are more than `limit` rows or a row is malformed.
    pub fn read(reader: &mut Reader<'a>, limit: usize, field: &'static str) -> DecodeResult<Rows<'a, T>> {
        let count = reader.u16(field)?;
        if usize::from(count) > limit {
            return Err(DecodeError::TooLarge(field));
        }
        let mut probe = *reader;
        for _ in 0..count {
            T::read(&mut probe, field)?;
        }
        let bytes = reader.take(reader.remaining() - probe.remaining(), field)?;
        Ok(Rows::Encoded(count, bytes))
    }
}

impl<'a, T: Field<'a>, const LIMIT: usize> Field<'a, Max<LIMIT>> for Rows<'a, T> {
    fn put(&self, out: &mut Vec<u8>) {
        Rows::put(self, out);
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<Self> {
        Rows::read(reader, LIMIT, field)
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        let count = arbitrary_count(rng, LIMIT.min(6));
        Rows::Slice(Vec::leak((0..count).map(|_| T::arbitrary(rng)).collect()))
    }
}

impl<'a, T: Field<'a>> PartialEq for Rows<'a, T> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl<'a, T: Field<'a>> fmt::Debug for Rows<'a, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// An iterator over [`Rows`].
#[derive(Clone, Debug)]
pub enum RowsIter<'a, T> {
    /// Iterates over [`Rows::Slice`].
    Slice(std::slice::Iter<'a, T>),
    /// Iterates over [`Rows::Encoded`].
    Encoded(u16, Reader<'a>),
}

impl<'a, T: Field<'a>> Iterator for RowsIter<'a, T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        match self {
            RowsIter::Slice(rows) => rows.next().copied(),
            RowsIter::Encoded(0, _) => None,
            RowsIter::Encoded(remaining, reader) => {
                *remaining -= 1;
                Some(T::read(reader, "row").expect("rows were validated during decoding"))
            }
        }
    }
}
