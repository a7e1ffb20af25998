//! Deserializers whose memory use stays close to the size of a request.
//!
//! Derived code can take many times that size before it rejects the request:
//! - `serde(untagged)` and `serde(tag)` buffer the whole value first. Use [`Scalar`] and [`Flat`].
//! - A list of tiny elements is complete before a handler checks its length. Use [`list`].
//! - The error for a misplaced string quotes all of it, with up to six bytes for each byte. Use
//!   [`NotText`] in bodies that can be large.

mod guard;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;

use placement::NodeName;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

pub(crate) use self::guard::{Flat, NotText};

/// Maximum length of a list in an admin request. Twice the nodes of the largest ring leaves room
/// for spares, and lets handlers report their own, lower limits.
const LIST_ITEMS_MAX: usize = 2 * placement::topology::NODES_MAX;

/// A number or a string.
pub(crate) enum Scalar {
    Unsigned(u64),
    Float(f64),
    Text(String),
}

impl Scalar {
    /// Fails with `message` at the first byte of a list or an object, and for any other type.
    pub(crate) fn parse<'de, D: Deserializer<'de>>(
        input: D,
        message: &'static str,
    ) -> Result<Self, D::Error> {
        input.deserialize_any(ScalarVisitor { message })
    }
}

/// Deserializes a field as [`NotText`].
pub(crate) fn not_text<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<T, D::Error> {
    NotText::deserialize(input).map(|NotText(value)| value)
}

/// Deserializes a list of at most [`LIST_ITEMS_MAX`] items.
pub(crate) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Vec<T>, D::Error> {
    input.deserialize_seq(ListVisitor { is_kept: |_: &T| true, item: PhantomData })
}

/// Deserializes a [`list`] of [`Flat`] items.
pub(crate) fn flat_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Vec<T>, D::Error> {
    Ok(list(input)?.into_iter().map(|Flat(item)| item).collect())
}

/// Deserializes a [`list`] that stands for a set of nodes. Repeated names are dropped, and do not
/// count towards the limit.
pub(crate) fn node_set<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<NodeName>, D::Error> {
    let mut seen = BTreeSet::new();
    let is_kept = |name: &NodeName| seen.insert(name.clone());
    input.deserialize_seq(ListVisitor { is_kept, item: PhantomData })
}

struct ListVisitor<T, F> {
    is_kept: F,
    item: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>, F: FnMut(&T) -> bool> Visitor<'de> for ListVisitor<T, F> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            if !(self.is_kept)(&item) {
                continue;
            }
            if list.len() == LIST_ITEMS_MAX {
                return Err(Error::custom(format!("the list exceeds {LIST_ITEMS_MAX} items")));
            }
            list.push(item);
        }
        Ok(list)
    }
}

struct ScalarVisitor {
    message: &'static str,
}

impl<'de> Visitor<'de> for ScalarVisitor {
    type Value = Scalar;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a number or a string")
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Scalar, E> {
        Ok(Scalar::Unsigned(number))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Scalar, E> {
        Ok(u64::try_from(number).map_or(Scalar::Float(number as f64), Scalar::Unsigned))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Scalar, E> {
        Ok(Scalar::Float(number))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Scalar, E> {
        Ok(Scalar::Text(text.to_owned()))
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<Scalar, E> {
        Err(E::custom(self.message))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, _: A) -> Result<Scalar, A::Error> {
        Err(Error::custom(self.message))
    }

    fn visit_map<A: MapAccess<'de>>(self, _: A) -> Result<Scalar, A::Error> {
        Err(Error::custom(self.message))
    }
}
