//! Snapshot metadata. A partition's Raft snapshot carries only a manifest. The data stays in the
//! source's store until the receiver fetches it.

use placement::NodeId;
use serde::{Deserialize, Serialize};

use crate::codec::Since;
use crate::configuration::Configuration;
use crate::ids::{LogPosition, SnapshotId};
use crate::log_summary::TermRange;
use crate::partition::PartitionState;

/// A partition's snapshot, ready to be offered to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuiltSnapshot {
    /// The last entry that the snapshot includes.
    pub position: LogPosition,
    pub manifest: SnapshotManifest,
}

/// The payload of a partition's Raft snapshot. It describes the data and where to fetch it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotManifest {
    pub id: SnapshotId,
    /// The node that holds the data.
    pub source: NodeId,
    /// Configuration at the snapshot's index.
    pub configuration: Configuration,
    /// The partition's metadata at the snapshot's index.
    pub state: PartitionState,
    /// Number of chunks.
    pub chunks: u32,
    /// The total size of all chunks.
    pub bytes: u64,
    /// xxh3-128 over the checksums of the chunks, in order.
    pub checksum: u128,
    /// The number of trailing chunks that hold system rows, which clients cannot see.
    #[serde(with = "Since::<3>")]
    pub system_chunks: u32,
    /// The most recent term ranges up to the snapshot's index.
    #[serde(with = "Since::<8>")]
    pub term_ranges: Vec<TermRange>,
    /// Whether the source streams the snapshot without measuring it first. If so, `bytes` is an
    /// estimate, and the chunk counts and the checksum are zero. One empty chunk then ends the
    /// records, and a second ends the system rows.
    #[serde(with = "Since::<10>")]
    pub is_streamed: bool,
}

impl SnapshotManifest {
    /// Returns the index of the first chunk with system rows, or the number of chunks if there are
    /// no system rows.
    #[must_use]
    pub fn first_system_chunk(&self) -> u32 {
        self.chunks.saturating_sub(self.system_chunks)
    }
}
