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
    /// Unused, like `checksum` and `system_chunks`, in a streamed snapshot.
    pub chunks: u32,
    /// The estimated size of all chunks.
    pub bytes: u64,
    pub checksum: u128,
    #[serde(with = "Since::<3>")]
    pub system_chunks: u32,
    /// The most recent term ranges up to the snapshot's index.
    #[serde(with = "Since::<8>")]
    pub term_ranges: Vec<TermRange>,
    /// Every node streams its snapshots: one empty chunk ends the records, and a second ends the system
    /// rows. Only a transfer that an old release has left on disk lacks this flag.
    #[serde(with = "Since::<10>")]
    pub is_streamed: bool,
}
