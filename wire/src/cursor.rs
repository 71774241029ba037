//! Primitives for reading and writing little-endian fields.
//!
//! Reading never panics or allocates. Each read takes a field name for use in errors.

use std::fmt;

/// An error from decoding a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The input ends inside the named field.
    Truncated(&'static str),
    /// There are bytes after the last field.
    Trailing {
        /// Number of extra bytes.
        bytes: usize,
    },
    /// The named field has an invalid value.
    Invalid(&'static str),
    /// The named field exceeds its limit.
    TooLarge(&'static str),
    /// The message kind is unknown.
    UnknownKind(u16),
    /// This build does not support the feature level.
    UnknownLevel(u16),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::Truncated(field) => write!(f, "message truncated in field `{field}`"),
            DecodeError::Trailing { bytes } => write!(f, "{bytes} trailing bytes after the message"),
            DecodeError::Invalid(field) => write!(f, "invalid value in field `{field}`"),
            DecodeError::TooLarge(field) => write!(f, "field `{field}` exceeds its limit"),
            DecodeError::UnknownKind(kind) => write!(f, "unknown message kind {kind:#06x}"),
            DecodeError::UnknownLevel(level) => {
                write!(f, "unsupported feature level {level}; upgrade this build")
            }
        }
    }
}

impl std::error::Error for DecodeError {}

/// The result of decoding.
pub type DecodeResult<T> = Result<T, DecodeError>;

/// A read cursor over a byte slice.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes }
    }

    /// Checks that the input was fully consumed.
    ///
    /// # Errors
    /// Fails if any bytes remain.
    #[inline]
    pub fn finish(self) -> DecodeResult<()> {
        match self.rest.len() {
            0 => Ok(()),
            bytes => Err(DecodeError::Trailing { bytes }),
        }
    }

    /// Returns whether all bytes have been read.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the number of unread bytes.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads `count` bytes.
    ///
    /// # Errors
    /// Fails if the input is too short.
    #[inline]
    pub fn take(&mut self, count: usize, field: &'static str) -> DecodeResult<&'a [u8]> {
        let (head, rest) = self.rest.split_at_checked(count).ok_or(DecodeError::Truncated(field))?;
        self.rest = rest;
        Ok(head)
    }

    /// Reads all remaining bytes.
    #[inline]
    pub fn take_rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self, field: &'static str) -> DecodeResult<[u8; N]> {
        let (head, rest) = self.rest.split_first_chunk::<N>().ok_or(DecodeError::Truncated(field))?;
        self.rest = rest;
        Ok(*head)
    }

    /// Reads a byte.
    ///
    /// # Errors
    /// Fails if the input is too short.
    #[inline]
    pub fn u8(&mut self, field: &'static str) -> DecodeResult<u8> {
        Ok(self.array::<1>(field)?[0])
    }

    /// Reads a little-endian `u16`.
    ///
    /// # Errors
    /// Fails if the input is too short.
    #[inline]
    pub fn u16(&mut self, field: &'static str) -> DecodeResult<u16> {
        self.array(field).map(u16::from_le_bytes)
    }

    /// Reads a little-endian `u32`.
    ///
    /// # Errors
    /// Fails if the input is too short.
    #[inline]
    pub fn u32(&mut self, field: &'static str) -> DecodeResult<u32> {
        self.array(field).map(u32::from_le_bytes)
    }

    /// Reads a little-endian `u64`.
    ///
    /// # Errors
    /// Fails if the input is too short.
    #[inline]
    pub fn u64(&mut self, field: &'static str) -> DecodeResult<u64> {
        self.array(field).map(u64::from_le_bytes)
    }

    /// Reads 16 raw bytes.
    ///
    /// # Errors
    /// Fails if the input is too short.
    #[inline]
    pub fn bytes16(&mut self, field: &'static str) -> DecodeResult<[u8; 16]> {
        self.array(field)
    }

    /// Reads a one-byte boolean.
    ///
    /// # Errors
    /// Fails if the byte is missing or is neither 0 nor 1.
    #[inline]
    pub fn bool(&mut self, field: &'static str) -> DecodeResult<bool> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Invalid(field)),
        }
    }

    /// Reads a byte string with a `u16` length prefix.
    ///
    /// # Errors
    /// Fails if the length exceeds `limit` or the input is too short.
    #[inline]
    pub fn bytes(&mut self, limit: usize, field: &'static str) -> DecodeResult<&'a [u8]> {
        let count = usize::from(self.u16(field)?);
        if count > limit {
            return Err(DecodeError::TooLarge(field));
        }
        self.take(count, field)
    }

    /// Reads a string with a `u16` length prefix.
    ///
    /// # Errors
    /// Fails like [`Reader::bytes`], or if the string is not valid UTF-8.
    #[inline]
    pub fn text(&mut self, limit: usize, field: &'static str) -> DecodeResult<&'a str> {
        std::str::from_utf8(self.bytes(limit, field)?).map_err(|_| DecodeError::Invalid(field))
    }
}

/// Appends little-endian fields to a buffer.
pub trait Writer {
    /// Appends a byte.
    fn put_u8(&mut self, value: u8);
    /// Appends a `u16`.
    fn put_u16(&mut self, value: u16);
    /// Appends a `u32`.
    fn put_u32(&mut self, value: u32);
    /// Appends a `u64`.
    fn put_u64(&mut self, value: u64);
    /// Appends raw bytes.
    fn put(&mut self, bytes: &[u8]);
    /// Appends a boolean as one byte.
    #[inline]
    fn put_bool(&mut self, value: bool) {
        self.put_u8(u8::from(value));
    }
    /// Appends a byte string with a `u16` length prefix.
    ///
    /// # Panics
    /// Panics if the length exceeds `u16::MAX`. Callers must enforce the field's limit.
    #[inline]
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_u16(u16::try_from(bytes.len()).expect("a length-prefixed field fits its limit"));
        self.put(bytes);
    }
}

impl Writer for Vec<u8> {
    #[inline]
    fn put_u8(&mut self, value: u8) {
        self.push(value);
    }
    #[inline]
    fn put_u16(&mut self, value: u16) {
        self.extend_from_slice(&value.to_le_bytes());
    }
    #[inline]
    fn put_u32(&mut self, value: u32) {
        self.extend_from_slice(&value.to_le_bytes());
    }
    #[inline]
    fn put_u64(&mut self, value: u64) {
        self.extend_from_slice(&value.to_le_bytes());
    }
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}
