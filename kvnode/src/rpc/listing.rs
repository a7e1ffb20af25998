//! Requests and responses for key scans.

use bytes::Bytes;
use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// Which keys a page lists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// Only keys that begin with this.
    pub prefix: Bytes,
    /// Only keys after this one.
    pub after: Option<Bytes>,
    /// At most so many.
    pub keys_max: u32,
    /// No further key once there are so many bytes.
    pub bytes_max: u32,
    /// Whether the values are left out.
    pub keys_only: bool,
}

/// What the leader of some partitions has of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// Keys in order, with their records as they are stored.
    pub records: Vec<(Bytes, Bytes)>,
    /// Whether there may be more after the last one.
    pub more: bool,
    /// Partitions that somebody else has to be asked for, and who leads them if that is known.
    pub elsewhere: Vec<(PartitionId, Option<NodeId>)>,
}
