//! Commands that only read a string, or the type or expiry of a key.

use bytes::Bytes;
use kvcore::partition::Record;
use serde::{Deserialize, Serialize};

use super::wrong_type;
use crate::hash::{self, is_hash};
use crate::reply::Reply;

/// The property of a key that a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lookup {
    Value,
    /// The value, or null if it is not a string.
    ValueIfString,
    /// Always null. Holds the position of an invalid key in the reply to `MGET`.
    Null,
    /// The bytes between two inclusive offsets. A negative offset counts from the end.
    Range(i64, i64),
    Length,
    /// 1 if the key exists, and 0 otherwise.
    Exists,
    /// `string`, `hash` or `none`.
    Type,
    /// `TTL`, `PTTL`, `EXPIRETIME` or `PEXPIRETIME`.
    Expiry {
        /// Whether to return a Unix time instead of the remaining time.
        is_absolute: bool,
        /// Whether to return milliseconds instead of seconds.
        in_millis: bool,
    },
}

impl Lookup {
    pub(crate) fn reply(self, record: Option<&Record>, now_ms: u64) -> Reply {
        let Some(record) = record else {
            return match self {
                Self::Value | Self::ValueIfString | Self::Null => Reply::Null,
                Self::Range(_, _) => Reply::Bulk(Bytes::new()),
                Self::Length | Self::Exists => Reply::Number(0),
                Self::Type => Reply::status("none"),
                Self::Expiry { .. } => Reply::Number(-2),
            };
        };

        match self {
            Self::Value | Self::Range(_, _) | Self::Length if is_hash(record) => wrong_type(),
            Self::ValueIfString if is_hash(record) => Reply::Null,
            Self::Value | Self::ValueIfString => Reply::Bulk(record.value.clone()),
            Self::Range(first, last) => Reply::Bulk(range(&record.value, first, last)),
            Self::Length => Reply::count(record.value.len()),
            Self::Null => Reply::Null,
            Self::Exists => Reply::Number(1),
            Self::Type => Reply::status(hash::type_of(record)),
            Self::Expiry { is_absolute, in_millis } => match record.expires_at_ms {
                None => Reply::Number(-1),
                Some(at_ms) => {
                    let since_ms = if is_absolute { 0 } else { now_ms };
                    let millis = at_ms.saturating_sub(since_ms);
                    let number = if in_millis { millis } else { millis.saturating_add(500) / 1000 };
                    Reply::Number(i64::try_from(number).unwrap_or(i64::MAX))
                }
            },
        }
    }
}

/// Returns the bytes between two inclusive offsets. They are copied, so that the result does not
/// keep a large value in memory.
pub(crate) fn range(value: &[u8], first: i64, last: i64) -> Bytes {
    let length = i64::try_from(value.len()).expect("an in-memory length fits in i64");
    if first < 0 && last < 0 && first > last {
        return Bytes::new();
    }
    let index = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let first = index(first);
    let last = index(last).min(length - 1);
    if length == 0 || first > last {
        return Bytes::new();
    }
    let index = |at: i64| usize::try_from(at).expect("the index is within the value");
    Bytes::copy_from_slice(&value[index(first)..=index(last)])
}
