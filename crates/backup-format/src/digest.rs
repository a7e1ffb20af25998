//! The content digest. It depends only on the records, not on their order, partitions or versions.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// A digest for checking whether two clusters, or a cluster and a backup, have the same content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentDigest {
    /// The number of keys.
    pub records: u64,
    /// The encoded size of the records: keys, values and metadata.
    pub bytes: u64,
    /// The sum of the xxh3-128 of all records.
    pub sum: Sum,
}

/// A sum of checksums, serialized as hexadecimal.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Sum(pub u128);

impl ContentDigest {
    /// Adds an encoded record.
    pub fn add(&mut self, encoded: &[u8]) {
        self.merge(&Self { records: 1, bytes: encoded.len() as u64, sum: Sum(xxh3_128(encoded)) });
    }

    /// Adds all the records that `other` covers.
    pub fn merge(&mut self, other: &Self) {
        self.records = self.records.wrapping_add(other.records);
        self.bytes = self.bytes.wrapping_add(other.bytes);
        self.sum.0 = self.sum.0.wrapping_add(other.sum.0);
    }
}

impl fmt::Display for Sum {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}", self.0)
    }
}

impl fmt::Debug for Sum {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl TryFrom<String> for Sum {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u128::from_str_radix(&text, 16).map(Self)
    }
}

impl From<Sum> for String {
    fn from(sum: Sum) -> Self {
        sum.to_string()
    }
}
