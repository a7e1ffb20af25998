//! Serialization of fields that were added at a feature level.
//!
//! `kvcore`'s codec sets the level. The module is in this crate because plans have such fields too.

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

const FIRST: u8 = 1;

/// Marks a field that was added at feature level `LEVEL`: `#[serde(with = "Since::<2>")]`.
///
/// Encodings at earlier levels omit the field, which then decodes to its default. A value does not
/// require `LEVEL` as long as the field has its default.
pub struct Since<const LEVEL: u8>;

thread_local! {
    /// The level of the value being encoded or decoded, and the highest level that any of its
    /// fields requires.
    static LEVELS: Cell<(u8, u8)> = const { Cell::new((FIRST, FIRST)) };
}

impl<const LEVEL: u8> Since<LEVEL> {
    /// Serializes the field, or omits it below `LEVEL`. Omitting a field that does not have its
    /// default raises the required level.
    pub fn serialize<T, S>(field: &T, serializer: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        let (level, required) = LEVELS.get();
        if level >= LEVEL {
            return field.serialize(serializer);
        }
        if *field != T::default() {
            LEVELS.set((level, required.max(LEVEL)));
        }
        serializer.serialize_unit()
    }

    /// Deserializes the field, or returns its default below `LEVEL`.
    pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if LEVELS.get().0 >= LEVEL {
            return T::deserialize(deserializer);
        }
        <()>::deserialize(deserializer).map(|()| T::default())
    }
}

/// Runs `work` at a feature level. Returns its result, and the highest level that any field
/// required.
pub fn at_level<T>(level: u8, work: impl FnOnce() -> T) -> (T, u8) {
    let outer = LEVELS.replace((level, level));
    let result = work();
    (result, LEVELS.replace(outer).1)
}
