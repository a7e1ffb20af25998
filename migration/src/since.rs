//! Fields that were added at a feature level. `kvcore`'s codec sets the level; this is here because plans grow too.

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The first feature level.
const FIRST: u8 = 1;

/// A field that a type has since a level: `#[serde(with = "Since::<2>")]`.
///
/// Values of earlier levels lack it and have its default. As long as a value has the default, it is written
/// without the field.
pub struct Since<const LEVEL: u8>;

thread_local! {
    /// The level of the value that is being written or read, and the highest that one of its fields wants.
    static LEVELS: Cell<(u8, u8)> = const { Cell::new((FIRST, FIRST)) };
}

impl<const LEVEL: u8> Since<LEVEL> {
    /// Writes the field, or nothing.
    ///
    /// # Errors
    /// The serializer's.
    pub fn serialize<T, S>(field: &T, serializer: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        let (level, wanted) = LEVELS.get();
        if level >= LEVEL {
            return field.serialize(serializer);
        }
        if *field != T::default() {
            LEVELS.set((level, wanted.max(LEVEL)));
        }
        serializer.serialize_unit()
    }

    /// Reads the field, if the value has it.
    ///
    /// # Errors
    /// The deserializer's.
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

/// Runs `work` on a value of this level. Returns the highest level that a field wanted, too.
pub fn at_level<T>(level: u8, work: impl FnOnce() -> T) -> (T, u8) {
    let outer = LEVELS.replace((level, level));
    let done = work();
    (done, LEVELS.replace(outer).1)
}
