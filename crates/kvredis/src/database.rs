//! Databases: database N is the key prefix `redis-db/N/`, and database 0 has no prefix.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

const ROOT: &str = "redis-db/";
const COUNT: u8 = 16;

/// A database that `SELECT` can choose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database(u8);

impl Database {
    /// The database that HTTP clients see.
    pub const ZERO: Self = Self(0);

    /// Returns the database with this number, if it is between 0 and 15.
    #[must_use]
    pub fn new(number: i64) -> Option<Self> {
        u8::try_from(number).ok().filter(|number| *number < COUNT).map(Self)
    }

    /// Returns the databases 1 to 15.
    pub fn with_prefixes() -> impl Iterator<Item = Self> {
        (1..COUNT).map(Self)
    }

    /// Returns the number of databases in a cluster, depending on whether 1 to 15 are enabled.
    #[must_use]
    pub fn count(are_enabled: bool) -> u8 {
        if are_enabled { COUNT } else { 1 }
    }

    /// Returns the database that a stored key belongs to, assuming that 1 to 15 are enabled.
    #[must_use]
    pub fn of(stored: &[u8]) -> Self {
        match stored.strip_prefix(ROOT.as_bytes()) {
            Some([digit @ b'1'..=b'9', b'/', ..]) => Self(digit - b'0'),
            Some([b'1', digit @ b'0'..=b'5', b'/', ..]) => Self(10 + digit - b'0'),
            _ => Self::ZERO,
        }
    }

    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }

    /// Returns the prefix of the database's stored keys.
    #[must_use]
    pub fn prefix(self) -> Bytes {
        if self == Self::ZERO { Bytes::new() } else { format!("{ROOT}{}/", self.0).into() }
    }

    /// Converts a client's key in this database to the stored key.
    #[must_use]
    pub fn stored(self, key: &Bytes) -> Bytes {
        if self == Self::ZERO { key.clone() } else { [&self.prefix()[..], key].concat().into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_documented_prefixes_belong_to_a_database() {
        for database in Database::with_prefixes() {
            assert_eq!(Database::of(&database.stored(&"key".into())), database);
        }
        assert_eq!(Database::new(12).unwrap().stored(&"a".into()), "redis-db/12/a");
        for key in ["a", "redis-db/0/a", "redis-db/16/a", "redis-db/01/a", "redis-db/1"] {
            assert_eq!(Database::of(key.as_bytes()), Database::ZERO, "{key}");
        }
    }
}
