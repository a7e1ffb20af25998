//! Requests and responses for key scans.

use bytes::Bytes;
use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// Which keys a page lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// Only keys that begin with this.
    pub prefix: Bytes,
    /// The exclusive lower bound.
    pub after: Option<Bytes>,
    /// The exclusive upper bound.
    pub before: Option<Bytes>,
    /// Whether the page starts at the highest key and descends.
    pub reverse: bool,
    /// At most so many.
    pub keys_max: u32,
    /// No further key once there are so many bytes.
    pub bytes_max: u32,
    /// Whether the values are left out.
    pub keys_only: bool,
}

/// A [`KeyRange`] that ascends and has no upper bound, as nodes below feature level 14 encode it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardRange {
    prefix: Bytes,
    after: Option<Bytes>,
    keys_max: u32,
    bytes_max: u32,
    keys_only: bool,
}

impl KeyRange {
    /// The exclusive bound at which the scan starts. Paging moves this bound.
    #[must_use]
    pub fn start(&self) -> Option<&Bytes> {
        if self.reverse { self.before.as_ref() } else { self.after.as_ref() }
    }

    /// The exclusive bound at which the scan ends.
    #[must_use]
    pub fn end(&self) -> Option<&Bytes> {
        if self.reverse { self.after.as_ref() } else { self.before.as_ref() }
    }

    /// Replaces [`KeyRange::start`].
    #[must_use]
    pub fn with_start(self, start: Option<Bytes>) -> Self {
        if self.reverse { Self { before: start, ..self } } else { Self { after: start, ..self } }
    }

    /// The same range in the encoding that all nodes support, if that can express it.
    #[must_use]
    pub fn to_forward(&self) -> Option<ForwardRange> {
        let Self { prefix, after, before, reverse, keys_max, bytes_max, keys_only } = self.clone();
        let forward = ForwardRange { prefix, after, keys_max, bytes_max, keys_only };
        (before.is_none() && !reverse).then_some(forward)
    }

    /// The bytes of the prefix and the bounds.
    pub(super) fn size(&self) -> usize {
        self.prefix.len() + self.after.iter().chain(&self.before).map(Bytes::len).sum::<usize>()
    }
}

impl ForwardRange {
    /// The bytes of the prefix and the bound.
    pub(super) fn size(&self) -> usize {
        self.prefix.len() + self.after.as_ref().map_or(0, Bytes::len)
    }
}

impl From<ForwardRange> for KeyRange {
    fn from(range: ForwardRange) -> Self {
        let ForwardRange { prefix, after, keys_max, bytes_max, keys_only } = range;
        Self { prefix, after, before: None, reverse: false, keys_max, bytes_max, keys_only }
    }
}

/// What the leader of some partitions has of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// Keys in scan order, with their records as they are stored.
    pub records: Vec<(Bytes, Bytes)>,
    /// Whether there may be more after the last one.
    pub more: bool,
    /// Partitions that somebody else has to be asked for, and who leads them if that is known.
    pub elsewhere: Vec<(PartitionId, Option<NodeId>)>,
}
