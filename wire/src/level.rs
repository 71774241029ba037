//! Feature levels, which version the replicated state (`docs/design/upgrades.md`).

use std::fmt;

use crate::FeatureLevel;
use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::field::Field;
use crate::rng::Rng;

impl FeatureLevel {
    /// The level of the first release. Every new cell starts at it.
    pub const FIRST: FeatureLevel = FeatureLevel(1);
    /// A level for testing upgrades. No release uses this number, so its data cannot be mistaken for a real
    /// level's.
    pub const TEST: FeatureLevel = FeatureLevel(1_000);

    /// Returns the level of an entry without decoding the rest, whose layout may be unknown.
    pub fn of_entry(payload: &[u8]) -> Option<FeatureLevel> {
        payload.first_chunk().map(|bytes| FeatureLevel(u16::from_le_bytes(*bytes)))
    }

    /// Like [`FeatureLevel::of_entry`], for the first chunk of a snapshot.
    pub fn of_snapshot(chunk: &[u8]) -> Option<FeatureLevel> {
        FeatureLevel::of_entry(chunk.get(size_of::<u32>()..)?)
    }

    /// Reads the level that starts an entry or a snapshot header.
    ///
    /// # Errors
    /// Fails if the input is truncated, or this build cannot decode the level.
    pub fn read_known(reader: &mut Reader<'_>) -> DecodeResult<FeatureLevel> {
        let level = FeatureLevel(reader.u16("feature_level")?);
        if level.is_known() { Ok(level) } else { Err(DecodeError::UnknownLevel(level.0)) }
    }

    /// Whether this build defines the level.
    pub fn is_known(self) -> bool {
        Levels::RELEASED.contains(self) || self == FeatureLevel::TEST
    }
}

/// The inclusive range of feature levels that a node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Levels {
    /// The oldest level.
    pub min: FeatureLevel,
    /// The newest level.
    pub max: FeatureLevel,
}

impl Levels {
    /// The levels of this release.
    pub const RELEASED: Levels = Levels { min: FeatureLevel::FIRST, max: FeatureLevel::FIRST };
    /// The levels of a node that plays the next release in a test.
    pub const WITH_TEST: Levels = Levels { max: FeatureLevel::TEST, ..Levels::RELEASED };

    /// Whether `level` is in the range.
    pub fn contains(self, level: FeatureLevel) -> bool {
        (self.min..=self.max).contains(&level)
    }
}

impl fmt::Display for Levels {
    /// Formats as `level 1` or `levels 1 to 2`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            write!(f, "level {}", self.min)
        } else {
            write!(f, "levels {} to {}", self.min, self.max)
        }
    }
}

impl<'a> Field<'a> for Levels {
    fn put(&self, out: &mut Vec<u8>) {
        <Option<Levels> as Field<'a>>::put(&Some(*self), out);
    }
    fn read(reader: &mut Reader<'a>, field: &'static str) -> DecodeResult<Self> {
        <Option<Levels> as Field<'a>>::read(reader, field)?.ok_or(DecodeError::Invalid("levels"))
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        let min = u16::arbitrary(rng).max(1);
        Levels { min: FeatureLevel(min), max: FeatureLevel(u16::arbitrary(rng).max(min)) }
    }
}

/// An unknown range is encoded as two zeros.
impl Field<'_> for Option<Levels> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.map_or(0, |levels| levels.min.0));
        out.put_u16(self.map_or(0, |levels| levels.max.0));
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> DecodeResult<Option<Levels>> {
        match (reader.u16("level_min")?, reader.u16("level_max")?) {
            (0, 0) => Ok(None),
            (min @ 1.., max) if min <= max => {
                Ok(Some(Levels { min: FeatureLevel(min), max: FeatureLevel(max) }))
            }
            _ => Err(DecodeError::Invalid("levels")),
        }
    }

    fn arbitrary(rng: &mut Rng) -> Option<Levels> {
        rng.percent(50).then(|| Levels::arbitrary(rng))
    }
}
