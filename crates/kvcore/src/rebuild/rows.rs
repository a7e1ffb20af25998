//! A partition's records and system rows in one order, and pages of them.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::LogIndex;

const RECORD: u8 = 0;
const SYSTEM: u8 = 1;
/// Longer keys are abbreviated in messages.
const KEY_BYTES_SHOWN: usize = 64;

/// A position among a partition's rows: one byte for the kind of row, and then its key. Records come
/// before system rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowKey(Bytes);

impl RowKey {
    pub const START: Self = Self(Bytes::from_static(&[RECORD]));
    pub const FIRST_SYSTEM: Self = Self(Bytes::from_static(&[SYSTEM]));
    /// Follows all rows.
    pub const END: Self = Self(Bytes::from_static(&[SYSTEM + 1]));

    #[must_use]
    pub fn new(is_system: bool, key: &[u8]) -> Self {
        Self([&[if is_system { SYSTEM } else { RECORD }], key].concat().into())
    }

    #[must_use]
    pub fn is_system(&self) -> bool {
        *self >= Self::FIRST_SYSTEM
    }

    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.0.get(1..).unwrap_or_default()
    }

    /// Returns the position after the last row of this kind.
    #[must_use]
    pub fn end_of_kind(&self) -> Self {
        if self.is_system() { Self::END } else { Self::FIRST_SYSTEM }
    }
}

/// The rows from `from`, inclusive, to `to`, exclusive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRange {
    pub from: RowKey,
    pub to: RowKey,
}

impl RowRange {
    pub const ALL: Self = Self { from: RowKey::START, to: RowKey::END };

    #[must_use]
    pub fn contains(&self, key: &RowKey) -> bool {
        self.from <= *key && *key < self.to
    }

    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.from <= other.from && other.to <= self.to
    }

    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.from < other.to && other.from < self.to
    }
}

impl fmt::Display for RowRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.from.is_system() {
            return formatter.write_str("internal rows");
        }

        // A key with a zero byte appended is the first position after that key.
        let bound = |key: &[u8], at: &str, after: &str| match key.strip_suffix(&[0]) {
            Some(key) => format!(" {after} {}", quoted(key)),
            None => format!(" {at} {}", quoted(key)),
        };
        let start = (self.from != RowKey::START).then(|| bound(self.from.key(), "from", "after"));
        let end = (!self.to.is_system()).then(|| bound(self.to.key(), "before", "through"));

        let all = if start.is_none() && end.is_none() { "all " } else { "" };
        let internal = if self.to > RowKey::FIRST_SYSTEM { ", and internal rows" } else { "" };
        let start = start.unwrap_or_default();
        let end = end.unwrap_or_default();
        write!(formatter, "{all}keys{start}{end}{internal}")
    }
}

fn quoted(key: &[u8]) -> String {
    let shown = &key[..key.len().min(KEY_BYTES_SHOWN)];
    let rest = if shown.len() < key.len() { "..." } else { "" };
    format!("\"{}\"{rest}", shown.escape_ascii())
}

/// A request for the first page of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowQuery {
    pub range: RowRange,
    /// If set, the page needs to be right only for the rows that no entry after this index has
    /// changed. The replica can then ignore the files that have only later writes.
    pub unchanged_since: Option<LogIndex>,
}

impl RowQuery {
    /// Requests the current rows, starting at `from`.
    #[must_use]
    pub fn starting_at(from: RowKey) -> Self {
        Self { range: RowRange { from, to: RowKey::END }, unchanged_since: None }
    }
}

/// What one replica can read from a requested position on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The end of the page, exclusive.
    pub to: RowKey,
    /// The current values. `None` is a row that is known to be absent.
    pub rows: BTreeMap<RowKey, Option<Bytes>>,
    /// `None` if the page is complete. Otherwise all other rows in its range are unknown, and no entry
    /// after this index has changed them.
    pub unchanged_since: Option<LogIndex>,
}

impl Page {
    /// Returns the page of a replica that knows no row as of `index`.
    #[must_use]
    pub fn unknown(index: LogIndex) -> Self {
        Self { to: RowKey::END, rows: BTreeMap::new(), unchanged_since: Some(index) }
    }

    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.unchanged_since.is_none()
    }

    /// Returns the size of the keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let sizes = self.rows.iter();
        sizes.map(|(key, value)| key.0.len() + value.as_ref().map_or(0, Bytes::len)).sum()
    }
}
