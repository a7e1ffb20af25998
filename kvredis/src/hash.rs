//! Hashes. A hash is one value: a JSON object of strings, with the content type [`CONTENT_TYPE`].
//!
//! A field or value that is not UTF-8, or that starts with `base64:`, is stored as `base64:` and its standard base64.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use indexmap::IndexMap;
use kvcore::partition::Record;
use rand::Rng;
use serde::Serializer;

use crate::number::{Float, integer};
use crate::reply::Reply;
use crate::{glob, strings};

/// The content type that makes a value a hash.
pub const CONTENT_TYPE: &str = "application/vnd.ringkv.hash+json";
const BINARY: &str = "base64:";

/// Whether a record holds a hash.
#[must_use]
pub fn is_hash(record: &Record) -> bool {
    record.content_type.as_deref() == Some(CONTENT_TYPE)
}

/// The name of a record's type, as `TYPE` returns it.
#[must_use]
pub fn type_of(record: &Record) -> &'static str {
    if is_hash(record) { "hash" } else { "string" }
}

/// The stored value of a hash with these fields; none if it has no field.
pub fn encode(fields: impl IntoIterator<Item = (Bytes, Bytes)>) -> Option<Bytes> {
    Hash(fields.into_iter().collect()).encode()
}

/// A command that reads a hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HashRead {
    /// `HGET`.
    Get(Bytes),
    /// `HMGET`.
    GetMany(Vec<Bytes>),
    /// `HEXISTS`.
    Exists(Bytes),
    /// `HSTRLEN`.
    ValueLength(Bytes),
    /// `HLEN`.
    Length,
    /// `HGETALL`.
    All,
    /// `HKEYS`.
    Fields,
    /// `HVALS`.
    Values,
    /// `HSCAN` with a pattern. It returns one page, as Redis does for small hashes.
    Scan(Option<Bytes>),
    /// `HRANDFIELD`.
    Random {
        /// How many fields; with repetitions if negative.
        count: Option<i32>,
        /// Whether the values are returned too.
        with_values: bool,
    },
}

/// A command that changes a hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HashWrite {
    /// `HSET`, which returns the number of new fields.
    Set(Vec<(Bytes, Bytes)>),
    /// `HMSET`, which returns `OK`.
    SetMany(Vec<(Bytes, Bytes)>),
    /// `HSETNX`.
    Create(Bytes, Bytes),
    /// `HDEL`.
    Delete(Vec<Bytes>),
    /// `HINCRBY`.
    Add(Bytes, i64),
    /// `HINCRBYFLOAT`.
    AddFloat(Bytes, Float),
}

/// The fields of a hash, in insertion order.
#[derive(Debug, Default)]
pub(crate) struct Hash(IndexMap<Bytes, Bytes>);

impl Hash {
    /// The hash in a record. A missing key is an empty hash.
    pub fn of(record: Option<&Record>) -> Result<Self, Reply> {
        let Some(record) = record else { return Ok(Self::default()) };
        if !is_hash(record) {
            return Err(Reply::Error(strings::WRONG_TYPE.to_owned()));
        }
        let object = serde_json::from_slice::<IndexMap<String, String>>(&record.value).ok();
        let pair = |(field, value)| Some((from_text(field)?, from_text(value)?));
        let fields = object.and_then(|object| object.into_iter().map(pair).collect());
        let invalid =
            "the value has the content type of a hash, but is not a JSON object of strings";
        fields.map(Self).ok_or_else(|| Reply::error(invalid))
    }

    /// The value to store; none if the key is to be deleted.
    pub fn encode(&self) -> Option<Bytes> {
        let mut json = serde_json::Serializer::new(Vec::new());
        let pairs = self.0.iter().map(|(field, value)| (to_text(field), to_text(value)));
        json.collect_map(pairs).expect("strings are written to memory");
        (!self.0.is_empty()).then(|| json.into_inner().into())
    }

    pub fn read(&self, read: &HashRead) -> Reply {
        let bulk = |bytes: &Bytes| Reply::Bulk(bytes.clone());
        let get = |field: &Bytes| self.0.get(field).map_or(Reply::Null, bulk);
        match read {
            HashRead::Get(field) => get(field),
            HashRead::GetMany(fields) => Reply::Array(fields.iter().map(get).collect()).bounded(),
            HashRead::Exists(field) => Reply::flag(self.0.contains_key(field)),
            HashRead::ValueLength(field) => Reply::count(self.0.get(field).map_or(0, Bytes::len)),
            HashRead::Length => Reply::count(self.0.len()),
            HashRead::All => {
                Reply::Map(self.0.iter().map(|(field, value)| (bulk(field), bulk(value))).collect())
            }
            HashRead::Fields => Reply::Array(self.0.keys().map(bulk).collect()),
            HashRead::Values => Reply::Array(self.0.values().map(bulk).collect()),
            HashRead::Scan(pattern) => {
                let matches = |field| pattern.as_ref().is_none_or(|it| glob::matches(it, field));
                let found = self.0.iter().filter(|(field, _)| matches(field));
                let found = found.flat_map(|(field, value)| [bulk(field), bulk(value)]);
                Reply::Array(vec![Reply::text("0"), Reply::Array(found.collect())])
            }
            HashRead::Random { count, with_values } => self.random(*count, *with_values).bounded(),
        }
    }

