//! Reads of a record with only a part of its value.

use std::ops::Range;

use bytes::Bytes;
use kvcore::Version;
use kvcore::partition::Record;
use serde::{Deserialize, Serialize};

/// The part of a value that a reader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    pub bytes: ByteRange,
    /// If the record has another version, the reader needs the whole value.
    pub if_version: Option<Version>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ByteRange {
    /// Both ends are inclusive.
    Span {
        first: usize,
        last: usize,
    },
    Suffix(usize),
}

/// A record whose value may have been cut down to the wanted bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excerpt<R = Record> {
    pub record: R,
    /// The length of the whole value.
    pub length: usize,
}

impl Wanted {
    pub const METADATA: Self = Self { bytes: ByteRange::Suffix(0), if_version: None };

    #[must_use]
    pub fn excerpt(self, mut record: Record) -> Excerpt {
        let length = record.value.len();
        if self.if_version.is_none_or(|version| version == record.version) {
            record.value = record.value.slice(self.bytes.within(length));
        }
        Excerpt { record, length }
    }
}

impl ByteRange {
    /// Returns the selected bytes of a value with this length. There may be none.
    #[must_use]
    pub fn within(self, length: usize) -> Range<usize> {
        match self {
            Self::Span { first, last } => {
                let end = last.saturating_add(1).min(length);
                first.min(end)..end
            }
            Self::Suffix(count) => length.saturating_sub(count)..length,
        }
    }
}

impl Excerpt {
    #[must_use]
    pub fn whole(record: Record) -> Self {
        Self { length: record.value.len(), record }
    }

    #[must_use]
    pub fn encode(&self) -> Excerpt<Bytes> {
        Excerpt { record: self.record.encode(), length: self.length }
    }
}
