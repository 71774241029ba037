//! The proto3 JSON forms of the scalar types that differ from serde's. The generated codec uses them.

use std::fmt::{self, Formatter};

use base64::Engine;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::display::Base64Display;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::de::{DeserializeSeed, Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64: GeneralPurpose = GeneralPurpose::new(&STANDARD, LENIENT);
const BASE64_URL: GeneralPurpose = GeneralPurpose::new(&URL_SAFE, LENIENT);

/// An unsigned integer, which is read from a number or a string. One of 64 bits is written as a string.
pub(crate) struct Unsigned<T>(pub(crate) T);

impl Serialize for Unsigned<u64> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de, T: TryFrom<u64>> Deserialize<'de> for Unsigned<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let expected = UnsignedVisitor { bits: 8 * size_of::<T>() };
        let value = deserializer.deserialize_any(expected)?;
        T::try_from(value)
            .map(Unsigned)
            .map_err(|_| Error::invalid_value(Unexpected::Unsigned(value), &expected))
    }
}

#[derive(Clone, Copy)]
struct UnsignedVisitor {
    bits: usize,
}

impl Visitor<'_> for UnsignedVisitor {
    type Value = u64;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "a {}-bit unsigned integer or decimal string", self.bits)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<u64, E> {
        Ok(value)
    }

    #[allow(clippy::cast_possible_truncation, reason = "the number is whole and in range")]
    fn visit_f64<E: Error>(self, value: f64) -> Result<u64, E> {
        let is_valid = value.fract() == 0.0 && (0.0..=u64::MAX as f64).contains(&value);
        is_valid.then_some(value as u64).ok_or_else(|| E::invalid_value(Unexpected::Float(value), &self))
    }

    // The error does not quote the text, which may be a misplaced secret.
    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        text.parse().map_err(|_| E::invalid_value(Unexpected::Other("string"), &self))
    }
}

/// Bytes in base64. Input may use either alphabet, with or without padding.
pub(crate) struct Base64<T>(pub(crate) T);

impl Serialize for Base64<&Vec<u8>> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &BASE64))
    }
}

impl<'de> Deserialize<'de> for Base64<Vec<u8>> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Base64Visitor).map(Base64)
    }
}

struct Base64Visitor;

impl Visitor<'_> for Base64Visitor {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a base64-encoded string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<u8>, E> {
        let engine = if text.contains(['-', '_']) { &BASE64_URL } else { &BASE64 };
        engine.decode(text).map_err(|error| E::custom(format!("invalid base64: {error}")))
    }
}

/// The value of an enum: its name if it has one, or else its number.
pub(crate) struct Named(pub(crate) Option<&'static str>, pub(crate) i32);

impl Serialize for Named {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self {
            Named(Some(name), _) => serializer.serialize_str(name),
            Named(None, number) => serializer.serialize_i32(number),
        }
    }
}

/// Reads the value of an enum, or null, with a function that looks up a name.
pub(crate) struct Choice(pub(crate) fn(&str) -> Option<i32>);

impl<'de> DeserializeSeed<'de> for Choice {
    type Value = Option<i32>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<i32>, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl Visitor<'_> for Choice {
    type Value = Option<i32>;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a string or integer")
    }

    fn visit_unit<E: Error>(self) -> Result<Option<i32>, E> {
        Ok(None)
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Option<i32>, E> {
        self.0(name).map(Some).ok_or_else(|| E::custom(format!("unrecognized enum value '{name}'")))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Option<i32>, E> {
        number.try_into().map(Some).map_err(E::custom)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Option<i32>, E> {
        number.try_into().map(Some).map_err(E::custom)
    }
}