    fn random(&self, count: Option<i32>, with_values: bool) -> Reply {
        let (mut rng, length) = (rand::rng(), self.0.len());
        let wanted = count.map_or(1, |count| count.unsigned_abs() as usize);
        let indexes = match count {
            Some(..0) if length > 0 => (0..wanted).map(|_| rng.random_range(0..length)).collect(),
            _ => rand::seq::index::sample(&mut rng, length, wanted.min(length)).into_vec(),
        };
        let chosen = indexes.into_iter().filter_map(|index| self.0.get_index(index));
        let mut pairs =
            chosen.map(|(field, value)| (Reply::Bulk(field.clone()), Reply::Bulk(value.clone())));
        match (count, with_values) {
            (None, _) => pairs.next().map_or(Reply::Null, |(field, _)| field),
            (Some(_), false) => Reply::Array(pairs.map(|(field, _)| field).collect()),
            (Some(_), true) => Reply::Pairs(pairs.collect()),
        }
    }

    /// Returns the reply, and whether the hash has to be stored.
    pub fn write(&mut self, write: &HashWrite) -> Result<(Reply, bool), Reply> {
        let before = self.0.len();
        Ok(match write {
            HashWrite::Set(pairs) => {
                self.0.extend(pairs.iter().cloned());
                (Reply::count(self.0.len() - before), true)
            }
            HashWrite::SetMany(pairs) => {
                self.0.extend(pairs.iter().cloned());
                (Reply::OK, true)
            }
            HashWrite::Create(field, value) => {
                self.0.entry(field.clone()).or_insert_with(|| value.clone());
                (Reply::count(self.0.len() - before), self.0.len() > before)
            }
            HashWrite::Delete(fields) => {
                let fields: std::collections::HashSet<&Bytes> = fields.iter().collect();
                self.0.retain(|field, _| !fields.contains(field));
                (Reply::count(before - self.0.len()), self.0.len() < before)
            }
            HashWrite::Add(field, by) => {
                let number = self.0.get(field).map_or(Some(0), |value| integer(value));
                let number = number.ok_or_else(|| Reply::error("hash value is not an integer"))?;
                let sum = number.checked_add(*by).ok_or_else(|| Reply::error(strings::OVERFLOW))?;
                self.0.insert(field.clone(), sum.to_string().into());
                (Reply::Number(sum), true)
            }
            HashWrite::AddFloat(field, by) => {
                let invalid = || Reply::error("hash value is not a float");
                let number = self.0.get(field).map(|value| Float::parse(value).ok_or_else(invalid));
                let sum = by.added_to(number.transpose()?.as_ref())?;
                self.0.insert(field.clone(), sum.clone());
                (Reply::Bulk(sum), true)
            }
        })
    }
}

fn to_text(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.starts_with(BINARY) => text.into(),
        _ => format!("{BINARY}{}", STANDARD.encode(bytes)).into(),
    }
}

fn from_text(text: String) -> Option<Bytes> {
    match text.strip_prefix(BINARY) {
        Some(encoded) => STANDARD.decode(encoded).ok().map(Bytes::from),
        None => Some(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use kvcore::Version;

    use super::*;

    #[test]
    fn the_stored_form_is_the_documented_one() {
        let pairs: [(&[u8], &[u8]); 3] = [(b"name", b"Ada"), (b"\xff", b"base64:"), (b"", b"\"")];
        let hash = Hash(pairs.map(|(field, value)| (field.into(), value.into())).into());
        let value = hash.encode().unwrap();
        assert_eq!(value, r#"{"name":"Ada","base64:/w==":"base64:YmFzZTY0Og==","":"\""}"#);
        let content_type = Some(CONTENT_TYPE.to_owned());
        let record = Record { version: Version(1), expires_at_ms: None, content_type, value };
        assert_eq!(Hash::of(Some(&record)).unwrap().0, hash.0);
        for invalid in ["[]", r#"{"a":1}"#, r#"{"a":"base64:!"}"#] {
            assert!(Hash::of(Some(&Record { value: invalid.into(), ..record.clone() })).is_err());
        }
    }
}
