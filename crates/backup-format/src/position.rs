//! The order of records in a backup. It is based on key hashes, so it is independent of partitions
//! and versions.

use std::fmt;
use std::str::FromStr;

use placement::{key_hash, key_tag};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The hash that selects a key's partition, followed by a hash of the whole key, since keys with
/// the same tag share the first hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(u128);

impl Position {
    /// The seed of the second hash.
    const SEED: u64 = 1;

    /// The position of a key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        let second = xxh3_64_with_seed(key, Self::SEED);
        Self(u128::from(key_hash(key)) << 64 | u128::from(second))
    }

    /// Returns the index of this position's partition. `count` is a power of two.
    #[must_use]
    pub fn partition(self, count: usize) -> usize {
        self.0.unbounded_shr(u32::from(BITS_MAX) - count.ilog2()) as usize
    }

    /// Returns the range of the positions that share this position's first bits, up to 128.
    #[must_use]
    pub fn prefix(self, bits: u8) -> Range {
        let bits = bits.min(BITS_MAX);
        Range { first: self.0 & Range { first: 0, bits }.mask(), bits }
    }
}

/// All positions with a common bit prefix. Serialized as that prefix, such as `0110`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct Range {
    first: u128,
    bits: u8,
}

/// The text is not a valid range.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid range `{0}`: expected up to 128 binary digits")]
pub struct RangeError(String);

pub(crate) const BITS_MAX: u8 = 128;

impl Range {
    /// All positions.
    pub const ALL: Self = Self { first: 0, bits: 0 };

    /// Returns the range with this index among `count` equal ranges, such as that of a partition.
    ///
    /// # Panics
    /// If `count` is not a power of two, or `index` is not less than `count`.
    #[must_use]
    pub fn part(index: usize, count: usize) -> Self {
        assert!(count.is_power_of_two() && index < count, "no range {index} of {count}");
        let bits = count.ilog2() as u8;
        Self { first: (index as u128).unbounded_shl(u32::from(BITS_MAX - bits)), bits }
    }

    /// Returns a range that contains all keys with this prefix. It is narrow only if the prefix has a tag.
    #[must_use]
    pub fn of_prefix(prefix: &[u8]) -> Self {
        key_tag(prefix).map_or(Self::ALL, |_| Position::of(prefix).prefix(BITS_MAX / 2))
    }

    /// Returns the narrowest range that contains a key.
    #[must_use]
    pub fn of_key(key: &[u8]) -> Self {
        Position::of(key).prefix(BITS_MAX)
    }

    /// Returns whether all positions of this range are lower than those of `other`.
    #[must_use]
    pub fn precedes(self, other: Self) -> bool {
        self.end().is_some_and(|end| end <= other.start())
    }

    #[must_use]
    pub fn contains(self, position: Position) -> bool {
        position.0 & self.mask() == self.first
    }

    /// Returns whether this range contains all positions of `other`.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.bits <= other.bits && self.contains(Position(other.first))
    }

    /// Returns the lower and upper halves, or `None` if the range is a single position.
    #[must_use]
    pub fn halves(self) -> Option<(Self, Self)> {
        if self.bits == BITS_MAX {
            return None;
        }
        let bits = self.bits + 1;
        let middle = self.first | 1 << (BITS_MAX - bits);
        Some((Self { bits, ..self }, Self { first: middle, bits }))
    }

    /// Returns the exclusive end, or `None` if the range includes the highest position.
    #[must_use]
    pub fn end(self) -> Option<Position> {
        (self.first | !self.mask()).checked_add(1).map(Position)
    }

    /// The lowest position.
    #[must_use]
    pub fn start(self) -> Position {
        Position(self.first)
    }

    fn mask(self) -> u128 {
        match self.bits {
            0 => 0,
            bits => u128::MAX << (BITS_MAX - bits),
        }
    }
}

impl fmt::Display for Range {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bit = |index| if self.first >> (BITS_MAX - 1 - index) & 1 == 1 { '1' } else { '0' };
        formatter.write_str(&(0..self.bits).map(bit).collect::<String>())
    }
}

impl FromStr for Range {
    type Err = RangeError;

    fn from_str(text: &str) -> Result<Self, RangeError> {
        let error = || RangeError(text.to_owned());
        let mut range = Self::ALL;
        for digit in text.chars() {
            let (lower, upper) = range.halves().ok_or_else(error)?;
            range = match digit {
                '0' => lower,
                '1' => upper,
                _ => return Err(error()),
            };
        }
        Ok(range)
    }
}

impl TryFrom<String> for Range {
    type Error = RangeError;

    fn try_from(text: String) -> Result<Self, RangeError> {
        text.parse()
    }
}

impl From<Range> for String {
    fn from(range: Range) -> Self {
        range.to_string()
    }
}
