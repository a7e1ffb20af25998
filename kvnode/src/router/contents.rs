//! The request and response types for exporting a whole partition, or its changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::partition::ChangeCursor;
use kvcore::partition::transaction::CutId;
use kvcore::{LogIndex, Version};
use placement::PartitionId;
use tokio::sync::mpsc::Receiver;

/// Options for exporting a partition.
#[derive(Clone, Debug)]
pub struct ContentsRequest {
    pub partition: PartitionId,
    /// Keys without this prefix are omitted.
    pub prefix: Bytes,
    /// Whether to get a read index from the leader first, so that the export includes every
    /// committed write.
    pub is_linearizable: bool,
    /// Whether to return only the record count and the digest.
    pub is_digest_only: bool,
    /// Records that expire before this time, in Unix milliseconds, are omitted.
    pub alive_at_ms: u64,
    /// The maximum read rate.
    pub bytes_per_second: u64,
    pub cut: CutChoice,
}

/// Which state of a partition is exported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutChoice {
    /// The state at a cut.
    Cut(CutId),
    /// The current state. The client accepts that it may have a part of a transaction.
    NoCut,
    /// The current state, for a client that does not know of cuts.
    Unspecified,
}

/// A partition's contents at one applied index.
#[derive(Debug)]
pub struct Contents {
    pub index: LogIndex,
    /// The last version that the partition assigned.
    pub version: Version,
    /// The partition's time, in Unix milliseconds.
    pub clock_ms: u64,
    /// Whether transactions that span partitions have written to this partition.
    pub needs_cut: bool,
    /// How often an operator has discarded unreadable keys of the partition.
    pub discards: u32,
    pub cursor: Option<ChangeCursor>,
    /// The records in the `backup` encoding. The stream ends with their digest, unless the read
    /// failed.
    pub chunks: Receiver<Bytes>,
}

/// The partitions whose changes are exported.
#[derive(Clone, Debug)]
pub struct WantedChanges {
    pub cut: Option<CutId>,
    pub is_status_only: bool,
    pub cursors: BTreeMap<PartitionId, Option<ChangeCursor>>,
}
