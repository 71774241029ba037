//! The encoding of each type that a message can contain.
//!
//! The macros in `declare.rs` build a message's codec from these traits. A field uses its type's [`Plain`]
//! format, unless its declaration names another one, as in `value: &'a [u8] as Max<VALUE_BYTES_MAX>`.

use std::fmt;

use crate::FeatureLevel;
use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::limit::NAME_BYTES_MAX;
use crate::reply::DETAIL_BYTES_MAX;
use crate::rng::Rng;

/// A value that can be encoded in the given format.
pub trait Field<'a, Format = Plain>: Copy + fmt::Debug + PartialEq {
    /// Appends the encoding to `out`.
    fn put(&self, out: &mut Vec<u8>);

    /// Decodes a value. Errors name `field`, unless the value has named fields of its own.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<Self>;

    /// Generates a valid value for tests and fuzzers. The data that it borrows is leaked.
    fn arbitrary(rng: &mut Rng) -> Self;
}

/// An enum whose variants have codes. As a [`Field`], it is encoded as the code followed by the fields.
pub trait Variants<'a>: Copy + fmt::Debug + PartialEq {
    /// The type of the codes.
    type Code: Copy;
    /// The name of the code in errors.
    const TAG: &'static str;

    /// Returns the code of this variant.
    fn code(&self) -> Self::Code;

    /// Returns the name of a code, such as `OPEN_SESSION`, or `None` if no variant has it.
    fn name_of(code: Self::Code) -> Option<&'static str>;

    /// Appends the fields, without the code.
    fn put_fields(&self, out: &mut Vec<u8>);

    /// Decodes the fields of the variant with this code.
    ///
    /// # Errors
    /// Fails if the code is unknown or the input is malformed.
    fn read_fields(code: Self::Code, reader: &mut Reader<'a>) -> DecodeResult<Self>;

    /// See [`Field::arbitrary`].
    fn arbitrary_variant(rng: &mut Rng) -> Self;
}

impl<'a, T: Variants<'a, Code: Field<'a>>> Field<'a> for T {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        self.code().put(out);
        self.put_fields(out);
    }
    #[inline]
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<T> {
        T::read_fields(T::Code::read(reader, T::TAG)?, reader)
    }
    fn arbitrary(rng: &mut Rng) -> T {
        T::arbitrary_variant(rng)
    }
}

/// Decodes a value that must fill `body`.
pub(crate) fn decode<'a, T: Field<'a>>(body: &'a [u8], field: &'static str) -> DecodeResult<T> {
    let mut reader = Reader::new(body);
    let value = T::read(&mut reader, field)?;
    reader.finish()?;
    Ok(value)
}

/// Decodes a message of this kind that must fill `body`.
#[inline]
pub(crate) fn decode_variant<'a, T: Variants<'a, Code = u16>>(kind: u16, body: &'a [u8]) -> DecodeResult<T> {
    T::name_of(kind).ok_or(DecodeError::UnknownKind(kind))?;
    let mut reader = Reader::new(body);
    let message = T::read_fields(kind, &mut reader)?;
    reader.finish()?;
    Ok(message)
}

/// The default format. Integers are little-endian, and a `&str` is a lock name or path.
#[derive(Debug)]
pub enum Plain {}

/// Text, bytes or rows after a `u16` count, which is at most `LIMIT`.
#[derive(Debug)]
pub enum Max<const LIMIT: usize> {}

/// Bytes after a `u32` count, which is at most `LIMIT`.
#[derive(Debug)]
pub enum LongMax<const LIMIT: usize> {}

/// Text that is truncated to [`DETAIL_BYTES_MAX`]. It may quote client input, and an oversized one would make
/// the whole reply undecodable.
#[derive(Debug)]
pub enum Detail {}

/// An optional value after a boolean that tells whether it is present.
#[derive(Debug)]
pub enum Flagged {}

/// A value that the enclosing message encodes elsewhere, if at all. It decodes as the type's default.
#[derive(Debug)]
pub enum Omitted {}

macro_rules! integers {
    ($($integer:ident),*) => {$(
        impl Field<'_> for $integer {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }
            #[inline]
            fn read(reader: &mut Reader<'_>, field: &'static str) -> DecodeResult<$integer> {
                reader.$integer(field)
            }
            fn arbitrary(rng: &mut Rng) -> $integer {
                let any = $integer::from_le_bytes(Field::arbitrary(rng));
                // Small numbers often have a special meaning.
                if rng.percent(25) { any % 3 } else { any }
            }
        }
    )*};
}

integers!(u8, u16, u32, u64);

impl Field<'_> for bool {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bool(*self);
    }
    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> DecodeResult<bool> {
        reader.bool(field)
    }
    fn arbitrary(rng: &mut Rng) -> bool {
        rng.percent(50)
    }
}

impl<const N: usize> Field<'_> for [u8; N] {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }
    #[inline]
    fn read(reader: &mut Reader<'_>, field: &'static str) -> DecodeResult<[u8; N]> {
        reader.array(field)
    }
    fn arbitrary(rng: &mut Rng) -> [u8; N] {
        std::array::from_fn(|_| arbitrary_byte(rng))
    }
}

