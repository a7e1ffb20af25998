//! Requests and responses for key scans.

use bytes::Bytes;
use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::codec::Since;

/// The key range and limits of one page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// Only keys with this prefix are returned.
    pub prefix: Bytes,
    /// The exclusive lower bound.
    pub after: Option<Bytes>,
    /// The exclusive upper bound.
    pub before: Option<Bytes>,
    /// Whether the page starts at the highest key and descends.
    pub reverse: bool,
    /// The maximum number of keys.
    pub keys_max: u32,
    /// No further key is added once the page has this many bytes.
    pub bytes_max: u32,
    /// Whether values are omitted.
    pub keys_only: bool,
    /// Whether the page returns the old records of keys whose locks should have been recovered by
    /// now, instead of waiting for them.
    #[serde(with = "Since::<15>")]
    pub ignore_stuck_locks: bool,
    /// Whether a scan of only keys may return any version. Large values then need not be read.
    #[serde(with = "Since::<17>")]
    pub ignores_versions: bool,
    /// Whether an admin's scan also reads closed partitions.
    #[serde(with = "Since::<19>")]
    pub bypasses_closure: bool,
}

/// An ascending [`KeyRange`] without an upper bound, as release 0.6.0 sends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardRange {
    prefix: Bytes,
    after: Option<Bytes>,
    keys_max: u32,
    bytes_max: u32,
    keys_only: bool,
}

impl KeyRange {
    /// Returns the exclusive bound at which the scan starts. Paging advances this bound.
    #[must_use]
    pub fn start(&self) -> Option<&Bytes> {
        if self.reverse { self.before.as_ref() } else { self.after.as_ref() }
    }

    /// Returns the exclusive bound at which the scan ends.
    #[must_use]
    pub fn end(&self) -> Option<&Bytes> {
        if self.reverse { self.after.as_ref() } else { self.before.as_ref() }
    }

    /// Replaces [`KeyRange::start`].
    #[must_use]
    pub fn with_start(self, start: Option<Bytes>) -> Self {
        if self.reverse { Self { before: start, ..self } } else { Self { after: start, ..self } }
    }

    /// Returns the size of the prefix and the bounds in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.prefix.len() + self.after.iter().chain(&self.before).map(Bytes::len).sum::<usize>()
    }
}

impl ForwardRange {
    /// Returns the size of the prefix and the bound in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.prefix.len() + self.after.as_ref().map_or(0, Bytes::len)
    }
}

impl From<ForwardRange> for KeyRange {
    fn from(range: ForwardRange) -> Self {
        let ForwardRange { prefix, after, keys_max, bytes_max, keys_only } = range;
        Self { prefix, after, keys_max, bytes_max, keys_only, ..Self::default() }
    }
}

/// One node's result for a scan of the partitions that it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanResult {
    /// Keys in scan order, with their encoded records.
    pub records: Vec<(Bytes, Bytes)>,
    /// Whether there may be more keys after the last record.
    pub more: bool,
    /// The partitions that must be requested from another node, with their leader if known.
    pub unserved: Vec<(PartitionId, Option<NodeId>)>,
    /// If there is no page because of a lock: its partition, and whether it is overdue.
    #[serde(with = "Since::<15>")]
    pub locked: Option<(PartitionId, bool)>,
}
