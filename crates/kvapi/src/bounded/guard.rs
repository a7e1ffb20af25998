//! Rejects input of the wrong shape before a derived `Deserialize` sees it. All other input passes
//! through, so the derived code still decides what is valid.

use std::fmt;

use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

/// Maximum number of fields in a [`Flat`] value. Well above what any request has, so that the error
/// for a stray field names that field.
const FIELDS_MAX: usize = 32;
/// Characters of a misplaced string that an error quotes.
const QUOTED_CHARS_MAX: usize = 60;
const EXPECTED_FIELD: &str = "a number or a string";

/// A value that is never a string. The error for a string quotes only its start.
pub(crate) struct NotText<T>(pub T);

/// A value with a few fields, none of which is a list or an object.
pub(crate) struct Flat<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for NotText<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        T::deserialize(Guard(input, Shape::NotText)).map(Self)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Flat<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        T::deserialize(Guard(input, Shape::Flat)).map(Self)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    NotText,
    Flat,
    /// A field of a flat value.
    Field,
}

/// Carries a shape from a seed to its deserializer, and from there to the visitor, which checks it.
struct Guard<T>(T, Shape);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Guard<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Guard(input, self.1))
    }
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Guard<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(Guard(visitor, self.1))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(Guard(visitor, self.1))
    }

    // Through `deserialize_any`, a tag would also accept the index of a variant.
    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_identifier(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum ignored_any
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Guard<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(formatter)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        match text.char_indices().nth(QUOTED_CHARS_MAX).filter(|_| self.1 != Shape::Field) {
            Some((end, _)) => {
                Err(E::invalid_type(Unexpected::Str(&format!("{}...", &text[..end])), &self))
            }
            None => self.0.visit_str(text),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        match self.1 {
            Shape::NotText => self.0.visit_seq(access),
            Shape::Flat => self.0.visit_seq(Fields { access, count: 0 }),
            Shape::Field => Err(Error::invalid_type(Unexpected::Seq, &EXPECTED_FIELD)),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        match self.1 {
            Shape::NotText => self.0.visit_map(access),
            Shape::Flat => self.0.visit_map(Fields { access, count: 0 }),
            Shape::Field => Err(Error::invalid_type(Unexpected::Map, &EXPECTED_FIELD)),
        }
    }

    fn visit_some<D: Deserializer<'de>>(self, input: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Guard(input, self.1))
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_unit()
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<V::Value, E> {
        self.0.visit_bool(value)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<V::Value, E> {
        self.0.visit_u64(number)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<V::Value, E> {
        self.0.visit_i64(number)
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<V::Value, E> {
        self.0.visit_f64(number)
    }
}

/// The fields of a flat value, by name or by position.
struct Fields<A> {
    access: A,
    count: usize,
}

impl<A> Fields<A> {
    fn admit<S, E: Error>(&mut self, seed: S) -> Result<Guard<S>, E> {
        self.count += 1;
        match self.count <= FIELDS_MAX {
            true => Ok(Guard(seed, Shape::Field)),
            false => Err(E::custom("too many fields")),
        }
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Fields<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.admit(seed).and_then(|seed| self.access.next_element_seed(seed))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Fields<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.access.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.admit(seed).and_then(|seed| self.access.next_value_seed(seed))
    }
}
