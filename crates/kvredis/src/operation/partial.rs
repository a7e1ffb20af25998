//! Reads whose replies can be much smaller than their values. The partition's leader evaluates them.

use kvcore::partition::Record;
use serde::{Deserialize, Serialize};

use super::{Lookup, OperationKind};
use crate::hash::HashRead;
use crate::reply::Reply;

/// Nodes send this type, so add variants only at the end, also to the types in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartialRead {
    Lookup(Lookup),
    Hash(HashRead),
}

impl PartialRead {
    /// Returns `None` for a write, and for a read that may return the whole value.
    #[must_use]
    pub fn of(kind: &OperationKind) -> Option<Self> {
        match kind {
            OperationKind::Lookup(Lookup::Value | Lookup::ValueIfString | Lookup::Null)
            | OperationKind::ReadHash(HashRead::All | HashRead::Values | HashRead::Scan(None)) => {
                None
            }
            OperationKind::Lookup(lookup) => Some(Self::Lookup(*lookup)),
            OperationKind::ReadHash(read) => Some(Self::Hash(read.clone())),
            _ => None,
        }
    }

    /// Returns the reply, given the key's live record.
    #[must_use]
    pub fn reply(&self, record: Option<&Record>, now_ms: u64) -> Reply {
        match self {
            Self::Lookup(lookup) => lookup.reply(record, now_ms),
            Self::Hash(read) => read.execute(record).unwrap_or_else(|error| error),
        }
    }

    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Hash(HashRead::GetMany(fields)) => {
                fields.iter().map(|field| 8 + field.len()).sum()
            }
            Self::Hash(
                HashRead::Get(text)
                | HashRead::Exists(text)
                | HashRead::ValueLength(text)
                | HashRead::Scan(Some(text))
                | HashRead::ScanFields(Some(text)),
            ) => text.len(),
            Self::Hash(_) | Self::Lookup(_) => 0,
        }
    }
}