impl<'a, const LIMIT: usize> Field<'a, Max<LIMIT>> for &'a [u8] {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self);
    }
    #[inline]
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<&'a [u8]> {
        reader.bytes(LIMIT, field)
    }
    fn arbitrary(rng: &mut Rng) -> &'a [u8] {
        arbitrary_bytes(rng, LIMIT)
    }
}

impl<'a, const LIMIT: usize> Field<'a, LongMax<LIMIT>> for &'a [u8] {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(u32::try_from(self.len()).expect("a length-prefixed field fits its limit"));
        out.extend_from_slice(self);
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<&'a [u8]> {
        let count = reader.u32(field)? as usize;
        if count > LIMIT {
            return Err(DecodeError::TooLarge(field));
        }
        reader.take(count, field)
    }
    fn arbitrary(rng: &mut Rng) -> &'a [u8] {
        arbitrary_bytes(rng, LIMIT)
    }
}

impl<'a, const LIMIT: usize> Field<'a, Max<LIMIT>> for &'a str {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.as_bytes());
    }
    #[inline]
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<&'a str> {
        reader.text(LIMIT, field)
    }
    fn arbitrary(rng: &mut Rng) -> &'a str {
        arbitrary_text(rng, LIMIT)
    }
}

/// Only the length is checked. Use [`crate::Name`] to validate a name.
impl<'a> Field<'a> for &'a str {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.as_bytes());
    }
    #[inline]
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<&'a str> {
        reader.text(NAME_BYTES_MAX, field)
    }
    fn arbitrary(rng: &mut Rng) -> &'a str {
        arbitrary_text(rng, NAME_BYTES_MAX)
    }
}

impl<'a> Field<'a, Detail> for &'a str {
    fn put(&self, out: &mut Vec<u8>) {
        put_detail(self, out);
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<&'a str> {
        reader.text(DETAIL_BYTES_MAX, field)
    }
    fn arbitrary(rng: &mut Rng) -> &'a str {
        arbitrary_text(rng, DETAIL_BYTES_MAX)
    }
}

/// Appends text in the [`Detail`] format.
pub(crate) fn put_detail(detail: &str, out: &mut Vec<u8>) {
    let mut end = detail.len().min(DETAIL_BYTES_MAX);
    while !detail.is_char_boundary(end) {
        end -= 1;
    }
    out.put_bytes(&detail.as_bytes()[..end]);
}

impl<'a, T: Field<'a>> Field<'a, Flagged> for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bool(self.is_some());
        if let Some(value) = self {
            value.put(out);
        }
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<Option<T>> {
        reader.bool(field)?.then(|| T::read(reader, field)).transpose()
    }
    fn arbitrary(rng: &mut Rng) -> Option<T> {
        rng.percent(50).then(|| T::arbitrary(rng))
    }
}

impl<'a, A: Field<'a>, B: Field<'a>> Field<'a> for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<(A, B)> {
        Ok((A::read(reader, field)?, B::read(reader, field)?))
    }
    fn arbitrary(rng: &mut Rng) -> (A, B) {
        (A::arbitrary(rng), B::arbitrary(rng))
    }
}

macro_rules! omitted {
    ($($type:ty),*) => {$(
        impl<'a> Field<'a, Omitted> for $type {
            #[inline]
            fn put(&self, _: &mut Vec<u8>) {}
            #[inline]
            fn read(_: &mut Reader<'a>, _: &'static str) -> DecodeResult<Self> {
                Ok(Self::default())
            }
            fn arbitrary(_: &mut Rng) -> Self {
                Self::default()
            }
        }
    )*};
}

omitted!(bool, &'a str, FeatureLevel);

/// Picks one of `choices`, which must not be empty.
pub(crate) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[arbitrary_count(rng, choices.len() - 1)]
}

/// Returns a number in `0..=limit`.
pub(crate) fn arbitrary_count(rng: &mut Rng, limit: usize) -> usize {
    usize::try_from(rng.between(0, limit as u64)).expect("the result is at most `limit`")
}

/// Returns a length that is usually short, and sometimes the limit.
fn arbitrary_len(rng: &mut Rng, limit: usize) -> usize {
    if rng.percent(10) { limit } else { arbitrary_count(rng, limit.min(40)) }
}

fn arbitrary_byte(rng: &mut Rng) -> u8 {
    rng.next_u64().to_le_bytes()[0]
}

pub(crate) fn arbitrary_bytes(rng: &mut Rng, limit: usize) -> &'static [u8] {
    let len = arbitrary_len(rng, limit);
    let mut bytes: Vec<u8> = (0..len.min(40)).map(|_| arbitrary_byte(rng)).collect();
    bytes.resize(len, 0xa5);
    bytes.leak()
}

pub(crate) fn arbitrary_text(rng: &mut Rng, limit: usize) -> &'static str {
    let len = arbitrary_len(rng, limit);
    let mut text: String = (0..len / 4).map(|_| pick(rng, &['a', '/', '\0', 'ä', '€', '🔒'])).collect();
    text.extend(std::iter::repeat_n('x', len - text.len()));
    text.leak()
}
