//! A partition's snapshot: what is told of it, while its data stays in the store of its source.

use placement::NodeId;
use serde::{Deserialize, Serialize};

use crate::codec::Since;
use crate::configuration::Configuration;
use crate::ids::{LogPosition, SnapshotId};
use crate::outline::Tenure;
use crate::partition::PartitionState;

/// A partition's snapshot, ready to be offered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuiltSnapshot {
    /// The entry whose effects are the last in it.
    pub position: LogPosition,
    /// Where to take it from.
    pub manifest: SnapshotManifest,
}

/// What a partition's Raft snapshot carries: not the data, but where to take it from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotManifest {
    /// Names the snapshot on its source.
    pub id: SnapshotId,
    /// The node that holds it.
    pub source: NodeId,
    /// Configuration at the snapshot's index.
    pub configuration: Configuration,
    /// State beside the records at the snapshot's index.
    pub state: PartitionState,
    /// Number of chunks.
    pub chunks: u32,
    /// Bytes of all chunks together.
    pub bytes: u64,
    /// xxh3-128 over the checksums of the chunks, in order.
    pub checksum: u128,
    /// How many of the chunks, the last ones, hold rows that no client sees.
    #[serde(with = "Since::<3>")]
    pub system_chunks: u32,
    /// The last tenures up to the snapshot's index.
    #[serde(with = "Since::<8>")]
    pub tenures: Vec<Tenure>,
    /// Whether the source has not read it yet. Then `bytes` is an estimate, the counts and the checksum are zero, and an
    /// empty chunk ends the records, and another one the rows that no client sees.
    #[serde(with = "Since::<10>")]
    pub is_streamed: bool,
}

impl SnapshotManifest {
    /// The first chunk with rows that no client sees; the number of chunks if there is none.
    #[must_use]
    pub fn first_system_chunk(&self) -> u32 {
        self.chunks.saturating_sub(self.system_chunks)
    }
}
